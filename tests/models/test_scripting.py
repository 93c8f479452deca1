"""Losses give the same values under TorchScript and torch.compile."""

from importlib import import_module

import pytest
import torch
from torch.testing import assert_close

from lbm import loss as lbm
from moge import loss as moge
from pi3 import loss as pi3
from stereo import loss as stereo

SCRIPTABLE = {
    "lbm": "masked_mean classification_loss visibility_loss",
    "stereo": "masked_mean mean_error step_error sequence_weights",
    "moge": "smooth weighted_mean harmonic_mean agreement take squares density angle angle_loss"
    " corner_normals corners",
    "pi3": "masked_mean inverse_depth evenly_spaced cross angle_between",
    "mvdiff": "squared_error snr_weights",
}
if hasattr(torch.jit, "script"):  # PyTorch 2.16 has none

    @pytest.mark.expensive
    def test_losses_are_scripted():
        scripted = {}
        for system, names in SCRIPTABLE.items():
            for name in names.split():
                function = getattr(import_module(f"{system}.loss"), name)
                scripted[function] = torch.jit.script(function)
        x = torch.rand(2, 3, 4)
        for function, *arguments in (
            (lbm.classification_loss, -torch.rand(2, 3, 4, 2), x > 0.5),
            (lbm.visibility_loss, x, x > 0.5, x > 0.2),
            (moge.angle_loss, x, 1.0),
        ):
            assert_close(scripted[function](*arguments), function(*arguments))


@pytest.mark.expensive
def test_losses_are_compiled_as_whole_graphs():
    """Each for three sizes. They share a decorator, but must not share its limit of graphs."""
    torch.compiler.reset()
    for size in (3, 4, 5):
        x = torch.rand(2, size, 4)
        mask = x > 0.2
        places = torch.rand(2, size, 4, 2)
        points = torch.rand(1, 2, size, 4, 3) + 1
        out = {"init": x[:, None], "preds": [x[:, None]]}
        calls = [
            (lbm.classification_loss, -places, mask),
            (lbm.visibility_loss, x, x > 0.5, mask),
            (lbm.regression_loss, places, 2 * places, 4 * places, mask),
            (lbm.uncertainty_loss, x, places, 9 * places, x > 0.5, mask),
            (stereo.disparity_smooth_l1_loss, out, x + 1, mask),
            (stereo.gradient_loss, out, 2 * x, mask),
            (moge.angle_loss, x, 1.0),
            (pi3.normal_loss, points, points.square(), mask[None], torch.tensor([True])),
        ]
        for function, *arguments in calls:
            compiled = torch.compile(function, fullgraph=True, dynamic=False, backend="eager")
            assert_close(compiled(*arguments), function(*arguments))
