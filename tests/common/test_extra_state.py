"""`state.extra` is saved and resumed exactly, and what a loop trains without saving it is named."""

import argparse

import numpy as np
import pytest
import torch
from edits import oversights, same_state
from extra_program import STEPS, Holder, add_both, add_critic, train, train_both, train_critic
from runs import ROOT, checkpoint, difference, run
from torch import nn
from torch.optim import lr_scheduler

SCHEDULERS = {
    "step": lambda it: lr_scheduler.StepLR(it, 2, 0.5),
    "one_cycle": lambda it: lr_scheduler.OneCycleLR(it, 0.5, total_steps=STEPS + 1),
    "multi_step": lambda it: lr_scheduler.MultiStepLR(it, [2, 5]),
    "numpy": lambda it: lr_scheduler.LambdaLR(it, lambda step: np.cos(step / 10)),
    "sequential": lambda it: lr_scheduler.SequentialLR(
        it, [lr_scheduler.LinearLR(it, total_iters=4), lr_scheduler.CosineAnnealingLR(it, 4)], [4]
    ),
}


def adding(**parts):
    return lambda state: state.extra.update(parts)


def scheduled(kind: str) -> tuple:
    def set_up(state):
        state.extra["scheduler"] = SCHEDULERS[kind](state.optimizer)

    return set_up, lambda state, step: state.extra["scheduler"].step()


def only_warning(output: str) -> str:
    (line,) = oversights(output)
    return line


# ------------------------------------------------------------------------------ resuming


@pytest.mark.expensive
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_scheduler_resumes(kind, tmp_path):
    straight = train(tmp_path / "straight", *scheduled(kind))
    first = train(tmp_path / "resumed", *scheduled(kind), last=3)
    second = train(tmp_path / "resumed", *scheduled(kind))
    assert first.rates + second.rates == straight.rates and len(set(straight.rates)) > 2
    same_state(tmp_path / "resumed", tmp_path / "straight", STEPS)
    assert not oversights(straight.output + second.output)


@pytest.mark.expensive
def test_a_changed_rate_that_the_scheduler_overrides_is_named(tmp_path):
    train(tmp_path / "run", *scheduled("step"), last=3)
    assert "scheduler" in only_warning(train(tmp_path / "run", *scheduled("step"), lr=0.2).output)


@pytest.mark.expensive
def test_a_module_its_optimizer_and_any_object_resume(tmp_path):
    straight = train(tmp_path / "straight", add_both, train_both)
    train(tmp_path / "resumed", add_both, train_both, last=3)
    resumed = train(tmp_path / "resumed", add_both, train_both)
    same_state(tmp_path / "resumed", tmp_path / "straight", STEPS)
    assert len(resumed.rates) == STEPS - 3 and resumed.state.extra["own"].values["steps"] == STEPS
    assert not oversights(straight.output + resumed.output)


def test_an_empty_dict_changes_no_checkpoint(tmp_path):
    assert not oversights(train(tmp_path / "run").output)
    assert "extra" not in checkpoint(tmp_path / "run", STEPS, "optimizer")


@pytest.fixture(scope="module")
def two_ranks(tmp_path_factory):
    """The folder of `on_two_ranks`."""
    folder = tmp_path_factory.mktemp("two_ranks")
    train(folder / "from_one", add_both, train_both, last=3)
    run("tests/common/extra_program.py", "on_two_ranks", folder, ranks=2, PYTHONPATH=str(ROOT))
    return folder


def ends(folder, name: str) -> list[dict]:
    return [torch.load(folder / f"{name}_{rank}.pt", weights_only=True) for rank in (0, 1)]


@pytest.mark.expensive
def test_each_rank_resumes_with_its_own_state(two_ranks):
    straight, resumed = ends(two_ranks, "straight"), ends(two_ranks, "resumed")
    for end in (*straight, *resumed):
        assert not oversights(end.pop("output"))
    assert difference(straight, resumed) == []
    assert [end["own"]["rank"] for end in resumed] == [0, 1]
    assert not torch.equal(*(end["own"]["total"] for end in resumed))


@pytest.mark.expensive
def test_what_the_ranks_share_is_stored_once(two_ranks):
    stored = checkpoint(two_ranks / "straight", STEPS, "optimizer")["extra"]
    assert set(stored["own"][1]["own"]) == {"total", "rank"} and not stored["second"][1]["own"]


@pytest.mark.expensive
def test_another_number_of_ranks_continues_from_the_first(two_ranks):
    alone = train(two_ranks / "stopped", add_both, train_both)
    assert sum("'own'" in line for line in oversights(alone.output)) == 1
    assert "'second'" not in alone.output
    first = ends(two_ranks, "straight")[0]["own"]
    assert difference(alone.state.extra["own"].values, first) == []

    for end in ends(two_ranks, "from_one"):
        assert end["own"]["steps"] == STEPS and not oversights(end["output"])


@pytest.mark.expensive
def test_parameters_that_differ_between_ranks_are_named_once(two_ranks):
    line = only_warning(ends(two_ranks, "apart")[0]["output"])
    assert "'critic'" in line and "dist.parallel" in line


# ------------------------------------------------------------------------------ faulty entries


