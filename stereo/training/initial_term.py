"""Adds a loss term for the initial disparity if the config has none.

The iterations start from a detached copy of the initial disparity, so its head learns only from a
direct loss. The losses in stereo_v1.json supervise only the iterations.
"""

from collections.abc import Callable
from typing import Any

import torch

from common import config

from ..loss import FUNCTIONS

_NAME = "initial"
_TERM = {"function": "initial_disparity_loss", "weight": 1.0}


def add_if_missing(cfg: config.Config, say: Callable[[str], None]) -> None:
    """Adds a loss term for the initial disparity to `cfg.loss` if no term trains it."""
    rows = {label: row for label, row in cfg.loss.items() if any(map(_counts, row.values()))}
    terms = [term for row in rows.values() for term in row.values()]
    if any(_NAME in row for row in rows.values()) or any(_reads_it(it, cfg) for it in terms):
        return
    for label, row in rows.items():
        row[_NAME] = config.Config(_TERM)
        say(f"added loss.{label}.{_NAME}, because no other term trains the initial disparity")


def _counts(term: dict[str, Any]) -> bool:
    return bool(term.get("weight", 1.0))


def _reads_it(term: dict[str, Any], cfg: config.Config) -> bool:
    """Whether `term` gives the initial disparity a gradient. Tested on a small dummy map."""
    truth = torch.ones(1, 16, 16)
    batch = {"disparity": truth, "disparity_mask": truth > 0, "label": torch.zeros(1)}
    out = _Outputs(init=torch.ones(1, 1, 4, 4, requires_grad=True), batch=batch)
    out["preds"] = [truth[:, None]] * cfg.train_iters
    try:
        with torch.enable_grad():
            loss = FUNCTIONS[term["function"]](out, truth, truth > 0, **term.get("params", {}))
    except KeyError:  # the loss reads a custom head's output, or an extra key of the data
        return _counts(term) and out.is_init_read
    return _counts(term) and loss.requires_grad


class _Outputs(dict[str, Any]):
    is_init_read = False

    def __getitem__(self, key: str) -> Any:
        self.is_init_read |= key == "init"
        return super().__getitem__(key)
