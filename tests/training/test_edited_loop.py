"""Users edit train.py, and nothing else: their head, loader and scheduler train and resume exactly,
and a loop that skips batches or leaves early still saves.
"""

from importlib import import_module

import pytest
from edits import Edited, each, only
from repetitions import long_only
from runs import call, difference, log_of, metrics
from short_runs import NARROW
from short_runs import tiny as tiny
from systems import NAMES
from torch import nn

from common import checkpoint

pytestmark = pytest.mark.expensive


@pytest.fixture
def trainer(name, tmp_path, tmp_path_factory):
    return Edited(name, tmp_path, tmp_path_factory)


def rewrite(trainer: Edited, old: str, new: str) -> None:
    """Replaces a part of one line of train.py."""
    path = trainer.project / trainer.name / "train.py"
    text = path.read_text()
    assert text.count(old) == 1, old
    path.write_text(text.replace(old, new))


def state_of(trainer: Edited, workspace: str, step: int) -> dict:
    """What `state()` has returned, but for the record of the commands."""
    state = checkpoint.load(trainer.project / workspace / "checkpoint", step)
    return {key: value for key, value in state.items() if key not in ("run", "about")}


def train_and_resume(trainer: Edited, *options: dict, **how) -> dict:
    """Asserts that a stop after step 2 changes nothing in step 3. Returns that step's state."""
    options = NARROW.get(trainer.name, {}), {"max_steps": 3, "save_every": 1}, *options
    assert "WARNING" not in trainer.run("straight", *options, **how)
    trainer.run("resumed", *options, {"max_steps": 2}, **how)
    assert "resumed at step 2" in trainer.run("resumed", *options, **how)
    state = state_of(trainer, "straight", 3)
    assert difference(state_of(trainer, "resumed", 3), state) == []
    return state


# ------------------------------------------------------------------------------ a second optimizer

PREDICTION = {
    "lbm": 'out["points"]',
    "stereo": 'out["preds"][-1]',
    "moge": 'out["points"]',
    "pi3": 'out["local_points"]',
    "mvdiff": 'out["prediction"]',
}
HEAD = """
    head = nn.Sequential(nn.Linear(1, 8), nn.Tanh(), nn.Linear(8, 1)).to(device)
    optimizers.append(torch.optim.AdamW(head.parameters(), 1e-2, fused=True))
"""
HEAD_LOSS = """
    guess = head({prediction}.float().reshape(-1, 1))
    losses["head"] = (guess - losses["loss"].detach()).square().mean()
    losses["loss"] = losses["loss"] + losses["head"]
"""


def add_head(trainer: Edited) -> None:
    """A head on the network's output, which learns to guess the loss."""
    trainer.after("optimizers = [", HEAD)
    trainer.after('"model": model.state_dict()', '"head": head.state_dict(),')
    trainer.before('step = saved["step"]', 'head.load_state_dict(saved["head"])')
    trainer.before("with Stop()", "parallel_head = distribute(head, cfg)")
    rewrite(trainer, "net, batches, optimizers,", "parallel_head, net, batches, optimizers,")
    rewrite(trainer, "def train_step(", "def train_step(\n    head: nn.Module,")
    trainer.before('loss = losses["loss"]', HEAD_LOSS.format(prediction=PREDICTION[trainer.name]))


HEADS = [("lbm", 2), ("moge", 0), ("pi3", 0), *long_only(("lbm", 0), ("stereo", 0), ("mvdiff", 0))]


@pytest.mark.parametrize(("name", "ranks"), HEADS)
def test_a_head_with_its_own_optimizer_takes_ten_lines_and_resumes_exactly(trainer, ranks):
    """On two ranks, a resume would give the second the head of the first, if they differed."""
    path = trainer.project / trainer.name / "train.py"
    before = set(path.read_text().splitlines())
    add_head(trainer)
    assert sum(line not in before for line in path.read_text().splitlines()) <= 10

    last = train_and_resume(trainer, {"accumulation": 2}, ranks=ranks)
    first = state_of(trainer, "straight", 1)
    assert len(difference(first["head"], last["head"])) == len(last["head"]) == 4
    assert difference(first["model"], last["model"])
    moments = last["optimizers"][1]["state"]
    assert [it["step"] for it in moments.values()] == 4 * [3]
    assert metrics(trainer.project / "resumed")[3]["loss/head"] > 0


