"""The refinement of lbm, stereo and pi3 on two views of a photo. In each function, `image` converts
the views and `other` the other arrays. As a script, it checks tensors on a GPU.
"""

from functools import cache

import cv2
import numpy as np
import torch
from PIL import Image
from runs import ROOT

from common.images import read_image
from lbm.baselines import refine as refine_tracks
from pi3.inference.refine import refine as refine_cameras
from stereo.baselines import refine as refine_disparity


@cache
def shifted_views() -> list[np.ndarray]:
    """Two views of a photo, the second 4 pixels further right."""
    photo = cv2.resize(read_image(ROOT / "demo/room.jpg"), (164, 120), interpolation=cv2.INTER_AREA)
    return [photo[:, start : start + 160].copy() for start in (0, 4)]


def refined_tracks(image, other) -> np.ndarray:
    queries = np.float32([[0, 60, 50], [0, 100, 70]])
    tracks = np.float32([queries[:, 1:], queries[:, 1:] - [3, 0]])
    found = refine_tracks(map(image, shifted_views()), other(queries), other(tracks))
    np.testing.assert_allclose(found[1], queries[:, 1:] - [4, 0], atol=0.1)
    return found


def refined_disparity(image, other) -> np.ndarray:
    rough = np.full((120, 160), 4.5, np.float32)
    found = refine_disparity(*map(image, shifted_views()), other(rough))
    assert np.median(found) == 4
    return found


def refined_cameras(image, other, **options) -> np.ndarray:
    y, x = np.mgrid[:30, :40]
    wall = np.dstack([(x - 19.5) / 20, (y - 14.5) / 20, np.full(x.shape, 2)])
    walls = np.float32([wall, wall])
    out = {"local_points": walls, "points": walls, "camera_poses": np.float32([np.eye(4)] * 2)}
    out = {name: other(value) for name, value in out.items()}
    found = refine_cameras(map(image, shifted_views()), out, warn=None, **options)
    assert found["matched"].all()
    return found["camera_poses"]


REFINED = {"lbm": refined_tracks, "stereo": refined_disparity, "pi3": refined_cameras}


def check_forms(name: str, device: str) -> None:
    """Each form of input that `infer` takes gives the result of arrays."""
    tensor = lambda array: torch.tensor(array).to(device)
    channels_first = lambda array: tensor(array).permute(2, 0, 1)
    forms = {
        "byte tensors": (channels_first, tensor),
        "float tensors": (lambda array: channels_first(array) / 255, tensor),
        "float arrays": (np.float64, np.asarray),
        "PIL": (Image.fromarray, np.asarray),
    }
    expected = REFINED[name](np.asarray, np.asarray)
    for form, converters in forms.items():
        np.testing.assert_array_equal(REFINED[name](*converters), expected, form, strict=True)


if __name__ == "__main__":
    for name in REFINED:
        check_forms(name, "cuda")
