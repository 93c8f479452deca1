"""Do disparities fit the images? Points that match in both views have known disparities, which a
file must hold there. Where it does not, other readings of the file are tried.
"""

from collections.abc import Iterable
from itertools import product
from typing import NamedTuple

import cv2
import numpy as np
from scipy.optimize import least_squares

from common import verdict

from .codec import COLOURS, decode, is_known

SHARE = 0.25  # of the points, at least, agree where all is right, even behind a pane of glass
SURE = 0.75  # and this share for a mistake to be named
PIXELS = 2  # a disparity agrees within this many pixels,
RELATIVE = 0.05  # or within this part of itself, as sensors are noisy
CLOSE = 0.04  # shares that differ by less are as good
WIDTH = 800  # pixels, at which points are found
FEWEST = 25  # matching points for a verdict
_DISTINCT = 200  # SIFT descriptors that are closer together belong to a repeating pattern
ROWS = 1.2  # by which a pair may be off its rows
BENT = 0.1  # right images: below 0.01, those of a wide lens: 0.3
DIVISORS = (1, 2, 3, 4, 6, 8, 16, 32, 64, 100, 128, 256)
# {axes of an array: codecs that data sets use}
USUAL = {2: ["value", "pfm", *(f"div:{number}" for number in DIVISORS[1:])]}
USUAL[3] = [*COLOURS, "fsd*0.5", "fsd*2", "fsd*0.25", "fsd*4"]
# {what is wrong: (whether the file's places are those of the right image, sign of the disparities)}
VIEWS = {
    "": (False, 1),
    "left and right images are swapped": (True, -1),
    "the disparities belong to the right image": (True, 1),
    "the pair is mirrored, or left and right are swapped along with their disparities": (False, -1),
}
# {what is wrong: the directions of x and y in the file}
TURNS = {
    "": (1, 1),
    "the disparities are stored upside down": (1, -1),
    "the disparities are mirrored, but the images are not": (-1, 1),
    "the disparities are rotated by 180 degrees": (-1, -1),
}

BESIDE = "the disparities are misaligned with the images"


class Points(NamedTuple):
    """Points that match in both views, (N, 2) in pixels; N may be 0."""

    left: np.ndarray
    right: np.ndarray
    precision: float  # pixels
    rows: float = 0.0  # by which they are off near the edges
    bend: float = 0.0  # by the lens: places are off by this times their distance squared, in widths

    def disparities(self) -> np.ndarray:
        return self.left[:, 0] - self.right[:, 0]

    def reach(self) -> tuple[float, float]:
        """Between which disparities most points lie, including those of a small, near object.
        Matches off their row are wrong, and do not count.
        """
        on_row = np.abs(self.left[:, 1] - self.right[:, 1]) < 2 * self.precision + self.rows
        if not on_row.any():
            return 0.0, 0.0
        low, high = np.percentile(self.disparities()[on_row], (3, 99))
        return float(low), float(high)

    def are_rectified(self) -> bool:
        return self.rows < ROWS * self.precision

    def turn_needed(self, x_offset: int = 0) -> str:
        """For cameras above each other, how to make the pair a horizontal one; else "".
        x_offset: by which the right image was moved.
        """
        down = self.left[:, 1] - self.right[:, 1]
        x, y = np.abs(self.disparities() - x_offset), np.abs(down)
        vertical = (y > 2 * self.precision) & (x < 0.25 * y)
        horizontal = (x > 2 * self.precision) & (y < 0.25 * x)
        if vertical.sum() <= max(0.25 * len(y), 3 * horizontal.sum()):
            return ""
        way = "counterclockwise" if np.median(down[vertical]) > 0 else "clockwise"
        rows = f"matches lie {np.median(y[vertical]):.0f} rows apart, as in a vertical pair"
        return f"{rows}: rotate both images by 90 degrees {way}"


class Result(NamedTuple):
    """A reading of a file of disparities."""

    share: float = np.nan  # of the labelled points that agree; NaN if there are too few
    fault: str = ""  # what is wrong; "": nothing
    codec: str = ""  # that fits; "": none
    exact: float = 0.0  # the share that agrees within `Points.precision`, which ranks readings
    points: int = 0  # that have a label
    proven: bool = False  # see `verdict.proves`


