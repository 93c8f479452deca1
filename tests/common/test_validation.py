"""Validation while a network trains: the best weights are kept, and the numbers agree."""

import json
import math
import shlex
import signal
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import runs
import torch
import trivial
from trivial_runs import home as home
from trivial_runs import refusal, table, weight_in
from trivial_runs import train as train

from common import checkpoint, lora, provenance
from common.draw import Sheet, chosen
from common.files.images import read_image
from common.log import Logger
from common.run_data import RunData
from common.scores import Measure, Result
from common.validation import Validation
from common.workspace import Workspace

ERROR = Measure("error", "error", "px")
AJ = Measure("aj", "AJ", higher_is_better=True)
NAN = math.nan


class Run:
    """A validation of weights that a test sets. The own error is the weight's distance from 10,
    unless `scores` has {weight: its scores}. `reference` is the function for the other set.
    """

    def __init__(self, workspace, step, scores, reference, model, about):
        self.model = model or torch.nn.Linear(1, 1, bias=False)
        self.scores, self.reference = scores, reference
        self.scored = []
        torch.nn.init.zeros_(self.model.weight)
        cfg = workspace.cfg
        sets = RunData(cfg)
        sets.hold_out("own", lambda _: [], ("", "", lambda *_: "reference"))
        workspace.log.open(cfg, step, 100, 1)
        shown = (Sheet(["image", "found"], given=1), [[]], ("zero", self.baseline))
        measures = [ERROR, AJ]
        self.validation = Validation(
            workspace, self.model, about, sets, 100, measures, self.score, *shown
        )

    def baseline(self, _) -> Result:
        return Result({"error": 20.0}, {})

    def score(self, samples: str, drawn: int) -> Result:
        weight = self.model(torch.ones(1)).item()
        self.scored.append((samples, weight))
        means = {"error": self.reference(weight)}
        if samples == "own":
            means = self.scores.get(weight, {"error": abs(weight - 10)})
        picture = np.full((80, 100, 3), round(20 * weight), np.uint8)
        pictures = {i: [np.full_like(picture, 250), picture] for i in range(drawn)}
        samples = {str(i): means for i in range(12)}
        return Result({key: means[key] for key in means if key != "failed"}, samples, pictures)

    def at(self, step: int, weight: float) -> None:
        torch.nn.init.constant_(self.model.weight, weight)
        self.validation.run(step)


@contextmanager
def running(*words, step=0, weight=0.0, scores=None, reference=lambda _: 1.0, model=None, **about):
    """A launch in run/, from the initial weights w.pt. It ends with the report."""
    usual = ["workspace=run", "init=w.pt", "val.keep=elsewhere", "val.drawn=2", "validate_every=10"]
    cfg = trivial.parse([*usual, *words], Path())
    with trivial.without_board_and_git(), Logger("run") as log, Workspace(cfg, log) as workspace:
        run = Run(workspace, step, scores or {}, reference, model, about)
        torch.nn.init.constant_(run.model.weight, weight)
        run.validation.resume(step)
        yield run
        run.validation.report(100)


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def stored(name: str = "best.pt") -> SimpleNamespace:
    about = torch.load(Path("run/checkpoint", name), weights_only=True)
    del about["format"]
    return SimpleNamespace(weight=about.pop("model")["weight"].item(), about=about)


# ------------------------------------------------------------------------------ the best weights


@pytest.mark.parametrize("init", ["null", "w.pt"])
def test_the_best_weights_are_kept_with_the_settings_that_they_were_scored_with(init):
    about = {"config": {"width": 1}, "inference": {"iters": 8}}
    with running(f"init={init}", **about) as run:
        for step, weight in ((10, 4.0), (20, 9.0), (30, 6.0)):
            run.at(step, weight)
    assert table()["best"] == 20 and stored().weight == 9 and stored().about == about | {"step": 20}
    rows = list(runs.metrics(Path("run")).values())
    assert [(row["val/error"], row["best/error"]) for row in rows[-3:]] == [(6, 6), (1, 1), (4, 1)]
    has_start = Path("run/checkpoint/start.pt").exists()
    assert has_start == ("reference/error" in rows[0]) == (len(rows) == 4) == (init == "w.pt")


def test_where_the_first_measure_ties_the_next_one_decides():
    scores = {weight: {"error": 3.0, "aj": aj} for weight, aj in enumerate([10, 12, 11, 12])}
    with running(scores=scores) as run:
        for weight in (1, 2, 3):
            run.at(10 * weight, weight)
    assert table()["best"] == 10 and stored().weight == 1


