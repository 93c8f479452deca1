"""Stereo pairs and small sets of them, for the tests of stereo/."""

import errno
import os
from functools import cache

import numpy as np
import pytest
from runs import generated
from stereo_trees import forms, put, random_pair

from common.files.images import write_image
from stereo.codec import encode_pfm
from stereo.dataset import StereoDataset, open_sets
from stereo.tools import data as tools
from stereo.tools.textures import textured_pair
from synth.stereo import pair as ray_cast


@pytest.fixture(scope="session")
def pairs(tmp_path_factory):
    """Generated pairs: four in train/ and two in val/."""
    options = ("--scenes", "4", "--val_scenes", "2", "--size", "96x128")
    return generated(tmp_path_factory, "stereo", *options)


@cache
def rendered(shape=(120, 160)) -> tuple[np.ndarray, ...]:
    """Both images and both exact disparities of a room, 0 where the other view does not see."""
    pair = ray_cast(3, 1, shape, near=(0.1, 0.15))
    sides = "left", "right"
    truths = [np.where(pair[f"seen_{it}"], pair[f"disparity_{it}"], 0) for it in sides]
    return pair["left"]["rgb"], pair["right"]["rgb"], *np.float32(truths)


def open_set(path, **options) -> list:
    return open_sets([{"path": str(path), **options}])


def dataset_of(sets, seed=0, **options) -> StereoDataset:
    options = {"samples_per_step": 2, "max_disparity": 64, "image_sizes": [[64, 64]], **options}
    return StereoDataset(sets, seed, **options)


FORMS = forms(*random_pair(0))


def write_pairs(root, names, shape=(24, 40)):
    """Random pairs in the layout that `convert` writes."""
    for seed, name in enumerate(names):
        left, right, truth = random_pair(seed, shape)
        tools.write_pair(root, name, [left, right], [truth])
    return root


@pytest.fixture
def three(tmp_path):
    return write_pairs(tmp_path / "set", ["0000", "0001", "0002"], (80, 100))


def put_own(folder, left, right, values, suffix="png"):
    """A pair as a user's left.png, right.png and disp_left.png."""
    put(folder / "left.png", left)
    put(folder / "right.png", right)
    put(folder / f"disp_left.{suffix}", values)


def put_middlebury(folder, left, right, disparity):
    """Returns the paths of the two images."""
    write_image(folder / "im0.png", left)
    write_image(folder / "im1.png", right)
    put(folder / "disp0.pfm", encode_pfm(disparity))
    return folder / "im0.png", folder / "im1.png"


def put_form(root, form):
    """One pair as a public set publishes it."""
    for path, content in FORMS[form][1].items():
        put(root / path, content)


def wall(disparity: int, width: int = 320) -> list[np.ndarray]:
    """Both views of a textured wall with one disparity, which may be negative."""
    texture, _, _ = textured_pair(np.random.default_rng(0), (96, width + abs(disparity)), 1.0)
    views = [texture[:, :width], texture[:, abs(disparity) :]]
    return views if disparity > 0 else views[::-1]


def write_parts(root, *parts: str, largest: float = 24.0, share: float = 1.0):
    """Two textured pairs in each part. share: of the pixels that have a label."""
    rng = np.random.default_rng(0)
    for part in parts:
        for name in "ab":
            left, right, truth = textured_pair(rng, (64, 192), largest)
            truth = truth * (rng.random(truth.shape) < share)
            tools.write_pair(root / part, name, [left, right], [truth])
    return root


def failing_disk(*_, **__):
    raise OSError(errno.EIO, os.strerror(errno.EIO))