def find_points(left: np.ndarray, right: np.ndarray, width: int = WIDTH) -> Points:
    """Points that SIFT finds in both of two images (H, W, 3) uint8; none where these are few."""
    scale = min(width / left.shape[1], 2)  # small images have few
    finder = cv2.SIFT.create(2000, contrastThreshold=0.02, enable_precise_upscale=True)
    places, features = [], []
    for image in (left, right):
        how = cv2.INTER_AREA if scale < 1 else cv2.INTER_CUBIC
        grey = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)
        grey = cv2.resize(grey, None, fx=scale, fy=scale, interpolation=how)
        found, described = finder.detectAndCompute(grey, None)
        places.append((np.array([point.pt for point in found]).reshape(-1, 2) + 0.5) / scale - 0.5)
        features.append(described)
    count = min(map(len, places))
    precision = max(1.0, 1 / scale)
    for distinct in (_DISTINCT, _DISTINCT / 2):  # bricks are alike, but can be told apart
        pairs = alike(*features, distinct) if count >= FEWEST else np.zeros((0, 2), int)
        if len(pairs) < max(FEWEST, 0.03 * count):  # any two images have as many
            continue
        there = places[0][pairs[:, 0]], places[1][pairs[:, 1]]
        points = Points(*there, precision, *off_rows(*there, left.shape[:2], precision))
        low, high = points.reach()
        if distinct == _DISTINCT or low > -1 or high < 1:  # true repeats match to both sides
            return points
    return Points(places[0][:0], places[1][:0], precision)


def alike(left: np.ndarray, right: np.ndarray, distinct: float = 0.0) -> np.ndarray:
    """Rows (N, 2) of features (n, 128) and their nearest ones, where the second nearest is much
    farther. distinct: neither feature of a match may have two candidates within this distance.
    """
    squares = np.square(left).sum(1)[:, None] + np.square(right).sum(1) - 2 * left @ right.T
    rows = np.arange(len(left))
    nearest = squares.argmin(1)
    least = squares[rows, nearest]
    is_repeated = squares < distinct**2
    is_unique = (is_repeated.sum(1) < 2) & (is_repeated.sum(0)[nearest] < 2)
    squares[rows, nearest] = np.inf
    return np.column_stack([rows, nearest])[(least < 0.7**2 * squares.min(1)) & is_unique]


def off_rows(
    left: np.ndarray, right: np.ndarray, size: tuple[int, int], precision: float = 1.0
) -> tuple[float, float]:
    """`rows` and `bend` of matches (N, 2) in images (height, width). Wrong matches do not count,
    and both are 0 unless they explain a good part of the differences between rows, or hardly any
    match is on its row.
    """
    if not len(left):
        return 0.0, 0.0
    height, width = size
    x, y = (left - (width / 2, height / 2)).T / width
    x_right, y_right = (right - (width / 2, height / 2)).T / width
    bent = y * (x_right**2 + y_right**2 - x**2 - y**2)
    causes = np.column_stack([np.ones_like(x), x, y, bent])  # shifted, turned, larger
    rows = right[:, 1] - left[:, 1]
    wrong = lambda by: causes @ by - rows
    by = least_squares(wrong, np.zeros(4), loss="soft_l1", f_scale=0.2).x
    residuals = np.abs(wrong(by))
    limit = 2 * precision
    if residuals.clip(max=limit).mean() > 0.7 * np.abs(rows).clip(max=limit).mean():
        is_off = (np.abs(rows) < limit).mean() < 0.1  # by depth, if one camera is higher
        return float(np.median(np.abs(rows))) if is_off else 0.0, 0.0
    near = residuals < limit
    total, bend = np.percentile(np.abs([causes @ by, bent * by[3]])[:, near], 90, axis=1)
    scatter = np.percentile(residuals[near], 75)
    return float(total), float(-by[3] / width) if bend > max(0.3, 2 * scatter) else 0.0


