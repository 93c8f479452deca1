"""Do the views of objects fit together, and do their normals fit the silhouettes?

The only other order of the views that is tried is the reverse, which `convert --clockwise` selects.
"""

import cv2
import numpy as np

from common import verdict
from common.verdict import Finding

from .nets.camera import normal_rotations

SIDE, BANDS = 64, 8  # pixels, and parts of the height, that are enough
FEW = 50  # pixels of surface
Figures = dict[str, np.ndarray]


def measure(pictures: dict[str, np.ndarray], views: tuple[str, ...]) -> Figures:
    """Figures for `judge` of an object, from "color", "normal" or both, (V, H, W, 4) uint8."""
    alpha = pictures.get("color", pictures.get("normal"))[..., 3]
    masks = alpha > 127
    if "normal" in pictures:  # glass has normals, unlike a soft shadow
        masks |= (alpha > 15) & (pictures["normal"][..., 3] > 127)
    step = max(1, masks.shape[1] // SIDE)
    margin = np.ones((2 * step + 1, 2 * step + 1))  # by which thin parts may miss each other
    grown = [cv2.dilate(np.uint8(mask), margin) > 0 for mask in masks]
    small = {domain: stack[:, ::step, ::step] for domain, stack in pictures.items()}
    masks = masks[:, ::step, ::step]
    inner = _eroded(masks)
    to_front = normal_rotations("front", views)
    pairs = np.argwhere(np.triu(to_front[..., 2] @ to_front[..., 2].T < -0.9))
    figures = {
        "rim": np.mean([masks[:, 0], masks[:, -1], masks[..., 0], masks[..., -1]]),
        "opposite": np.mean([_overlap(grown[i], grown[j][:, ::-1]) for i, j in pairs] or 1),
        # Of wires and blades only the rim is left, where the pixels are mixed: they are no evidence
        "points": inner.sum() * (inner.sum() > 0.2 * masks.sum()),
    }
    if "normal" not in small:
        return figures

    normals = small["normal"][..., :3] / 127.5 - 1
    lengths = np.linalg.norm(normals, axis=-1)
    there = small["normal"][..., 3] > 127
    inner &= _eroded(there)
    count = max(1, inner.sum())
    # Small detail, such as leaves, is averaged in a pixel. That only shortens a normal
    figures["not_unit"] = (inner & ((lengths > 1.1) | (lengths < 0.6))).sum() / count
    figures["away"] = (inner & (normals[..., 2] < -0.1)).sum() / count
    known = there & (np.abs(lengths - 1) < 0.3)
    figures["outlines"] = _overlap(masks, known)
    figures["axes"] = np.einsum("vhwi,vhwi->i", _expected_normals(masks), normals)
    # Views that share little surface are no evidence against their order, and none for the reverse
    alike, total = _shared_surface(normals, known, to_front)
    figures["surfaces"] = (alike + FEW) / (total + FEW)
    alike, total = _shared_surface(normals, known, to_front.swapaxes(1, 2))
    figures["reversed"] = alike / (total + FEW)
    return figures


def _eroded(masks: np.ndarray) -> np.ndarray:
    return np.stack([cv2.erode(np.uint8(mask), np.ones((3, 3))) for mask in masks]) > 0


def _overlap(one: np.ndarray, other: np.ndarray) -> float:
    """The IoU of two masks. Empty ones agree: they show a sheet edge-on."""
    either = (one | other).sum()
    return (one & other).sum() / either if either else 1.0


def _expected_normals(masks: np.ndarray) -> np.ndarray:
    """Normals (V, H, W, 3) of a round object, whose product with perfect ones sums to about 1."""
    expected = np.zeros((*masks.shape, 3))
    for view, mask in enumerate(masks):
        if mask.any():
            soft = cv2.GaussianBlur(mask.astype(np.float32), (0, 0), mask.shape[0] / 32)
            down, right = np.gradient(-soft)
            steepness = np.hypot(down, right)[mask] + 1e-9
            outwards = np.stack((right, -down), -1)[mask] / steepness.sum()
            expected[view, mask, :2] = outwards
            expected[view, mask, 2] = 1 / mask.sum()
    return expected / 2 / max(1, masks.any((1, 2)).sum())


def _shared_surface(normals: np.ndarray, known: np.ndarray, to_front: np.ndarray) -> np.ndarray:
    """Compares the areas that nearby views see, by height and direction. Returns (2, pairs of
    views): the area on which they agree, and the whole area that both should see.

    normals (V, H, W, 3), where known (V, H, W). to_front (V, 3, 3): the cameras to assume.
    """
    spread = np.arange(-0.99, 1, 0.02)  # 100 directions
    turn = np.pi * (1 + 5**0.5) * np.arange(100)
    flat = np.sqrt(1 - spread**2)
    directions = np.stack((flat * np.cos(turn), spread, flat * np.sin(turn)), 1)
    areas = np.zeros((len(normals), BANDS, len(directions)))
    for view, mask in enumerate(known & (normals[..., 2] > 0.25)):
        found = normals[view, mask]
        band = np.nonzero(mask)[0] * BANDS // len(mask)
        # Spread over nearby directions: a flat face may lie right between two
        weights = np.exp(30 * found @ to_front[view].T @ directions.T)
        weights /= weights.sum(1, keepdims=True)
        np.add.at(areas[view], band, weights / found[:, 2:])
    backward = to_front[..., 2]
    fits = []
    for i, j in np.argwhere(np.triu(backward @ backward.T > -0.1, 1)):
        both = (directions @ backward[[i, j]].T > 0.35).all(1)  # seen from both
        one, other = areas[i][:, both], areas[j][:, both]
        fits.append((2 * np.minimum(one, other).sum(), (one + other).sum()))
    return np.reshape(fits, (-1, 2)).T


def judge(figures: Figures, views: tuple[str, ...], count: int) -> Finding:
    """What is wrong by these means over `count` objects."""
    if figures["points"] * count < 10 * verdict.POINTS:  # neighbouring pixels say much the same
        return Finding("")
    margin = 0.02 * (1 + 12 / count / len(views))  # few views give noisier means
    fault, proven = "", False
    if figures["rim"] > 0.5:
        fault = "the masks cover the image borders, as inverted ones do"
    if not fault and "axes" in figures:
        fault, proven = _judge_normals(figures, margin)
    if not fault and len(views) > 2:
        fault, proven = _judge_order(figures, margin, count)
    return Finding("", float(figures["opposite"]), fault, proven=bool(proven))


def _judge_normals(figures: Figures, margin: float) -> tuple[str, bool]:
    """A fault or "", and whether no right data can have such figures."""
    if figures["not_unit"] > 0.25:
        fault = "the normals are not unit length: save (n + 1) / 2, not sRGB or absolute values"
        return fault, figures["not_unit"] > 0.5
    if figures["outlines"] < 0.75:
        fault = "colour and normal silhouettes differ, as if they showed other views"
        return fault, figures["outlines"] < 0.5
    axes = "expected x right, y up and z to the viewer, in each view's own camera frame"
    if figures["away"] > 0.2:
        fault = "the normals face away from the camera, or red and blue are swapped"
        return f"{fault}: {axes}", figures["away"] > 0.3
    x, y, _ = figures["axes"]
    if min(x, y) < -margin:
        sign = "x points to the left" if x < y else "y points down"
        flipped = "mirrored" if x < y else "upside down"
        return f"in the normal maps, {sign}, or the images are {flipped}: {axes}", True
    return "", False


def _judge_order(figures: Figures, margin: float, count: int) -> tuple[str, bool]:
    """As `_judge_normals`. Without normals the views may be photographs, with perspective."""
    expected = "expected a level camera at azimuths 0, 45, 90, 180, 270 and 315 degrees"
    is_unrelated = figures["opposite"] < 0.5
    if "surfaces" in figures:
        given, backwards = figures["surfaces"], figures["reversed"]
        pair = (backwards - given).argmax()
        if backwards[pair] > given[pair] + 6 * margin:
            is_clear = backwards[pair] > max(0.5, given[pair] + 0.25)
            return f"views are swapped, or circle the object the other way: {expected}", is_clear
        if figures["opposite"] < 0.9:  # orthographic views are exact mirror images
            return f"opposite views do not match: {expected}", figures["opposite"] < 0.7
        is_unrelated = given.mean() < 0.45
    if is_unrelated and count > 3:
        return f"the views do not show one object from all sides: {expected}", False
    return "", False
