"""What a command does in a used workspace, with the trainer of trivial.py; then what the five real
ones add to it. test_run_sequences.py combines these rules at random.
"""

import json
import os
import shutil
import signal
import time
from pathlib import Path

import pytest
import runs
import torch
import trivial
from repetitions import LARGEST, one_of
from systems import NAMES, SYSTEMS, tiny_data
from trivial_runs import files_in, refusal, steps_in, table, weight_in
from trivial_runs import home as home
from trivial_runs import train as train

from common import config, data, dist, resume, workspace
from common import options as shipped
from common.files import disk
from lbm import options as lbm
from lbm.weights import file_of, read_network

SHIPPED = "mine/configs/own.yaml"


def write_config(text: str, path: str = "mine.yaml") -> str:
    Path(path).write_text(text)
    return path


@pytest.fixture
def upgrade(home, monkeypatch):
    """Makes HOME the project. Call it to install a later version."""
    monkeypatch.setattr(shipped, "_PROJECT", home.resolve())

    def install(version: str = "99.0") -> None:
        for module in (resume, workspace):
            monkeypatch.setattr(module, "__version__", version)

    return install


# ------------------------------------------------------------------------------ the same command


@pytest.mark.parametrize("checkpoint", ["latest", "none", "c.pt", "other:2"])
def test_the_same_command_resumes(train, checkpoint):
    whole = train(checkpoint=checkpoint, workspace="whole")
    killed = train(checkpoint=checkpoint, kill_after=3)
    again = train(checkpoint=checkpoint)
    assert again.first_step == max(killed.weights) - 1
    assert killed.weights | again.weights == whole.weights
    assert not train(checkpoint=checkpoint).weights and not Path("run/earlier_1").exists()


def test_the_command_that_went_back_resumes(train):
    train(max_steps=6)
    assert train(checkpoint=2, lr=0.1, keep_last=1, kill_after=3).first_step == 2
    assert train(checkpoint=2, lr=0.1, keep_last=1).first_step == 4


def test_a_run_resumes_after_init_was_deleted(train):
    whole = train(init="a.pt", workspace="whole")
    train(init="a.pt", max_steps=3)
    Path("a.pt").unlink()
    assert train(init="a.pt").weights[8] == whole.weights[8]
    finished = train(init="a.pt")
    assert not finished.refusal and not finished.weights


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


@pytest.mark.parametrize("change", [{"lr": 0.1}, {"accumulation": 2}, {"checkpoint": "b.pt"}])
def test_another_command_with_a_start_of_its_own_starts_over(train, change):
    first = train(checkpoint="c.pt", max_steps=2)
    assert train(**{"checkpoint": "c.pt"} | change).first_step == 0
    assert weight_in("run/earlier_1:2") == first.weights[2]


def test_a_file_of_weights_and_init_together_are_refused(train):
    """Only one of them could act."""
    assert "init" in refusal(train, checkpoint="c.pt", init="a.pt")


# ------------------------------------------------------------------------------ a finished run


def test_a_finished_run_prints_its_scores_and_extends(train):
    results = lambda outcome: outcome.output[outcome.output.index("2 validation samples") :]
    first = train()
    weights = files_in(Path("run/checkpoint"))
    again = train()
    assert not again.weights and results(again) == results(first)
    assert files_in(Path("run/checkpoint")) == weights
    assert list(train(epochs=3, lr=0.1).weights) == [9, 10, 11, 12]


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"lr": 0.1}, "lr"),
        ({"seed": 1}, "seed"),
        ({"epochs": 1}, "epochs"),
        ({"init": "b.pt", "epochs": 3}, "--init a.pt"),
        ({"init": None}, "--init a.pt"),
        ({"init": "null", "epochs": 3}, "--init a.pt"),
        ({"data__root": "more.json"}, "data.root"),
        ({"checkpoint": "other", "max_steps": 2, "init": None}, "--init"),
        ({"checkpoint": 2}, "4, 6, 8"),
        ({"checkpoint": "nowhere"}, "nowhere"),
        ({"checkpoint": "none", "lr": 0.1, "val__select_by": "nothing"}, "val.select_by"),
        ({"checkpoint": "none", "steps": 3}, "--epochs"),
    ],
)
def test_a_refused_command_changes_no_file(train, options, named):
    train(init="a.pt")
    Path("more.json").write_text("[3, 5, 4, 6, 1]")
    assert named in refusal(train, **{"init": "a.pt"} | options)


