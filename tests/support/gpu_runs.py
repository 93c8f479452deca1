"""Trainings and checks on the pretended GPU.

CI runs each kind of test on one card or for some systems, `make test-long` all the others.
"""

import math

import pytest
from pretended_gpu import CARDS
from runs import checkpoint, metrics, run
from systems import NAMES, SYSTEMS, tiny_data

PRECISION = {"h100": "bfloat16", "t4": "float16"}
INFER = {
    "lbm": "demo/clip --grid 3 --max_frames 3 --no_video",
    "stereo": "demo/left.jpg demo/right.jpg --iters 2 --scale 0.25 --format npz",
    "moge": "demo/cup.jpg --num_tokens 50 --resize 100",
    "pi3": "demo/shelf/color --interval 7 --pixel_limit 5000",
    "mvdiff": "demo/object.png --steps 1",
}

EVALUATION = {  # the data below the generated folder, and options
    "lbm": "tapvid_davis.pkl --limit 1 --memory_size 2",
    "stereo": "val --limit 1 --iters 1",
    "moge": ". --limit 1 --num_tokens 50",
    "pi3": "val --kind tartanair --width 56",
    "mvdiff": ". --limit 1 --steps 1",
}


def cases(names=NAMES, **in_ci: str):
    """Parametrize by `name` and `card`. in_ci: each name's card that is not marked slow."""
    values = []
    for name in names:
        for card in CARDS:
            marks = pytest.mark.expensive if in_ci.get(name) == card else pytest.mark.slow
            values.append(pytest.param(name, card, marks=marks))
    return pytest.mark.parametrize("name, card", values)


def program(*words, card: str = "h100", **options) -> str:
    """Runs a function of gpu_programs.py, and returns its output."""
    return run("tests/support/gpu_programs.py", *words, gpu=card, **options)


@pytest.fixture
def train(tmp_path, tmp_path_factory):
    """train(name, card, options, ...): two steps of the tiny network in 16 bits, into `workspace`
    below tmp_path. Returns the output.
    """

    def train(name: str, card: str, *options: dict, workspace="run", ranks=0, **env: str) -> str:
        short = {"amp": "on", "max_steps": 2, "workers": 0}
        short |= {"compile": "off"} if name == "lbm" else {}
        data = tiny_data(tmp_path_factory, name)
        words = SYSTEMS[name].words(data, tmp_path / workspace, short, *options)
        output = run(*words, gpu=card, ranks=ranks, timeout=800, **env)
        assert "cuda:0" in output and PRECISION[card] in output.replace(",", " ").split()
        rows = metrics(tmp_path / workspace).values()
        losses = [row["loss/loss"] for row in rows if "loss/loss" in row]
        assert losses and all(map(math.isfinite, losses))
        saved = checkpoint(tmp_path / workspace, max(row["step"] for row in rows), "optimizer")
        assert ("scale" in saved["scaler"]) == (PRECISION[card] == "float16")
        return output

    return train
