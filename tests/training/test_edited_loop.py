"""Users edit train.py, and nothing else: their head, loader and scheduler train and resume exactly,
and a loop that skips batches or leaves early still saves.
"""

import inspect
import math
from copy import deepcopy
from importlib import import_module

import pytest
import torch
from edits import Edited, each, only
from repetitions import long_only
from runs import call, difference, log_of, metrics
from short_runs import NARROW, Started
from short_runs import tiny as tiny
from systems import NAMES
from torch import nn
from trivial_runs import files_in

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


@pytest.mark.parametrize("name", NAMES)
def test_the_gradient_of_a_second_network_is_clipped_or_skips_the_step(name, tiny, monkeypatch):
    """Only that network's gradient is large, and then infinite: the loss stays finite."""
    trainer = import_module(f"{name}.train")
    step, signature = trainer.train_step, inspect.signature(trainer.train_step)
    second = nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([second], 1.0)
    torch.optim.lr_scheduler.ConstantLR(optimizer, 1.0)  # so that the loop leaves its rate alone
    seen = []

    def with_second(*arguments):
        named = signature.bind(*arguments).arguments
        gradient = torch.tensor([3e9, math.inf if len(seen) == 1 else 4e9])
        monkeypatch.setattr(optimizer, "zero_grad", lambda: setattr(second, "grad", gradient))
        out = step(**named | {"optimizers": [*named["optimizers"], optimizer]})
        seen.append((second.tolist(), deepcopy(named["optimizers"][0].state_dict()["state"])))
        if len(seen) == 3:
            raise Started
        return out

    monkeypatch.setattr(trainer, "train_step", with_second)
    with pytest.raises(Started):
        call(
            trainer.main, *tiny.words(name, {"max_steps": 3, "save_every": 9, "grad_clip": 0.5})[1:]
        )
    (first, moments), (skipped, same_moments), (last, new_moments) = seen
    assert first == skipped == pytest.approx([-0.3, -0.4], rel=1e-3)
    assert last == pytest.approx([-0.6, -0.8], rel=1e-3)
    assert not difference(moments, same_moments) and difference(moments, new_moments)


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


@only("lbm")
def test_an_unused_layer_under_torchrun_ends_in_one_line(trainer):
    trainer.after("model = build_model(", "model.spare_head = nn.Linear(1, 1)")
    output = trainer.run("run", {"max_steps": 3}, ranks=2, code=None)
    assert "spare_head" in output and "Expected to have finished" not in output
    errors = [line for line in output.splitlines() if "error: " in line]
    assert errors and all("find_unused_parameters" in line for line in errors)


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


SCHEDULED = {  # a rate, and a schedule
    "lbm": [{"lr": 1e-5}, {"backbone_lr": 0.5}],
    "stereo": [{"lr": 1e-5}, {"lr_scheduler.params.lr_lambda": "1/(1+epoch)"}],
    "moge": [{"lr": 1e-5}, {"lr_scheduler.params.lr_lambda": "1/(1+epoch)"}],
    "pi3": [{"encoder_lr": 1e-5}, {"cycle_momentum": False}],
    "mvdiff": [{"lr": 1e-5}, {"lr_scheduler": "linear"}, {"warmup_steps": 7}],
}


@each("moge", repeated=())
def test_a_resume_refuses_what_an_own_scheduler_would_override(name, tiny, monkeypatch):
    trainer = import_module(f"{name}.train")

    def with_scheduler(*arguments, build=trainer.build_optimizer):
        return torch.optim.lr_scheduler.ExponentialLR(build(*arguments), 0.5).optimizer

    monkeypatch.setattr(trainer, "build_optimizer", with_scheduler)
    train = lambda *options: call(trainer.main, *tiny.words(name, *options)[1:])
    assert train() == 0
    before = files_in(tiny.workspace)
    for change in SCHEDULED[name]:
        with pytest.raises(ValueError, match="PyTorch scheduler"):
            train({"max_steps": 2}, change)
        assert files_in(tiny.workspace) == before
    assert train({"max_steps": 2, "grad_clip": 0.37}) == 0 and 2 in metrics(tiny.workspace)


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
