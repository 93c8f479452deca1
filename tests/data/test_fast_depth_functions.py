"""The loaders' optimised functions on depth maps equal their plain definitions bit for bit."""

import cv2
import numpy as np
import pytest
import torch

from common.files.depth import fit_depth
from moge.augment import blur_radius, shrink_depth, windows

KINDS = ["boxes", "noise", "flat", "holes", "sky"]


def depth_map(kind: str) -> np.ndarray:
    rng = np.random.default_rng(0)
    depth = np.kron(rng.uniform(0.5, 6, (5, 6)), np.ones((8, 9)))[:37, :53]
    if kind == "noise":
        depth = rng.uniform(0.5, 6, depth.shape)
    if kind == "flat":
        depth[:] = 2
    if kind == "holes":
        depth[rng.random(depth.shape) < 0.3] = np.nan
        depth[10:25, 10:25] = np.nan
    if kind == "sky":
        depth[:12] = np.inf
    return depth.astype(np.float32)


def plain_blur_radius(depth: np.ndarray, most: int, rng: np.random.Generator) -> np.ndarray:
    """Dilates the disparities themselves, not their rounded radii."""
    disparity = np.nan_to_num(1 / depth)
    top = disparity.max()
    focus = rng.uniform(disparity[np.isfinite(depth)].min(), top) / top
    disparity = cv2.inpaint(disparity, np.isnan(depth).astype(np.uint8), 3, cv2.INPAINT_TELEA)
    disparity = disparity.clip(0, top) / top
    radius = np.uint8(np.abs(disparity - focus) * most)
    for r in range(1, most + 1):
        disc = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (2 * r + 1, 2 * r + 1))
        nearby = cv2.dilate(disparity, disc)
        spread = np.uint8(np.abs(nearby - focus) * most)
        radius = np.where((spread >= r) & (nearby > disparity), np.maximum(spread, radius), radius)
    return np.round(cv2.blur(radius.astype(np.float32), (5, 5))).astype(np.uint8)


@pytest.mark.parametrize("kind", KINDS)
def test_blur_radius(kind):
    depth = depth_map(kind)
    for most in range(13):
        found = blur_radius(depth, most, np.random.default_rng(most))
        expected = plain_blur_radius(depth, most, np.random.default_rng(most))
        np.testing.assert_array_equal(found, expected, strict=True)


@pytest.mark.parametrize("kind", ["noise", "holes", "sky"])
@pytest.mark.parametrize("size", [(7, 11), (18, 20)])
def test_shrink_depth(kind, size):
    depth = depth_map(kind)[:, ::-1]
    rows, down = (x.numpy() for x in windows(depth.shape[0], size[0], "cpu"))
    columns, across = (x.numpy() for x in windows(depth.shape[1], size[1], "cpu"))
    expected = np.empty(size, np.float32)
    for y, x in np.ndindex(size):
        values = depth[np.ix_(rows[y], columns[x])]
        distance = np.where(np.isnan(values), np.inf, down[y][:, None] + across[x])
        expected[y, x] = values.flat[distance.argmin()] if distance.min() < np.inf else np.nan
    np.testing.assert_array_equal(shrink_depth(depth, size), expected, strict=True)


FORMS = {
    "array": np.asarray,
    "rotated": np.rot90,
    "mask": np.isnan,
    "channels": lambda depth: np.dstack([depth, -depth]),
    "tensor": torch.from_numpy,
}


def test_fit_depth_keeps_the_gradient_and_type_of_a_tensor():
    depth = torch.ones(2, 3, dtype=torch.bfloat16, requires_grad=True)
    fit_depth(depth, (4, 6)).sum().backward()
    assert depth.grad.tolist() == 2 * [3 * [4.0]]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("shape", [(9, 14), (80, 61)])
def test_fit_depth(form, shape):
    depth = FORMS[form](depth_map("holes"))
    rows = (np.arange(shape[0]) + 0.5) * depth.shape[0] / shape[0]
    columns = (np.arange(shape[1]) + 0.5) * depth.shape[1] / shape[1]
    expected = np.asarray(depth)[np.ix_(rows.astype(int), columns.astype(int))]
    found = fit_depth(depth, shape)
    assert type(found) is type(depth)
    np.testing.assert_array_equal(np.asarray(found), expected, strict=True)
