"""Renderings of spheres in mvdiff's layout, whose colours are their normals."""

import shutil

import numpy as np
import pytest
from PIL import Image

from mvdiff.dataset import MultiViewDataset
from mvdiff.nets.camera import VIEWS
from mvdiff.readers import list_objects

SIZE, RES = 48, 24
AZIMUTH = {"front": 0, "front_right": 45, "right": 90, "back": 180, "left": 270, "front_left": 315}


def sphere(azimuth_deg: float) -> dict[str, np.ndarray]:
    """A view of a sphere whose colour is its normal in the front camera's axes."""
    y, x = (np.mgrid[:SIZE, :SIZE] + 0.5) / SIZE * 2 - 1
    inside = 0.64 - x**2 - y**2
    normal = np.stack([x, -y, np.sqrt(np.clip(inside, 0, None))], -1) / 0.8  # camera axes
    a = np.deg2rad(azimuth_deg)
    turn = np.array([[np.cos(a), 0, np.sin(a)], [0, 1, 0], [-np.sin(a), 0, np.cos(a)]])
    encode = lambda v: ((v + 1) * 127.5).clip(0, 255).round().astype(np.uint8)
    mask = np.uint8(inside > 0) * 255
    return {"rgb": encode(normal @ turn.T), "normals": encode(normal), "mask": mask}


def write_object(root, name, letters=3, suffix="png", masks=True, size=(SIZE, SIZE)):
    """An object's files; without masks the pictures have alpha."""
    folder = root / name[:letters] / name
    folder.mkdir(parents=True)
    for view in VIEWS:
        files = sphere(AZIMUTH[view])
        if not masks:
            mask = files.pop("mask")
            files = {key: np.dstack([value, mask]) for key, value in files.items()}
        for key, value in files.items():
            image = Image.fromarray(value).resize(size)
            options = {"lossless": True} if suffix == "webp" else {}
            image.save(folder / f"{key}_000_{view}.{suffix}", **options)
    return folder


@pytest.fixture(scope="module")
def spheres(tmp_path_factory):
    folder = tmp_path_factory.mktemp("renders")
    for name in ("aaa0", "bbb1", "ccc2", "ddd3", "eee4"):
        write_object(folder, name)
    return folder


def make(root, **options) -> MultiViewDataset:
    options = {"resolution": RES, "clip_size": 28, **options}
    return MultiViewDataset(root, list_objects(root), **options)


@pytest.fixture
def home(spheres, tmp_path):
    """A copy of the spheres that a test may change."""
    return shutil.copytree(spheres, tmp_path / "renders")
