"""Do disparities fit the images? Points that match in both views have known disparities, which a
file must hold there. Where it does not, other codecs are tried.
"""

from itertools import product
from typing import NamedTuple

import cv2
import numpy as np

from common import verdict

from .codec import COLOURS, decode, disparity_of, is_known
from .nets.matches import FEWEST, WIDTH, Points, find_points

SHARE = 0.25  # of the points, at least, agree where all is right, even behind a pane of glass
SURE = 0.75  # this share agrees with a codec that is named
PIXELS = 2  # a disparity agrees within this many pixels,
RELATIVE = 0.05  # or within this part of itself, as sensors are noisy
BENT = 0.1  # `Points.bend` of right images: below 0.01, of a wide lens: 0.3
DIVISORS = (2, 3, 4, 6, 8, 16, 32, 64, 100, 128, 256)


class Result(NamedTuple):
    """How a file of disparities fits its images."""

    share: float = np.nan  # of the labelled points that agree; NaN if there are too few
    fault: str = ""  # what is wrong; "": nothing
    codec: str = ""  # that fits; "": none
    proven: bool = False  # see `verdict.proves`


class Labels(NamedTuple):
    """The matches of a pair that have a label."""

    held: np.ndarray  # what the file holds there, (N,) or (N, 3)
    wanted: np.ndarray  # their disparities by the images, (N,)
    precision: float  # of those, in pixels

    def errors(self, codec: str) -> np.ndarray:
        """(N,): by how many tolerances the labels are too large; inf where they give none."""
        try:
            found = decode(self.held[None], codec)[0]
        except ValueError:  # the codec is for another kind of file
            return np.full(len(self.wanted), np.inf)
        tolerance = np.maximum(max(PIXELS, self.precision), RELATIVE * self.wanted)
        return np.where(found > 0, (found - self.wanted) / tolerance, np.inf)

    def share(self, codec: str) -> float:
        return float(np.mean(np.abs(self.errors(codec)) < 1))

    def error(self, codec: str) -> float:
        """The median error, which ranks codecs: small disparities agree by several."""
        return float(np.median(np.abs(self.errors(codec))))


def check(
    left: np.ndarray, right: np.ndarray, values: np.ndarray, codec: str = "", width: int = WIDTH
) -> Result:
    """Compare images (H, W, 3) with what a file of disparities holds. codec "": as it fits best.
    The result has a codec if all is right, if it was inferred, or if it is the thing to correct.
    """
    points = find_points(left, right, width)
    if not len(points.left):
        return Result(fault=unlike(left, right))
    if turn := points.turn_needed():
        return Result(fault=f"the pair is not rectified: {turn}, and their disparities too")
    if abs(points.bend) > BENT:
        return Result(fault="the images still have lens distortion")
    if not points.are_rectified():
        return Result(fault=f"the pair is not rectified: matches lie {points.rows:.1f} rows apart")
    if signs := both_signs(values, codec):
        return Result(fault=signs)
    labels = labels_at(points, values)
    count = len(labels.wanted)
    if count < FEWEST:
        return Result()
    offset = points.offset_needed()
    if points.are_swapped():
        if np.median(labels.held) < 0:
            return Result(0.0, f"the disparities are negative without x_offset: {offset}")
        return Result(0.0, "left and right images are swapped", proven=True)

    best = best_codec(labels)
    inferred = "" if codec else best
    if inferred and not _is_certain(best, labels):
        return Result()
    codec = codec or best
    share, best_share = labels.share(codec), labels.share(best)
    if best_share >= SURE and _is_better(best_share, share, count):
        fault = f"the disparities match the images when decoded as {best}, not {codec}"
        if offset:
            fault += f" (negative ones need x_offset: {offset})"
        return Result(share, fault, best, verdict.proves(share, best_share, count))
    if share < SHARE:
        return Result(share, "few disparities match the images with any codec")
    if is_misplaced(points, disparity_of(values, codec)):
        fault = "the disparities are misaligned: shifted, mirrored, or of the right image"
        return Result(share, fault, inferred)
    return Result(share, "", codec)


def _is_better(share: float, than: float, count: int) -> bool:
    """Whether `share` of `count` points halves the misses, by more than chance."""
    chance = 2.5 * np.sqrt((1 - than) / count)
    return share - than > max(0.04, chance, (1 - than) / 2)


def is_misplaced(points: Points, disparity: np.ndarray) -> bool:
    """Whether labels (H, W) fit the matches clearly better at other places than their own.

    No threshold on the share could tell: a shifted map of a flat scene agrees at more points than
    a true one of a scene with many edges.
    """
    height, width = disparity.shape
    left = points.left
    steps = np.linspace(-0.08, 0.08, 17) * width
    places = [left, points.right, abs(left - (width - 1, 0)), abs(left - (0, height - 1))]
    places += [left + shift for shift in product(steps, steps)]
    found, known = values_at(disparity, np.array(places))
    counts = known.sum(1).clip(FEWEST)
    errors = found - points.disparities()
    bias = np.median(errors[0, known[0]]).clip(-1, 1)  # of a sensor's calibration
    errors[0] -= bias
    shares = (known & (np.abs(errors) < points.precision)).sum(1) / counts
    best = shares.argmax()
    return shares[best] >= SURE and _is_better(shares[best], shares[0], counts[[0, best]].min())


