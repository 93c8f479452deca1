"""Validation while a network trains: the best weights are kept, from scratch or from weights."""

import json
from types import SimpleNamespace

import numpy as np
import pytest
import runs
import torch

from common import config
from common.checkpoint import Checkpoints
from common.images import read_image, write_image
from common.log import Logger
from common.resume.record import FORMAT
from common.scoring.results import Measure, Progress, Result
from common.scoring.refinement_ablation import Refinement
from common.state import new_state
from common.validation import Validation, chosen

ERROR = Measure("error", "error", "px")


class Run:
    """A training of a single number, whose own error is its distance from 10. How well the
    reference does is a function of the number.
    """

    measures = (ERROR,)

    def __init__(self, folder, step: int = 0, reference=lambda weight: 1.0, **options):
        val = {"first": None, "keep": "elsewhere", "keep_within": 0.05, "drawn": 2}
        cfg = {"val": val, "patience": 0, "init": "w.pt", "checkpoint": "latest", "batch_size": 1}
        cfg |= {"accumulation": 1, "amp": "off", "allow_tf32": False, "max_bad_steps": 3}
        cfg = config.Config(cfg | {"validate_every": 10} | options)
        self.model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(self.model.weight)
        self.reference = reference
        self.log = Logger(folder)
        self.log.take_folder()
        config.save(cfg, folder / "config.yaml")
        self.log.begin(cfg, self.model, 1, step, 100)
        optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        state = new_state(cfg, self.model, optimizer, self.log)
        state.config = {"width": 1}
        self.checkpoints = Checkpoints(folder / "checkpoint", say=self.log.text)
        self.scored = []
        self.validation = Validation(
            cfg,
            state,
            self.checkpoints,
            list(self.measures),
            own=["own"],
            score=self.score,
            reference=("", "", lambda *_: ["reference"]),
            baseline=("zero", lambda samples: Result({"error": 20.0}, {})),
            columns=["image", "found"],
            given=1,
        )

    def score(self, samples: list[str], drawn: int) -> Result:
        weight = self.model.weight.item()
        self.scored.append((samples[0], weight))
        error = abs(weight - 10) if samples == ["own"] else self.reference(weight)
        picture = np.full((80, 100, 3), round(20 * weight), np.uint8)
        pictures = {i: [np.full_like(picture, 250), picture] for i in range(drawn)}
        return Result({"error": error}, {str(i): {"error": error} for i in range(12)}, pictures)

    def at(self, step: int, weight: float) -> None:
        torch.nn.init.constant_(self.model.weight, weight)
        self.validation.run(step)

    def end(self) -> dict:
        self.validation.finish(100)
        self.log.finish()
        self.checkpoints.finish()
        self.log.lock.close()
        return json.loads((self.log.folder / "progress.json").read_text())


def stored(folder, name: str = "best.pt") -> SimpleNamespace:
    content = torch.load(folder / "checkpoint" / name, weights_only=True)
    about = {key: value for key, value in content.items() if key != "model"}
    return SimpleNamespace(weight=content["model"]["weight"].item(), about=about)


@pytest.mark.parametrize("init", [None, "w.pt"])
def test_the_best_weights_are_kept(init, tmp_path):
    run = Run(tmp_path, init=init)
    run.validation.start(0, 30)
    for step, weight in ((10, 4.0), (20, 9.0), (30, 6.0)):
        run.at(step, weight)
    progress = run.end()
    verdict = "Improved: error fell 90.0%." if init else "Best checkpoint: step 20."
    assert progress["best"] == 20 and progress["verdict"] == verdict
    assert stored(tmp_path).weight == 9
    assert stored(tmp_path).about == {"config": {"width": 1}, "step": 20}
    rows = [row for row in runs.metrics(tmp_path).values() if "val/error" in row]
    assert [row["val/error"] for row in rows[-3:]] == [6, 1, 4]
    assert ("reference/error" in rows[0]) == (tmp_path / "checkpoint" / "start.pt").exists()
    assert len(rows) == (4 if init else 3) and len(rows[0]) == (4 if init else 3)


