"""Reads the calibration of a rectified stereo pair and checks it against the images.

common/files/cameras.py finds the file's cameras. Of those, the left one for the image size is
used, with its rectified projection matrix P if it has one. The baseline comes from the right
camera's P, follows the numbers of K, or is named. It is in metres, but in millimetres in the files
of Middlebury and ZED.
"""

import re
from collections.abc import Callable
from pathlib import Path

import numpy as np

from common.files.cameras import Calibrated, Calibration, ambiguous, by_name, check_centre
from common.files.cameras import check_focal, check_lens, read_calibration, scale_camera, scope_of
from common.files.storage import blame, until_changed

# Words in a section's name that tell the parts of one rig apart, and not two rigs
_OF_RIG = r".|left|right|cam(era)?s?|(un)?rect.*|raw|number"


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
    wanted = made_for or size
    entry = _entry_of(name, read_calibration(path))
    found = _rig_or_fault(path, entry, wanted and tuple(wanted), baseline, camera)
    if isinstance(found, str):
        raise ValueError(found)
    K, doffs, metres, calibrated = found
    K = K.copy()
    unusual = []
    if not K[:2, 2].any():
        K[:2, 2] = np.nan
        unusual.append("cx and cy are 0 (never set): using the image centre")
    if baseline is None:
        unusual.append(check_baseline(path, metres))
    if size and calibrated and not made_for:
        check_aspect(path, calibrated, size)
    made_for = made_for or calibrated
    if size and made_for:
        K = scale_camera(K, made_for, size)
        doffs *= size[0] / made_for[0]
    elif size and np.isfinite(K).all():
        with blame(path):
            check_centre(K, size[::-1], "pass --intrinsics_size {} {}".format)
    for line in filter(None, unusual):
        say(f"WARNING: {path}: {line}")
    found = {"fx": K[0, 0], "fy": K[1, 1], "cx": K[0, 2], "cy": K[1, 2]}
    found |= {"doffs": doffs, "baseline": metres}
    return {name: float(value) for name, value in found.items() if np.isfinite(value)}


@until_changed
def _rig_or_fault(
    path: Path, entry: str, size: tuple[int, int] | None, baseline: float | None, name: str | None
) -> tuple[np.ndarray, float, float, tuple[int, int] | None] | str:
    """Returns K, doffs, the baseline and the calibrated size, or an error message. That is cached
    too, because a pair without an entry of its own is compared with all entries.
    """
    calibration = read_calibration(path)
    cameras = calibration.by_entry[entry] if entry else calibration.cameras
    try:
        lefts = _left_cameras(cameras, size, name)
        K = _matrix_of(lefts[0])
        right = _right_camera(lefts[0], cameras)
        metres = baseline or _baseline_of(lefts, right, calibration, entry)
    except ValueError as error:
        return f"{path}: {error}"
    doffs = right.matrix()[0][0, 2] - K[0, 2] if right else 0.0
    return K, lefts[0].fields.get("doffs", [doffs])[0], metres, _size_of(lefts[0], size)


def _entry_of(name: str, calibration: Calibration) -> str:
    """Returns the key of a pair's own entry in a JSON file, or "" if it has none."""
    keys = [name + ending for ending in ("", ".png", ".jpg", ".jpeg")] if name else []
    entry = next((key for key in keys if key in calibration.by_entry), "")
    return "" if entry.lower() in ("left", "right") else entry