def test_a_refused_first_command_leaves_no_folder(train):
    assert "val.select_by" in refusal(train, val__select_by="nothing")
    assert not Path("run").exists()


@pytest.mark.parametrize(
    ("file", "named"), [("train.json", "samples"), ("a.pt", "init"), ("mine/loss.py", "loss.py")]
)
def test_a_finished_run_refuses_files_that_have_changed(train, file, named):
    Path("mine/loss.py").write_text("WEIGHT = 1")
    train(init="a.pt")
    Path(file).write_bytes(Path("b.pt").read_bytes() if file == "a.pt" else b"[1, 2, 3, 4, 5]")
    assert named in refusal(train, init="a.pt")
    assert list(train(init="a.pt", epochs=3).weights) == [9, 10, 11, 12]


def test_a_finished_run_is_shown_by_a_later_version(train, upgrade):
    Path("mine/loss.py").write_text("WEIGHT = 1")
    train()
    upgrade()
    Path("mine/loss.py").write_text("WEIGHT = 2")
    outcome = train()
    assert not outcome.refusal and not outcome.weights and "best.pt" in outcome.output


def test_a_run_that_patience_has_ended_is_finished_too(train):
    assert max(train(patience=1).weights) == 4
    again = train(patience=1)
    assert not again.refusal and not again.weights and "best.pt" in again.output
    assert "lr" in refusal(train, patience=1, lr=0.1)
    assert list(train(patience=2, lr=0.1).weights) == [5, 6]


def test_a_new_rate_is_not_taken_by_a_run_that_less_patience_ends_at_once(train):
    """Its config.yaml would name a rate that no step has had."""
    train(max_steps=6)
    assert "lr" in refusal(train, patience=1, lr=0.1)


# ------------------------------------------------------------------------------ changed options


def test_an_unfinished_run_takes_a_new_rate_and_new_data(train):
    train(max_steps=4)
    Path("more.json").write_text("[9, 9, 9, 9, 9]")
    outcome = train(lr=0.1, data__root="more.json")
    assert outcome.rates == {step: trivial.rate_at(step - 1, 8, 0.1) for step in (5, 6, 7, 8)}
    assert outcome.weights[8] > 5 and "lr changes from 0.3 to 0.1" in outcome.output
    before, now = config.read("run/config_until_4.yaml"), config.read("run/config.yaml")
    assert (before.lr, before.data.root) == (0.3, "train.json")
    assert (now.lr, now.data.root) == (0.1, "more.json")


def test_options_that_change_no_weight_leave_no_earlier_config(train):
    train(max_steps=2, validate_every=1)
    assert train(save_every=3).first_step == 2 and not list(Path("run").glob("config_until*"))
    assert config.read("run/config.yaml").validate_every == 2 and steps_in("run")[-2:] == [6, 8]


@pytest.mark.parametrize(("key", "value"), [("model.width", 2), ("init", "b.pt"), ("lora", 4)])
def test_another_network_or_init_is_refused(train, key, value):
    defaults = trivial.defaults_of(Path())
    defaults.write_text(f"{trivial.DEFAULTS}lora_layers: ['*']\n")
    train(init="a.pt", max_steps=2)
    assert f"--{key}" in refusal(train, **{"init": "a.pt", key: value})
    assert train(init="a.pt", model__dropout=0.5).first_step == 2  # which shapes no weight


@pytest.mark.parametrize("in_file", [False, True])
def test_an_omitted_training_option_is_refused(train, in_file):
    options = {"config": write_config("lr: 0.1")} if in_file else {"lr": 0.1}
    train(**options, max_steps=2)
    for step in (3, 4):  # also after a resume with the stored config
        assert "--lr 0.1" in refusal(train)
        assert list(train(config="run/config.yaml", max_steps=step).weights) == [step]
    assert train(lr=0.1).first_step == 4


