"""What a second command does in a used workspace: the cases in resume/decision.py, in turn, with
the trainer of trivial.py; then what the five real ones add to it.
"""

import json
import os
import re
import shutil
import time
from itertools import pairwise
from pathlib import Path

import pytest
import runs
import torch
import trivial
from repetitions import LARGEST, one_of
from systems import NAMES, SYSTEMS, tiny_data
from test_run_sequences import files_in, home, weight_in  # noqa: F401

from common import config, data, dist
from common.resume.weights_digest import weights_digest
from common.run import Run
from common.runtime import watch


@pytest.fixture
def train(home):  # noqa: F811
    """Runs a command: 4 samples, 8 steps, and a validation that is best at a weight of 2.5."""
    Path("val.json").write_text("[2, 3]")
    usual = {"data.root": "train.json", "val.root": "val.json", "workspace": "run", "epochs": 2}

    def command(gpus: int = 1, kill_after: int | None = None, **options) -> trivial.Outcome:
        options = {key.replace("__", "."): value for key, value in options.items()}
        return trivial.train(home, usual | options, gpus, kill_after)

    return command


def table() -> dict:
    return json.loads(Path("run/progress.json").read_text())


def steps_in(folder: str) -> list[int]:
    return sorted(int(path.stem) for path in Path(folder, "checkpoint").glob("????????.pt"))


def test_a_checkpoint_records_its_run(train):
    train(init="a.pt", accumulation=2, max_steps=3)
    record = runs.checkpoint(Path("run"), 3, "optimizer")["record"]
    assert record["name"] == table()["run"] != ""
    assert record["weights"] == {"init": ["a.pt", weights_digest("copy_of_a.pt", Path("run"))]}
    assert (record["length"], record["samples_a_step"], record["samples"]) == (4, 2, 4)
    assert record["options"]["lr"] == 0.3 and "workers" not in record["options"]


@pytest.mark.expensive
def test_the_first_line_says_what_happens(train):
    first = lambda **options: train(**options).output.splitlines()[0]
    assert "new: " not in train(max_steps=2).output
    assert "\nnew: starting a new run in run\n" in runs.log_of(Path("run"))
    assert first(max_steps=4).startswith("resume: the command matches the run in run, which is at")
    assert first(lr=0.1) == "extend: the run in run continues from step 4 of 8, with lr 0.3 -> 0.1"
    assert first(lr=0.1).startswith("resume: the run already finished at step 8 of 8")
    assert config.read("run/config_until_4.yaml").lr == 0.3
    assert first(checkpoint="none") == "new: checkpoint=none starts at step 0"
    assert first(checkpoint="none", lr=0.2).endswith(
        "because the run in run started with lr 0.3, not 0.2"
    )


def test_changed_config_is_printed_on_resume(train):
    changed = lambda **options: re.findall("config changed: (.*)", train(**options).output)
    assert changed(max_steps=1) == [] == changed(max_steps=1)
    assert "lr: 0.3 -> 0.2" in changed(max_steps=2, lr=0.2)
    assert config.read("run/config.yaml").lr == 0.2


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"lr": 0.1}, "finished run with lr 0.3, not 0.1: choose another workspace"),
        ({"init": "b.pt", "epochs": 3}, "started with init a.pt, and cannot switch to b.pt"),
        ({"init": None}, "finished run with init a.pt, not None"),
        ({"init": "null", "epochs": 3}, "started with init a.pt, and cannot switch to null"),
        ({"data__root": "more.json"}, "training samples 4, not 5"),
        ({"checkpoint": "other", "max_steps": 2}, "load these weights with `init`"),
        ({"checkpoint": 2}, "choose one of the saved steps (4, 6, 8)"),
    ],
)
def test_a_refused_command_writes_nothing(train, options, reason):
    train(init="a.pt")
    Path("more.json").write_text("[3, 5, 4, 6, 1]")
    before = files_in(Path("run"))
    assert reason in train(**{"init": "a.pt"} | options).refusal
    assert files_in(Path("run")) == before


@pytest.mark.expensive
def test_start_weights_are_known_by_their_content(train):
    train(init="a.pt", max_steps=2)
    renamed = train(init="copy_of_a.pt", max_steps=3)
    assert list(renamed.weights) == [3] and "WARNING: the run" not in renamed.output
    Path("a.pt").unlink()
    gone = train(init="a.pt", max_steps=4)
    assert list(gone.weights) == [4] and "WARNING: the run" not in gone.output
    warning = "WARNING: the run started with init a.pt, and cannot switch to nowhere.pt"
    assert warning in train(init="nowhere.pt", max_steps=5).output
    assert "cannot switch to owner/name" in train(init="owner/name").refusal  # and no download
    shutil.copy("b.pt", "a.pt")
    assert "cannot switch to the weights now at that path" in train(init="a.pt").output
    assert "a.pt, not the weights now at that path" in train(init="a.pt").refusal