def unlike(left: np.ndarray, right: np.ndarray) -> str:
    """Why two images have no point in common; "": they may be too dark, blurred or plain."""
    if len(find_points(left, np.ascontiguousarray(right[:, ::-1])).left):
        return "one of the images is mirrored"
    # Thumbnails keep what noise and blur leave of a scene
    one, other = (cv2.resize(it, (48, 32), interpolation=cv2.INTER_AREA) for it in (left, right))
    if min(one.std((0, 1)).max(), other.std((0, 1)).max()) < 5:
        return ""
    likeness = cv2.matchTemplate(other, one[:, 20:-4], cv2.TM_CCOEFF_NORMED).max()
    return "the images do not show the same scene" if likeness < 0.4 else ""


def both_signs(values: np.ndarray, codec: str) -> str:
    """A note if a part of the disparities is negative and would not count; "": none is."""
    if codec != "value" or values.ndim == 3:
        return ""
    disparities = values[is_known(values)].astype(np.float32)
    if min((disparities < 0).mean(), (disparities > 0).mean()) < 0.01:
        return ""
    lowest, highest = disparities.min(), disparities.max()
    span = f"disparities from {lowest:.1f} to {highest:.1f} px"
    return f"{span}: the negative ones are ignored without x_offset: {int(np.ceil(1 - lowest))}"


def labels_at(points: Points, values: np.ndarray) -> Labels:
    held, counts = values_at(values, points.left)
    wanted = points.disparities()
    counts &= points.on_rows()
    if np.median(wanted) > 0:  # the few negative ones of converging cameras have no label
        counts &= wanted > 0
    return Labels(held[counts], wanted[counts], points.precision)


def values_at(values: np.ndarray, places: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """(what a file holds at places (..., 2) or right beside them, whether there is anything)."""
    known = is_known(values)
    gaps = np.uint8(~known)
    kind = cv2.DIST_LABEL_PIXEL
    far, nearest = cv2.distanceTransformWithLabels(gaps, cv2.DIST_L2, 3, labelType=kind)
    order = np.zeros(nearest.max() + 1, int)
    order[nearest[known]] = np.flatnonzero(known)
    x, y = np.moveaxis(np.rint(places).astype(int), -1, 0)
    inside = (x >= 0) & (x < values.shape[1]) & (y >= 0) & (y < values.shape[0])
    x, y = x * inside, y * inside
    held = values.reshape(-1, *values.shape[2:])[order[nearest[y, x]]]
    return held, inside & (far[y, x] < 2)


# ------------------------------------------------------------------------------ codecs


def best_codec(labels: Labels) -> str:
    """The most accurate of the codecs that data sets use, unless it is more than a pixel off, and
    one with another factor or offset halves that.
    """
    usual = min(_usual_codecs(labels.held), key=labels.error)
    fitted = min(_fitted_codecs(labels), key=labels.error, default=usual)
    is_off = labels.error(usual) > max(1 / PIXELS, 2 * labels.error(fitted))
    return fitted if is_off else usual


def shared_codec(files: list[tuple[np.ndarray, np.ndarray, np.ndarray]], own: list[str]) -> str:
    """One codec that fits all pairs about as well as their `own` ones do; "" if there is none.
    files: of each pair, both images and what its file of disparities holds.
    """
    if len({(values.ndim, values.dtype) for _, _, values in files}) > 1:
        return ""
    each = [labels_at(find_points(left, right), values) for left, right, values in files]
    held = np.concatenate([labels.held for labels in each])
    wanted = np.concatenate([labels.wanted for labels in each])
    codec = best_codec(Labels(held, wanted, max(labels.precision for labels in each)))
    losses = (it.error(codec) - it.error(its) for it, its in zip(each, own, strict=True))
    return codec if max(losses) < 1 / 8 else ""


def _is_certain(codec: str, labels: Labels) -> bool:
    """A fitted codec must fit well. And if all matches lie at one distance, a file fits them both
    as disparity and as depth.
    """
    if codec in _usual_codecs(labels.held):
        return True
    is_depth = codec.startswith("over:")
    rivals = [it for it in _fitted_codecs(labels) if it.startswith("over:") != is_depth]
    is_best = all(labels.error(it) > 1.2 * labels.error(codec) for it in rivals)
    return is_best and labels.share(codec) >= SURE


def _usual_codecs(held: np.ndarray) -> list[str]:
    if held.ndim == 2:
        return [*COLOURS, "fsd*0.5", "fsd*2", "fsd*0.25", "fsd*4"]
    rounded_down = ["value+0.5", "div:2+0.5"] if held.dtype.kind in "iu" else []
    return ["value", "pfm", *(f"div:{number}" for number in DIVISORS), *rounded_down]


def _fitted_codecs(labels: Labels) -> list[str]:
    """Disparities in any unit, disparities with an offset, and depth in any unit."""
    plain = "fsd" if labels.held.ndim == 2 else "value"
    codes = decode(labels.held[None], plain)[0]
    counts = (codes > 0) & (labels.wanted > 0)
    if not counts.any():
        return []
    codes, wanted = codes[counts], labels.wanted[counts]
    offset = f"{plain}{round(2 * np.median(wanted - codes)) / 2:+g}"
    if plain == "fsd":
        return [f"fsd*{_rounded_median(wanted / codes)}", offset]
    divisor, dividend = _rounded_median(codes / wanted), _rounded_median(codes * wanted)
    return [f"div:{divisor}", offset, f"over:{dividend}"]


def _rounded_median(numbers: np.ndarray) -> str:
    median = np.median(numbers)
    return np.format_float_positional(median, 3, unique=False, fractional=False, trim="-")