def test_a_run_that_was_stopped_before_its_validation_makes_up_for_it(tmp_path):
    """It had saved the step's checkpoint."""
    run = Run(tmp_path)
    run.validation.start(0, 30)
    run.checkpoints.finish()
    run.log.lock.close()
    again = Run(tmp_path, step=10)
    torch.nn.init.constant_(again.model.weight, 7.0)
    again.validation.start(10, 30)
    assert again.end()["best"] == 10 and stored(tmp_path).weight == 7
    finished = Run(tmp_path, step=10)
    finished.validation.start(10, 10)
    assert not finished.scored


def test_weights_on_the_way_keep_what_was_known(tmp_path):
    """The reference may lose 5 %: 1 + weight ** 1.5 / 150 is 1.05 at a weight of 3.8."""
    reference = lambda weight: 1 + abs(weight) ** 1.5 / 150
    run = Run(tmp_path, reference=reference)
    run.validation.start(0, 10)
    run.at(10, 10.0)
    progress = run.end()
    best = progress["best"]
    assert 0 < best < 1 and 3 < 10 * best < 3.84 and progress["scores"].keys() >= {"0", "10"}
    assert stored(tmp_path).weight == pytest.approx(10 * best)
    assert stored(tmp_path).about["step"] == 10 and stored(tmp_path).about["share"] == best
    assert max(runs.metrics(tmp_path)) == 10  # and no step after the last one
    assert sorted(path.name for path in (tmp_path / "vis").iterdir()) == [
        "step_00000000",
        "step_00000010",
    ]
    log = (tmp_path / "log.txt").read_text()
    assert "interpolating initial and final weights to reduce forgetting" in log

    again = Run(tmp_path, 10, reference)  # the same command once more only checks the best weights
    torch.nn.init.constant_(again.model.weight, 10.0)
    again.validation.start(10, 10)
    assert again.end()["best"] == best
    assert again.scored == [(name, stored(tmp_path).weight) for name in ("own", "reference")]


def test_samples_are_drawn_side_by_side(tmp_path):
    """Whatever `val.drawn` was at each of them."""
    run = Run(tmp_path)
    run.validation.start(0, 20)
    run.validation.cfg.val.drawn = 1
    run.at(10, 9.0)
    run.at(20, 5.0)
    run.end()
    sheet = read_image(tmp_path / "vis" / "step_00000020" / "val_before_best_last.png")
    assert sheet.shape == (2 * 20 + 160, 4 * 204 - 4, 3)
    assert [sheet[100, 204 * i + 100, 0] for i in range(4)] == [250, 0, 180, 100]


def test_fewer_drawn_samples_are_the_first_ones_of_more():
    assert chosen(50, 4)[:2] == chosen(50, 2) and len(set(chosen(50, 50))) == 50
    assert sorted(chosen(3, 4)) == [0, 1, 2]


def test_other_options_that_change_no_score_keep_the_best_weights(tmp_path):
    run = Run(
        tmp_path, val={"first": None, "keep": "elsewhere", "keep_within": 0.05, "drawn": 0, "n": 1}
    )
    run.validation.start(0, 30)
    run.at(10, 9.0)
    run.end()
    val = {"first": None, "keep": "elsewhere", "keep_within": 0.05, "drawn": 0, "n": 2}
    again = Run(tmp_path, step=15, val=val)
    again.validation.start(15, 30)
    again.at(20, 3.0)
    assert again.end()["best"] == 10 and stored(tmp_path).weight == 9
    assert not list(tmp_path.glob("earlier_*"))


def test_the_best_weights_carry_the_settings_that_they_were_scored_with(tmp_path):
    run = Run(tmp_path)
    run.validation.state.inference = {"iters": 8}
    run.validation.note = "validated without refinement: eval.py --no-refine"
    run.validation.start(0, 30)
    run.at(10, 9.0)
    assert "--no-refine" not in (tmp_path / "log.txt").read_text()
    run.end()
    assert "--no-refine" in (tmp_path / "log.txt").read_text()
    assert stored(tmp_path, "start.pt").about["inference"] == {"iters": 8}
    assert stored(tmp_path).about["inference"] == {"iters": 8}

    again = Run(tmp_path, step=10, reference=lambda weight: 2.0)  # they change the scores
    again.validation.state.inference = {"iters": 16}
    again.validation.start(10, 30)
    again.at(20, 5.0)
    assert again.end()["best"] == 10 and stored(tmp_path).weight == 9
    assert stored(tmp_path).about["inference"] == {"iters": 16}


