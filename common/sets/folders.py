"""Images with depth in plain folders, of which pi3 takes sequences and moge single frames.

color/NAME.*, depth/NAME.*                 or NAME.rgb.* and NAME.depth.* in one folder
intrinsics.txt or camera.json for all      or intrinsics/NAME.txt for each
"""

import re
from pathlib import Path

import cv2
import numpy as np

from ..files import storage
from ..files.depth import DEPTHS, list_depths, map_matrix, read_depth
from ..files.disk import tell_once
from ..files.frames import list_frames
from ..files.images import read_image
from ..files.photographs import MAP_NAME, has_aspect, list_photographs, name_of
from ..files.tables import Camera, read_camera, scale_camera


def list_pairs(folder: Path) -> list[tuple[Path, Path | None]]:
    """The images of a folder, each with its depth map or None, matched by names or numbers."""
    if storage.is_dir(folder / "color"):
        images = list_photographs(folder / "color")
        depths = list(list_depths(folder / "depth").values())
    else:
        words = lambda path: MAP_NAME.findall(path.stem.lower())
        depths = [path for path in list_frames(folder, DEPTHS) if words(path) == ["depth"]]
        images = [path for path in list_frames(folder) if depths and not words(path)]
    for key in (name_of, lambda path: str(re.findall(r"\d+", path.stem))):
        found = {key(path): path for path in depths}
        names = [key(path) for path in images]
        if len(set(names)) == len(names) and not found.keys().isdisjoint(names):
            return [(image, found.get(name)) for image, name in zip(images, names, strict=True)]
    return [(image, None) for image in images]


def camera_of(
    folder: Path, name: str, file: Path | None = None, half_pixel: bool = False
) -> Camera:
    """The camera of a frame: its own, that of a file for all, or that of the folder. half_pixel: in
    its file the first pixel's centre is at (0.5, 0.5), not (0, 0).
    """
    own = folder / "intrinsics" / f"{name}.txt"
    places = [own, *([file] if file else []), folder / "camera.json", folder / "intrinsics.txt"]
    path, *others = [path for path in places if storage.is_file(path)] or places[-1:]
    if others:
        kind = path.parent if path == own else path
        tell_once(f"{folder}: cameras from {kind}, not from {others[0].name}")
    camera = read_camera(path)
    camera.K[:2, 2] -= 0.5 if half_pixel else 0
    return camera


def read_frame(
    image: Path, depth: Path, camera: Camera
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """A photograph, its depth map as stored, and K (3, 3) for the photograph: see `read_view`."""
    stored = map_matrix(depth) if depth.suffix == ".npy" else read_depth(depth)
    photo, K = read_view(image, camera, stored.shape)
    small = scale_camera(K, photo.shape[1::-1], stored.shape[::-1])
    return photo, undistort(stored, small, camera.distortion), K


def read_view(
    path: Path, camera: Camera, shape: tuple[int, ...] = ()
) -> tuple[np.ndarray, np.ndarray]:
    """A photograph (H, W, 3) and K (3, 3) for its pixels, both without distortion. It may be larger
    or smaller than those that the camera is for, and is turned by its EXIF tag only where nothing
    else fits. shape: that of its depth map, for cameras without a size.
    """
    size = camera.size or shape[1::-1]
    photo = read_image(path, oriented=False)
    if not has_aspect(photo, size):
        turned = read_image(path)
        if has_aspect(turned, size):
            photo = turned
        elif camera.size:
            sizes = f"{photo.shape[1]}x{photo.shape[0]}, but its camera is for {size[0]}x{size[1]}"
            remedy = "take the photographs as they were when the cameras were found"
            raise ValueError(f"{path}: {sizes}: {remedy}")
    K = scale_camera(camera.K, size, photo.shape[1::-1]) if camera.size else camera.K
    return undistort(photo, K, camera.distortion), K


def undistort(picture: np.ndarray, K: np.ndarray, distortion: np.ndarray) -> np.ndarray:
    """An image or depth map (H, W, ...) without distortion. K (3, 3): for its pixels."""
    if not distortion.any():
        return picture
    size = picture.shape[1::-1]
    lookup = cv2.initUndistortRectifyMap(K, distortion, np.eye(3), K, size, cv2.CV_32FC1)
    return cv2.remap(picture, *lookup, cv2.INTER_NEAREST if picture.ndim == 2 else cv2.INTER_LINEAR)
