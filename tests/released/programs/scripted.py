"""Losses under torch.jit.script: all public functions of loss.py that version 0.8 could script."""

import sys
from importlib import import_module

import torch

sys.path.insert(0, "")
SCRIPTABLE = {
    "lbm": "masked_mean classification_loss visibility_loss",
    "stereo": "masked_mean mean_error step_error sequence_weights",
    "moge": "smooth weighted_mean harmonic_mean agreement take squares density angle angle_loss"
    " corner_normals corners",
    "pi3": "masked_mean inverse_depth evenly_spaced cross angle_between",
    "mvdiff": "squared_error snr_weights",
}
x = torch.rand(2, 3, 4)
ARGUMENTS = {
    "classification_loss": (-torch.rand(2, 3, 4, 2), x > 0.5),
    "visibility_loss": (x, x > 0.5, x > 0.2),
    "angle_loss": (x, 1.0),
}

for system, names in SCRIPTABLE.items():
    for name in names.split():
        function = getattr(import_module(f"{system}.loss"), name)
        scripted = torch.jit.script(function)
        if name in ARGUMENTS:
            torch.testing.assert_close(scripted(*ARGUMENTS[name]), function(*ARGUMENTS[name]))