@pytest.mark.parametrize("init", ["null", "w.pt"])
@pytest.mark.parametrize(
    "bad", [{"error": NAN}, {"error": -math.inf}, {"error": 0.0, "failed": "NaN in the output"}]
)
def test_a_score_that_is_not_finite_or_a_failed_prediction_never_wins(bad, init):
    with running(f"init={init}", scores={1: bad, 3: bad}) as run:
        for weight in (1, 2, 3):
            run.at(10 * weight, weight)
    assert table()["best"] == 20 and stored().weight == 2


@pytest.mark.parametrize(("name", "best"), [("null", 20), ("error", 20), ("aj", 10)])
def test_select_by_names_the_score_that_decides(name, best):
    scores = {0: {"error": 9, "aj": 1}, 1: {"error": 5, "aj": 7}, 2: {"error": 3, "aj": 2}}
    with running(f"val.select_by={name}", "patience=1", scores=scores) as run:
        run.at(10, 1)
        run.at(20, 2)
        assert run.validation.is_out_of_patience() == (best == 10)
    assert table()["best"] == best == 10 * stored().weight
    assert runs.metrics(Path("run"))[20].get("best/aj") == (7 if name == "aj" else None)


def test_select_by_may_change_and_lists_its_choices(train):
    first = train(lr=0.1, keep_last=0)
    assert weight_in("run") == first.weights[8]
    assert "error, size" in refusal(train, lr=0.1, val__select_by="loss")
    assert not train(lr=0.1, val__select_by="size").weights
    assert table()["best"] == 2 and weight_in("run") == first.weights[2]
    assert weight_in("run/earlier_1") == first.weights[8]


def test_without_validation_the_last_weights_count(train):
    train(max_steps=2)
    best = weight_in("run")
    outcome = train(val__root=None)
    assert weight_in("run") == outcome.weights[8] and weight_in("run/earlier_1") == best
    assert "00000008.pt" in outcome.output.splitlines()[-1]


def test_going_back_without_validation_takes_no_later_weights_for_the_best(train):
    first = train(lr=0.1, keep_last=0)
    outcome = train(lr=0.1, checkpoint=2, max_steps=2, val__root=None)
    assert not outcome.refusal and weight_in("run") == first.weights[2]


def test_best_weights_that_a_full_disk_has_refused_are_written_at_the_end(train, monkeypatch):
    write = checkpoint.write
    refusals = [OSError(28, "No space left on device")]

    def failing(path, content):
        if path.name == "best.pt" and refusals:
            raise refusals.pop()
        write(path, content)

    monkeypatch.setattr(checkpoint, "write", failing)
    outcome = train(keep_last=0)
    assert "NOT saved" in outcome.output and weight_in("run") == outcome.weights[2]


# ------------------------------------------------------------------------------ a resume


def stop_at_2(how: str, monkeypatch) -> dict:
    if how == "killed before":
        return {"kill_after": 2}
    score = trivial.score

    def interrupted(*arguments):
        monkeypatch.setattr(trivial, "score", score)
        if how == "killed during":
            raise trivial.Killed
        signal.raise_signal(signal.SIGTERM)
        return score(*arguments)

    monkeypatch.setattr(trivial, "score", interrupted)
    return {}


@pytest.mark.parametrize("how", ["killed before", "killed during", "signal during"])
def test_a_stop_before_or_during_a_validation_is_made_up_for(train, how, monkeypatch):
    whole = train(workspace="whole")
    assert list(train(**stop_at_2(how, monkeypatch)).weights) == [1, 2]
    assert train().first_step == 2
    assert table()["scores"] == json.loads(Path("whole/progress.json").read_text())["scores"]
    assert weight_in("run") == whole.weights[2]


def test_a_damaged_newest_checkpoint_takes_its_scores_with_it(train):
    train(lr=0.1, max_steps=4)
    assert table()["best"] == 4
    Path("run/checkpoint/00000004.pt").write_bytes(b"")
    outcome = train(lr=1e-9, max_steps=3)
    assert outcome.first_step == 2 and set(table()["scores"]) == {"2", "3"}
    assert weight_in("run") == outcome.weights[3]


def test_other_labels_are_scored_again_and_moved_ones_are_not(train):
    first = train(init="a.pt", max_steps=6, keep_last=1)
    scores = table()["scores"]
    Path("val.json").rename("moved.json")
    options = {"init": "a.pt", "val__root": "moved.json", "max_steps": 6}
    train(**options)
    assert table()["scores"] == scores and not Path("run/earlier_1").exists()

    Path("moved.json").write_text("[9, 9]")
    train(**options)
    assert table()["best"] == 6 and weight_in("run") == first.weights[6]
    weights = {0: 1.0} | first.weights
    for step, row in table()["scores"].items():
        assert row["own"]["error"] == trivial.error_of(weights[int(step)], [9, 9])
    assert json.loads(Path("run/earlier_1/progress.json").read_text())["scores"] == scores
    assert weight_in("run/earlier_1") == first.weights[2]


