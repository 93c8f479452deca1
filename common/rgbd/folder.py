"""RGB-D frames in plain folders, which moge and pi3 read alike.

Frames:      color/NAME.* and depth/NAME.*, or NAME.rgb.* and NAME.depth.* in one folder. The
             folders may have other names, see COLOUR and DEPTH
Intrinsics:  intrinsics.txt or camera.json for all frames, or intrinsics/NAME.txt per frame
Depth unit:  the option `depth_scale`, else what the camera file states, else millimetres for
             integers and metres for floats
"""

from pathlib import Path

import cv2
import numpy as np

from ..files import storage
from ..files.cameras import Camera, read_camera, scale_camera
from ..files.depth import DEPTHS, STRETCHED, check_scale, default_scale, far_plane, fit_depth
from ..files.depth import in_metres, is_known, is_stretched, list_depths, map_matrix, read_stored
from ..files.depth import some_stored, unit, without_marks
from ..files.disk import blame, tell_once
from ..files.frames import MAP_NAME, has_aspect, list_frames, list_photographs, pair_with
from ..files.images import read_alpha, read_image
from ..verdict import is_counting, note_left_out
from . import frames
from .consistency import UNITS, usual_unit

METRES = (0.1, 500.0)  # where the median depth of a scene may lie, unless its unit is stated
_FARTHEST = 100  # metres: a larger median in new data is more likely to be millimetres
_NEAREST = 0.01  # metres: no scene is nearer, not even in an endoscope
_KINECT = 0.00289  # 1 / m: the first Kinect and its like step by this times the square of the depth
_KINECT_REACH = 15  # metres
# Accepted folder names, with the standard one first
COLOUR = ("color", "colour", "colors", "rgb", "rgbs", "images", "image", "imgs", "img", "frames")
DEPTH = ("depth", "depths", "depth_maps", "depthmaps", "depth_images", "aligned_depth")


def part_of(folder: Path, names: tuple[str, ...]) -> Path | None:
    """Returns the subfolder of `folder` that has one of `names` (case-insensitive), or None.

    `names[0]` wins if it exists. If it does not and several other names match, raises ValueError.
    """
    if storage.is_dir(folder / names[0]):
        return folder / names[0]
    found = [name for name in storage.list_folders(folder) if name.lower() in names]
    if len(found) > 1:
        remedy = f"rename the one to use to {names[0]}/"
        raise ValueError(f"{folder}: it has both {found[0]}/ and {found[1]}/: {remedy}")
    return folder / found[0] if found else None


def list_pairs(folder: Path) -> list[tuple[Path, Path | None]]:
    """Returns (image, depth map) paths for each image in `folder`; None for a missing depth map."""
    colour = part_of(folder, COLOUR)
    if colour:
        images = list_photographs(colour)
        depths = list(list_depths(part_of(folder, DEPTH) or folder / "depth").values())
    else:
        words = lambda path: MAP_NAME.findall(path.stem.lower())
        depths = [path for path in list_frames(folder, DEPTHS) if words(path) == ["depth"]]
        images = [path for path in list_frames(folder) if depths and not words(path)]
    return list(zip(images, pair_with(images, depths), strict=True))


def camera_of(
    folder: Path,
    name: str,
    file: Path | None = None,
    half_pixel: bool = False,
    image: Path | None = None,
    camera_name: str | None = None,
) -> Camera:
    """Reads the camera of the frame `name`.

    Uses the first file that exists: intrinsics/NAME.txt, `file`, camera.json, intrinsics.txt.
    half_pixel: the file puts the first pixel's centre at (0.5, 0.5) instead of (0, 0).
    image, camera_name: select one of the cameras of a rig.
    """
    own = folder / "intrinsics" / f"{name}.txt"
    places = [own, *([file] if file else []), folder / "camera.json", folder / "intrinsics.txt"]
    path, *others = [path for path in places if storage.is_file(path)] or places[-1:]
    if others:
        kind = path.parent if path == own else path
        tell_once(f"{folder}: reading cameras from {kind}, not from {others[0].name}")
    camera = read_camera(path, image, camera_name)
    camera.K[:2, 2] -= 0.5 if half_pixel else 0
    return camera


def unit_of(stored: np.ndarray, camera: Camera, depth_scale: float | None) -> float:
    """Returns the units per metre of a stored depth map, by the rule at the top of this file.

    A camera file's unit is that of the sensor's integers, and floats may have been converted to
    metres since. So it does not count for floats that it would put out of all range.
    """
    scale = depth_scale or camera.depth_scale or default_scale(stored)
    if stored.dtype.kind != "f" or scale == 1 or not (known := is_known(stored)).any():
        return scale
    middle = float(np.median(stored[known])) / scale
    fault = f"at {scale:g} units per metre, these floats have a median depth of {middle:.2g} m"
    if depth_scale:
        if middle < _NEAREST:
            remedy = "store metres and omit depth_scale; camera.json may state the unit of integers"
            raise ValueError(f"{fault}: {remedy}")
        return scale
    if _NEAREST <= middle < METRES[0]:
        raise ValueError(
            f"{fault}: confirm that with --depth_scale {scale:g}, or pass 1 for metres"
        )
    return scale if METRES[0] <= middle <= METRES[1] else 1.0