@only("lbm")
def test_a_loss_of_the_head_that_is_not_finite_skips_both_optimizers(trainer):
    add_head(trainer)
    trainer.after("guess = ", "guess = guess * (math.nan if step == 1 else 1)")
    trainer.run("run", {"max_steps": 3, "save_every": 1})
    first, skipped, last = (state_of(trainer, "run", step) for step in (1, 2, 3))
    assert (skipped["skipped"], last["skipped"]) == (1, 1)
    for key in ("model", "head"):
        changed = difference(first[key], skipped[key])
        assert [name for name in changed if "num_batches_tracked" not in name] == []
        assert difference(skipped[key], last[key])
    assert all(value.isfinite().all() for value in last["head"].values())


# ------------------------------------------------------------------------------ own parts


@pytest.mark.parametrize("name", NAMES)
def test_a_head_without_a_loss_is_named_unless_it_is_frozen(name, tiny, monkeypatch):
    trainer = import_module(f"{name}.train")

    def with_heads(*arguments, build_model=trainer.build_model):
        model = build_model(*arguments)
        model.spare_head = nn.Linear(1, 1)
        model.frozen_head = nn.Linear(1, 1).requires_grad_(False)
        return model

    monkeypatch.setattr(trainer, "build_model", with_heads)
    assert call(trainer.main, *tiny.words(name)[1:]) == 0
    (warning,) = [line for line in log_of(tiny.workspace).splitlines() if "no gradient" in line]
    assert " spare_head:" in warning and ", spare_head" not in warning  # and no other module


OWN_LOADER = """
def own_loader(read, plan, cfg, log):
    for keys in plan:
        batch = data.stack([read(key, 0) for key in keys])
        yield [{key: batch[key] for key in batch if key not in ("path", "name", "sequence", "set")}]
"""


@each("lbm", "moge", repeated=("pi3",))
def test_an_own_loader_and_scheduler_log_draw_and_resume(trainer):
    trainer.define(OWN_LOADER)
    rewrite(trainer, "data.batches(", "own_loader(")
    trainer.replace(r'group\["lr"\] = ', "pass")
    scheduler = "scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.5)"
    trainer.after("optimizers = [", scheduler)
    trainer.after('"model": model.state_dict()', '"scheduler": scheduler.state_dict(),')
    resume = """
        scheduler.load_state_dict(saved["scheduler"])
        for group, lr in zip(optimizers[0].param_groups, scheduler.get_last_lr()):
            group["lr"] = lr
    """
    trainer.before('step = saved["step"]', resume)
    trainer.after("step += 1", "scheduler.step()")

    drawn = {"val.train_objects": 1} if trainer.name == "mvdiff" else {}  # it draws no batch
    state = train_and_resume(trainer, {"vis_every": 3}, drawn)
    for group in state["optimizers"][0]["param_groups"]:
        assert group["lr"] == group["initial_lr"] / 8
    assert metrics(trainer.project / "resumed")[3]["loss/loss"] > 0
    assert any(trainer.project.glob("resumed/vis/step_00000003/**/*.*"))


# ------------------------------------------------------------------------------ skipped batches


@each("lbm", "pi3", repeated=())
def test_a_skipped_batch_does_not_shorten_the_run(trainer):
    trainer.before("with Stop()", "unwanted = [False, True]")
    trainer.before("dist.seed_step(", "if unwanted and unwanted.pop(0): continue")
    trainer.run("run", {"workers": 1, "max_steps": 3})
    assert trainer.saved("run") == [3]


@each("lbm", repeated=())
def test_a_break_keeps_the_last_save(trainer):
    trainer.before("if step == 1:", "if step == 1: break")
    trainer.run("run")
    assert trainer.saved("run") == [1]


@each("lbm", repeated=())
def test_a_continue_in_the_last_step_keeps_its_save(trainer):
    trainer.before("if step == 1:", "if step == 2: continue")
    trainer.run("run", {"max_steps": 2})
    assert trainer.saved("run") == [2]
