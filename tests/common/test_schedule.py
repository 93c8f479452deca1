"""Learning rates against torch's own schedulers."""

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR, SequentialLR

from common.schedule import lr_factor


def test_expressions_of_a_sequence_count_as_asked():
    """From their part's start as in torch, or from the run's."""
    expressions = ("(epoch + 1) / 4", "1 / (epoch + 1)")
    parts = [{"type": "LambdaLR", "params": {"lr_lambda": text}} for text in expressions]
    section = {"type": "SequentialLR", "params": {"schedulers": parts, "milestones": [4]}}
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    rates = [lambda epoch: (epoch + 1) / 4, lambda epoch: 1 / (epoch + 1)]
    scheduler = SequentialLR(optimizer, [LambdaLR(optimizer, rate) for rate in rates], [4])
    for step in range(7):
        want = scheduler.get_last_lr()[0]
        assert lr_factor(section, step, sequential_restart=True) == pytest.approx(want)
        assert lr_factor(section, step) == rates[step >= 4](step)
        optimizer.step()
        scheduler.step()