def test_starting_over_keeps_the_earlier_run_whole(train):
    train(init="a.pt")
    before = files_in(Path("run"))
    del before[Path("run/lock")]
    new = train(checkpoint="none", lr=0.1)
    kept = files_in(Path("run/earlier_1"))
    assert {Path("run", *path.parts[2:]): content for path, content in kept.items()} == before
    assert weight_in("run:8") == new.weights[8] != weight_in("run/earlier_1:8")


def test_a_new_run_is_told_from_one_that_goes_on(train, monkeypatch):
    """Its data are checked, whatever the folder holds."""
    train(max_steps=2)
    found = []
    decide = Run.decide
    noting = lambda run, *it: found.append(run.is_new) or decide(run, *it)
    monkeypatch.setattr(Run, "decide", noting)
    for which in ("latest", "run", "2"):
        train(checkpoint=which, max_steps=3)
    train(checkpoint="run", workspace="other", max_steps=4)
    train(checkpoint="none", max_steps=1)
    assert found == [False, False, False, True, True]


@pytest.mark.expensive
def test_the_command_that_started_over_resumes_after_others(train):
    train()
    train(checkpoint="none", lr=0.1, max_steps=2)
    train(lr=0.1, max_steps=4)
    assert train(checkpoint="none", lr=0.1, max_steps=6).first_step == 4
    assert train(checkpoint="none", lr=0.1, epochs=3).first_step == 6  # more steps extend it
    assert train(checkpoint="none", lr=0.2, epochs=3).first_step == 0


@pytest.mark.parametrize(
    "change",
    [
        {"data__root": "staged.json"},
        {"checkpoint": "./c.pt"},
        {"checkpoint": "copy_of_c.pt"},
        {"batch_size": 1},
    ],
)
def test_a_run_from_a_file_of_weights_goes_on_when_files_move(train, change):
    command = {"checkpoint": "c.pt", "batch_size": 2}
    whole = train(**command, workspace="whole")
    train(**command, max_steps=2)
    shutil.copy("train.json", "staged.json")
    outcome = train(**command | change)
    assert outcome.weights == {step: whole.weights[step] for step in (3, 4)}


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"lr": 0.1}, "lr 0.3, not 0.1"),
        ({"epochs": 1}, "epochs 2, not 1"),
        ({"accumulation": 2}, "accumulation 1, not 2"),
        ({"checkpoint": "b.pt"}, "checkpoint c.pt, not b.pt"),
    ],
)
def test_a_restart_names_its_reason(train, change, reason):
    train(checkpoint="c.pt", max_steps=2)
    outcome = train(**{"checkpoint": "c.pt"} | change)
    assert outcome.first_step == 0
    assert outcome.output.splitlines()[0].endswith(f"because the run in run started with {reason}")


def test_a_dropped_override_is_seen_after_an_option_is_added(train):
    train(lr=0.1, max_steps=2)
    train(lr=0.1, seed=1, max_steps=4)
    Path("default.yaml").write_text(trivial.DEFAULTS + "my_option: 0\n")
    assert "finished run with lr 0.1, not 0.3" in train(seed=1, max_steps=4).refusal
    assert "finished run with seed 1, not 0" in train(lr=0.1, max_steps=4).refusal
    outcome = train(lr=0.1, seed=1)
    assert outcome.action == "resume" and "config changed: my_option: unset -> 0" in outcome.output


def test_starts_that_fail_before_the_first_step_bind_nothing(train):
    train(init="a.pt", batch_size=8, kill_after=0)
    train(init="a.pt", batch_size=4, kill_after=0)
    assert steps_in("run") == [0]
    outcome = train(init="b.pt", batch_size=1)
    assert (outcome.first_weight, outcome.stride, len(outcome.weights)) == (-2, 1, 8)


@pytest.mark.parametrize("gpus", one_of([1, 2, 3], 1))
def test_a_run_takes_its_own_config_after_resuming_on_more_gpus(train, gpus, tmp_path):
    train(checkpoint="none", accumulation=2, max_steps=2)
    train(2, checkpoint="none", accumulation=2)
    assert config.read("run/config.yaml").accumulation == 1
    for again in (gpus, 2):
        outcome = trivial.train(tmp_path, {"config": "run/config.yaml"}, again)
        assert outcome.output.startswith("resume: the run already finished at step 4")


