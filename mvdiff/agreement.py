"""Do the views of objects fit together? Other readings of what is stored are tried, such as views
in another order: none may fit clearly better than the one in use.
"""

from itertools import permutations

import cv2
import numpy as np

from common import verdict
from common.verdict import Finding

from .nets.camera import normal_rotations

SIDE, BANDS = 64, 8  # pixels, and parts of the height, that are enough
USUAL = 0.6  # how well right normals fit the outlines; from 0.4 for flat objects to 0.8 for balls
AXES = ("x points to the left", "y points down", "z points away from the viewer")
PICTURES = {AXES[0]: ", or the images are mirrored", AXES[1]: ", or the images are upside down"}
OUTLINES = ["they are misaligned, or show different objects", "the normals are mirrored"]
OUTLINES += ["the normals are upside down", "they belong to another view"]
# {why normals do not have length 1: (f, p, o), if f * stored^p + o are normals, stored in [0, 1]}
LENGTHS = {
    "are they normals, saved as (n + 1) / 2?": (2, 1, -1),
    "they were saved with a colour profile (sRGB)": (2, 2.2, -1),
    "they were converted from sRGB to linear colours": (2, 1 / 2.2, -1),
    "they are absolute values, not (n + 1) / 2": (1, 1, 0),
}
# A fault or "", and for `verdict.proves` how well the pictures fit as given and without that fault
Judgement = tuple[str, float, float]