def test_an_omitted_override_of_a_config_is_refused(train):
    mine = write_config("lr: 0.2")
    train(config=mine, lr=0.1, max_steps=2)
    assert "--lr 0.1" in refusal(train, config=mine)
    assert "--lr 0.1" in refusal(train, config=Path(mine).absolute())
    train(config="run/config.yaml", max_steps=4)
    assert "--lr 0.1" in refusal(train, config=mine)


def test_an_omitted_option_is_seen_after_another_was_added(train):
    train(lr=0.1, max_steps=2)
    train(lr=0.1, seed=1, max_steps=4)
    trivial.defaults_of(Path()).write_text(trivial.DEFAULTS + "my_option: 0\n")
    assert "--lr 0.1" in refusal(train, seed=1)
    assert "--seed 1" in refusal(train, lr=0.1)
    assert train(lr=0.1, seed=1).cfg.my_option == 0


def test_a_config_may_be_omitted_if_that_changes_nothing(train):
    train(config=write_config("lr: 0.3\nlog_every: 1"), max_steps=2)
    assert train().first_step == 2


# ------------------------------------------------------------------------------ edited files


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_an_edit_of_the_users_config_reaches_the_run(train, upgrade, is_upgraded):
    train(config=write_config("lr: 0.1"), max_steps=4)
    if is_upgraded:
        upgrade()
    assert train(config=write_config("lr: 0.2"), max_steps=6).rates[5] == 0.1
    assert "model.width" in refusal(train, config=write_config("lr: 0.2\nmodel: {width: 2}"))


def test_the_users_edit_of_a_shipped_config_reaches_the_run(train, upgrade):
    train(config=write_config("lr: 0.1", SHIPPED), max_steps=4)
    assert train(config=write_config("lr: 0.2", SHIPPED)).rates[5] == 0.1


@pytest.mark.parametrize("file", ["recipe", "defaults"])
def test_what_an_upgrade_changes_in_a_shipped_file_does_not(train, upgrade, file):
    options = {"config": write_config("seed: 0", SHIPPED), "save_every": 1}
    whole = train(**options, workspace="whole")
    train(**options, max_steps=4)
    upgrade()
    if file == "recipe":
        write_config("lr: 0.2\nkeep_last: 1\nmodel: {width: 2}", SHIPPED)
    else:
        text = trivial.DEFAULTS.replace("lr: 0.3", "lr: 0.2").replace("width: 1", "width: 2")
        trivial.defaults_of(Path()).write_text(text.replace("keep_last: 3", "keep_last: 1"))
    first = train(**options, max_steps=5)
    assert "--lr" in first.output and first.weights[5] == whole.weights[5]
    assert train(**options, max_steps=7).weights[7] == whole.weights[7]  # also at later launches
    assert steps_in("run") == [5, 6, 7] and config.read("run/config.yaml").model.width == 1
    assert train(**options, lr=0.2).rates[8] == trivial.rate_at(7, 8, 0.2)
    assert train(**options, workspace="new").rates[1] == 0.2


# ------------------------------------------------------------------------------ retention


@pytest.fixture
def keep(train):
    """Runs a command up to a step, of 8 that are all saved. Returns the steps that are kept."""

    def command(step: int, **options) -> list[int]:
        assert step in train(max_steps=step, save_every=1, **options).weights
        return [step for step in steps_in("run") if step]

    return command


@pytest.mark.parametrize(
    ("options", "kept"),
    [
        ({"keep_last": 0}, [1, 2, 3, 4, 5, 6, 7]),
        ({"keep_every": 2}, [2, 4, 5, 6, 7]),
        ({"keep_last": 1, "keep_every": 3}, [3, 6, 7]),
    ],
)
def test_omitted_retention_stays(keep, options, kept):
    keep(5, **options)
    keep(6)
    assert keep(7) == kept and options.items() <= config.read("run/config.yaml").items()