def test_a_run_that_ends_while_another_starts_is_left_alone(train, monkeypatch):
    start = Run.start

    def start_late(*arguments):
        monkeypatch.setattr(Run, "start", start)
        train()
        start(*arguments)

    train(max_steps=2)
    monkeypatch.setattr(Run, "start", start_late)
    assert "while this one was starting: run the command again" in train().refusal
    assert steps_in("run") == [4, 6, 8] and not Path("run/earlier_1").exists()
    assert train().output.startswith("resume: the run already finished")


def test_without_the_optimizers_the_error_names_a_way_to_train_on(train):
    train()
    for path in Path("run/checkpoint").glob("*_optimizer.pt"):
        path.unlink()
    last = "run/checkpoint/00000008.pt"
    assert f"set init={last} and another workspace" in train(epochs=3).refusal
    assert train(init=last, workspace="more").first_weight == weight_in("run:8") != weight_in("run")


def test_only_readable_weights_are_offered_for_training_on(train):
    train()
    for path in Path("run/checkpoint").glob("*_optimizer.pt"):
        path.unlink()
    for damaged, offered in pairwise(["00000008", "00000006", "00000004", "best"]):
        os.truncate(f"run/checkpoint/{damaged}.pt", 100)
        assert f"set init=run/checkpoint/{offered}.pt and" in train(epochs=3).refusal
    os.truncate("run/checkpoint/best.pt", 100)
    assert "incomplete: set checkpoint=none to start over" in train(epochs=3).refusal


@pytest.mark.parametrize(
    "name",
    ["config.yaml", "log.txt", "metrics.jsonl", "progress.json", "vis/step_00000002/notes.txt"],
)
def test_a_first_run_keeps_the_files_of_the_user(train, name):
    Path("run", name).parent.mkdir(parents=True)
    Path("run", name).write_text('{"step": 1}\n')
    assert "run/earlier_1" in train().output
    assert Path("run/earlier_1", name).read_text() == '{"step": 1}\n'
    assert not train().weights and not Path("run/earlier_2").exists()


def test_a_first_run_keeps_weights_that_are_named_like_its_own(train):
    Path("run/checkpoint").mkdir(parents=True)
    shutil.copy("b.pt", "run/checkpoint/latest.pt")
    train()
    assert Path("run/earlier_1/checkpoint/latest.pt").read_bytes() == Path("b.pt").read_bytes()


def test_a_resumed_run_keeps_the_files_of_the_user(train):
    train(kill_after=1)
    train(max_steps=2)
    assert not Path("run/earlier_1").exists()  # those of a failed start are not the user's
    texts = {"config.yaml": "# my notes\nlr: 0.3\n", "metrics.jsonl": '{"accuracy": 1}\n'}
    for name, text in texts.items():
        Path("run", name).write_text(text)
    assert train(config="run/config.yaml").first_step == 2
    assert {path.name: path.read_text() for path in Path("run/earlier_1").iterdir()} == texts


def test_a_file_of_the_user_is_not_taken_for_the_lock(train):
    Path("run").mkdir()
    Path("run/lock").write_text("mine")
    assert "lock is not a run's lock file: rename it" in train().refusal
    assert files_in(Path("run")) == {Path("run/lock"): b"mine"}


def test_a_run_may_start_from_the_best_weights_of_its_own_workspace(train):
    """They are moved at its start, and it is killed before its first regular checkpoint."""
    train()
    best = weight_in("run")
    options = {"checkpoint": "none", "init": "run/checkpoint/best.pt", "val__root": None}
    train(**options, kill_after=1)
    again = train(**options)
    assert again.first_weight == best and list(again.weights) == list(range(1, 9))


def test_going_back_twice_starts_from_that_step_both_times(train):
    first = train(max_steps=6)
    second = train(checkpoint=2, lr=1.5, keep_last=1)
    third = train(checkpoint=2, lr=0.01, epochs=3, keep_last=1)
    assert second.first_weight == third.first_weight == first.weights[2]
    assert [steps_in(name) for name in ("run/earlier_1", "run/earlier_2", "run")] == [
        [2, 4, 6],
        [2, 8],
        [2, 12],
    ]
    assert config.read("run/config_until_2.yaml").lr == 0.3
    assert weight_in("run") == ({2: first.weights[2]} | third.weights)[table()["best"]]


def test_a_damaged_newest_checkpoint_takes_its_scores_with_it(train):
    train(lr=0.1, max_steps=4)
    assert table()["best"] == 4
    Path("run/checkpoint/00000004.pt").write_bytes(b"")
    outcome = train(lr=1e-9, max_steps=3)
    assert outcome.first_step == 2 and set(table()["scores"]) == {"2", "3"}
    assert weight_in("run") == outcome.weights[3]


