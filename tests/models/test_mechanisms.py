"""Each part of the included models improves their scores."""

import ablations
import numpy as np
import pytest
import torch
from ablations import AUROC, DELTA, DEPTH, EPE, NORMALS, PSNR, ROTATION, SKY, TRANSLATION, ZOOM
from repetitions import repetition

from common.pretrained import ENCODER

slow = pytest.mark.slow

# {(part, metric): its least gain in small and base}, about half of that in ablations.py
# None: the model lacks the part, or it is idle
GAINS = {
    "lbm": {
        ("both memories", DELTA): (1.8, 0.8),
        ("memory after the query", DELTA): (1.4, 0.4),
        ("collision memory", DELTA): (1.7, 0.4),
        ("stream memory", DELTA): (0.3, None),
        ("lattice attention", DELTA): (2.5, 1.8),
        ("offset head", DELTA): (2.3, 1.5),
        ("visibility", AUROC): (20, 20),
        ("uncertainty", AUROC): (20, 20),
    },
    "stereo": {("matching", EPE): (5, 6)},
    "moge": {
        ("depth", DEPTH): (3, 7),
        ("detail", DEPTH): (0.5, 0.25),
        ("focal length", ZOOM): (None, 15),
        ("mask", SKY): (15, 22),
    },
    "pi3": {
        ("global attention", ROTATION): (4, None),
        ("global attention", TRANSLATION): (20, None),
        ("`matches`", ROTATION): (None, 3),
        ("cameras", ROTATION): (4, 7),
        ("cameras", TRANSLATION): (30, 16),
    },
    "mvdiff": {
        ("normals", NORMALS): (4, 10),
        ("input latent", NORMALS): (8, 13),
        ("input latent", PSNR): (2, 4),
        ("camera embedding", NORMALS): (15, 20),
        ("multi-view attention", NORMALS): (3, 1),
        ("cross-domain attention", NORMALS): (1.5, 0.5),
    },
}


@pytest.mark.expensive
@pytest.mark.parametrize(
    "system, name, samples",
    [
        pytest.param("lbm", "small", [2], marks=slow),
        ("stereo", "small", [1]),
        pytest.param("moge", "small", [6], marks=repetition),
        pytest.param("pi3", "small", [4], marks=repetition),
        pytest.param("mvdiff", "small", [3], marks=slow),
        *(pytest.param(system, "base", [], marks=slow) for system in GAINS),
    ],
)
def test_each_part_of_an_included_model_keeps_its_gain(system, name, samples, fetch):
    """samples: their number, if it is not that of the manual's table."""
    if name == "base" and system in ("moge", "pi3"):
        fetch(ENCODER)
    with torch.no_grad():
        rows = ablations.ABLATIONS[system](name, *samples)
    found = {(part, unit): ablations.gains(unit, it) for (part, _, unit), it in rows.items()}
    for key, bounds in GAINS[system].items():
        least = bounds[name == "base"]
        assert least is None or np.mean(found[key]) > least, (key, found[key])
