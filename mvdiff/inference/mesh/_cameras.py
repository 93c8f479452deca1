"""The six orthographic cameras. Image coordinates are in scene units, right and up from the centre
of the image.
"""

from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from ...nets.camera import VIEWS
from ._views import CAMERAS, IMAGE_WIDTH


class Cameras(NamedTuple):
    """Orthographic cameras with a 2-D shift each, as generated views are slightly off-centre."""

    axes: Tensor  # (V, 3, 3): see CAMERAS
    shifts: Tensor  # (V, 2): where the origin appears in each image

    @property
    def backward(self) -> Tensor:
        """The directions (V, 3) from the object to the cameras."""
        return self.axes[..., 2]

    def project(self, points: Tensor) -> Tensor:
        """The image coordinates (V, P, 2) of points (P, 3) or (V, P, 3)."""
        return points @ self.axes[..., :2] + self.shifts[:, None]

    def unproject(self, coordinates: Tensor) -> Tensor:
        """Points (V, P, 3) on the rays through image coordinates (V, P, 2)."""
        return (coordinates - self.shifts[:, None]) @ self.axes[..., :2].mT


def look_up(images: Tensor, coordinates: Tensor) -> Tensor:
    """Bilinear samples (V, P, C) of images (V, R, R, C) at image coordinates (V, P, 2)."""
    right, up = coordinates.unbind(-1)
    positions = torch.stack((right, -up), -1)[:, None] / (IMAGE_WIDTH / 2)
    channels_first = images.permute(0, 3, 1, 2)
    values = F.grid_sample(channels_first, positions, padding_mode="border", align_corners=False)
    return values[:, :, 0].mT


def to_coordinates(rows: np.ndarray, columns: np.ndarray, size: int) -> np.ndarray:
    """The image coordinates (..., 2) of pixel positions; whole numbers are pixel centres."""
    middle = (size - 1) / 2
    return np.stack((columns - middle, middle - rows), -1) * IMAGE_WIDTH / size


def align_cameras(masks: np.ndarray, device: torch.device) -> Cameras:
    """Returns cameras whose shifts are estimated from the masks (V, R, R) alone.

    Assumes that the object's top and bottom line up in all views, and that opposite views are
    mirror images. The front view is not shifted.
    """
    centers = {}  # of the bounding boxes
    for view, mask in zip(VIEWS, masks, strict=True):
        rows, columns = mask.nonzero()
        coordinates = to_coordinates(rows, columns, len(mask))
        centers[view] = (coordinates.min(0) + coordinates.max(0)) / 2
    sideways = dict.fromkeys(VIEWS, 0.0)
    sideways["back"] = centers["front"][0] + centers["back"][0]
    sideways["right"] = sideways["left"] = (centers["right"][0] + centers["left"][0]) / 2
    shifts = [(sideways[view], centers[view][1] - centers["front"][1]) for view in VIEWS]
    axes = torch.tensor(CAMERAS, device=device)
    return Cameras(axes, torch.tensor(shifts, dtype=torch.float32, device=device))


def shift_cameras(cameras: Cameras, sideways: Tensor) -> Cameras:
    """Adds the horizontal shifts `sideways` (V,) to the cameras.

    Two components are removed first, because they would let the object drift: the shift of the
    front view, and any shifts that are equivalent to a translation along z.
    """
    sideways = F.pad(sideways[1:], (1, 0))
    drift = F.normalize(cameras.axes[:, 2, 0], dim=0)  # how a motion along z shifts each view
    sideways = sideways - drift * (drift @ sideways)
    return cameras._replace(shifts=cameras.shifts + F.pad(sideways[:, None], (0, 1)))
