"""The saved state of optimizers, and the moving average of weights."""

import weakref
from copy import deepcopy

import pytest
import torch
from runs import difference
from torch import nn
from torch.optim import lr_scheduler

from common import optim
from common.optim import ema_decay, load_state_dicts, make_ema, update_ema


def stepped(model: torch.nn.Module, parameters, lr: float = 0.1) -> torch.optim.Optimizer:
    optimizer = torch.optim.AdamW(parameters, lr, fused=True)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer.step()
    return optimizer


def test_moments_follow_their_parameters_names_and_rates_the_config():
    model = torch.nn.Linear(2, 2)
    old = stepped(model, [model.weight, model.bias])
    new = stepped(model, [model.bias, model.weight], lr=0.5)
    optim.load_state_dicts(model, [new], optim.state_dicts(model, [old]))
    assert not any(difference(new.state[it], old.state[it]) for it in model.parameters())
    assert new.param_groups[0]["lr"] == 0.5
    with pytest.raises(ValueError, match="bias"):
        fewer = stepped(model, [model.weight])
        optim.load_state_dicts(model, [fewer], optim.state_dicts(model, [old]))
    with pytest.raises(ValueError, match=r"train\.py"):
        optim.load_state_dicts(model, [new, new], optim.state_dicts(model, [old]))


def test_optimizer_state_of_another_shape_is_refused():
    """A fused step would write beyond the end of the moments."""
    narrow, wide = (torch.nn.Linear(width, 1, bias=False) for width in (3, 4))
    states = optim.state_dicts(narrow, [stepped(narrow, narrow.parameters())])
    with pytest.raises(ValueError, match="weight"):
        optim.load_state_dicts(wide, [stepped(wide, wide.parameters())], states)


def test_resumed_moments_are_copies():
    layer = nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(layer.parameters())
    moments = {"step": torch.tensor(3.0), "exp_avg": torch.ones(2), "exp_avg_sq": torch.ones(2)}
    saved = {"state": {0: moments}, "param_groups": [{"param_names": ["bias"]}]}
    load_state_dicts(layer, [optimizer], [saved])
    expected = {key: value.clone() for key, value in moments.items()}
    for value in moments.values():
        value.zero_()
    assert not difference(dict(optimizer.state[layer.bias]), expected)


# ------------------------------------------------------------------------------ own schedulers

KINDS = {
    "exponential": lambda it: lr_scheduler.ExponentialLR(it, 0.5),
    "plateau": lambda it: lr_scheduler.ReduceLROnPlateau(it, factor=0.5, patience=0),
    "one cycle": lambda it: lr_scheduler.OneCycleLR(it, it.defaults["lr"], total_steps=10),
}


def resumed(kind: str, changes: list[str], **options) -> tuple[dict, dict]:
    """A group after two steps, and after a resume whose changed options give it `options`."""
    model = nn.Linear(2, 2)
    old = torch.optim.AdamW(model.parameters(), 0.1)
    scheduler = KINDS[kind](old)
    for _ in range(2):
        assert optim.scheduled_groups([old]) == []
        old.step()
        scheduler.step(*[1.0] * (kind == "plateau"))
    new = torch.optim.AdamW(model.parameters(), **{"lr": 0.1} | options)
    scheduler = KINDS[kind](new)
    load_state_dicts(model, [new], optim.state_dicts(model, [old]), changes)
    return old.param_groups[0], new.param_groups[0]


@pytest.mark.parametrize("kind", KINDS)
def test_a_scheduler_goes_on_at_its_rate_while_other_options_act(kind):
    old, new = resumed(kind, ["weight_decay", "grad_clip"], weight_decay=0.37)
    assert new["lr"] == old["lr"] != old["initial_lr"] and new["betas"] == old["betas"]
    assert new["weight_decay"] == 0.37


@pytest.mark.parametrize("kind", KINDS)
def test_a_rate_or_schedule_that_a_scheduler_would_override_is_refused(kind):
    for key in ("lr", "optimizer.params.1.lr", "lr_scheduler.params.lr_lambda", "warmup_steps"):
        with pytest.raises(ValueError, match=f"{key} .*scheduler"):
            resumed(kind, [key])
    with pytest.raises(ValueError, match=r"rate .*scheduler"):  # as by scale_lr, or in train.py
        resumed(kind, [], lr=0.01)


