"""One generated scene, and changes to it whose answer is known: for the test_invariances files.

The scene is a textured room with three balls in it, 1.5 to 5 m from the cameras. It is ray cast for
each camera, so depth, disparities and tracks are exact. Pixel centres are at whole numbers, and
poses are camera-to-world in OpenCV's axes. A file of tests may add a `Change` of its own.
"""

from functools import cache
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np
from scipy.ndimage import map_coordinates
from scipy.spatial.transform import Rotation


class Change(NamedTuple):
    """How the scene is filmed and written down."""

    size: tuple[int, int] = (256, 192)  # width, height
    focal: tuple[float, float] = (220.0, 220.0)
    centre: tuple[float, float] = (0.5, 0.5)  # the principal point, as a share of each side
    skew: float = 0.0  # K[0, 1], in pixels
    unit: float = 1.0  # every length is multiplied by it
    origin: tuple[float, float, float] = (0.0, 0.0, 0.0)  # added to every position, after that
    bits: int = 8  # of the image files; 12: in 16-bit PNGs
    zoom: float = 1.0  # the last view's focal length over the first one's
    travel: float = 1.0  # metres from the first camera to the last; 0: a tripod


CHANGES = {
    "unchanged": Change(),
    "unit_0.001": Change(unit=0.001),
    "unit_1000": Change(unit=1000.0),
    "utm_origin": Change(origin=(691_234.5, 5_334_567.8, 512.3)),
    "portrait": Change(size=(162, 288)),
    "wide": Change(size=(400, 120)),
    "off_centre": Change(centre=(0.3, 0.62)),
    "fx_not_fy": Change(focal=(190.0, 253.0)),
    "skew": Change(skew=0.6),
    "12_bit": Change(bits=12),
}

ROOM = np.array([[-2.6, -1.7, -1.0], [2.6, 1.3, 4.2]])  # two opposite corners; y points down
BALLS = (((-0.8, 0.4, 2.4), 0.5), ((0.7, -0.4, 2.9), 0.55), ((0.3, 0.7, 1.9), 0.3))
BASELINE = 0.2  # of the stereo pairs, in metres
_NOISE = np.random.default_rng(0).uniform(-1, 1, (3, 32, 32, 32))


class View(NamedTuple):
    """Lengths are in the change's unit. The arrays are shared between tests, and read-only."""

    image: np.ndarray  # (H, W, 3) uint8 RGB
    depth: np.ndarray  # (H, W) float32, along z
    K: np.ndarray  # (3, 3) float64
    pose: np.ndarray  # (4, 4) float64


# ------------------------------------------------------------------------------ the scene


@cache
def view(change: Change, time: float, aside: float = 0.0) -> View:
    """The view at a time from 0 to 1, from `aside` metres to the right of the camera's path."""
    width, height = change.size
    fx, fy = np.array(change.focal) * change.zoom**time
    cx, cy = np.array(change.centre) * change.size - 0.5
    K = np.array([[fx, change.skew, cx], [0, fy, cy], [0, 0, 1]])
    along = time - 0.5
    angles = [0.08 * np.sin(5 * time), -0.3 * along, 0.05 * along]
    rotation = Rotation.from_rotvec(angles).as_matrix()
    eye = change.travel * np.array([along, 0.12 * np.cos(4 * time), 0.3 * along**2])
    eye = eye + aside * rotation[:, 0]
    rays = unproject(np.ones((height, width)), K) @ rotation.T
    depth = _cast(eye, rays)
    pose = np.eye(4)
    pose[:3, :3] = rotation
    pose[:3, 3] = eye * change.unit + change.origin
    image = _colours(eye + rays * depth[..., None])
    made = View(image, (depth * change.unit).astype(np.float32), K, pose)
    for array in made:
        array.setflags(write=False)
    return made


def views(change: Change, count: int = 6) -> list[View]:
    """Views along the whole path."""
    return [view(change, number / (count - 1)) for number in range(count)]


def pair(change: Change, time: float = 0.5) -> tuple[View, View, np.ndarray]:
    """The left and right view of a rectified pair, and the left disparities (H, W) float32."""
    left, right = view(change, time), view(change, time, BASELINE)
    disparity = left.K[0, 0] * BASELINE * change.unit / left.depth
    return left, right, disparity.astype(np.float32)


def tracks(change: Change, count: int = 6, grid: int = 8) -> tuple[np.ndarray, np.ndarray]:
    """Tracks (T, N, 2) float32 through `views` and where they are visible (T, N), of grid x grid
    points that cover the first view.
    """
    frames = views(change, count)
    columns, rows = (np.linspace(3, side - 4, grid).astype(int) for side in change.size)
    points = world_points(frames[0])[rows[:, None], columns].reshape(-1, 3)
    places, visible = [], []
    for frame in frames:
        rotation, eye = frame.pose[:3, :3], frame.pose[:3, 3]
        local = (points - eye) @ rotation
        place = (local / local[:, 2:]) @ frame.K[:2].T
        first_hit = _cast(in_metres(change, eye), (points - eye) / change.unit)
        inside = ((place >= 0) & (place <= np.array(change.size) - 1)).all(-1)
        places.append(place)
        visible.append(inside & (first_hit > 0.999))
    return np.array(places, np.float32), np.array(visible)