def test_typed_retention_acts_and_then_stays(keep):
    keep(5, keep_last=0, keep_every=2)
    assert keep(6, keep_last=3) == [2, 4, 5, 6]  # which is also the default
    keep(7, keep_last=1, keep_every=0)
    assert keep(8) == [8]


def test_a_config_does_not_undo_an_override(keep):
    mine = write_config("keep_last: 1")
    keep(2, config=mine, keep_last=0)
    assert keep(3, config=write_config("keep_last: 1  # only a comment is new")) == [1, 2, 3]
    assert keep(4, config=Path(mine).absolute()) == [1, 2, 3, 4]
    keep(5, config="run/config.yaml")
    assert keep(6, config=mine) == [1, 2, 3, 4, 5, 6]


def test_retention_in_an_edited_config_acts(keep):
    keep(2, config=write_config("lr: 0.1"))
    assert keep(5, config=write_config("lr: 0.1\nkeep_last: 0")) == [1, 2, 3, 4, 5]
    assert keep(6, config=write_config("lr: 0.1\nkeep_last: 2")) == [5, 6]


def test_retention_that_is_removed_from_a_config_stays(keep):
    keep(4, config=write_config("lr: 0.1\nkeep_last: 0"))
    assert keep(5, config=write_config("lr: 0.1")) == [1, 2, 3, 4, 5]


def test_the_stored_config_may_be_edited_or_deleted(keep):
    keep(3, keep_last=0)
    path = Path("run/config.yaml")
    path.unlink()
    assert keep(4) == [1, 2, 3, 4]
    path.write_text(path.read_text().replace("keep_last: 0", "keep_last: 2"))
    assert keep(5, config=path) == [4, 5]


def test_going_back_keeps_the_retention_and_starting_over_does_not(keep):
    keep(6, keep_last=0)
    assert keep(7, checkpoint=5) == [1, 2, 3, 4, 5, 6, 7]
    assert keep(5, checkpoint="none", lr=0.1) == [3, 4, 5]


def test_keep_every_warns_if_its_steps_are_not_saved(train):
    assert "WARNING: keep_every" in train(keep_every=3, max_steps=1).output
    assert "WARNING" not in train(keep_every=4).output


# ------------------------------------------------------------------------------ the number of GPUs


@pytest.mark.parametrize("gpus", [1, 2])
def test_the_stored_config_repeats_the_run(train, gpus):
    whole = train(accumulation=2, lr=0.1, init="a.pt")
    options = {"config": "run/config.yaml", "workspace": "again"}
    assert trivial.train(Path(), options | {"total_batch_size": 2}, gpus).weights == whole.weights
    assert trivial.train(Path(), options | {"workspace": "alone"}).weights == whole.weights


@pytest.mark.parametrize("checkpoint", ["latest", "none"])
@pytest.mark.parametrize("first_steps", [2, 4], ids=["resumed there", "only shown there"])
def test_a_run_takes_its_own_config_after_a_launch_on_more_gpus(train, checkpoint, first_steps):
    train(checkpoint=checkpoint, accumulation=2, max_steps=first_steps)
    train(2, checkpoint=checkpoint, accumulation=2)
    for gpus in (1, 2, 1):
        outcome = trivial.train(Path(), {"config": "run/config.yaml"}, gpus)
        assert (outcome.refusal, outcome.first_step, outcome.stride) == ("", 4, 2)


def test_more_gpus_keep_the_schedule_and_the_samples(train):
    whole = train(accumulation=2, workspace="whole")
    train(accumulation=2, max_steps=2)
    assert "total_batch_size" in refusal(train, gpus=3, accumulation=2)
    outcome = train(2, accumulation=2)
    assert outcome.weights == {step: whole.weights[step] for step in (3, 4)}


def test_other_total_batch_sizes_repeat_no_sample(train):
    read = []
    for step, total in enumerate([1, 4, 1, 3, 2], 1):
        first = train(total_batch_size=total, max_steps=step).positions[step]
        read += range(first, first + total)
    assert read == sorted(set(read))


