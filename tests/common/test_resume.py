"""Whether a command starts, continues or is refused, and with which options; shown with the trainer
of tests/support/trivial.py.
"""

import json
import shutil
from pathlib import Path

import pytest
import trivial
from trivial_runs import files_in, refusal, steps_in, weight_in
from trivial_runs import home as home
from trivial_runs import train as train

from common import config, resume, workspace

SHIPPED = "mine/configs/own.yaml"


def write_config(text: str, path: str = "mine.yaml") -> str:
    Path(path).write_text(text)
    return path


@pytest.fixture
def upgrade(home, monkeypatch):
    """Call it to install a later version."""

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
    "change", [{"data__root": "staged.json"}, {"checkpoint": "./c.pt"}, {"batch_size": 1}]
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
        ({"workspace": "new", "checkpoint": "c.pt"}, "--init"),  # only one of them could act
        ({"workspace": "new/run", "val__select_by": "nothing"}, "val.select_by"),
    ],
)
def test_a_refused_command_changes_no_file(train, options, named):
    train(init="a.pt")
    Path("more.json").write_text("[3, 5, 4, 6, 1]")
    assert named in refusal(train, **{"init": "a.pt"} | options)
    assert not Path("new").exists()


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


def test_a_change_that_dies_before_its_first_step_leaves_the_run_finished(train):
    train(patience=1)
    assert train(patience=5, lr=0.1, kill_after=0).was_killed
    assert "lr" in refusal(train, patience=1, lr=0.2)
    assert not train(patience=1).weights


def test_less_patience_refuses_a_new_rate_if_it_ends_the_run_at_once(train):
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


@pytest.mark.parametrize(
    ("file", "is_upgraded"), [("mine.yaml", False), ("mine.yaml", True), (SHIPPED, False)]
)
def test_an_edit_of_the_users_config_reaches_the_run(train, upgrade, file, is_upgraded):
    train(config=write_config("lr: 0.1", file), max_steps=4)
    if is_upgraded:
        upgrade()
    assert train(config=write_config("lr: 0.2", file), max_steps=6).rates[5] == 0.1
    assert "model.width" in refusal(train, config=write_config("lr: 0.2\nmodel: {width: 2}", file))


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
    assert keep(6, config=write_config("lr: 0.1")) == [1, 2, 3, 4, 5, 6]  # a removed line stays
    assert keep(7, config=write_config("lr: 0.1\nkeep_last: 2")) == [6, 7]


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