@pytest.mark.parametrize(
    ("earlier", "steps"),
    [
        pytest.param({"error": 0.2}, ["0", "10", "30"], id="a score that nothing would beat"),
        pytest.param({"error": 2.001}, ["0", "10", "20", "30"], id="the rounding of a GPU"),
        pytest.param({"error": 2.0, "aj": 50}, ["0", "10", "30"], id="a further measure"),
        pytest.param({"error": 2.0, "aj": 55.2}, ["0", "10", "20", "30"], id="its noise"),
    ],
)
def test_another_metric_outdates_the_stored_scores(earlier, steps):
    with running(scores={8: earlier}) as run:
        run.at(10, 8)
        run.at(20, 4)
    now = {8: {"error": 2.0, "aj": 55.07}}
    with running("validate_every=30", step=20, weight=4, scores=now) as run:
        run.at(30, 9)
    assert sorted(table()["scores"]) == steps and table()["best"] == 30 and stored().weight == 9


def test_patience_goes_on_through_a_resume(train):
    assert max(train(patience=2, workspace="whole").weights) == 6
    train(patience=2, max_steps=4)
    assert list(train(patience=2).weights) == [5, 6] and table()["best"] == 2


def test_a_damaged_progress_json_costs_no_best_weights(train):
    first = train(max_steps=6, keep_last=1)
    Path("run/progress.json").write_text("{damaged")
    train()
    assert table()["best"] == 2 and weight_in("run") == first.weights[2]


def test_scores_of_9c32a4c_go_on():
    """Its second set was called "kept", and its blends counted on after the last step."""
    row = lambda own, kept, **more: {"own": {"error": own}, "kept": {"error": kept}, **more}
    scores = {"0": row(10, 1), "80": row(1, 2), "81": row(6, 1, share=0.4)}
    old = {"best": 81, "baseline": {"name": "plane"} | row(40, 4), "scores": scores, "val": "{}"}
    Path("run/checkpoint").mkdir(parents=True)
    Path("run/progress.json").write_text(json.dumps(old))
    for name, step, weight in (("start.pt", 0, 0.0), ("best.pt", 81, 4.0)):
        weights = {"weight": torch.full((1, 1), weight)}
        torch.save({"model": weights, "step": step}, Path("run/checkpoint", name))
    for _ in range(2):  # the second launch reads what the first has written
        with running(step=80, weight=9, reference=lambda it: 1 + (it > 4)):
            pass
        progress = table()
        assert progress["best"] == 0.4 and weight_in("run") == 4
        assert progress["scores"]["80"] == {"own": {"error": 1}, "reference": {"error": 2}}
        assert progress["baseline"]["reference"] == {"error": 4}


# ------------------------------------------------------------------------------ forgetting


def test_keep_within_bars_weights_that_forgot():
    reference = {0: 0.2, 5: 0.209, 9: 0.3, 4: 0.2}.get
    with running(reference=reference) as run:
        for step, weight in ((10, 5), (20, 9), (30, 4)):
            run.at(step, weight)
    assert table()["best"] == 10 and stored().weight == 5


def test_weights_on_the_way_keep_what_was_known():
    """The reference may lose 5 %: 1 + weight ** 1.5 / 150 is 1.05 at a weight of 3.8."""
    reference = lambda weight: 1 + abs(weight) ** 1.5 / 150
    with running(reference=reference) as run:
        run.at(10, 10.0)
    best = table()["best"]
    assert 3 < 10 * best < 3.84 and stored().weight == pytest.approx(10 * best)
    assert stored().about == {"step": 10, "share": best} and run.model.weight.item() == 10
    logged = runs.metrics(Path("run"))
    assert list(logged) == [0, 10] and logged[10]["val/error"] == 0
    assert logged[10]["best/error"] == pytest.approx(10 - 10 * best)

    with running(step=10, weight=10, reference=reference) as again:  # only checks the best weights
        pass
    assert table()["best"] == best
    assert again.scored == [(name, stored().weight) for name in ("own", "reference")]