def _left_cameras(
    cameras: list[Calibrated], size: tuple[int, int] | None, name: str | None
) -> list[Calibrated]:
    """Returns the cameras that may be the left one for images of `size`. All have the same K."""
    has_pair = any(map(_shift_of, cameras))
    if name:
        places = {it.place for it in by_name(cameras, name)}
        cameras = [it for it in cameras if it.place in places]
    cameras = _preferring(cameras, lambda it: has_pair and "P" in it.fields)
    places = {it.place for it in cameras if "P" in it.fields}
    cameras = [it for it in cameras if "P" in it.fields or it.place not in places]
    cameras = _preferring(cameras, lambda it: it.is_left and it.size in (size, None))
    sizes = dict.fromkeys(it.size for it in cameras if it.size)
    if len(sizes) > 1 and size not in sizes:
        known = ", ".join(f"{width}x{height}" for width, height in sizes)
        remedy = "choose one with --intrinsics_size"
        raise ValueError(f"it contains calibrations for several image sizes ({known}): {remedy}")
    numbers = {"".join(it.place).lstrip("0") for it in cameras if "P" in it.fields}
    for is_preferred in (
        lambda it: size and it.size == size,
        lambda it: it.is_left,
        lambda it: it.is_left and not re.search("raw|unrect", it.name.lower()),
        lambda it: it.is_left and not it.is_colour,
        lambda it: {"2", "3"} <= numbers and "".join(it.place).lstrip("0") == "2",  # KITTI's colour
        lambda it: not _shift_of(it),
        lambda it: "right" not in it.name.lower(),
        lambda it: "depth" not in it.name.lower(),
    ):
        cameras = _preferring(cameras, is_preferred)
    cameras.sort(key=lambda it: it.name)
    first, *others = (it.matrix()[0] for it in cameras)
    is_pair = (
        len(cameras) == 2 and not cameras[0].is_left and _rig_of(cameras[0]) == _rig_of(cameras[1])
    )
    if is_pair and np.isclose(first[0, 0], others[0][0, 0], 0, 0.01):  # as cam0 and cam1
        baselines = {abs(it.fields["baseline"][0]) for it in cameras if it.fields.get("baseline")}
        return cameras[:1] if len(baselines - {0}) < 2 else cameras
    if not all(np.allclose(first, K, 0, 0.01, equal_nan=True) for K in others):
        for camera in cameras if all("lens" in it.fields for it in cameras) else ():
            check_lens(camera.fields)
        raise ambiguous(cameras)
    return cameras


def _preferring(
    cameras: list[Calibrated], test: Callable[[Calibrated], object]
) -> list[Calibrated]:
    return list(filter(test, cameras)) or list(cameras)


def _rig_of(camera: Calibrated) -> list[str]:
    """The words of a camera's place that say which rig it belongs to."""
    words = re.findall("[a-z]+", " ".join(scope_of(camera.place)).lower())
    return [word for word in words if not re.fullmatch(_OF_RIG, word)]


def _shift_of(camera: Calibrated) -> float:
    """P[0, 3], which is -fx times the camera's position in its rig; 0 without a P."""
    P = camera.fields.get("P", [])
    return P[3] if len(P) == 12 else 0.0


def _matrix_of(camera: Calibrated) -> np.ndarray:
    check_lens(camera.fields)
    K, _ = camera.matrix()
    check_focal(K)
    if K[2, :2].any() or K[2, 2] != 1 or K[1, 0] or abs(K[0, 1]) > 0.01 * abs(K[0, 0]):
        raise ValueError("K must be fx 0 cx, 0 fy cy, 0 0 1")
    if min(K[0, 0], K[1, 1]) < 0:
        raise ValueError("fx and fy must be positive")
    return K


def _right_camera(left: Calibrated, cameras: list[Calibrated]) -> Calibrated | None:
    """The next rectified camera of the left one's rig, or Middlebury's cam1."""
    if left.fields.get("key") == "cam0":
        return next((it for it in cameras if it.fields.get("key") == "cam1"), None)
    if "P" not in left.fields:
        return None
    fx = left.fields["P"][0]
    others = [it for it in cameras if _shift_of(it) not in (0, _shift_of(left))]
    others = [it for it in others if np.isclose(it.fields["P"][0], fx)]
    others = _preferring(others, lambda it: _rig_of(it) == _rig_of(left))
    others = _preferring(others, lambda it: it.place[:-1] == left.place[:-1])
    others = _preferring(others, lambda it: it.name > left.name)
    return min(others, key=lambda it: it.name, default=None)


