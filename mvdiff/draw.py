"""Pictures of views."""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from common.draw import captioned, stacked

CHECK_LEGEND = [
    "Normals, in the axes of the input view: red faces right, green up, blue the camera.",
    "A surface should have the same normal colour in every view.",
]


def to_uint8(images: Tensor) -> Tensor:
    """[0, 1] -> uint8, rounded."""
    return (images * 255 + 0.5).clamp(0, 255).to(torch.uint8)


def draw_object(condition: Tensor, *views: Tensor) -> np.ndarray:
    """The input picture (3, R, R) beside rows of `views` (D, V, 3, R, R): (H, W, 3) uint8."""
    rows = torch.cat(views)
    first = torch.ones_like(rows[:, :1])
    first[0] = condition
    cells = torch.cat((first, rows), 1)  # (rows, columns, 3, R, R)
    picture = cells.permute(0, 3, 1, 4, 2).flatten(2, 3).flatten(0, 1)
    return to_uint8(picture).cpu().numpy()


def check_rows(
    condition: Tensor, targets: Tensor, is_normal: Sequence[bool], views: Sequence[str]
) -> np.ndarray:
    """An object in check.png: the input (3, R, R) and its views (D, V, 3, R, R), in [0, 1]."""
    first = to_uint8(condition).movedim(0, -1).numpy()
    rows = []
    for normals, images in zip(is_normal, to_uint8(targets).movedim(2, -1).numpy(), strict=True):
        captions = [f"{view} normals" if normals else view for view in views]
        start = ("", np.full_like(first, 255)) if rows else ("input", first)
        rows.append(captioned([start, *zip(captions, images, strict=True)], max(192, len(first))))
    return stacked(rows)
