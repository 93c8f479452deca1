"""Pictures of disparities."""

import json
import re
from pathlib import Path

import cv2
import numpy as np

from common.draw import Scale, captioned, colorize, with_scale
from common.files.images import write_image

ERROR_LIMIT = "4 px"  # what red stands for in `draw_error`
CHECK_LEGEND = [
    "The warped right image should look like the left image, except at occlusions.",
    Scale("Disparity", "small (far)", "large (near)", "Black: no ground truth."),
]
_OWN_KEYS = ("left_image", "right_image", "disparity", "disparity_mask")  # of a sample


def draw_disparity(disparity: np.ndarray, like: np.ndarray | None = None) -> np.ndarray:
    """(H, W) -> (H, W, 3) uint8: far is blue, near red, none (0) black; colours as of `like`."""
    limits = disparity_limits(disparity if like is None else like)
    return colorize(np.where(disparity > 0, disparity, np.nan), *limits)


def both_disparities(truth: np.ndarray, found: np.ndarray) -> list[np.ndarray]:
    """The true and the predicted disparity for a sheet's row, with the scale of their colours."""
    low, high = disparity_limits(truth)
    pictures = draw_disparity(truth), draw_disparity(found, like=truth)
    return [with_scale(picture, f"{low:.3g}", f"{high:.3g} px", 160) for picture in pictures]


def disparity_limits(disparity: np.ndarray) -> tuple[float, float]:
    """The range that colours span."""
    known = disparity[disparity > 0]
    return tuple(np.percentile(known, (1, 99))) if known.size else (0.0, 1.0)


def move_right(right: np.ndarray, disparity: np.ndarray) -> np.ndarray:
    """The right image moved by disparities (H, W): true ones make it look like the left image."""
    rows, columns = np.mgrid[: disparity.shape[0], : disparity.shape[1]].astype(np.float32)
    moved = cv2.remap(right, columns - disparity, rows, cv2.INTER_LINEAR)
    return moved * (disparity > 0)[..., None].astype(np.uint8)


def check_row(left: np.ndarray, right: np.ndarray, truth: np.ndarray) -> np.ndarray:
    """A pair in check.png."""
    low, high = disparity_limits(truth)
    images = [
        ("left image", left),
        ("right image, warped by the disparity", move_right(right, truth)),
        (f"disparity: {low:.1f} to {high:.1f} px", draw_disparity(truth)),
    ]
    return captioned(images, 240)


def unproject(disparity: np.ndarray, camera: dict[str, float]) -> np.ndarray:
    """Points (H, W, 3) float32, x right, y down, z forward, in the unit of the camera's baseline; 0
    where the disparity is unknown (NaN) or too small.
    """
    fx, fy, baseline, doffs = (camera[name] for name in ("fx", "fy", "baseline", "doffs"))
    height, width = disparity.shape
    cx, cy = camera.get("cx", (width - 1) / 2), camera.get("cy", (height - 1) / 2)
    Q = np.array([[1, 0, 0, -cx], [0, fx / fy, 0, -cy * fx / fy], [0, 0, 0, fx], [0, 0, 1, doffs]])
    Q[3] /= baseline
    known = disparity + doffs > 1e-3
    return cv2.copyTo(cv2.reprojectImageTo3D(disparity, Q), known.view(np.uint8))


def points_of(disparity: np.ndarray, image: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Points (n, 3), up to scale, as if the field of view were 53 degrees, and their colours."""
    width = disparity.shape[1]
    points = unproject(disparity, {"fx": width, "fy": width, "baseline": 1 / width, "doffs": 0.0})
    near = disparity > 0.1 * np.median(disparity)
    return points[near], image[near]


def draw_error(disparity: np.ndarray, truth: np.ndarray, mask: np.ndarray) -> np.ndarray:
    """The error from blue (0) to red (4 pixels and more); black where the mask is not set."""
    return colorize(np.where(mask, np.abs(disparity - truth), np.nan), 0.0, 4.0)


def _draw_map(value: np.ndarray) -> np.ndarray:
    """A further key (H, W, ...): an RGB image as it is, else its first channel in colours."""
    if value.shape[2:] == (3,) and value.dtype == np.uint8:
        return value
    first = value.reshape(*value.shape[:2], -1)[..., 0].astype(np.float32)
    finite = first[np.isfinite(first)]
    return colorize(first, finite.min(initial=0), finite.max(initial=0))


def write_sample(
    folder: Path, step: int, number: int, sample: dict, found: np.ndarray
) -> list[np.ndarray]:
    """Write gt/NUMBER, with the sample's further maps, and step_STEP/NUMBER. Returns images, both
    disparities and the error.
    """
    left, right, truth = sample["left_image"], sample["right_image"], sample["disparity"]
    mask = sample["disparity_mask"]
    drawn, drawn_found = draw_disparity(truth), draw_disparity(found, like=truth)
    true_folder = folder / "gt" / f"{number:04d}"
    result = folder / f"step_{step:08d}" / f"{number:04d}"
    for place in (true_folder, result):
        write_image(place / "left_image.jpg", left)
        write_image(place / "right_image.jpg", right)
    write_image(true_folder / "disparity_vis.png", drawn)
    write_image(true_folder / "mask.png", 255 * mask.astype(np.uint8))
    for key, value in sample.items():
        is_numbers = isinstance(value, np.ndarray) and value.dtype.kind in "buif"
        if is_numbers and key not in _OWN_KEYS and value.shape[:2] == mask.shape:
            name = re.sub(r"[^\w.-]", "_", key)
            write_image(true_folder / f"further_{name}.png", _draw_map(value))
    info = {"name": sample["name"], "position": sample["position"]}
    (true_folder / "info.json").write_text(json.dumps(info), encoding="utf-8")
    write_image(result / "pred_disparity_vis.png", drawn_found)
    return [left, right, *both_disparities(truth, found), draw_error(found, truth, mask)]
