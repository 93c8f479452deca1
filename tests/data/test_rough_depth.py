"""Depth that was enlarged by the nearest pixel gives no normals, however gentle its slopes are."""

import cv2
import numpy as np
import pytest

from moge.nets import surfaces
from pi3.nets import views


def plane(degrees: float, width: int) -> np.ndarray:
    """At 2 m, tilted about a diagonal. The focal length is the width."""
    y, x = (np.indices((width, width)) + 0.5) / width - 0.5
    return np.float32(2 / (1 + np.tan(np.radians(degrees)) * (0.8 * x + 0.6 * y)))


def verdicts(depth: np.ndarray) -> set[bool]:
    return {surfaces.is_rough(depth, np.eye(3)), views.is_rough(depth[None], len(depth))}


@pytest.mark.parametrize("width", [120, 240, 320])
@pytest.mark.parametrize("degrees", [5, 10, 40])
def test_enlarged_depth_is_rough(degrees, width):
    depth = cv2.resize(plane(degrees, width), (480, 480), interpolation=cv2.INTER_NEAREST_EXACT)
    assert verdicts(depth) == {True}


@pytest.mark.parametrize("degrees", [0, 1, 5, 10, 40])
def test_accurate_depth_is_not(degrees):
    assert verdicts(plane(degrees, 480)) == verdicts(plane(degrees, 480).round(3)) == {False}