def read_metres(path: Path, camera: Camera, depth_scale: float | None) -> np.ndarray:
    """Reads a depth map (H, W) as float32 metres, with 0 where it is unknown."""
    stored = read_stored(path)
    with blame(path):
        return in_metres(stored, unit_of(stored, camera, depth_scale))


def read_rgbd(
    image: Path,
    depth: Path | None,
    camera: Camera,
    depth_scale: float | None = None,
    is_metric: bool = True,
) -> tuple[np.ndarray, np.ndarray, np.ndarray, bool]:
    """Reads a frame as a pinhole camera without skew sees it. Raises ValueError if it does not fit.

    Returns the image (H, W, 3) uint8; the depth in its stored size, as float32 metres with 0 where
    it is unknown; K (3, 3) in the image's pixels; and whether the image was not resampled.
    depth: None makes all depth unknown.
    is_metric: if False, the unit is arbitrary, and so no distance can be taken for a far plane.
    """
    if depth is None:
        photo, K = read_view(image, camera, (2 * camera.K[1, 2], 2 * camera.K[0, 2]))
        metres = np.zeros(photo.shape[:2], np.float32)
    else:
        metres = read_metres(depth, camera, depth_scale)
        photo, K = read_view(image, camera, metres.shape)
        if not has_aspect(photo, metres.shape[::-1]):
            sizes = [f"{it.shape[1]} x {it.shape[0]}" for it in (metres, photo)]
            fault = f"the depth ({sizes[0]}) and the image ({sizes[1]}) differ in aspect ratio"
            remedy = "register the depth to the image, or resize it if it shows the same area"
            raise ValueError(f"{depth}: {fault}: {remedy}")
        alpha = read_alpha(image, oriented=False)
        if alpha is not None and alpha.any() and alpha.shape == photo.shape[:2]:
            is_clear = fit_depth(alpha, metres.shape) < 128
            _leave_out(metres, is_clear, "where the images are transparent")
        if storage.is_file(mask := depth.with_name(f"{depth.stem}_mask.npy")):  # as in DIODE
            _leave_out(metres, fit_depth(map_matrix(mask), metres.shape) == 0, "outside its mask")
        if is_metric:
            _leave_out(metres, far_plane(metres), "at a far plane, which is no surface")
        small = scale_camera(K, photo.shape[1::-1], metres.shape[::-1])
        metres = undistort(metres, small, camera.distortion)
    pixels, metres, K = without_skew(photo, metres, K)
    return pixels, metres, K, pixels is photo and not camera.distortion.any()


def _leave_out(depth: np.ndarray, mask: np.ndarray, reason: str) -> None:
    if is_counting():
        note_left_out(reason, depth > 0, ~mask)
    depth[mask] = 0