def test_a_blend_that_fails_is_a_warning(tmp_path, capsys):
    def reference(weight: float) -> float:
        if 0 < weight < 9:
            raise KeyError("broken")
        return 1 + weight

    run = Run(tmp_path, reference=reference)
    run.validation.start(0, 100)
    run.at(100, 9.0)
    assert run.end()["best"] == 0 and stored(tmp_path).weight == 0
    output = capsys.readouterr().out
    assert output.count("WARNING: could not finish") == 1 and "before = after" in output


def test_samples_whose_pictures_fail_are_still_scored(tmp_path, capsys):
    run = Run(tmp_path)
    run.validation.score = lambda samples, drawn: 1 / 0 if drawn else run.score(samples, 0)
    run.validation.start(0, 100)
    run.at(100, 9.0)
    assert run.end()["best"] == 100 and stored(tmp_path).weight == 9
    assert capsys.readouterr().out.count("WARNING: skipped a plot") == 1


def test_a_change_in_any_measure_outdates_the_stored_scores():
    progress = Progress([ERROR, Measure("psnr", "PSNR")], 0.05, 0, {})
    results = lambda psnr: {"own": Result({"error": 1.0, "psnr": psnr}, {})}
    progress.add(0, results(6.2))
    assert progress.repeats(0, results(6.2)) and not progress.repeats(0, results(5.53))


@pytest.mark.parametrize(("labels", "auc"), [("", 55.21), ("a digest", 53.0)])
def test_noise_in_a_further_measure_does_not_outdate_the_stored_scores(labels, auc):
    """Other bf16 kernels have changed pi3's AUC by 0.25 %. It jumps further with few samples."""
    progress = Progress([ERROR, Measure("auc", "AUC")], 0.05, 0, {}, labels=labels)
    progress.add(0, {"own": Result({"error": 1.0, "auc": 55.07}, {})})
    assert progress.repeats(0, {"own": Result({"error": 1.0, "auc": auc}, {})})
    assert not progress.repeats(0, {"own": Result({"error": 1.005, "auc": 55.07}, {})})


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(
    ("labels", "steps"), [("a", [0, 10, 20, 30]), ("", [0, 10, 20, 30]), ("b", [0, 10, 30])]
)
def test_scores_of_other_labels_are_set_aside(resumes, labels, steps, tmp_path):
    """Even if the best weights score the same. An unknown digest proves nothing."""
    run = Run(tmp_path)
    run.validation.labels = lambda: "a"
    run.validation.start(0, 30)
    run.at(10, 9.0)
    run.at(20, 4.0)
    if resumes:
        run.end()
        run = Run(tmp_path, step=20)
        run.validation.start(20, 30)
    run.validation.labels = lambda: labels
    run.at(30, 6.0)
    progress = run.end()
    assert list(map(int, progress["scores"])) == steps and progress["best"] == 10
    assert (tmp_path / "earlier_1/progress.json").exists() == (labels == "b")


@pytest.mark.parametrize("guidance", [1, 5])
def test_the_table_and_the_best_weights_follow_changed_settings(guidance, tmp_path, capsys):
    """The validation uses guidance 1, so that its stored scores remain valid."""
    for step, given in ((0, 3), (10, guidance)):
        run = Run(tmp_path, step)
        run.validation.state.inference = {"guidance": given}
        run.validation.refinement = Refinement(
            dict,
            lambda it, at=run.model.weight: [Result({"error": it["guidance"] - at.item()}, {})],
            describe=lambda it: f"guidance {it['guidance']}",
            validated={"guidance": 1},
        )
        run.validation.start(step, 10)
        if not step:
            run.at(10, 0.5)
        capsys.readouterr()
        run.end()
    output = capsys.readouterr().out
    assert f"guidance {guidance}" in output and {1: "9.500", 5: "4.500"}[guidance] in output
    assert stored(tmp_path).about["inference"] == {"guidance": guidance}