@pytest.mark.parametrize(("gpus", "stride", "positions"), [(2, 2, [4, 6]), (3, 3, [6, 9])])
def test_more_gpus_keep_the_schedule_and_repeat_no_sample(train, gpus, stride, positions):
    whole = train(accumulation=2, workspace="whole")
    train(accumulation=2, max_steps=2)
    outcome = train(gpus, accumulation=2)
    assert outcome.rates == {step: whole.rates[step] for step in (3, 4)}
    assert outcome.stride == stride and list(outcome.positions.values()) == positions
    assert ("WARNING: cannot keep" in outcome.output) == (gpus == 3)
    assert train(accumulation=2, epochs=3).stride == 2


def test_other_samples_are_scored_again_and_moved_ones_are_not(train):
    first = train(init="a.pt", patience=2)
    scores, best = table()["scores"], table()["best"]
    shutil.move("val.json", "moved.json")
    options = {"init": "a.pt", "patience": 2, "val__root": "moved.json"}
    assert not train(**options).weights and table()["scores"] == scores
    assert weight_in("run") == first.weights[best]

    Path("moved.json").write_text("[9, 9]")  # the same names, other labels
    assert "re-evaluating" in train(**options).output
    last = max(first.weights)
    assert last < 8 and table()["best"] == last and weight_in("run") == first.weights[last]
    assert json.loads(Path("run/earlier_1/progress.json").read_text())["scores"] == scores
    assert not train(**options).weights  # `patience` has ended it all the same


def test_raising_keep_within_changes_the_weights_too(train):
    options = {"init": "a.pt", "val__keep": "elsewhere", "lr": 0.1}
    first = train(**options)
    assert 0 < table()["best"] < 1  # a blend
    train(**options, val__keep_within=100)
    assert table()["best"] == 4 and weight_in("run") == first.weights[4]


def test_without_validation_the_last_weights_count(train):
    train(max_steps=2)
    best = weight_in("run")
    outcome = train(val__root=None)
    assert weight_in("run") == outcome.weights[8] and weight_in("run/earlier_1") == best


# ------------------------------------------------------------------------------ total_batch_size


@pytest.mark.parametrize(
    ("words", "ranks", "expected"),
    [
        ("", 4, 1),
        ("total_batch_size=16", 1, 4),
        ("total_batch_size=16", 4, 1),
        ("total_batch_size=16 accumulation=2", 2, 2),
        ("total_batch_size=16", 8, "of batch_size 4 x 8 processes: set batch_size 2"),
        ("total_batch_size=16", 3, "among 3 GPUs: use a number of GPUs that divides it, or set it"),
        ("total_batch_size=16 accumulation=2", 1, "needs accumulation 4, not 2"),
        ("total_batch_size=0", 1, "a positive integer"),
    ],
)
def test_accumulation_follows_from_the_total(words, ranks, expected, root, monkeypatch):
    monkeypatch.setattr(dist, "world_size", lambda: ranks)
    cfg = config.parse(words.split(), "", root / "lbm/configs/default.yaml")
    if isinstance(expected, str):
        with pytest.raises(ValueError, match=expected):
            data.fit_accumulation(cfg)
    else:
        data.fit_accumulation(cfg)
        assert cfg.accumulation == expected


# ------------------------------------------------------------------------------ the five trainers


@pytest.fixture
def words(name, tmp_path, tmp_path_factory):
    folder = tiny_data(tmp_path_factory, name)
    short = {"workers": 0, "max_steps": 1}
    return lambda *options: SYSTEMS[name].words(folder, tmp_path / "run", short, *options)


