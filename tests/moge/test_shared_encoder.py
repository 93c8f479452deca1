"""A frozen encoder runs once for the teacher and the student, and only where that is the same."""

import copy
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from moge_runs import V1, V2
from torch.testing import assert_close

from common import optim
from moge import weights
from moge.nets.dinov2 import DINOv2
from moge.training.preserve import Teacher

EDITS = {  # of the student, before the teacher is made
    "frozen": lambda vit: None,
    "trained": lambda vit: vit.blocks[0].requires_grad_(True),
    "hook": lambda vit: vit.blocks[0].register_forward_hook(lambda *_: None),
    "dropout": lambda vit: vit.blocks[0].add_module("dropout", torch.nn.Dropout(0.1)),
}


def step(model, is_shared: bool, shift: float = 0) -> tuple[dict, int]:
    """The losses and gradients of one batch, and how often an encoder has run."""
    model = copy.deepcopy(model).train()
    cfg = SimpleNamespace(preserve=["mask"])
    teacher = Teacher(optim.make_ema(model), [], cfg, model if is_shared else None)
    image = torch.rand(2, 3, 28, 42, generator=torch.Generator().manual_seed(0))
    total_loss = lambda out, *_: {"loss": out["points"].square().mean()}
    with mock.patch.object(
        DINOv2, "run_blocks", autospec=True, side_effect=DINOv2.run_blocks
    ) as vit:
        loss_of = teacher.added_to(total_loss, {}, image, 6, {})
        losses = loss_of(model(image + shift, 6), {}, {})
    losses["loss"].backward()
    gradients = {name: it.grad for name, it in model.named_parameters() if it.grad is not None}
    return losses | gradients, vit.call_count


@pytest.mark.parametrize("section", [V1, V2], ids=["v1", "v2"])
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("shift", [0, 0.1], ids=["same images", "other images"])
def test_the_losses_and_gradients_are_unchanged(section, edit, shift):
    model = weights.build(section)
    EDITS[edit](model.backbone.requires_grad_(False))
    expected, _ = step(model, is_shared=False, shift=shift)
    found, runs = step(model, is_shared=True, shift=shift)
    assert_close(found, expected, rtol=0, atol=0)
    assert runs == (1 if edit == "frozen" and not shift else 2)