@pytest.mark.parametrize("kind", KINDS)
def test_new_betas_act_unless_the_scheduler_cycles_them(kind):
    if kind == "one cycle":
        with pytest.raises(ValueError, match="betas"):
            resumed(kind, ["betas"], betas=(0.5, 0.7))
    else:
        assert resumed(kind, ["betas"], betas=(0.5, 0.7))[1]["betas"] == (0.5, 0.7)


def warm_up_then_cosine(optimizer, steps: int):
    parts = [lr_scheduler.LinearLR(optimizer, total_iters=2)]
    parts.append(lr_scheduler.CosineAnnealingLR(optimizer, steps - 2))
    return lr_scheduler.SequentialLR(optimizer, parts, [2])


WITH_LENGTH = {
    "cosine": lr_scheduler.CosineAnnealingLR,
    "one cycle": lambda it, steps: lr_scheduler.OneCycleLR(it, 0.1, total_steps=steps),
    "linear": lambda it, steps: lr_scheduler.LinearLR(it, 1.0, 0.1, total_iters=steps),
    "polynomial": lr_scheduler.PolynomialLR,
    "sequential": warm_up_then_cosine,
    "step at the half": lambda it, steps: lr_scheduler.MultiStepLR(it, [steps // 2]),
}
WITHOUT_LENGTH = {
    "exponential": lambda it, _: lr_scheduler.ExponentialLR(it, 0.5),
    "step": lambda it, _: lr_scheduler.StepLR(it, 2),
    "lambda": lambda it, _: lr_scheduler.LambdaLR(it, lambda step: 1 / (1 + step)),
    "plateau": lambda it, _: lr_scheduler.ReduceLROnPlateau(it, factor=0.5, patience=0),
    "cyclic": lambda it, _: lr_scheduler.CyclicLR(it, 0.1, 0.2, step_size_up=2),
    "restarts": lambda it, _: lr_scheduler.CosineAnnealingWarmRestarts(it, 2),
    "fixed steps": lambda it, _: lr_scheduler.MultiStepLR(it, [2, 4]),
}
RESUMES = ["usual", "without stored settings", "scheduler first"]


def three_steps(kind: str, length: int, saved: dict | None = None, how: str = "usual") -> dict:
    """The state after three more steps of a run that began with a length of 8, with its rates."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    scheduler = (WITH_LENGTH | WITHOUT_LENGTH)[kind](optimizer, length)
    if saved:
        if how == "without stored settings":
            del saved["optimizers"][0]["schedulers"]
        if how == "scheduler first":
            scheduler.load_state_dict(deepcopy(saved["scheduler"]))
        load_state_dicts(model, [optimizer], saved["optimizers"], ["steps"] * (length != 8))
        scheduler.load_state_dict(saved["scheduler"])
    optim.state_dicts(model, [optimizer])  # as for `workspace.begin`
    rates = []
    for _ in range(3):
        optimizer.step()
        scheduler.step(*[1.0] * (kind == "plateau"))
        rates.append(optimizer.param_groups[0]["lr"])
    states = optim.state_dicts(model, [optimizer])
    return {"optimizers": states, "scheduler": scheduler.state_dict(), "rates": rates}


def straight_rates(kind: str, length: int) -> list[float]:
    """After the steps 4 to 6 of a run that never stops."""
    optimizer = torch.optim.AdamW(nn.Linear(1, 1).parameters(), 0.1)
    scheduler = (WITH_LENGTH | WITHOUT_LENGTH)[kind](optimizer, length)
    rates = []
    for _ in range(6):
        optimizer.step()
        scheduler.step(*[1.0] * (kind == "plateau"))
        rates.append(optimizer.param_groups[0]["lr"])
    return rates[3:]


@pytest.mark.parametrize("how", RESUMES)
def test_every_scheduler_resumes_unchanged(how):
    for kind in WITH_LENGTH | WITHOUT_LENGTH:
        assert three_steps(kind, 8, three_steps(kind, 8), how)["rates"] == straight_rates(kind, 8)


@pytest.mark.parametrize("how", RESUMES)
def test_a_longer_run_does_not_keep_a_schedulers_old_length(how):
    for kind in WITH_LENGTH:
        with pytest.raises(ValueError, match="PyTorch scheduler"):
            three_steps(kind, 16, three_steps(kind, 8), how)
    resumed_once = three_steps("cosine", 8, three_steps("cosine", 8), how)
    with pytest.raises(ValueError, match="PyTorch scheduler"):
        three_steps("cosine", 16, resumed_once)


@pytest.mark.parametrize("how", RESUMES)
def test_a_scheduler_without_a_length_trains_for_longer(how):
    for kind in WITHOUT_LENGTH:
        saved = three_steps(kind, 8)
        if kind == "fixed steps" and how != "usual":  # nothing tells them from those of a length
            with pytest.raises(ValueError, match="length"):
                three_steps(kind, 16, saved, how)
        else:
            assert three_steps(kind, 16, saved, how)["rates"] == straight_rates(kind, 16)


# ------------------------------------------------------------------------------ the average


def network(tensors: int) -> tuple[nn.Module, nn.Module]:
    """A network that has moved away from its EMA, and that EMA."""
    torch.manual_seed(0)
    model = nn.ParameterList(torch.randn(5) for _ in range(tensors))
    ema = make_ema(model)
    for weight in model:
        weight.data += torch.randn(5)
    return model, ema


@pytest.mark.parametrize("tensors", [1, 64, 65, 200])
@pytest.mark.parametrize("skipped", [False, True])
def test_every_tensor_is_averaged_once(tensors, skipped):
    model, ema = network(tensors)
    share = torch.tensor(1.0 - skipped) * (1 - 0.9)
    expected = [old + (new - old) * share for old, new in zip(ema, model, strict=True)]
    update_ema(ema, model, 0.9, torch.tensor(skipped))
    assert torch.equal(torch.stack(list(ema)), torch.stack(expected))


def test_an_update_holds_the_differences_of_few_tensors_at_once(monkeypatch):
    subtract = torch._foreach_sub
    made = []
    alive = []

    def noting(*arguments):
        differences = subtract(*arguments)
        made.extend(map(weakref.ref, differences))
        alive.append(sum(reference() is not None for reference in made))
        return differences

    model, ema = network(300)
    monkeypatch.setattr(torch, "_foreach_sub", noting)
    update_ema(ema, model, 0.9, torch.tensor(False))
    assert max(alive) <= 64


def test_averages_of_short_runs_span_a_tenth_of_them():
    assert ema_decay(0, 0.999, False) == 0 and ema_decay(1, 0.999, False) == 0.999
    assert ema_decay(10**6, 0.999, True) == 0.999
    assert ema_decay(90, 0.999, True) == pytest.approx(0.91)


@pytest.mark.parametrize(
    "options, is_fused",
    [
        ({"type": "AdamW"}, True),
        ({"type": "Adam", "foreach": True}, False),
        ({"type": "Adagrad"}, False),
    ],
)
def test_only_adam_is_fused_by_default(options, is_fused):
    optimizer = optim.build_optimizer(torch.nn.Linear(1, 1), options | {"params": [{"lr": 0.1}]})
    assert bool(optimizer.defaults["fused"]) == is_fused


@pytest.mark.parametrize(
    "options, group",
    [({}, {"fused": False}), ({}, {"foreach": True}), ({"fused": True, "foreach": True}, {})],
)
def test_kernels_that_train_py_cannot_step_are_refused(options, group):
    section = {"type": "AdamW", "params": [{"lr": 0.1, **group}], **options}
    with pytest.raises(ValueError, match=r"optimizer\.f"):
        optim.build_optimizer(torch.nn.Linear(1, 1), section)


SCHEDULERS = torch.optim.lr_scheduler


@pytest.mark.parametrize(
    "make", [lambda it: SCHEDULERS.CosineAnnealingLR(it, 9), SCHEDULERS.ReduceLROnPlateau]
)
def test_an_optimizer_with_a_scheduler_keeps_its_rate_also_in_a_resume(make):
    model = nn.Linear(2, 2)
    old = stepped(model, model.parameters(), lr=0.03)
    plain, scheduled = (torch.optim.AdamW(model.parameters(), 0.5) for _ in range(2))
    scheduler = make(scheduled)
    load_state_dicts(model, [plain, scheduled], optim.state_dicts(model, [old, old]))
    assert [it.param_groups[0]["lr"] for it in (plain, scheduler.optimizer)] == [0.5, 0.03]
    (group,) = optim.scheduled_groups([plain, scheduled])
    assert group is plain.param_groups[0]