@pytest.mark.parametrize(
    ("part", "named"),
    [
        (Holder(good=1, options=argparse.Namespace()), "'options'.*weights_only"),
        (Holder(counts=np.zeros(2)), "'counts'.*weights_only"),
        (Holder(rule=lambda: 0), "'rule'.*weights_only"),
        (torch.zeros(2), "state_dict"),
        (nn.Parameter(torch.zeros(2)), "state_dict"),
    ],
)
def test_what_cannot_be_read_back_is_refused_before_the_first_step(part, named, tmp_path):
    with pytest.raises(ValueError, match=f"'mine'.*{named}"):
        train(tmp_path / "run", adding(mine=part), lambda *_: pytest.fail("a step was made"))


@pytest.mark.parametrize("fault", ["value", "exception"])
def test_an_entry_that_turns_unsaveable_does_not_cost_the_checkpoint(fault, tmp_path):
    def set_up(state):
        state.extra.update(spoilt=Holder(), kept=Holder(steps=0))

    def spoil(state, step):
        state.extra["kept"].values["steps"] += 1
        if step == 2 and fault == "value":
            state.extra["spoilt"].values["options"] = argparse.Namespace()
        elif step == 2:
            state.extra["spoilt"].values = None

    assert "'spoilt'" in only_warning(train(tmp_path / "run", set_up, spoil, last=6).output)
    resumed = train(tmp_path / "run", set_up, spoil)
    assert len(resumed.rates) == 2 and resumed.state.extra["kept"].values["steps"] == STEPS
    assert "'spoilt'" in only_warning(resumed.output)


def test_an_entry_that_does_not_fit_is_refused(tmp_path):
    train(tmp_path / "run", adding(head=nn.Linear(2, 2)), last=2)
    with pytest.raises(ValueError, match="'head'"):
        train(tmp_path / "run", adding(head=nn.Linear(2, 3)))


@pytest.mark.expensive
def test_an_entry_of_only_the_checkpoint_or_only_the_code_is_named(tmp_path):
    train(tmp_path / "run", adding(old=Holder(), both=Holder(value=1)), last=2)
    resumed = train(tmp_path / "run", adding(new=Holder(value=2), both=Holder()))
    old, new = oversights(resumed.output)
    assert "'old'" in old and "'new'" in new
    assert [part.values for part in resumed.state.extra.values()] == [{"value": 2}, {"value": 1}]


def test_an_entry_that_is_added_too_late_is_named(tmp_path):
    line = only_warning(train(tmp_path / "run", restored=adding(late=Holder())).output)
    assert "'late'" in line and "run.restore" in line


# ------------------------------------------------------------------------------ oversights


def test_a_parameter_outside_the_model(tmp_path):
    weights = nn.ParameterDict({"weight": nn.Parameter(torch.ones(()))})

    def set_up(state):
        state.optimizer.add_param_group({"params": list(weights.parameters())})

    assert "outside the model" in only_warning(train(tmp_path / "run", set_up).output)


@pytest.mark.expensive
def test_a_loss_weight_in_the_first_optimizer_and_in_extra_resumes(tmp_path):
    def set_up(state):
        weights = nn.ParameterDict({"weight": nn.Parameter(torch.ones(()))})
        state.extra["weights"] = weights
        state.optimizer.add_param_group({"params": list(weights.parameters())})
        state.model.register_forward_hook(lambda _, __, out: out * weights["weight"])

    straight = train(tmp_path / "straight", set_up)
    train(tmp_path / "resumed", set_up, last=3)
    resumed = train(tmp_path / "resumed", set_up)
    same_state(tmp_path / "resumed", tmp_path / "straight", STEPS)
    assert resumed.state.extra["weights"]["weight"] != 1
    assert not oversights(straight.output + resumed.output)


@pytest.mark.expensive
def test_a_gradient_without_an_optimizer(tmp_path):
    def set_up(state):
        state.model.bias.requires_grad_(False)
        state.optimizer.param_groups[0]["params"] = [state.model.weight]

    def unfreeze(state, step):
        state.model.bias.requires_grad_(step >= 3)

    assert not oversights(train(tmp_path / "frozen", set_up).output)
    line = only_warning(train(tmp_path / "run", set_up, unfreeze).output)
    assert "bias" in line and "no optimizer" in line


def test_a_module_of_extra_without_an_optimizer(tmp_path):
    critic = nn.Linear(1, 1)
    backward = lambda state, step: critic(torch.ones(1)).backward()
    assert "'critic'" in only_warning(
        train(tmp_path / "run", adding(critic=critic), backward).output
    )


@pytest.mark.parametrize("has_scheduler", [False, True])
def test_a_second_optimizer_that_is_not_in_extra(has_scheduler, tmp_path):
    """A scheduler's state does not hold the moments."""
    critic = nn.Linear(1, 1)
    second = torch.optim.RMSprop(critic.parameters())
    parts = {"critic": critic}
    if has_scheduler:
        parts["scheduler"] = SCHEDULERS["step"](second)

    def in_step(state, step):
        critic(torch.ones(1)).backward()
        second.step()

    assert "RMSprop" in only_warning(train(tmp_path / "run", adding(**parts), in_step).output)


@pytest.mark.expensive
@pytest.mark.parametrize("of", ["first", "second"])
def test_a_scheduler_that_is_not_in_extra(of, tmp_path):
    def set_up(state):
        add_critic(state)
        SCHEDULERS["step"](state.optimizer if of == "first" else state.extra["second"])

    assert "scheduler" in only_warning(train(tmp_path / "run", set_up, train_critic).output)