@pytest.mark.parametrize(
    ("words", "ranks", "expected"),
    [
        ("", 4, 1),
        ("total_batch_size=16", 1, 4),
        ("total_batch_size=16", 4, 1),
        ("total_batch_size=16 accumulation=2", 2, 2),
        ("total_batch_size=16", 8, "of batch_size 4 x 8 processes: set batch_size 2"),
        ("total_batch_size=16", 3, "x 3 processes: set total_batch_size to 24"),
        ("total_batch_size=16 accumulation=2", 1, "needs accumulation 4, not 2"),
        ("total_batch_size=0", 1, "a positive integer"),
    ],
)
def test_accumulation_follows_from_the_total(words, ranks, expected, monkeypatch):
    monkeypatch.setattr(dist, "world_size", lambda: ranks)
    cfg = lbm.parse(words.split())
    if isinstance(expected, str):
        with pytest.raises(ValueError, match=expected):
            data.fit_accumulation(cfg)
    else:
        data.fit_accumulation(cfg)
        assert cfg.accumulation == expected


# ------------------------------------------------------------------------------ nothing is lost


def test_starting_over_keeps_the_earlier_run_whole(train):
    train(init="a.pt")
    before = files_in(Path("run"))
    del before[Path("run/lock")]
    new = train(checkpoint="none", lr=0.1)
    kept = files_in(Path("run/earlier_1"))
    assert {Path("run", *path.parts[2:]): content for path, content in kept.items()} == before
    assert weight_in("run:8") == new.weights[8] != weight_in("run/earlier_1:8")


def test_going_back_keeps_the_later_steps_and_their_scores(train):
    first = train(lr=0.1, keep_last=0)
    before = files_in(Path("run"))
    best = weight_in("run")
    second = train(checkpoint=2, lr=0.01)
    assert second.first_weight == first.weights[2] and second.weights[8] == weight_in("run:8")
    assert steps_in("run/earlier_1") == [4, 6, 8] and weight_in("run/earlier_1") == best
    for name in ("progress.json", "metrics.jsonl", "config.yaml", "checkpoint/00000008.pt"):
        assert Path("run/earlier_1", name).read_bytes() == before[Path("run", name)]
    assert train(workspace="run/earlier_1", lr=0.1, epochs=3).first_weight == first.weights[8]


def test_going_back_twice_starts_from_that_step_both_times(train):
    first = train(max_steps=6)
    second = train(checkpoint=2, lr=1.5, keep_last=1)
    third = train(checkpoint=2, lr=0.01, epochs=3, keep_last=1)
    assert second.first_weight == third.first_weight == first.weights[2]
    earlier = [steps_in(path) for path in sorted(Path("run").glob("earlier_*"))]
    assert list(filter(None, earlier)) == [[4, 6], [8]] and steps_in("run") == [2, 12]
    assert config.read("run/config_until_2.yaml").lr == 0.3
    assert weight_in("run") == ({2: first.weights[2]} | third.weights)[table()["best"]]


@pytest.mark.parametrize("start", ["run", "run:4", "run/checkpoint/00000004.pt"])
def test_another_workspace_continues_with_the_optimizer_and_the_schedule(train, start):
    whole = train(workspace="whole")
    train(max_steps=4)
    before = files_in(Path("run"))
    outcome = train(checkpoint=start, workspace="next")
    assert outcome.weights == {step: whole.weights[step] for step in (5, 6, 7, 8)}
    assert files_in(Path("run")) == before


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


def test_a_file_of_the_user_is_not_taken_for_the_lock(train):
    Path("run").mkdir()
    Path("run/lock").write_text("mine")
    assert "lock is not a run's lock file: rename it" in train().refusal
    assert files_in(Path("run")) == {Path("run/lock"): b"mine"}


def test_a_resumed_run_keeps_the_files_of_the_user(train):
    train(max_steps=2)
    texts = {"config.yaml": "# my notes\nlr: 0.3\n", "metrics.jsonl": '{"accuracy": 1}\n'}
    for name, text in texts.items():
        Path("run", name).write_text(text)
    assert train(config="run/config.yaml").first_step == 2
    for name, text in texts.items():
        assert any(text in path.read_text() for path in Path("run").rglob(name))