def _baseline_of(
    lefts: list[Calibrated], right: Calibrated | None, calibration: Calibration, entry: str
) -> float:
    """Returns the baseline in metres: from P, else the camera's own, else the file's only one."""
    left = lefts[0]
    K, rest = left.matrix()
    if _shift_of(right or left):
        metres = (_shift_of(left) * bool(right) - _shift_of(right or left)) / K[0, 0]
        if metres < 0:
            rule = "for the right camera it must be -fx * baseline"
            remedy = (
                f"check that left and right are not swapped, and pass {_baseline_options(-metres)}"
            )
            raise ValueError(f"the sign of P[0, 3] is positive, but {rule}: {remedy}")
        return metres
    if len(rest) == 1:
        return _positive(rest[0])
    found = {_named_baseline(it.fields, K[0, 0]): it.name for it in lefts}
    if not any(found):
        for place, fields in calibration.baselines.items():
            if not entry or place[:1] == (entry,):
                found[_named_baseline(fields, K[0, 0])] = " ".join(place)
    found.pop(0.0, None)
    if not found and any(any(it.fields.get("P", [])[7:8]) for it in calibration.cameras):
        remedy = "rotate both images by 90 degrees, and pass the calibration of the rotated images"
        raise ValueError(f"P has a vertical baseline: {remedy}")
    if not found:
        raise ValueError("K without a baseline: add it after K, in metres, or pass --baseline")
    low, high = min(found), max(found)
    if high - low > 0.01 * abs(high):
        both = f"{low:g} in '{found[low]}' and {high:g} in '{found[high]}'"
        raise ValueError(f"two baselines fit, {both}: choose with --camera, or pass --baseline")
    is_in_millimetres = left.fields.get("key") == "cam0" or "_CAM_" in left.name  # Middlebury, ZED
    return _positive(low / 1000 if is_in_millimetres else low)


def _named_baseline(fields: dict, fx: float) -> float:
    if isinstance(fields.get("baseline"), str):
        fault = f"the baseline '{fields['baseline']}' is not in metres"
        raise ValueError(f"{fault}: correct it, or pass --baseline")
    return fields.get("baseline", [0.0])[0] or fields.get("bf", [0.0])[0] / fx


def _positive(metres: float) -> float:
    if not 0 < metres < np.inf:
        raise ValueError(f"the baseline must be positive, not {metres:g}: pass --baseline")
    return metres


def _size_of(camera: Calibrated, actual: tuple[int, int] | None) -> tuple[int, int] | None:
    """The size that a camera was calibrated for. One from elsewhere in the file may be that of the
    raw images, so it does not count if the principal point fits only the `actual` size.
    """
    if camera.size and actual and not camera.owns_size:
        centre = camera.matrix()[0][:2, 2]
        stated, present = (abs(2 * centre / size - 1).max() for size in (camera.size, actual))
        return None if present < 0.05 and stated > 0.1 else camera.size
    return camera.size


# ------------------------------------------------------------------------------ checks


def check_baseline(path: Path, baseline: float) -> str:
    """Returns a warning for an unusual baseline, else "".

    Raises ValueError if the baseline is too small or too large to be in metres.
    """
    remedy = f"pass {_baseline_options(baseline)}"
    if not 0.001 <= baseline <= 10:
        fault = f"the baseline would be {baseline:g} m, so it is probably in another unit"
        raise ValueError(f"{path}: {fault}: {remedy}")
    if baseline < 2:
        return ""
    return f"a baseline of {baseline:g} m is unusual: {remedy}"


def _baseline_options(baseline: float) -> str:
    """The --baseline for each unit that a file's baseline may have."""
    options = []
    if baseline < 0.001:
        options.append(f"--baseline {baseline * 1000:g} if it is 1000 times too small")
    if baseline > 10:
        options.append(f"--baseline {baseline / 1000:g} if it is in millimetres")
    if baseline >= 2:
        options.append(f"--baseline {baseline / 100:g} if it is in centimetres")
    return ", or else ".join([*options, f"--baseline {baseline:g}"])


def check_aspect(path: Path, calibrated: tuple[int, int], size: tuple[int, int]) -> None:
    """Raises ValueError if images of `size` may be either stretched or cropped."""
    if abs(size[0] * calibrated[1] / (size[1] * calibrated[0]) - 1) < 0.02:
        return
    option = "--intrinsics_size {} {}".format
    fault = f"it is for images of {calibrated[0]}x{calibrated[1]}, not {size[0]}x{size[1]}"
    stretched = f"if they were stretched, pass {option(*calibrated)}"
    cropped = f"if they were cropped, correct cx and cy, and pass {option(*size)}"
    raise ValueError(f"{path}: {fault}: {stretched}; {cropped}")
