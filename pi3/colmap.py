"""Reads COLMAP reconstructions as frames with cameras and depth.

sparse/{0,1,...}/{cameras,images,points3D}.{bin,txt}, images/      of `colmap mapper`
dense/{images,sparse,stereo/depth_maps}, or dense/0/...            with dense depth maps
"""

import struct
from collections.abc import Callable, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import cv2
import numpy as np
from scipy.spatial.transform import Rotation

from common.files import storage
from common.files.cameras import Camera, pinhole
from common.files.depth import in_metres
from common.files.disk import safe_join
from common.files.frames import has_dotted_counters, in_order, order_of
from common.rgbd.folder import read_view
from common.rgbd.frames import Frame
from common.verdict import note_left_out

SIDE = 800  # default for the longer side of the written images, in pixels

# (read, {frame name: tuple}), where read(tuple) returns the `Frame`. The paths in a tuple are the
# frame's files, image first. Depth is in metres, float32, 0 where it is unknown, and may be
# smaller than the image.
Capture = tuple[Callable[[Any], Frame], dict[str, Any]]

# COLMAP's camera models in the order of their ids, and the number of parameters of each
CAMERAS = (
    "SIMPLE_PINHOLE PINHOLE SIMPLE_RADIAL RADIAL OPENCV OPENCV_FISHEYE FULL_OPENCV FOV"
    " SIMPLE_RADIAL_FISHEYE RADIAL_FISHEYE THIN_PRISM_FISHEYE RAD_TAN_THIN_PRISM_FISHEYE"
    " SIMPLE_DIVISION DIVISION SIMPLE_FISHEYE FISHEYE EUCM EQUIRECTANGULAR"
).split()
PARAMETERS = (3, 4, 4, 5, 8, 8, 12, 5, 4, 5, 12, 16, 4, 5, 3, 4, 6, 2)
# The camera models that this module can undistort with OpenCV
ONE_FOCAL = ("SIMPLE_PINHOLE", "SIMPLE_RADIAL", "RADIAL")
UNDISTORTED = (*ONE_FOCAL, "PINHOLE", "OPENCV", "FULL_OPENCV")


class Registered(NamedTuple):  # an image with a pose
    name: str
    camera: int
    world_to_camera: np.ndarray  # (4, 4)
    points: np.ndarray  # (n,) ids of the 3-D points observed in the image


class Model(NamedTuple):
    cameras: dict[int, tuple]  # (model, width, height, parameters)
    images: list[Registered]
    points: dict[int, np.ndarray]  # {id: (x, y, z)} of the points that pass `is_good`


class Project(NamedTuple):
    model: Path  # the folder of cameras, images and points3D
    images: Path
    depth_maps: Path | None  # the folder of dense depth maps, if any


def find_projects(source: Path) -> list[Project]:
    """Returns the reconstructions in `source`, and the undistorted ones in dense/ or dense/N."""
    projects = []
    for folder in (source, source / "dense", *in_order((source / "dense").glob("[!.]*"))):
        maps = folder / "stereo" / "depth_maps"
        dense = maps if any(maps.rglob("*.bin")) else None
        if projects and dense is None:
            continue  # without depth maps, this is only a copy of a model found earlier
        for place in (folder, folder / "sparse", *in_order((folder / "sparse").glob("[!.]*"))):
            if (place / "images.bin").is_file() or (place / "images.txt").is_file():
                projects.append(Project(place, folder / "images", dense))
    return projects


def read_model(folder: Path) -> Model:
    """Reads the COLMAP model in `folder`, in binary or text format."""
    with storage.blame(folder, "not a COLMAP model, or truncated"):
        return (read_binary if (folder / "images.bin").is_file() else read_text)(folder)


def take(file: BinaryIO, form: str) -> tuple:
    """Reads values in the `struct` format `form` from `file`, little-endian, without padding."""
    return struct.unpack(f"<{form}", file.read(struct.calcsize(f"<{form}")))