NULL = {
    "lbm": ["backbone_lr"],
    "pi3": "clip_loss ckpt_interval val.samples.co3d".split(),
    "mvdiff": "steps warmup_steps val.objects loss.snr_gamma noise.offset".split(),
}
SHARED = "log_every save_every validate_every vis_every keep_every keep_last grad_clip".split()
SHARED += ["patience", "timeout", "max_bad_steps", "data.replay"]


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_every_trainer_takes_null_and_refuses_other_options(name, words, tmp_path):
    run, rate = tmp_path / "run", SYSTEMS[name].rate
    total = 2 * SYSTEMS[name].options.get("batch_size", 1)
    given = dict.fromkeys([*SHARED, *NULL.get(name, [])], "null") | {"total_batch_size": total}
    assert f"batch size {total} " in runs.script(*words(given))
    assert "x 1 process x accumulation 2" in runs.log_of(run) and steps_in(run)[-1] == 1
    assert "showing its results" in runs.script(f"{name}/train.py", "--config", run / "config.yaml")
    assert not (run / "earlier_1").exists()
    assert "contains a finished run with" in runs.script(*words(given, rate), code=2)
    other = runs.script(*words(given, {"init": "small", "max_steps": 2}), code=2)
    assert "and cannot switch to small: choose another workspace" in other


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["pi3"])
def test_pi3_takes_null_for_the_blocks_that_keep_their_activations(name, words, tmp_path):
    runs.script(*words({"model.num_dec_blk_not_to_checkpoint": "null"}))
    assert steps_in(tmp_path / "run")[-1] == 1


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["lbm"])
def test_lbm_scores_init_in_a_used_workspace(name, words, tmp_path):
    def score(*options) -> list[str]:
        output = runs.script(*words(SYSTEMS[name].validate, {"validation": "true"}, *options))
        return [line for line in output.splitlines() if "↑" in line or "↓" in line]

    other = {"init": tmp_path / "other"}
    runs.script(*words({"workspace": tmp_path / "other", "seed": 7}))
    runs.script(*words())
    of_other = score(other)
    assert of_other == score(other, {"workspace": tmp_path / "empty"}) != score()
    tuned = {"workspace": tmp_path / "tuned"}
    runs.script(*words(other, tuned, {"lr": 0.01, "max_steps": 2}))
    assert score(other, tuned) == score(tuned) != of_other  # the run's own command scores it


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["mvdiff"])
def test_mvdiff_keeps_the_pipelines_of_the_user_and_of_an_earlier_run(name, words, tmp_path):
    run = tmp_path / "run"
    (run / "pipeline").mkdir(parents=True)
    (run / "pipeline/model_index.json").write_text("mine")
    runs.script(*words())
    assert (run / "earlier_1/pipeline/model_index.json").read_text() == "mine"

    first = runs.checkpoint(run, 1)
    runs.script(*words({"checkpoint": "none", "seed": 1}))
    assert runs.difference(runs.checkpoint(run, 1), first)
    assert not runs.difference(runs.checkpoint(run / "earlier_2", 1), first)
    unets = [path / "pipeline/unet" for path in (run, run / "earlier_2")]
    assert len({next(path.glob("*.safetensors")).read_bytes() for path in unets}) == 2


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "pi3", long=LARGEST))
def test_every_trainer_confirms_its_stored_scores(name, words, tmp_path):
    """The held-out files are recorded, and the best weights score as they did. They are scored
    after step 2, and step 3 shows that this leaves the training as it was.
    """
    often = SYSTEMS[name].validate | {"validate_every": 1, "max_steps": 3}
    runs.script(*words(often, {"workspace": tmp_path / "whole"}))
    output = runs.script(*words(often, {"max_steps": 1}))
    assert len(json.loads((tmp_path / "run/progress.json").read_text())["labels"]) == 16
    assert "could not" not in output and "by path only" not in output
    assert "re-evaluating" not in runs.script(*words(often))
    runs.same_end(tmp_path / "run", tmp_path / "whole", 3)
    tables = [(tmp_path / run / "progress.json").read_text() for run in ("run", "whole")]
    assert json.loads(tables[0])["scores"] == json.loads(tables[1])["scores"]


@pytest.mark.parametrize(
    ("name", "key"),
    [("stereo", "steps"), ("moge", "low_resolution_training_steps"), ("mvdiff", "val.steps")],
)
def test_null_is_refused_where_it_has_no_meaning(name, key, words):
    assert f"'{key}' is empty: set a number" in runs.script(*words({key: "null"}), code=2)


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(["stereo", "moge"], "moge"))
def test_images_that_cannot_be_written_end_no_training(name, words, tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "vis").touch()  # in the way of the folder
    output = runs.script(*words({"vis_every": 1, "num_vis_images": 1, "max_steps": 2}))
    assert output.count("ERROR: cannot log") == 1
    assert (tmp_path / "run" / "checkpoint" / "00000002.pt").exists()


def test_compiling_is_not_standing_still():
    idle = []

    def compiler(graph, _):
        idle.append(time.monotonic() - watch.mark["time"])
        assert watch.mark["phase"] == "train step, compiling"
        return graph.forward

    watch.allow_compiling()
    watch.at(3, "train step")
    try:
        torch.compile(lambda x: x + 1, backend=compiler)(torch.ones(1))
        assert idle[0] < -3000 and 0 <= time.monotonic() - watch.mark["time"] < 60
        assert watch.mark["phase"] == "train step"
    finally:
        watch.stop()