def test_other_files_stay_where_they_are(train):
    names = ["notes.txt", "checkpoint-500/optimizer.bin", "checkpoint/mine.pt", "vis/mine.png"]
    for name in names:
        Path("run", name).parent.mkdir(parents=True, exist_ok=True)
        Path("run", name).write_text("mine")
    for options in ({}, {"checkpoint": 4}, {"checkpoint": "none"}):
        assert train(**options).weights
    assert [Path("run", name).read_text() for name in names] == ["mine"] * 4


@pytest.mark.parametrize("checkpoint", ["latest", "none"])
def test_a_run_of_the_official_moge_trainer_is_refused_and_kept(train, checkpoint):
    """Its files have the names of ours."""
    train(max_steps=2)
    optimizer = runs.checkpoint(Path("run"), 2, "optimizer")["optimizers"][0]
    shutil.rmtree("run/checkpoint")
    Path("run/checkpoint").mkdir()
    shutil.copy("a.pt", "run/checkpoint/00000005.pt")
    torch.save({"step": 5, "optimizer": optimizer}, "run/checkpoint/00000005_optimizer.pt")
    torch.save({"step": 5}, "run/checkpoint/latest.pt")
    assert "--init" in refusal(train, checkpoint=checkpoint)


def test_a_run_may_start_from_the_best_weights_of_its_own_workspace(train):
    """They are moved at its start, and it is killed before its first regular checkpoint."""
    train()
    best = weight_in("run")
    options = {"checkpoint": "none", "init": "run/checkpoint/best.pt", "val__root": None}
    train(**options, kill_after=1)
    again = train(**options)
    assert again.first_weight == best and list(again.weights) == list(range(1, 9))


@pytest.mark.parametrize("checkpoint", ["latest", "none"])
@pytest.mark.parametrize("is_used", [False, True])
def test_starts_that_fail_before_the_first_step_bind_nothing(train, is_used, checkpoint):
    if is_used:
        train()
    train(checkpoint="none", init="a.pt", batch_size=4, kill_after=0)
    assert train(checkpoint=checkpoint, init="a.pt", batch_size=2, kill_after=0).stride == 2
    outcome = train(checkpoint=checkpoint, init="b.pt")
    assert (outcome.first_weight, outcome.stride, len(outcome.weights)) == (-2, 1, 8)


def test_a_url_is_no_workspace(train):
    before = set(Path().rglob("*"))
    assert "file://" in train(workspace="file://run").failure
    assert set(Path().rglob("*")) == before


# ------------------------------------------------------------------------------ the lock