def without_skew(
    photo: np.ndarray, depth: np.ndarray, K: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Resamples an image and its depth map (of any size) to a camera without skew.

    The networks do not model skew. Returns (image, depth, K (3, 3)). Removing the skew shifts the
    rows sideways. If all shifts are below half a pixel, only K is changed.
    """
    upright = K.copy()
    upright[0, 1] = 0
    rows = max(abs(K[1, 2]), abs(len(photo) - K[1, 2]))
    if abs(K[0, 1]) * rows / K[1, 1] < 0.5:
        return photo, depth, upright
    small = [scale_camera(it, photo.shape[1::-1], depth.shape[::-1]) for it in (K, upright)]
    lens = np.zeros(4)
    return _remap(photo, K, lens, upright), _remap(depth, small[0], lens, small[1]), upright


def read_view(
    path: Path, camera: Camera, shape: tuple[int, ...] = ()
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the undistorted image (H, W, 3) and its intrinsics K (3, 3).

    The image may be larger or smaller than the camera's calibrated size. Its EXIF rotation is
    applied only if that is needed to match the camera's aspect ratio.
    shape: the shape of the depth map, used if the camera has no size.
    """
    size = camera.size or shape[1::-1]
    photo = read_image(path, oriented=False)
    if not has_aspect(photo, size):
        turned = read_image(path)
        if has_aspect(turned, size):
            photo = turned
        elif camera.size:
            sizes = f"{photo.shape[1]}x{photo.shape[0]}, but its camera is for {size[0]}x{size[1]}"
            remedy = "use the images from which the cameras were estimated"
            raise ValueError(f"{path}: {sizes}: {remedy}")
    K = scale_camera(camera.K, size, photo.shape[1::-1]) if camera.size else camera.K
    return undistort(photo, K, camera.distortion), K


def undistort(picture: np.ndarray, K: np.ndarray, distortion: np.ndarray) -> np.ndarray:
    """Undistorts an image or depth map (H, W, ...). K (3, 3) must match its resolution."""
    return _remap(picture, K, distortion, K) if distortion.any() else picture


def _remap(
    picture: np.ndarray, K: np.ndarray, distortion: np.ndarray, new_K: np.ndarray
) -> np.ndarray:
    """Resamples an image or depth map from (`K`, `distortion`) to the pinhole camera `new_K`."""
    size = picture.shape[1::-1]
    x, y = cv2.initUndistortRectifyMap(K, distortion, np.eye(3), new_K, size, cv2.CV_32FC1)
    if K[0, 1]:  # add the skew of `K`, which initUndistortRectifyMap ignores
        x += np.float32(K[0, 1] / K[1, 1]) * (y - np.float32(K[1, 2]))
    if picture.ndim > 2:
        return cv2.remap(picture, x, y, cv2.INTER_LINEAR)
    if is_counting():
        places = np.stack([x, y], -1).round().astype(np.int32)
        outline = np.concatenate([places[0], places[:, -1], places[-1, ::-1], places[::-1, 0]])
        shown = cv2.fillPoly(np.zeros(picture.shape, np.uint8), [outline], (1,)) > 0
        note_left_out("outside the undistorted images", is_known(picture), shown)
    return cv2.remap(picture, x, y, cv2.INTER_NEAREST)


# ------------------------------------------------------------------------------ the unit of depth


def check_unit(folder: Path, depths: list[Path], camera: Camera, depth_scale: float | None) -> None:
    """Raises ValueError if a few of a folder's depth files contradict the default unit.

    A unit that the option or the camera file states is believed.
    """
    stored = some_stored(depths) or [read_stored(depths[0])]  # which raises the first one's error
    default = default_scale(stored[0])
    if scale := depth_scale or camera.depth_scale:
        if default != 1 and not depth_scale and 0 < scale <= 1:
            fault = f"the camera file has depth_scale {scale:g}, but the depth is in whole numbers"
            remedy = f"pass --depth_scale {1 / scale:.10g} if a unit is {scale:g} m"
            remedy += f", or {1000 / scale:.10g} if it is {scale:g} mm, as in BOP"
            raise ValueError(f"{folder}: {fault}: {remedy}")
        if default != 1 or scale < 0:  # floats may be kilometres
            check_scale(scale)
        return
    if all(map(is_stretched, stored)):
        reason = f"{STRETCHED}; if they do share one, confirm it with --depth_scale"
        raise ValueError(f"{folder}: depth spans the full range of its dtype: {reason}")
    maps = [without_marks(values) for values in stored if default_scale(values) == default]
    found = [units for units in map(_kinect_units, maps if default != 1 else []) if units]
    if found and abs(np.log(np.median(found) / default)) > 0.2:
        usual = usual_unit(float(np.median(found)), 0.2)
        fault = f"the depth has the steps of a Kinect with {usual:g} units per metre"
        remedy = f"pass --depth_scale {usual:g}, or --depth_scale {default:g} for {unit(default)}"
        raise ValueError(f"{folder}: {fault}: {remedy} from another camera")
    known = np.concatenate([it[(it > 0) & ~far_plane(in_metres(it))] for it in maps])
    if known.size and frames.is_metric(folder):
        middle = np.median(known) / default
        if not METRES[0] < middle < _FARTHEST:
            fault = f"read as {unit(default)}, the median depth is {middle:.3g} m"
            remedy = "pass the units per metre as --depth_scale: 1 for metres, 1000 for millimetres"
            raise ValueError(f"{folder}: {fault}: {remedy}")
        if default != 1 and middle < 0.3:  # close-ups look the same, so this cannot be refused
            fault = f"read as millimetres, the median depth is only {middle:.2g} m"
            tell_once(f"WARNING: {folder}: {fault}: for centimetres, pass --depth_scale 100")


def _kinect_units(codes: np.ndarray) -> float | None:
    """How many units of a 16-bit depth map are a metre, by the steps between its values if a Kinect
    made it, else None. A road has such steps, too, from row to row: so the units must be usual
    ones, and the depth within a Kinect's reach.
    """
    values = np.unique(codes[(codes > 0) & (codes < 65535)]).astype(np.float64)
    steps = np.diff(values)
    coarse = steps > 4 * steps.min(initial=np.inf)  # of the others, most of a step is rounding
    if coarse.sum() < 20:
        return None
    units = _KINECT * values[1:][coarse] ** 2 / steps[coarse]
    low, middle, high = np.quantile(units, (0.25, 0.5, 0.75))
    if high > 1.3 * low or usual_unit(middle, 0.15) not in UNITS:
        return None
    expected = _KINECT * values[1:] ** 2 / middle
    if np.median((steps / expected)[expected > 4 * steps.min()]) < 0.7:  # a few gaps in other depth
        return None
    return float(middle) if values[-1] < _KINECT_REACH * middle else None
