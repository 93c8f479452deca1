"""Very short runs of each own.yaml from included weights, and what a user infers with weights."""

from importlib import import_module
from pathlib import Path

import cv2
import numpy as np
import runs
import systems
import torch

_EVERY = "--workers 0 --data.replay 0 --data.check false --val.keep off --val.drawn 0 --amp off"
_EVERY += " --val.first false --accumulation 1 --batch_size 1 --steps 100 --max_steps 1"
_DATA = {
    "lbm": "--data {0}/movi_f --val {0}/tapvid_davis.pkl --data.frames 2 --data.points 8"
    " --data.min_points 4 --data.augment false --max_steps 2",  # its first rate is nearly 0
    "stereo": "--data {0}/train --val {0}/val --data.image_sizes [[64,64]]",
    "moge": "--data {0} --data.image_sizes [[56,42]]",
    "pi3": "--data {0} --data.resolution [42,28] --data.image_num_range [2,2] --batch_size 2"
    " --val.image_num 2 --val.samples.folder 1",
    "mvdiff": "--data {0} --data.resolution 32 --val.objects 1 --val.steps 2 --warmup_steps 0",
}
_IMAGES = {
    "lbm": ["clip/00.jpg", "clip/01.jpg", "clip/02.jpg"],
    "stereo": ["left.jpg", "right.jpg"],
    "moge": ["room.jpg"],
    "pi3": ["walk/0.jpg", "walk/1.jpg"],
    "mvdiff": ["object.png"],
}


def fine_tune(tmp_path_factory, name: str, workspace: Path, *words, init="small") -> str:
    """Trains for a step or two, unless `words` say otherwise, and returns the output."""
    if name == "pi3":
        scenes = "--scenes 1 --size 48x64 --frames 4 --val_scenes 1 --fov 50 70"
        data = runs.generated(tmp_path_factory, name, *scenes.split())
    else:
        data = systems.tiny_data(tmp_path_factory, name)
    options = [word.format(data) for word in f"{_EVERY} {_DATA[name]}".split()]
    options += ["--init", init, "--workspace", workspace, *words]
    return runs.script(f"{name}/train.py", "--config", f"{name}/configs/own.yaml", *options)


def convert(name: str, source, target, *words, code: int = 0) -> str:
    return runs.script(f"{name}/tools/convert.py", "-i", source, "-o", target, *words, code=code)


def inferred(name: str, weights, **options) -> dict[str, np.ndarray]:
    """`load_model(weights).infer` of the demo's images, with the settings of the weights."""
    model = import_module(f"{name}.weights").load_model(weights, **options)
    files = [str(runs.ROOT / "demo" / file) for file in _IMAGES[name]]
    images = [cv2.imread(file, cv2.IMREAD_UNCHANGED) for file in files]
    inputs = [cv2.resize(image, (96, 64), interpolation=cv2.INTER_AREA) for image in images]
    if name == "lbm":
        inputs = [inputs, np.float32([[0, 30, 20], [0, 16, 30], [0, 70, 45]])]
    torch.manual_seed(0)
    found = model.infer(inputs) if name == "pi3" else model.infer(*inputs)
    found = found if isinstance(found, dict) else {"disparity": found}
    return {key: np.asarray(value) for key, value in found.items()}


DATA = {  # options that name the data of tests/support/systems.py
    "lbm": "data.root={}/movi_f val.root={}/tapvid_davis.pkl data.frames=2 data.points=8",
    "stereo": "data.datasets.0.path={}/train val.iters=1 train_iters=1",
    "moge": "data.datasets.0.path={}",
    "pi3": "data.tartanair.root={} data.tartanair.test_root={}/val data.weights.tartanair=1"
    " data.weights.folder=0 val.samples.folder=0 val.samples.tartanair=1 val.image_num=2"
    " data.image_num_range=[2,2]",
    "mvdiff": "data.root={} val.objects=1 val.steps=1",
}
SHORT = "workers=0 log_every=1 batch_size=2 data.check=false val.keep=off val.drawn=1"


def rounded(weights: dict, dtype: torch.dtype) -> dict:
    return {key: it.to(dtype) if it.is_floating_point() else it for key, it in weights.items()}