def in_child(work) -> tuple[int, int]:
    """Start work(pipe) in a forked process; return (pid, the pipe's other end)."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        try:
            work(writer)
        finally:
            os._exit(1)
    os.close(writer)
    return child, reader


def test_a_second_run_is_refused_until_the_first_is_dead(train):
    def hold(writer):
        with disk.locking_run(Path("run")):
            # A data worker outlives its trainer for a while: it must not hold the lock
            if worker := os.fork():
                os.write(writer, str(worker).encode())
            time.sleep(60)

    train(max_steps=2)
    first, says = in_child(hold)
    worker = int(os.read(says, 100))
    try:
        message = refusal(train)
    finally:
        os.kill(first, signal.SIGKILL)
        os.waitpid(first, 0)
    try:
        assert train().first_step == 2
    finally:
        os.kill(worker, signal.SIGKILL)
    assert f"host {os.uname().nodename} pid {first}" in message
    assert Path("run/lock").read_text() == f"host {os.uname().nodename} pid {os.getpid()}"


def test_a_run_holds_the_lock_from_before_it_reads_the_workspace(train, monkeypatch):
    train(max_steps=2)
    find_start = resume.find_start
    others = []

    def find_beside_another_process(*arguments):
        def attempt(writer):
            monkeypatch.setattr(resume, "find_start", find_start)
            os.write(writer, train().refusal.encode())

        child, says = in_child(attempt)
        others.append(os.read(says, 1000).decode())
        os.waitpid(child, 0)
        return find_start(*arguments)

    monkeypatch.setattr(resume, "find_start", find_beside_another_process)
    assert train().first_step == 2 and f"pid {os.getpid()}" in others[0]


# ------------------------------------------------------------------------------ small and base


@pytest.mark.parametrize("included", ["small", "base"])
def test_the_section_follows_the_initial_weights_and_stays_on_a_resume(train, included):
    sections = {name: {"lr": lr} for name, lr in (("small", 0.1), ("base", 0.2))}
    own = write_config(json.dumps({"lr": 0.4} | sections))
    shutil.copy("a.pt", included)
    first = train(config=own, init=included, max_steps=2)
    assert first.rates[1] == sections[included]["lr"]
    Path(included).unlink()
    assert train(config=own, init=included).cfg.lr == first.cfg.lr
    assert train(config=own, init="a.pt", workspace="unrelated").rates[1] == 0.4
    chosen = train(config=own, init="a.pt", init_section=included, workspace="chosen")
    assert chosen.cfg.lr == first.cfg.lr


def test_a_descendant_gets_the_section_and_keeps_it_without_its_ancestor(tmp_path):
    weights, about = read_network(file_of("small"))
    origins = [{"name": "the included `small` model", "license": "mit"}]
    tuned = tmp_path / "tuned.pt"
    torch.save(about | {"model": weights, "provenance": {"origins": origins}}, tuned)
    command = ["--config", "lbm/configs/own.yaml", f"init={tuned}", f"workspace={tmp_path}/run"]
    cfg = lbm.parse(command)
    assert cfg.init_section == "small" and cfg.lr == lbm.parse([*command, "init=small"]).lr
    (tmp_path / "run/checkpoint").mkdir(parents=True)
    config.save(cfg, tmp_path / "run/config.yaml")
    tuned.unlink()
    assert lbm.parse(command) == cfg != lbm.parse([*command, f"workspace={tmp_path}/new"])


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
    runs.script(*words(given))
    assert config.read(run / "config.yaml").accumulation == 2 and steps_in(run)[-1] == 1
    assert "already finished" in runs.script(f"{name}/train.py", "--config", run / "config.yaml")
    assert not (run / "earlier_1").exists()
    assert "has finished at step 1" in runs.script(*words(given, rate), code=2)
    other = runs.script(*words(given, {"init": "small", "max_steps": 2}), code=2)
    assert "--init" in other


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
    """The best weights score as they did, and scoring them leaves the training as it was."""
    often = SYSTEMS[name].validate | {"validate_every": 1, "max_steps": 3}
    runs.script(*words(often, {"workspace": tmp_path / "whole"}))
    output = runs.script(*words(often, {"max_steps": 1}))
    assert "could not" not in output and "by path only" not in output
    runs.script(*words(often))
    assert not (tmp_path / "run/earlier_1").exists()
    runs.same_end(tmp_path / "run", tmp_path / "whole", 3)
    tables = [(tmp_path / run / "progress.json").read_text() for run in ("run", "whole")]
    assert json.loads(tables[0])["scores"] == json.loads(tables[1])["scores"]


@pytest.mark.parametrize(
    ("name", "key"),
    [("stereo", "steps"), ("moge", "low_resolution_training_steps"), ("mvdiff", "val.steps")],
)
def test_null_is_refused_where_it_has_no_meaning(name, key):
    assert f"'{key}' is empty" in runs.script(f"{name}/train.py", f"{key}=null", code=2)


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(["stereo", "moge"], "moge"))
def test_images_that_cannot_be_written_end_no_training(name, words, tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "vis").touch()  # in the way of the folder
    output = runs.script(*words({"vis_every": 1, "num_vis_images": 1, "max_steps": 2}))
    assert f"{tmp_path}/run/vis" in output and output.count("vis/step_") <= 1, output
    assert (tmp_path / "run" / "checkpoint" / "00000002.pt").exists()