def check(
    left: np.ndarray, right: np.ndarray, values: np.ndarray, codec: str = "", width: int = WIDTH
) -> Result:
    """Compare images (H, W, 3) with what a file of disparities holds. codec "": as it fits best.
    The result has a codec if all is right, or if that codec is the only thing to correct.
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
    signs = both_signs(values, codec)
    if signs:
        return Result(fault=signs)

    fitted = fitted_codecs(points, values)
    codecs = dict.fromkeys([codec, *_by_error(USUAL[values.ndim], points, values), *fitted])
    results = readings(points, values, list(filter(None, codecs)))
    own = results[0] if codec else best_of([result for result in results if not result.fault])
    if own.points < FEWEST:
        return Result()
    best = best_of(results)
    # Another codec must gain beyond a sensor's tolerance; another place shows in exact values
    now, then = (own.exact, best.exact) if best.fault else (own.share, best.share)
    chance = 2.5 * np.sqrt((1 - now) / max(1, min(own.points, best.points)))
    if then - now > max(CLOSE, chance, (1 - now) / 2) and best.share >= SURE:
        proven = verdict.proves(own.share, best.share, min(own.points, best.points))
        if best.fault:
            return Result(own.share, best.fault, proven=proven)
        fault = f"the disparities match the images when decoded as {best.codec}, not {codec}"
        lowest, _ = points.reach()
        if lowest < 0:
            fault += f" (negative ones need x_offset: {2 - int(1.2 * lowest)})"
        return Result(own.share, fault, best.codec, proven=proven)
    if own.share < SHARE:
        return Result(own.share, "few disparities match the images with any codec")
    is_fitted = not codec and own.codec not in USUAL[values.ndim]
    return Result() if is_fitted and _are_rivals(fitted, points, values) else own


def best_of(results: list[Result]) -> Result:
    """The file as it is, by the simplest codec, if that comes close; else the reading that wins."""
    most = max(result.exact for result in results)
    close = (result for result in results if result.exact >= most - CLOSE and not result.fault)
    # With some pixels to choose from, shifts always gain a little
    gain = lambda result: result.exact - CLOSE / 2 * result.fault.startswith(BESIDE)
    return next(close, max(results, key=gain))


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


# ------------------------------------------------------------------------------ readings


def readings(points: Points, values: np.ndarray, codecs: list[str]) -> list[Result]:
    """How many points agree with a file by each reading of it, first as it is by each codec. Of
    the shifts, only those that are the best for some codec.
    """
    height, width = values.shape[:2]
    few = slice(None, None, len(points.left) // 400 + 1)
    left, right, disparities = points.left[few], points.right[few], points.disparities()[few]
    faults, places, wanted = [], [], []
    for (view, (in_right, sign)), (turn, ways) in product(VIEWS.items(), TURNS.items()):
        place = right if in_right else left
        faults.append(" and ".join(filter(None, (view, turn))))
        places.append(np.where(np.less(ways, 0), (width - 1, height - 1) - place, place))
        wanted.append(sign * disparities)
    unshifted = len(faults)
    steps = np.rint(np.arange(-0.08, 0.081, 0.005) * width).astype(int).tolist()
    for x, y in product(steps, steps):
        faults.append(f"{BESIDE}, {x} px to the right and {y} px down")
        places.append(left + (x, y))
        wanted.append(disparities)
    wanted = np.array(wanted)
    held, known = values_at(values, np.array(places))
    # The few points that converging cameras see to the right are left to `both_signs`
    known &= (wanted > 0) | (np.median(wanted, 1, keepdims=True) <= 0)
    counts = known.sum(1)
    tolerance = np.maximum(max(PIXELS, points.precision), RELATIVE * wanted)
    shares, exact = {}, {}
    for codec in codecs:
        try:
            found = decode(held, codec)
        except ValueError:  # the codec is for another kind of file
            found = 0 * known
        error = np.where(known & (found > 0), np.abs(found - wanted), np.inf)
        shares[codec] = (error < tolerance).sum(1) / counts.clip(FEWEST)
        exact[codec] = (error < points.precision).sum(1) / counts.clip(FEWEST)
    shifts = {unshifted + share[unshifted:].argmax() for share in exact.values()}
    return [
        Result(float(shares[codec][k]), faults[k], codec, float(exact[codec][k]), int(counts[k]))
        for k, codec in product([*range(unshifted), *sorted(shifts)], codecs)
    ]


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


def _errors(codecs: list[str], points: Points, values: np.ndarray) -> np.ndarray:
    """The median error of each codec at the points, in pixels; 0 if none of them has a label."""
    held, known = values_at(values, points.left)
    if not known.any():
        return np.zeros(len(codecs))
    wanted = np.abs(points.disparities()[known])
    return np.array([np.median(np.abs(decode(held[known][None], it) - wanted)) for it in codecs])


def _by_error(codecs: list[str], points: Points, values: np.ndarray) -> list[str]:
    """The most accurate codec first: small disparities are within the tolerance by several."""
    return [codecs[i] for i in np.argsort(_errors(codecs, points, values), kind="stable")]


def _are_rivals(fitted: list[str], points: Points, values: np.ndarray) -> bool:
    """Whether a file fits the points both as disparity and as depth, but these differ elsewhere."""
    if len(fitted) < 2:
        return False
    errors = _errors(fitted, points, values)
    one, other = (decode(values, codec)[is_known(values)] for codec in fitted)
    return errors.max() < 1.2 * errors.min() and np.mean(np.abs(one - other) > PIXELS) > 0.01


def shared_codec(pairs: Iterable[tuple[np.ndarray, np.ndarray, np.ndarray]], own: list[str]) -> str:
    """One codec that fits all pairs about as well as their `own` ones do; "" if there is none.
    pairs: the left image, the right image and what the file of disparities holds.
    """
    samples = [(find_points(left, right), values) for left, right, values in pairs]
    if len({(values.ndim, values.dtype) for _, values in samples}) > 1:
        return ""
    # Together the pairs span more distances, and so determine a fitted codec better
    labelled = [_labelled(*sample) for sample in samples]
    held, found = (np.concatenate(part) for part in zip(*labelled, strict=True))
    some = slice(None, None, len(found) // 1000 + 1)
    precision = max(points.precision for points, _ in samples)
    codecs = [*dict.fromkeys([*own, *_fitted(held[some], found[some], precision)])]
    errors = np.array([_errors(codecs, *sample) for sample in samples])  # (pairs, codecs)
    fits = (errors < errors.min(1, keepdims=True) + precision / 4).all(0)
    ranked = [codecs[i] for i in np.argsort(errors.mean(0), kind="stable") if fits[i]]
    usual = [codec for codec in ranked if codec in USUAL[samples[0][1].ndim]]
    return next(iter(usual + ranked), "")


def _labelled(points: Points, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """What a file holds at the points that have a label, and the disparities of those points."""
    held, known = values_at(values, points.left)
    return held[known], points.disparities()[known]


def fitted_codecs(points: Points, values: np.ndarray) -> list[str]:
    """Codecs with any factor and offset, for disparities and for depth; the more accurate first."""
    return _by_error(_fitted(*_labelled(points, values), points.precision), points, values)


def _fitted(held: np.ndarray, disparities: np.ndarray, precision: float) -> list[str]:
    plain = {"div": "value", "over": "over:1"} if held.ndim == 1 else {"fsd": "fsd"}
    codecs = []
    for kind, codec in plain.items():
        codes = decode(held[None], codec)[0].astype(float)
        some = np.flatnonzero(np.isfinite(codes) & (codes > 0) & (disparities > 0))[:1000]
        codes, found = codes[some], disparities[some]
        if len(codes) < FEWEST or np.ptp(codes) == 0:
            continue
        if np.ptp(np.percentile(found, (5, 95))) < precision:  # any offset fits one distance
            factor, offset = np.median(found / codes), 0
        else:
            factor, offset = robust_line(codes, found)
        near = np.abs(factor * codes + offset - found) < precision
        if factor <= 0 or near.sum() < FEWEST:
            continue
        codes, found = codes[near], found[near]
        whole = 1 / min(DIVISORS, key=lambda number: abs(np.log(factor * number)))
        shift = np.rint(2 * np.median(found - whole * codes)) / 2
        # The simplest line that is nearly as good as the best
        lines = [(whole, 0), (whole, shift)] if kind == "div" else []
        lines = lines if offset else lines[:1]
        lines += [(np.median(found / codes), 0), (factor, offset)]
        errors = [np.abs(a * codes + b - found).mean() for a, b in lines]
        pairs = zip(lines, errors, strict=True)
        factor, offset = next(line for line, error in pairs if error < 1.2 * min(errors))
        # Less than a pixel is the sensor's calibration, unless whole numbers were rounded down
        is_rounded = held.dtype.kind in "iu" and whole >= 0.5 and shift == 0.5
        is_whole = kind == "div" and np.median(np.abs(whole * codes - found)) < 1
        if is_whole and abs(shift) >= 0.5 and not is_rounded:
            continue
        number = np.format_float_positional(
            1 / factor if kind == "div" else factor, 3, unique=False, fractional=False, trim="-"
        )
        codec = f"fsd*{number}" if kind == "fsd" else f"{kind}:{number}"
        codec = "value" if codec == "div:1" else codec
        codecs.append(f"{codec}{offset:+.3g}" if offset else codec)
    return codecs


def robust_line(x: np.ndarray, y: np.ndarray) -> tuple[float, float]:
    """Slope and intercept by Siegel's repeated medians: almost half of the points may be wrong."""
    run = x - x[:, None]
    rise = y - y[:, None]
    slopes = np.divide(rise, run, out=np.full_like(run, np.inf), where=run != 0)
    slopes.sort(1)  # points with the same x come last, and do not count
    rows = np.arange(len(x))
    counts = np.count_nonzero(run, 1)
    medians = (slopes[rows, (counts - 1) // 2] + slopes[rows, counts // 2]) / 2
    slope = np.median(medians)
    return slope, np.median(y - slope * x)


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