def unproject(depth: np.ndarray, K: np.ndarray) -> np.ndarray:
    """Points (H, W, 3) float64 in the camera's frame."""
    rows, columns = np.indices(depth.shape)
    pixels = np.stack([columns, rows, np.ones_like(rows)], -1)
    return pixels @ np.linalg.inv(np.asarray(K, np.float64)).T * depth[..., None]


def world_points(frame: View) -> np.ndarray:
    """Points (H, W, 3) float64 in the world, with the change's unit and origin."""
    return unproject(frame.depth, frame.K) @ frame.pose[:3, :3].T + frame.pose[:3, 3]


def in_metres(change: Change, points: np.ndarray) -> np.ndarray:
    """World points (..., 3) without the change's origin and unit."""
    return (points - change.origin) / change.unit


def off_surface(points: np.ndarray) -> np.ndarray:
    """The distance (...) of points (..., 3) from the nearest surface, both as `in_metres`."""
    walls = np.abs(points[..., None, :] - ROOM).min((-2, -1))
    balls = [np.abs(np.linalg.norm(points - centre, axis=-1) - radius) for centre, radius in BALLS]
    return np.min([walls, *balls], 0)


def _cast(eye: np.ndarray, rays: np.ndarray) -> np.ndarray:
    """The multiple (...) of each ray (..., 3) at which it meets the first surface."""
    with np.errstate(divide="ignore", invalid="ignore"):
        nearest = np.abs((np.where(rays > 0, ROOM[1], ROOM[0]) - eye) / rays).min(-1)
        squares = (rays**2).sum(-1)
        for centre, radius in BALLS:
            offset = centre - eye
            middle = rays @ offset / squares
            hit = middle - np.sqrt(middle**2 - (offset @ offset - radius**2) / squares)
            nearest = np.where((hit > 0) & (hit < nearest), hit, nearest)
    return nearest


def _colours(points: np.ndarray) -> np.ndarray:
    """A solid texture: coloured patches, and grey blobs of two sizes for matching."""

    def noise(number: int, cells_a_metre: float) -> np.ndarray:
        places = np.moveaxis(points, -1, 0) * cells_a_metre
        return map_coordinates(_NOISE[number], places, order=1, mode="grid-wrap")

    grey = 70 * noise(0, 6.1) + 90 * noise(1, 14.3)
    tint = 50 * np.stack([noise(number, 1.7) for number in range(3)], -1)
    return (128 + grey[..., None] + tint).clip(0, 255).round().astype(np.uint8)


# ------------------------------------------------------------------------------ as a user's files


def write_image(path: Path, image: np.ndarray, bits: int = 8) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if bits > 8:
        image = np.round(image * ((2**bits - 1) / 255)).astype(np.uint16)
    assert cv2.imwrite(str(path), image[..., ::-1])


def write_sequence(folder: Path, change: Change, count: int = 6) -> Path:
    """For pi3 and moge: color/N.png, depth/N.npy, pose/N.txt and intrinsics/N.txt."""
    for part in ("depth", "pose", "intrinsics"):
        (folder / part).mkdir(parents=True)
    for number, frame in enumerate(views(change, count)):
        write_image(folder / "color" / f"{number:03d}.png", frame.image, change.bits)
        np.save(folder / "depth" / f"{number:03d}.npy", frame.depth)
        np.savetxt(folder / "pose" / f"{number:03d}.txt", frame.pose)
        np.savetxt(folder / "intrinsics" / f"{number:03d}.txt", frame.K)
    return folder


def write_pairs(folder: Path, change: Change, count: int = 2) -> Path:
    """For stereo: left/N.png, right/N.png and disparity/N.npy, at the times of `views`."""
    (folder / "disparity").mkdir(parents=True)
    for number in range(count):
        left, right, disparity = pair(change, number / (count - 1))
        write_image(folder / "left" / f"{number:03d}.png", left.image, change.bits)
        write_image(folder / "right" / f"{number:03d}.png", right.image, change.bits)
        np.save(folder / "disparity" / f"{number:03d}.npy", disparity)
    return folder


def write_video(folder: Path, change: Change, count: int = 6) -> Path:
    """For lbm's `convert`: frames/N.png and tracks.npz."""
    names = [f"{number:03d}.png" for number in range(count)]
    for name, frame in zip(names, views(change, count), strict=True):
        write_image(folder / "frames" / name, frame.image, change.bits)
    places, visible = tracks(change, count)
    np.savez(folder / "tracks.npz", frames=names, tracks=places, visible=visible)
    return folder
