"""Losses compiled one by one as whole graphs, each for three sizes."""

import sys

import torch

sys.path.insert(0, "")
from lbm import loss as lbm
from moge import loss as moge
from pi3 import loss as pi3
from stereo import loss as stereo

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
        torch.testing.assert_close(compiled(*arguments), function(*arguments))