def test_pictures_that_cannot_be_joined_are_reported(tmp_path, capsys):
    run = Run(tmp_path)
    run.validation.start(0, 10)
    run.at(10, 9.0)
    run.end()
    write_image(tmp_path / "vis/step_00000000/val_samples.png", np.zeros((9, 9, 3), np.uint8))
    again = Run(tmp_path, step=10)
    again.validation.start(10, 10)
    again.end()
    assert capsys.readouterr().out.count("skipped val/before_best_last") == 1


class Redefined(Run):
    """Its two metrics were redefined in format 11. factors: {(metric, weight): of that score}."""

    measures = (Measure("error", "error", since=11), Measure("second", "second", since=11))

    def __init__(self, folder, step: int, factors: dict):
        super().__init__(folder, step)
        self.factors = factors
        self.validation.labels = lambda: "a digest"
        self.validation.start(step, 100)

    def score(self, samples: list[str], drawn: int) -> Result:
        result, weight = super().score(samples, drawn), self.model.weight.item()
        result.means["second"] = 1.0
        for name in result.means if samples == ["own"] else ():
            result.means[name] *= self.factors.get((name, weight), 1)
        return result


@pytest.mark.parametrize(
    "earlier",
    [
        pytest.param({("error", 8): 0.1}, id="best weights"),  # nothing later would beat that
        pytest.param({("second", 8): 0.995}, id="second metric"),
        pytest.param({("error", 0): 0.5}, id="initial weights"),
        pytest.param({}, id="no difference"),
    ],
)
def test_scores_of_an_earlier_definition_are_computed_again(earlier, tmp_path):
    run = Redefined(tmp_path, 0, earlier)
    run.at(10, 8.0)
    run.at(20, 4.0)
    old = {key: value for key, value in run.end().items() if key != "format"}
    (tmp_path / "progress.json").write_text(json.dumps(old))

    run = Redefined(tmp_path, 20, {})
    run.at(30, 9.0)
    progress = run.end()
    errors = {"0": 10, "10": 2, "30": 1} | ({} if earlier else {"20": 6})
    assert {step: it["own"]["error"] for step, it in progress["scores"].items()} == errors
    assert {it["own"]["second"] for it in progress["scores"].values()} == {1}
    assert progress["best"] == 30 and stored(tmp_path).weight == 9
    backups = [json.loads(it.read_text()) for it in tmp_path.glob("earlier_*/progress.json")]
    assert [it["scores"] for it in backups] == [old["scores"]] * bool(earlier)
    log = (tmp_path / "log.txt").read_text()
    assert ("metrics or samples have changed" in log) == bool(earlier)
    assert progress["format"] == FORMAT

    run = Redefined(tmp_path, 30, {})  # from now on, checking the best weights is enough
    run.at(40, 5.0)
    assert run.end()["scores"].keys() == {*errors, "40"} and ("own", 0) not in run.scored


@pytest.mark.parametrize("factor", [0.1, 1])
def test_scores_that_do_not_name_their_samples_are_compared_by_value(factor, tmp_path):
    """Early versions stored no digest of the samples, and their metrics may have been others."""
    run = Redefined(tmp_path, 0, {("error", 8): factor})
    run.at(10, 8.0)
    old = {key: value for key, value in run.end().items() if key not in ("scored_on", "format")}
    (tmp_path / "progress.json").write_text(json.dumps(old))

    run = Redefined(tmp_path, 10, {})
    run.at(20, 9.0)
    progress = run.end()
    assert progress["scores"]["10"]["own"]["error"] == 2
    assert progress["best"] == 20 and stored(tmp_path).weight == 9
    assert any(tmp_path.glob("earlier_*/progress.json")) == (factor != 1)
