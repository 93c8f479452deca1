"""The cameras and images of a COLMAP model in text form: cameras.txt and images.txt."""

from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from scipy.spatial.transform import Rotation

from common.files import storage


class Registered(NamedTuple):  # an image with a pose
    name: str
    camera: int
    world_to_camera: np.ndarray  # (4, 4)
    points: np.ndarray  # (n,) ids of the 3-D points observed in the image


def read_cameras(folder: Path) -> dict[int, tuple]:
    """Returns {camera id: (model, width, height, parameters)} from cameras.txt."""
    cameras = {}
    for line in filter(None, lines_of(folder / "cameras.txt")):
        number, model, width, height, *parameters = line.split()
        cameras[int(number)] = (model, int(width), int(height), [*map(float, parameters)])
    return cameras


def read_images(folder: Path) -> list[Registered]:
    images = []
    for line, seen in image_lines(folder / "images.txt"):
        _, w, x, y, z, *t, camera, name = line.split(maxsplit=9)
        pose = make_pose(t, (x, y, z, w))
        points = np.array(seen.split()[2::3], np.int64)
        images.append(Registered(name, int(camera), pose, points))
    return images


def lines_of(path: Path) -> list[str]:
    """The lines of a text file, without comments."""
    lines = [line.strip() for line in storage.read_text(path).split("\n")]
    return [line for line in lines if not line.startswith("#")]


def image_lines(path: Path) -> list[tuple[str, str]]:
    """Returns (pose line, keypoint line) for each image in images.txt. The second may be empty."""
    lines = lines_of(path)
    pairs = zip_longest(lines[::2], lines[1::2], fillvalue="")
    return [(camera, points) for camera, points in pairs if camera]


def make_pose(t: Any, quaternion: Any) -> np.ndarray:
    """Returns the pose (4, 4) for a translation `t` and a quaternion (x, y, z, w)."""
    pose = np.eye(4)
    pose[:3, :3] = Rotation.from_quat(quaternion).as_matrix()
    pose[:3, 3] = t
    return pose
