"""A train.py for a few numbers with a `state.extra`, on the real Run and Checkpoints.

As a script: python extra_program.py FUNCTION FOLDER
"""

import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch
from torch import nn
from trivial import DEFAULTS, without_board_and_git

from common import config, dist, source
from common.log import due
from common.resume.record import OptionKinds
from common.run import Run
from common.state import new_state

STEPS = 8


def nothing(*_) -> None:
    pass


@dist.command
def train(
    workspace: Path,
    set_up: Callable = nothing,
    in_step: Callable = nothing,
    last: int = STEPS,
    restored: Callable = nothing,
    lr: float = 0.1,
) -> SimpleNamespace:
    """Returns the `state`, the `output`, and the `rates` of the steps made. set_up(state) and
    restored(state) are called before and after run.restore, in_step(state, step) after each update.
    """
    defaults = workspace.with_name(f"default_{dist.rank()}.yaml")
    defaults.write_text(DEFAULTS)
    words = [f"workspace={workspace}", f"max_steps={last}", f"lr={lr}", "total_batch_size=2"]
    cfg = config.parse(words, "", defaults)
    rates = []
    no_code = mock.patch.object(source, "of_scripts", lambda _: {"train.py": b""})  # saves time
    with no_code, without_board_and_git(), redirect_stdout(StringIO()) as output:
        torch.manual_seed(0)
        run = Run(cfg, OptionKinds())
        last_step = run.decide(STEPS, 10)
        model = nn.Linear(2, 1)
        state = new_state(cfg, model, torch.optim.AdamW(model.parameters(), cfg.lr), run.log)
        set_up(state)
        step = run.restore(state)
        restored(state)
        run.start(state, last_step)
        while step < last_step:
            dist.seed_step(0, step)
            state.optimizer.zero_grad()
            loss = model(torch.randn(4, 2)).square().mean()
            loss.backward()
            state.guard.check(state.optimizer, loss, loss, f"step {step}")
            state.optimizer.step()
            rates.append(state.optimizer.param_groups[0]["lr"])
            dist.seed_step(0, step, dist.rank())
            in_step(state, step)
            step += 1
            if due(step, cfg.save_every) or step == last_step:
                run.checkpoints.save(step, state)
        run.checkpoints.finish()
    return SimpleNamespace(state=state, output=output.getvalue(), rates=rates)


class Holder:
    """Any state."""

    def __init__(self, **values):
        self.values = values

    def state_dict(self) -> dict:
        return dict(self.values)

    def load_state_dict(self, values: dict) -> None:
        self.values = values


def add_critic(state, is_parallel: bool = True) -> None:
    critic = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
    state.extra["critic"] = dist.parallel(critic, torch.device("cpu")) if is_parallel else critic
    state.extra["second"] = torch.optim.Adam(critic.parameters(), 0.1)


def train_critic(state, step: int) -> None:
    state.extra["second"].zero_grad()
    state.extra["critic"](torch.randn(4, 2)).exp().mean().backward()
    state.extra["second"].step()


def add_both(state) -> None:
    add_critic(state)
    state.extra["own"] = Holder(total=torch.zeros(2), steps=0, rank=dist.rank())


def train_both(state, step: int) -> None:
    train_critic(state, step)
    own = state.extra["own"].values
    own["total"] = own["total"] + torch.randn(2)
    own["steps"] += 1


def on_two_ranks(folder: Path) -> None:
    """Each rank writes what it has at the end of each run, and what it has printed."""
    dist.start()
    train(folder / "stopped", add_both, train_both, 3)
    train(folder / "resumed", add_both, train_both, 3)
    ends = {
        "straight": train(folder / "straight", add_both, train_both),
        "resumed": train(folder / "resumed", add_both, train_both),
        "apart": train(folder / "apart", lambda state: add_critic(state, False), train_critic),
        "from_one": train(folder / "from_one", add_both, train_both),
    }
    for name, end in ends.items():
        states = {key: part.state_dict() for key, part in end.state.extra.items()}
        torch.save(states | {"output": end.output}, folder / f"{name}_{dist.rank()}.pt")
    dist.finish()


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]))