def test_a_blend_scales_one_factor_of_lora_only():
    """Scaling both would give the square of its share."""
    model = torch.nn.Sequential(torch.nn.Linear(1, 1, bias=False))
    lora.add_lora(model, 1, ["0"])
    model.weight = model[0].weight
    with running(model=model, reference=lambda it: 1 + it**2 / 100) as run:
        torch.nn.init.constant_(model[0].lora_A.weight, 4)
        torch.nn.init.constant_(model[0].lora_B.weight, 2)
        run.validation.run(10)
    best = table()["best"]
    weights = lora.merge(checkpoint.read(Path("run/checkpoint/best.pt"))["model"])
    assert 0 < best < 1 and weights["0.weight"].item() == pytest.approx(8 * best)


def test_raising_keep_within_changes_the_weights_too(train):
    options = {"init": "a.pt", "val__keep": "elsewhere", "lr": 0.1, "keep_last": 0}
    first = train(**options)
    assert 0 < table()["best"] < 1  # a blend
    train(**options, val__keep_within=100)
    assert table()["best"] == 4 and weight_in("run") == first.weights[4]


@pytest.mark.parametrize("new", ["[head]", "[]"])
def test_best_weights_with_an_untrained_head_name_it_and_the_trained_ones(new):
    with running(f"init_allow={new}", reference=lambda weight: 1 + (weight != 0)) as run:
        run.at(10, 9)
    assert table()["best"] == 0
    assert ("head" in table()["verdict"] and "run:10" in table()["verdict"]) == (new == "[head]")


def test_a_run_that_only_forgets_keeps_the_initial_weights_and_says_so(capsys):
    with running(reference=lambda weight: 1 + (weight != 0)) as run:
        run.at(10, 9)
    assert table()["best"] == 0 and stored().weight == 0
    assert "val.keep_within" in table()["verdict"] in capsys.readouterr().out


# ------------------------------------------------------------------------------ what is shown


def test_the_table_progress_json_and_the_card_have_the_score_of_the_named_weights(train):
    outcome = train(init="a.pt", workspace="my run")
    error = trivial.error_of(outcome.weights[2], [2, 3])
    progress = json.loads(Path("my run/progress.json").read_text())
    assert progress["scores"][str(progress["best"])]["own"]["error"] == error
    rows = {line.split()[0]: line for line in outcome.output.splitlines() if line}
    assert f"{error:#.4g}" in rows["error"].split()
    command = ["python", "mine/eval.py", "--checkpoint"]
    command += ["my run/checkpoint/start.pt", "my run/checkpoint/best.pt"]
    assert shlex.split(rows["Evaluate:"])[1:] == [*command, "--data", "val.json"]
    assert command[-1] in rows["Weights:"] and weight_in(command[-1]) == outcome.weights[2]
    card = provenance.of_weights("my run", str)["scores"]
    assert card["step"] == 2 and card["sets"]["own"]["now"]["error"] == error


@pytest.mark.parametrize(
    "options, initial",
    [
        ({}, []),
        ({"init": "a.pt"}, ["run/checkpoint/start.pt"]),
        ({"init": "a.pt", "val.first": "false"}, ["a.pt"]),
    ],
)
def test_the_command_compares_a_fine_tuning_with_its_initial_weights(train, options, initial):
    train(max_steps=4, **options)
    resumed = train(**options)
    words = shlex.split(resumed.output.partition("Evaluate: ")[2])
    assert words[2:-2] == ["--checkpoint", *initial, "run/checkpoint/best.pt"]
    assert all(weight_in(name) == weight_in("a.pt") for name in initial)


def test_samples_are_drawn_side_by_side():
    """Whatever `val.drawn` was at each of them."""
    with running() as run:
        run.validation.cfg.val.drawn = 1
        run.at(10, 9.0)
        run.at(20, 5.0)
    sheet = read_image("run/vis/step_00000020/val_before_best_last.png")
    assert sheet.shape == (2 * 20 + 160, 4 * 204 - 4, 3)
    assert [sheet[100, 204 * i + 100, 0] for i in range(4)] == [250, 0, 180, 100]


def test_samples_whose_sheet_fails_are_still_scored(monkeypatch, capsys):
    monkeypatch.setattr(Sheet, "draw", lambda *_: 1 / 0)
    with running() as run:
        run.at(100, 9.0)
    assert table()["best"] == 100 and stored().weight == 9
    assert capsys.readouterr().out.count("ZeroDivisionError") == 1


def test_fewer_drawn_samples_are_the_first_ones_of_more():
    assert chosen(50, 4)[:2] == chosen(50, 2) and len(set(chosen(50, 50))) == 50
    assert sorted(chosen(3, 4)) == [0, 1, 2]
