"""Do disparities fit the images? Points that match in both views have known disparities, which a
file must hold there. Where it does not, other codecs are tried.
"""

from typing import NamedTuple

import cv2
import numpy as np

from common import verdict

from .codec import COLOURS, decode, disparity_of, is_known
from .nets.matches import FEWEST, WIDTH, Points, find_points

SHARE = 0.25  # of the points, at least, agree where all is right, even behind a pane of glass
BEHIND = 0.03  # see `share_behind`. On three Middlebury pairs it is 0.01 to 0.02
SURE = 0.75  # this share agrees with a codec that is named
PIXELS = 2  # a disparity agrees within this many pixels,
RELATIVE = 0.05  # or within this part of itself, as sensors are noisy
DIVISORS = (2, 3, 4, 6, 8, 16, 32, 64, 100, 128, 256)
_SWAPPED = "left and right images are swapped, or the pair is mirrored or needs an x_offset"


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
    if not points.are_rectified():
        return Result(fault=f"the pair is not rectified: matches lie {points.rows:.1f} rows apart")
    if signs := both_signs(values, codec):
        return Result(fault=signs)
    labels = labels_at(points, values)
    count = len(labels.wanted)
    if count < FEWEST:
        return Result()
    if points.are_swapped():
        return Result(0.0, _SWAPPED, proven=True)

    best = best_codec(labels)
    inferred = "" if codec else best
    if inferred and not _is_certain(best, labels):
        return Result()
    codec = codec or best
    share, best_share = labels.share(codec), labels.share(best)
    chance = 2.5 * np.sqrt((1 - share) / count)
    if best_share >= SURE and best_share - share > max(0.04, chance, (1 - share) / 2):
        fault = f"the disparities match the images when decoded as {best}, not {codec}"
        if offset := points.offset_needed():
            fault += f" (negative ones need x_offset: {offset})"
        return Result(share, fault, best, verdict.proves(share, best_share, count))
    if share < SHARE:
        return Result(share, "few disparities match the images with any codec")
    behind = share_behind(points, disparity_of(values, codec))
    if share < 0.95 and behind > BEHIND + 2 * np.sqrt(BEHIND / count):
        fault = f"the disparities are misaligned with the images at {behind:.0%} of the matches"
        return Result(share, f"{fault}, as if shifted, flipped or of the right image", inferred)
    return Result(share, "", codec)


def share_behind(points: Points, disparity: np.ndarray) -> float:
    """The share of the matches that are nearer than all labels (H, W) around them.

    Glass and mirrors show things that are farther than their label, but nothing shows nearer ones.
    """
    spacing = np.sqrt(disparity.size / max(1, np.count_nonzero(disparity)))  # of sparse labels
    radius = max(3 * points.precision, 2 * spacing)  # an outline's match may be of either surface
    size = 2 * round(radius) + 1
    nearest = cv2.dilate(disparity, np.ones((size, size), np.uint8))
    x, y = _pixels_of(points, disparity)
    counts = points.on_rows() & (cv2.dilate(disparity, np.ones((5, 5), np.uint8))[y, x] > 0)
    wanted = points.disparities()[counts]
    gaps = wanted - nearest[y, x][counts]
    bias = np.median(gaps).clip(0)  # of a sensor's calibration
    return float(np.mean(gaps - bias > np.maximum(points.precision, RELATIVE / 2 * wanted)))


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
    """What a file holds at the matches, or right beside them."""
    known = is_known(values)
    gaps = np.uint8(~known)
    kind = cv2.DIST_LABEL_PIXEL
    far, nearest = cv2.distanceTransformWithLabels(gaps, cv2.DIST_L2, 3, labelType=kind)
    order = np.zeros(nearest.max() + 1, int)
    order[nearest[known]] = np.flatnonzero(known)
    x, y = _pixels_of(points, known)
    held = values.reshape(-1, *values.shape[2:])[order[nearest[y, x]]]
    wanted = points.disparities()
    counts = (far[y, x] < 2) & points.on_rows()
    if np.median(wanted) > 0:  # the few negative ones of converging cameras have no label
        counts &= wanted > 0
    return Labels(held[counts], wanted[counts], points.precision)


def _pixels_of(points: Points, values: np.ndarray) -> np.ndarray:
    """The columns and rows (2, N) of the matches in a map (H, W) of the left view."""
    height, width = values.shape
    return np.rint(points.left).astype(int).clip(0, (width - 1, height - 1)).T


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
    offset = f"{plain}{np.median(wanted - codes):+.1f}"
    if plain == "fsd":
        return [f"fsd*{_rounded_median(wanted / codes)}", offset]
    divisor, product = _rounded_median(codes / wanted), _rounded_median(codes * wanted)
    return [f"div:{divisor}", offset, f"over:{product}"]


def _rounded_median(numbers: np.ndarray) -> str:
    median = np.median(numbers)
    return np.format_float_positional(median, 3, unique=False, fractional=False, trim="-")