def measure(pictures: dict[str, np.ndarray], views: tuple[str, ...]) -> dict[str, np.ndarray]:
    """Figures for `judge` of an object, from "color", "normal" or both, (V, H, W, 4) uint8."""
    step = max(1, next(iter(pictures.values())).shape[1] // SIDE)
    small = {domain: stack[:, ::step, ::step] for domain, stack in pictures.items()}
    alpha = small.get("color", small.get("normal"))[..., 3]
    masks = alpha > 127
    if "normal" in small:  # glass has normals, unlike a soft shadow
        masks |= (alpha > 15) & (small["normal"][..., 3] > 127)
    inner = np.stack([cv2.erode(np.uint8(mask), np.ones((3, 3))) for mask in masks]) > 0
    share = lambda a, b: (a & b).sum((-1, -2)) / (a | b).sum((-1, -2)).clip(1)
    to_front = normal_rotations("front", views)
    cosines = to_front[..., 2] @ to_front[..., 2].T  # between the views
    is_empty = ~masks.any((1, 2))  # a sheet that is seen edge-on
    mirrored = share(masks[:, None], masks[..., ::-1]) + (is_empty[:, None] & is_empty)
    opposite = {tuple(pair): mirrored for pair in np.argwhere(np.triu(cosines < -0.9))}
    rim = np.mean([masks[:, 0], masks[:, -1], masks[..., 0], masks[..., -1]])
    size = max(masks.any(side).sum(1).max() for side in (1, 2)) / masks.shape[1]
    figures = {"rim": rim, "size": size, "opposite": in_orders(opposite, len(views))}
    # Of wires and blades only the rim is left, where the pixels are mixed: they are no evidence
    figures["points"] = inner.sum() * (inner.sum() > 0.2 * masks.sum())
    if "normal" not in small:
        return figures

    stored = small["normal"][..., :3] / 255
    normals = 2 * stored - 1
    there = small["normal"][..., 3] > 127
    inner &= np.stack([cv2.erode(np.uint8(mask), np.ones((3, 3))) for mask in there]) > 0
    values = stored[inner] if inner.any() else np.array([[0.5, 0.5, 1]])
    error = lambda normals: np.abs(np.linalg.norm(normals, axis=-1) - 1)
    readings = [factor * values**power + offset for factor, power, offset in LENGTHS.values()]
    figures["lengths"] = np.median(error(np.stack(readings)), 1)
    figures["unit"] = (error(np.stack(readings)) < 0.1).mean(1)
    figures["cut"] = (values == 0).any(-1).mean()
    own = there & (error(normals) < 0.3)
    others = [share(masks, one) for one in (own, own[..., ::-1], own[:, ::-1])]
    others.append(share(masks[:, None], own).max(1) - 0.05)
    is_shown = ~is_empty | own.any((1, 2))
    figures["outlines"] = np.array(others) @ is_shown / max(1, is_shown.sum())
    # How x, y and z go with what is expected, in the axes of each view and in those of the front
    products = np.einsum("vhwi,vhwj->vij", expected_normals(masks), normals)
    in_view = products.sum(0)
    if (values[:, 2] < 0.45).mean() < 0.02:  # z faces the viewer, even if all lean as on a bowl
        in_view[2, :2] = 0
        in_view[:2, 2] = 0
    figures["axes"] = np.stack([in_view, (to_front @ products).sum(0)])

    # The area of the surface by its height and direction, for each picture in the place of each
    spread = np.arange(-0.99, 1, 0.02)  # 100 directions
    turn = np.pi * (1 + 5**0.5) * np.arange(100)
    flat = np.sqrt(1 - spread**2)
    directions = np.stack((flat * np.cos(turn), spread, flat * np.sin(turn)), 1)
    areas = np.zeros((len(views), len(views), BANDS, len(directions)))
    for picture, mask in enumerate(own & (normals[..., 2] > 0.25)):
        found = normals[picture, mask]
        band = np.nonzero(mask)[0] * BANDS // len(mask)
        nearest = (found @ to_front.swapaxes(-1, -2) @ directions.T).argmax(-1)
        for place in range(len(views)):
            np.add.at(areas[picture, place], (band, nearest[place]), 1 / found[:, 2])
    surfaces = {}
    for i, j in np.argwhere(np.triu(cosines > -0.1, 1)):
        both = (directions @ to_front[[i, j], :, 2].T > 0.35).all(1)  # seen from both
        one, other = areas[:, None, i][..., both], areas[:, j][..., both]
        common = np.minimum(one, other).sum((2, 3))
        surfaces[i, j] = 2 * common / (one + other).sum((2, 3)).clip(1)
    figures["surfaces"] = in_orders(surfaces, len(views))
    stored_order = [table[pair] for pair, table in [*opposite.items(), *surfaces.items()]]
    figures["worst"] = np.min(stored_order, initial=1)
    return figures


def in_orders(tables: dict[tuple, np.ndarray], count: int) -> np.ndarray:
    """For all orders of the pictures, the mean of {pair of views: (V, V) how two pictures fit}."""
    orders = np.array(list(permutations(range(count))))
    fits = [table[orders[:, i], orders[:, j]] for (i, j), table in tables.items()]
    return np.mean(fits, 0) if fits else np.ones(len(orders))


def expected_normals(masks: np.ndarray) -> np.ndarray:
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


def judge(figures: dict[str, np.ndarray], views: tuple[str, ...], count: int) -> Finding:
    """What is wrong by these means over `count` objects."""
    points = int(figures["points"] * count)
    if points < 10 * verdict.POINTS:  # neighbouring pixels say much the same
        return Finding("")
    margin = 0.04 * (1 + 12 / count / len(views))  # so much better another reading must fit
    fault, given, other = "", 0.0, 0.0
    if figures["rim"] > 0.5:
        fault = "the masks cover the image borders: are they inverted?"
    if not fault and "lengths" in figures:
        fault, given, other = judge_normals(figures, margin)
    if not fault and len(views) > 2:
        fault, given, other = judge_order(figures, views, margin, count)
    proven = verdict.proves(given, other, points)
    return Finding("", float(figures["opposite"][0]), fault, proven=proven)


def judge_normals(figures: dict[str, np.ndarray], margin: float) -> Judgement:
    """Whether the normals have length 1, the colours' outlines, and each view's own axes."""
    errors, common = figures["lengths"], figures["outlines"]
    best = errors.argmin()
    if figures["cut"] > 0.3:
        return "the normals are not unit length: values below 0 were clipped", 0, 0
    # Small detail, such as leaves, is averaged in a pixel
    if errors[0] > 0.3 or (errors[0] > 0.1 and errors[best] < 0.05):
        best = best if errors[best] < 0.05 else 0
        fault = f"the normals are not unit length: {list(LENGTHS)[best]}"
        return fault, figures["unit"][0], figures["unit"][best]
    is_other = common.max() > max(0.8, common[0] + 2 * margin)
    if is_other or common[0] < 0.7:
        best = common.argmax() if is_other else 0
        return f"colour and normal silhouettes differ: {OUTLINES[best]}", common[0], common[best]
    worst_axis = 3 * figures["axes"][0].diagonal().min()
    best_axes = np.linalg.svd(figures["axes"], compute_uv=False).sum(1).max()
    return judge_axes(figures["axes"], margin), worst_axis / USUAL, best_axes / USUAL


def judge_order(
    figures: dict[str, np.ndarray], views: tuple[str, ...], margin: float, count: int
) -> Judgement:
    """Whether the pictures fit together better in another order."""
    opposite = figures["opposite"]
    surfaces = figures.get("surfaces", np.zeros_like(opposite))
    orders = np.array(list(permutations(range(len(views)))))
    facing = normal_rotations("front", views)[..., 2]
    turned = np.arctan2(facing[:, 0], facing[:, 2])[orders]
    turned = np.abs(np.exp(1j * (turned - turned[:1])).mean(1)) > 0.999  # as a whole: no fault
    fits = surfaces + opposite - turned
    best = fits.argmax()
    if fits[best] > fits[0] + 1 + 2 * margin and surfaces[best] > 0.5:
        shown = [f"{views[i]} shows {views[at]}" for at, i in enumerate(orders[best]) if at != i]
        fault = f"views are swapped, so opposite views do not match: {', '.join(shown)}"
        if np.allclose(facing[orders[best]], facing * [-1, 1, 1], atol=0.01):
            fault = "the views circle the object in the wrong direction"
        return fault, figures["worst"], (surfaces[best] + opposite[best]) / 2
    if count > 3 and (opposite[0] < 0.5 or ("surfaces" in figures and surfaces[0] < 0.05)):
        expected = "as seen by a level camera at azimuths 0, 45, 90, 180, 270 and 315 degrees"
        return f"the views do not show one object from all sides, {expected}", 0, 0
    return "", 0, 0


def judge_axes(products: np.ndarray, margin: float) -> str:
    """Whether the normals fit better in other axes: the best ones come from a decomposition."""
    (own, fit, own_right), (front, common, front_right) = map(np.linalg.svd, products)
    if max(fit.sum(), common.sum()) < products[0].trace() + margin:
        return ""
    if common.sum() > fit.sum():
        turn = front @ front_right
        scene = f"a scene with {'xyz'[np.abs(turn[1]).argmax()]} up"
        scene = "the front view" if turn.trace() > 2.5 else scene
        return f"normals are in the coordinates of {scene}, not in each view's camera frame"
    turn = own @ own_right  # from stored normals to right ones
    source = np.abs(turn).argmax(1)
    moved = [name for i, name in enumerate(("red", "green", "blue")) if source[i] != i]
    faults = [f"{' and '.join(moved)} are swapped"] if moved else []
    faults += [AXES[i] for i in range(3) if turn[i, source[i]] < 0]
    other = PICTURES.get(faults[0], "") if len(faults) == 1 else ""
    return f"in the normal maps, {' and '.join(faults)}{other}" if faults else ""
