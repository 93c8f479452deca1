"""Reads the calibration of a rectified stereo pair and checks it against the images.

A text file holds either the nine numbers of K (or fx fy cx cy) followed by the baseline in metres,
or named values in the format of KITTI, Middlebury (baseline in millimetres), ROS, OpenCV, ORB-SLAM,
ZED or RealSense. A JSON file holds the same named values. If a file has several matrices, the
rectified projection matrix P is used. If it has several cameras, the one that matches the image
size is used.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from common.files import storage
from common.files.cached import until_changed
from common.files.calibration import Section, ambiguous, by_name, is_left
from common.files.calibration import named_size, numbered, sections_in
from common.files.cameras import normalised, pinhole, scale_camera
from common.files.cells import is_number, matrix_of, read_numbers
from common.files.lenses import check_lens
from common.runtime.words import plural

# Keys of the (left, right) camera matrices in KITTI, OpenCV and Middlebury files
PAIRS = (("p2", "p3"), ("prect02", "prect03"), ("p0", "p1"), ("p1", "p2"), ("cam0", "cam1"))
FORMS = (
    "expected the nine numbers of K and the baseline in metres, a calib.txt of Middlebury or "
    "KITTI, or a JSON file with fx and baseline"
)
# K, doffs, the baseline in metres, the calibrated image size, and a warning about the lens
_Entry = tuple[np.ndarray, float, float, tuple[int, int] | None, str]


def read_camera(
    path: str | Path,
    name: str = "",
    size: tuple[int, int] | None = None,
    made_for: tuple[int, int] | None = None,
    baseline: float | None = None,
    say: Callable[[str], None] = print,
    camera: str | None = None,
) -> dict[str, float]:
    """Reads a calibration file for images of `size` (width, height).

    Returns "fx", "fy", "cx", "cy" and "doffs" in pixels, and "baseline" in metres. doffs is the
    right view's cx minus the left view's cx. If the file has no cx and cy, they are omitted, and
    the principal point is taken to be the image centre.

    name: the name of the pair, for JSON files with one entry per pair.
    made_for, baseline: override the image size and the baseline (metres) in the file.
    say: prints the warnings.
    camera: the name of the left camera, if the file has several cameras for this size.
    """
    path = Path(path).expanduser()
    entry = name if name in _read_file(path)[1] else ""
    wanted = made_for or size
    parsed = _entry_or_fault(path, entry, wanted and tuple(wanted), baseline, camera)
    if isinstance(parsed, str):
        raise ValueError(parsed)
    K, doffs, metres, calibrated, warning = parsed
    K = K.copy()
    unusual = [warning]
    if not K[:2, 2].any():
        K[:2, 2] = np.nan
        unusual.append("cx and cy are 0 (never set): using the image centre")
    if baseline is None:
        unusual.append(check_baseline(path, metres))
    made_for = made_for or calibrated
    if size and made_for:
        K = scale_camera(K, made_for, size)
        doffs *= size[0] / made_for[0]
        if abs(size[0] * made_for[1] / (size[1] * made_for[0]) - 1) >= 0.02:
            sizes = f"images of {made_for[0]}x{made_for[1]}, but these are {size[0]}x{size[1]}"
            depth = "the depth is right if they were stretched, and wrong if they were cropped"
            unusual.append(f"the calibration is for {sizes}: {depth}")
    elif size and np.isfinite(K).all():
        unusual.append(check_centre(path, K, size))
    for line in filter(None, unusual):
        say(f"WARNING: {path}: {line}")
    found = {"fx": K[0, 0], "fy": K[1, 1], "cx": K[0, 2], "cy": K[1, 2]}
    found |= {"doffs": doffs, "baseline": metres}
    return {name: float(value) for name, value in found.items() if np.isfinite(value)}


# ------------------------------------------------------------------------------ files


@until_changed
def _read_file(path: Path) -> tuple[str, dict[str, Any]]:
    """The text of a file, and its entries if it is valid JSON."""
    text = storage.read_text(path)
    with suppress(ValueError, RecursionError):
        if text.lstrip()[:1] == "{":
            return text, json.loads(text, object_hook=without_words)
    return text, {}


@until_changed
def _entry_or_fault(path: Path, *choice: Any) -> _Entry | str:
    """Caches `_read_entry`. Returns the parsed calibration, or the error message if parsing fails.

    Errors are cached because they can be slow to find: if no entry of a JSON file has the pair's
    name, all entries are parsed.
    """
    try:
        return _read_entry(path, *choice)
    except ValueError as error:
        return str(error)


def _read_entry(
    path: Path, entry: str, size: tuple[int, int] | None, baseline: float | None, camera: str | None
) -> _Entry:
    """Parses one calibration.

    entry: a key of a JSON file, or "" for the whole file. Other arguments: see `read_camera`.
    """
    original, content = _read_file(path)
    text = original
    with storage.blame(path, f"not a calibration file; {FORMS}"):
        if text.lstrip()[:1] == "{":
            # `content` is empty for invalid JSON: parse it again to raise the error
            content = content or json.loads(text, object_hook=without_words)
            text = json.dumps(content.get(entry, content), indent=0)
        sections = sections_in(text)
    with storage.blame(path):
        _check_lenses(original, entry, sections)
    with storage.blame(path, f"not a calibration file; {FORMS}"):
        if not any(map(has_camera, sections)):
            sections.append(Section("", {"k": read_numbers(path, (5, 10)).tolist()}))
        cameras = choose(sections, size, camera)
    with storage.blame(path):
        warning = _check_lenses(original, entry, sections, cameras[0])
    with storage.blame(path, f"not a calibration file; {FORMS}"):
        K, doffs = camera_of(cameras[0])
        focal_lengths = {round(camera_of(each)[0][0, 0], 2) for each in cameras}
        metres = baseline or next(filter(None, map(baseline_of, [cameras[0], *sections])), 0.0)
    if len(focal_lengths) > 1 and not is_left(cameras[0]):
        raise ValueError(f"{path}: {ambiguous(cameras)}")
    if not metres and any(any(section.fields.get("p", [])[7:8]) for section in sections):
        remedy = "rotate both images by 90 degrees, and pass the calibration of the rotated images"
        raise ValueError(f"{path}: P has a vertical baseline: {remedy}")
    if not metres:
        remedy = "add it after K, in metres, or pass --baseline"
        raise ValueError(f"{path}: K without a baseline: {remedy}")
    if metres < 0 and any("p" in section.fields for section in sections):
        rule = "for the right camera it must be -fx * baseline"
        remedy = f"check that left and right are not swapped, and pass --baseline {-metres:g}"
        raise ValueError(f"{path}: the sign of P[0, 3] is positive, but {rule}: {remedy}")
    if not min(K[0, 0], K[1, 1], metres) > 0:
        raise ValueError(f"{path}: fx, fy and the baseline must be positive")
    return K, doffs, metres, named_size(cameras[0]), warning


def without_words(content: dict[str, Any]) -> dict[str, Any]:
    """Returns the entries of a JSON object whose values are numbers, lists or objects."""
    held = lambda value: isinstance(value, dict | list) or is_number(str(value))
    return {key: value for key, value in content.items() if held(value)}


def choose(
    sections: list[Section], size: tuple[int, int] | None, name: str | None = None
) -> list[Section]:
    """Returns the cameras calibrated for the image size `size`, the left one first.

    If none matches and all cameras have the same image size, returns them all. If none matches and
    their sizes differ, raises ValueError.
    """
    found = numbered([section for section in sections if has_camera(section)])
    if not found:
        raise ValueError("neither K nor fx found")
    if name:
        found = by_name(found, name)
    fitting = [section for section in found if named_size(section) == size]
    sizes = dict.fromkeys(map(named_size, found))
    if len(sizes) > 1 and not fitting:
        known = ", ".join("{}x{}".format(*each) for each in sizes if each)
        remedy = "choose one with --intrinsics_size"
        raise ValueError(f"it contains calibrations for several image sizes ({known}): {remedy}")
    return sorted(fitting or found, key=is_left, reverse=True)


def has_camera(section: Section) -> bool:
    keys = _matrices_in(section)
    return "fx" in section.fields or bool(keys & {"p", "cam0", "k"} or _pairs_in(section))


def _matrices_in(section: Section) -> set[str]:
    """Returns the keys of `section` that hold at least 4 numbers, and so may be matrices.

    The name alone does not tell: p1, p2, k and p can also be distortion coefficients.
    """
    return {key for key, numbers in section.fields.items() if len(numbers) >= 4}


def _pairs_in(section: Section) -> list[tuple[str, str]]:
    return [pair for pair in PAIRS if _matrices_in(section) >= {*pair}]


def _check_lenses(
    text: str, entry: str, sections: list[Section], used: Section | None = None
) -> str:
    """Raises ValueError for a fisheye or panoramic camera. Returns a warning if in doubt, else "".

    entry: the JSON key that holds `sections`, or "".
    used: the camera to check. Without it, raises only if all cameras have such a lens.
    """
    if any(map(_has_projection, sections)):  # P describes rectified images, so any lens is fine
        return ""
    in_file = lambda camera: camera._replace(name=f"{entry} {camera.name}".strip())
    cameras = [in_file(camera) for camera in numbered(list(filter(has_camera, sections)))]
    return check_lens(text, sections, cameras, used and in_file(used))


def _has_projection(section: Section) -> bool:
    keys = ["p", *(left for left, _ in PAIRS)]
    matrices = [section.fields.get(key, []) for key in keys]
    return any(len(numbers) == 12 and any(numbers) for numbers in matrices)


# ------------------------------------------------------------------------------ cameras


def baseline_of(section: Section) -> float | None:
    """Returns the baseline in metres from any supported field, or None if `section` has none."""
    fields = section.fields
    for left, right in PAIRS:
        if len(fields.get(left, [])) == len(fields.get(right, [])) == 12:
            return (fields[left][3] - fields[right][3]) / fields[left][0]
    if len(fields.get("p", [])) == 12 and fields["p"][3]:  # ROS: P of the right camera
        return -fields["p"][3] / fields["p"][0]
    if "baseline" in fields:
        in_millimetres = "cam0" in fields or section.name == "STEREO"  # Middlebury, ZED
        return fields["baseline"][0] / (1000 if in_millimetres else 1)
    if "bf" in fields:  # ORB-SLAM
        return fields["bf"][0] / fields["fx"][0]
    K = fields.get("k", [])
    return K[-1] if len(K) in (5, 10) else None


def camera_of(section: Section) -> tuple[np.ndarray, float]:
    """Returns K (3, 3) and doffs, the right cx minus the left cx. A missing cx or cy is NaN."""
    fields = section.fields
    doffs = 0.0
    pairs = _pairs_in(section)
    if pairs:
        K, right = (from_k(fields[key]) for key in pairs[0])
        doffs = right[0, 2] - K[0, 2]
    elif "fx" in fields:
        fields = {"fy": fields["fx"], "cx": [np.nan], "cy": [np.nan]} | fields
        K = pinhole(*(fields[key][0] for key in ("fx", "fy", "cx", "cy")))
    else:  # ROS: prefer P, as K describes the unrectified images, but P is 0 before calibration
        keys = [key for key in ("p", "cam0", "k") if key in _matrices_in(section)]
        known = [fields[key] for key in keys if any(fields[key])]
        K = from_k(known[0] if known else [])
    return K, fields.get("doffs", [doffs])[0]


def from_k(numbers: Sequence[float]) -> np.ndarray:
    """Returns K (3, 3) from its nine values, from fx fy cx cy, or from a 3 x 4 matrix P.

    In the first two forms, a trailing baseline is ignored.
    """
    if len(numbers) in (4, 5):
        return pinhole(*numbers[:4])
    if len(numbers) not in (9, 10, 12):
        raise ValueError(f"found {plural(len(numbers), 'number')}")
    K = np.reshape(numbers, (3, 4))[:, :3] if len(numbers) == 12 else np.array(numbers[:9])
    is_k = lambda K: not K[2, :2].any() and K[2, 2] == 1
    K = matrix_of(K.reshape(9), is_k, "the values of K")
    if not is_k(K) or K[1, 0] or abs(K[0, 1]) > 0.01 * abs(K[0, 0]):
        raise ValueError("K must be fx 0 cx, 0 fy cy, 0 0 1")
    return K


# ------------------------------------------------------------------------------ checks


def check_baseline(path: Path, baseline: float) -> str:
    """Returns a warning for an unusual baseline, else "".

    Raises ValueError if the baseline is too small or too large to be in metres.
    """
    if not 0.001 <= baseline <= 10:
        meant = baseline / 1000 if baseline > 10 else baseline * 1000
        remedy = f"pass it in metres: --baseline {meant:g}"
        remedy += f"; if it is in metres already, confirm it with --baseline {baseline:g}"
        fault = f"the baseline would be {baseline:g} m, so it is probably in another unit"
        raise ValueError(f"{path}: {fault}: {remedy}")
    if baseline < 2:
        return ""
    return f"a baseline of {baseline:g} m is unusual: confirm it with --baseline {baseline:g}"


def check_centre(path: Path, K: np.ndarray, size: tuple[int, int]) -> str:
    """Returns a warning if the principal point suggests another image size, else "".

    Raises ValueError if the principal point lies outside the image.
    """
    x, y = normalised(K, size[::-1])[:2, 2]
    point = f"the principal point ({K[0, 2]:.0f}, {K[1, 2]:.0f})"
    option = "pass the calibration's image size as --intrinsics_size WIDTH HEIGHT"
    option += f"; for tiles or crops, confirm it with --intrinsics_size {size[0]} {size[1]}"
    if not (0 < x < 1 and 0 < y < 1):
        raise ValueError(f"{path}: {point} lies outside the {size[0]}x{size[1]} images: {option}")
    if abs(x - y) < 0.1 * max(x, y) and not 0.35 < (x + y) / 2 < 0.65:
        return f"{point} suggests images of about {x + y:.2g} times this size: {option}"
    return ""


# ------------------------------------------------------------------------------ released names

from common.files.calibration import ZED, key_of, sections_of  # noqa: F401