def read_binary(folder: Path) -> Model:
    cameras, images, points = {}, [], {}
    with open(folder / "cameras.bin", "rb") as file:
        for _ in range(*take(file, "Q")):
            number, model, width, height = take(file, "IiQQ")
            cameras[number] = (CAMERAS[model], width, height, take(file, f"{PARAMETERS[model]}d"))

    with open(folder / "images.bin", "rb") as file:
        for _ in range(*take(file, "Q")):
            _, w, x, y, z, *t, camera = take(file, "I7dI")
            name = bytes(iter(lambda: take(file, "B")[0], 0)).decode("utf-8", "surrogateescape")
            (length,) = take(file, "Q")
            (places,) = take(file, f"{24 * length}s")
            seen = np.frombuffer(places, "<f8, <f8, <i8")  # x, y, point
            images.append(Registered(name, camera, make_pose(t, (x, y, z, w)), seen["f2"]))

    with open(folder / "points3D.bin", "rb") as file:
        for _ in range(*take(file, "Q")):
            number, x, y, z, _, _, _, error, length = take(file, "Q3d3BdQ")
            take(file, f"{8 * length}x")  # skip the point's track
            if is_good(error, length):
                points[number] = np.array([x, y, z])
    return Model(cameras, images, points)


def read_text(folder: Path) -> Model:
    cameras = read_cameras(folder)
    images = read_images(folder)
    points = {}
    for line in filter(None, lines_of(folder / "points3D.txt")):
        words = line.split()
        if is_good(float(words[7]), len(words[8:]) // 2):
            points[int(words[0])] = np.array(words[1:4], np.float64)
    return Model(cameras, images, points)


def read_cameras(folder: Path) -> dict[int, tuple]:
    """Returns {camera id: (model, width, height, parameters)} from cameras.txt."""
    cameras = {}
    for line in filter(None, lines_of(folder / "cameras.txt")):
        number, model, width, height, *parameters = line.split()
        cameras[int(number)] = (model, int(width), int(height), [*map(float, parameters)])
    return cameras


def read_images(folder: Path) -> list[Registered]:
    """Reads images.txt. An image has a line with its pose, then one with any keypoints."""
    lines = lines_of(folder / "images.txt")
    images = []
    for line, seen in zip_longest(lines[::2], lines[1::2], fillvalue=""):
        if not line:
            continue
        _, w, x, y, z, *t, camera, name = line.split(maxsplit=9)
        pose = make_pose(t, (x, y, z, w))
        points = np.array(seen.split()[2::3], np.int64)
        images.append(Registered(name, int(camera), pose, points))
    return images


def lines_of(path: Path) -> list[str]:
    """The lines of a text file, without comments."""
    lines = [line.strip() for line in storage.read_text(path).split("\n")]
    return [line for line in lines if not line.startswith("#")]


def make_pose(t: Any, quaternion: Any) -> np.ndarray:
    """Returns the pose (4, 4) for a translation `t` and a quaternion (x, y, z, w)."""
    pose = np.eye(4)
    pose[:3, :3] = Rotation.from_quat(quaternion).as_matrix()
    pose[:3, 3] = t
    return pose


def is_good(error: float, views: int) -> bool:
    """Whether a point is reliable, given its reprojection error in pixels and number of views."""
    return error <= 2.5 and views >= 2


def colmap(source: Path, images: Path | None = None) -> Capture:
    """Returns the registered images of a COLMAP project as undistorted frames.

    Depth comes from the dense depth maps, or else from the sparse points. Lengths keep the model's
    unit. images: the folder of the photos; dense maps have their own, undistorted ones.
    """
    models = {project: read_model(project.model) for project in find_projects(source)}
    size = lambda project: len(models[project].images)
    project = max(models, key=lambda found: (size(found), found.depth_maps is not None))
    model = models[project]
    alike = [other for other in models if bool(other.depth_maps) == bool(project.depth_maps)]
    if len(alike) > 1:
        counts = ", ".join(str(size(other)) for other in alike)
        print(f"{source}: {len(alike)} separate models of {counts} images; using the largest")
    if not model.images:
        raise ValueError(f"{source}: no image is registered")
    sparse = f"the sparse points of {project.model} (no dense depth maps found)"
    print(f"{source}: depth from {project.depth_maps or sparse}")
    folder = images or project.images
    if project.depth_maps:
        folder = project.images
    elif not folder.is_dir() and not images:
        folder = source.parent / "images"  # nerfstudio's layout: images/ next to colmap/
    if not folder.is_dir():
        raise ValueError(f"{folder}: no such folder: specify the image folder with --images")

    def with_files(image: Registered) -> tuple:
        # Prefer the geometric depth map, which is checked for consistency with other views
        names = [f"{image.name}.{kind}.bin" for kind in ("geometric", "photometric")]
        maps = [safe_join(project.depth_maps, name) for name in names] if project.depth_maps else []
        return image, safe_join(folder, image.name), *[path for path in maps if path.is_file()][:1]

    def shot(frame: tuple) -> Frame:
        image, file, *found = frame
        photo, K = read_view(file, opencv_camera(*model.cameras[image.camera]))
        points = depths_of(image, model.points)
        if not found:
            is_kept = np.array([number in model.points for number in image.points.tolist()], bool)
            note_left_out("points with high error or one view", image.points >= 0, is_kept)
        depth = read_dense(found[0]) if found else sparse_depth(points, K, photo.shape[:2])
        return Frame(photo, depth, K, np.linalg.inv(image.world_to_camera))

    fractions = not has_dotted_counters([image.name for image in model.images])
    # Sort the images by folder, then by the numbers in their names
    place_of = lambda image: (str(Path(image.name).parent), order_of(image.name, fractions))
    name_of = lambda image: Path(image.name).with_suffix("").as_posix().replace("/", "_")
    return shot, {name_of(it): with_files(it) for it in sorted(model.images, key=place_of)}


def opencv_camera(model: str, width: int, height: int, parameters: Sequence[float]) -> Camera:
    """Converts a COLMAP camera to OpenCV's distortion coefficients and integer pixel centres."""
    if model not in UNDISTORTED:
        paths = "--image_path images --input_path sparse/0 --output_path plain"
        remedy = f"undistort the images first with colmap image_undistorter {paths}"
        raise ValueError(f"unsupported camera model {model}: {remedy}")
    if model in ONE_FOCAL:
        parameters = [parameters[0], *parameters]
    fx, fy, cx, cy, *distortion = parameters
    distortion += [0.0] * (4 - len(distortion))
    return Camera(pinhole(fx, fy, cx - 0.5, cy - 0.5), np.array(distortion), (width, height))


def depths_of(image: Registered, points: dict[int, np.ndarray]) -> np.ndarray:
    """Returns the reliable points that `image` observes, (n, 3) in camera coordinates."""
    seen = [points[number] for number in image.points.tolist() if number in points]
    pose = image.world_to_camera
    return np.array(seen).reshape(-1, 3) @ pose[:3, :3].T + pose[:3, 3]


def sparse_depth(points: np.ndarray, K: np.ndarray, shape: tuple[int, int]) -> np.ndarray:
    """Projects camera-frame `points` (n, 3) into a depth map (h, w), which is 0 elsewhere.

    Each point covers at least 3 x 3 pixels.
    """
    points = points[points[:, 2] > 0]
    x, y, _ = np.rint(K @ points.T / points[:, 2]).clip(-1, max(shape)).astype(int)
    reach = int(1.5 * max(1, max(shape) / SIDE))
    inside = (x >= reach) & (y >= reach) & (x < shape[1] - reach) & (y < shape[0] - reach)
    note_left_out("points at or beyond the images' border", np.ones_like(inside), inside)
    depth = np.full(shape, np.inf, np.float32)
    np.minimum.at(depth, (y[inside], x[inside]), points[inside, 2])
    depth = cv2.erode(depth, np.ones((2 * reach + 1, 2 * reach + 1)))
    largest = np.finfo(np.float32).max  # what erosion leaves at the border, in place of infinity
    return np.where(depth < largest, depth, np.float32(0))


def read_dense(path: Path) -> np.ndarray:
    """Reads a dense COLMAP depth map. Unknown depth is 0."""
    header = path.read_bytes()[:64].split(b"&")[:3]
    with storage.blame(path, "not a COLMAP depth map"):
        width, height, channels = (int(word) for word in header)
        start = sum(len(word) + 1 for word in header)
        depth = np.fromfile(path, "<f4", offset=start).reshape(height, width, channels)[..., 0]
    return in_metres(depth)
