"""Hypersim (Roberts et al. 2021): rendered rooms, as the authors' download script unpacks them.

ai_001_001/images/scene_cam_00_final_preview/frame.0000.tonemap.jpg
ai_001_001/images/scene_cam_00_geometry_hdf5/frame.0000.depth_meters.hdf5   distance along the ray
ai_001_001/_detail/cam_00/camera_keyframe_{orientations,positions}.hdf5     OpenGL axes, asset units
metadata_camera_parameters.csv, metadata_images_split_scene_v1.csv          from their repository

Each scene has its own camera. Many lenses are tilted or shifted, so no fixed K fits them all.
"""

import csv
import re
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy.linalg import rq

from ..errors import skipping
from ..files import storage
from ..files.depth import NEEDS_H5PY, decode_floats, in_metres
from ..files.images import read_image
from ..files.index import InScenes, Listing
from ..files.storage import until_changed
from .folder import list_pairs, without_skew
from .frames import Frame, Reader

_SOURCE = "https://raw.githubusercontent.com/apple/ml-hypersim/main"
_CAMERAS = Path("contrib/mikeroberts3000/metadata_camera_parameters.csv")
_SPLIT = Path("evermotion_dataset/analysis/metadata_images_split_scene_v1.csv")
_RAYS = [f"M_cam_from_uv_{row}{column}" for row in "012" for column in "012"]
_COLUMNS = {
    _CAMERAS.name: ["settings_units_info_meters_scale", *_RAYS],
    _SPLIT.name: ["split_partition_name"],
}
_SCENE = re.compile(r"ai_\d+_\d+")
_FOLDER = re.compile(r"scene_(cam_\d+)_(geometry_hdf5|final_preview)")
_FRAME = re.compile(r"frame\.(\d{4})\.(tonemap\.jpg|depth_meters\.hdf5)")


class Camera(NamedTuple):
    """The camera of a scene. `intrinsics @ tilt.T` projects the authors' rays to their pixels."""

    intrinsics: np.ndarray  # (3, 3) in pixels, perhaps with a skew
    tilt: np.ndarray  # (3, 3) rotation from its OpenCV axes to those of the stored orientations
    unit: float  # metres per unit of the stored positions


class Hypersim(Reader):
    """A sequence is one camera's path through a scene. split: the official train, val or test.

    Depth is z in metres. The tilt of a scene's lens is part of the poses; where it leaves a skew,
    image and depth are resampled. Frames without a file or a valid pose are skipped and counted.
    """

    sought = "Hypersim scene ai_001_001/images/scene_cam_00_geometry_hdf5"

    def __init__(self, root: str | Path, split: str = "train"):
        super().__init__(root, "hypersim", lambda folder: self._row(_SPLIT, folder) == [split])
        if not self.sequences:  # after a FileNotFoundError, callers try the other layouts
            error = ValueError if split == "train" else FileNotFoundError
            raise error(f"{root}: no scene of Hypersim's {split} split, see {_SPLIT.name}")
        for item in range(len(self)):  # a missing camera is refused before the work begins
            self.camera_of(item)

    def find(self) -> Listing:
        scenes = filter(_SCENE.fullmatch, storage.list_folders(self.root))
        places = [self.root / scene / "images" for scene in scenes]
        folders = []
        for place in places:
            found = filter(None, map(_FOLDER.fullmatch, storage.list_folders(place)))
            cameras = sorted({match[1] for match in found})
            folders += [place / f"scene_{camera}_geometry_hdf5" for camera in cameras]
        if folders and not find_spec("h5py"):  # else the index would call every pose unreadable
            raise ValueError(NEEDS_H5PY)
        lines, watched = self.look_into(folders, ".")
        beside = InScenes(file.parent for folder in folders for file in _files(folder, 0))
        return lines, [self.root, *places, *watched, beside]

    def frames_in(self, folder: Path) -> tuple[list[int], list[str]]:
        first_image, _, *pose_files = _files(folder, 0)
        names = {*storage.list_files(first_image.parent), *storage.list_files(folder)}
        numbers = sorted({int(match[1]) for match in map(_FRAME.fullmatch, names) if match})
        usable: list[int] = []
        faults: list[str] = []
        with skipping(faults):
            poses = _read_poses(*pose_files)
            for number in numbers:
                missing = [file for file in _files(folder, number)[:2] if file.name not in names]
                if missing:
                    faults.append(f"{missing[0]} is missing")
                elif number >= len(poses) or not _is_rigid(poses[number]):
                    faults.append(f"{pose_files[0].parent} has no valid pose for frame {number}")
                else:
                    usable.append(number)
            return usable, faults
        return [], faults * len(numbers)

    def name(self, item: int) -> str:
        folder = self.sequences[item]
        return f"{folder.parents[1].name}/{_camera_name(folder)}"

    def frame_files(self, item: int) -> list[list[str]]:
        return [list(map(str, self.inputs(item, it)[:2])) for it in self.numbers(item)]

    def inputs(self, item: int, number: int) -> list[Path]:
        return [*_files(self.sequences[item], number), self.root / _CAMERAS.name]

    def camera_of(self, item: int, width: int = 1024, height: int = 768) -> Camera:
        """The camera of a sequence, for images of this size."""
        row = self._row(_CAMERAS, self.sequences[item])
        with storage.blame(self.root / _CAMERAS.name, f"invalid camera for {self.name(item)}"):
            unit, *rays = np.asarray_chkfinite(row, float)
            if unit <= 0:
                raise ValueError(f"the asset unit of {self.name(item)} is {unit:g} metres")
            to_uv = [[2 / width, 0, 1 / width - 1], [0, -2 / height, 1 - 1 / height], [0, 0, 1]]
            K, R = rq(np.linalg.inv(np.reshape(rays, (3, 3)) @ to_uv))[:2]
        signs = np.sign(np.diag(K))  # RQ leaves these open
        return Camera(K * signs / abs(K[2, 2]), R.T * signs, unit)

    def frame(self, item: int, number: int) -> Frame:
        image_file, depth_file, *pose_files = _files(self.sequences[item], number)
        image = read_image(image_file, oriented=False)
        distance = in_metres(_read_array(depth_file, "HW"))
        if image.shape[:2] != distance.shape:
            raise ValueError(f"{image_file} and {depth_file} differ in size: download them again")
        height, width = distance.shape
        K, tilt, unit = self.camera_of(item, width, height)
        y = (np.arange(height)[:, None] - K[1, 2]) / K[1, 1]
        x = (np.arange(width) - K[0, 2] - K[0, 1] * y) / K[0, 0]
        depth = (distance / np.sqrt(x**2 + y**2 + 1)).astype(np.float32)
        poses = _read_poses(*pose_files)
        if number >= len(poses):  # it has changed since it was indexed
            raise ValueError(f"{pose_files[0].parent} has no pose for frame {number}")
        pose = poses[number].copy()
        pose[:3, :3] = pose[:3, :3] @ tilt
        pose[:3, 3] *= unit
        pixels, depth, K = without_skew(image, depth, K)
        return Frame(pixels, depth, K, pose, file=image_file if pixels is image else None)

    def _row(self, table: Path, folder: Path) -> list[str]:
        """The `_COLUMNS` that a table has for the scene of a sequence."""
        path = self.root / table.name
        scene = folder.parents[1].name
        remedy = f"download {_SOURCE}/{table.as_posix()} into {self.root}"
        try:
            return _read_table(path)[scene]
        except FileNotFoundError:
            raise ValueError(f"{path} is missing, as no archive has it: {remedy}") from None
        except KeyError:
            raise ValueError(f"{path} has no row for {scene}: {remedy}") from None


def has_own_conversion(root: str | Path) -> bool:
    """Whether a download also has frames in the layout of plain folders, as a user may have written
    there. Commands that detect the layout then read those.
    """
    root = storage.open_root(root)
    names = storage.list_folders(root)
    if not any(map(_SCENE.fullmatch, names)):
        return False
    for folder in (root, *(root / name for name in names)):
        with suppress(PermissionError, ValueError):  # not a folder of frames that can be read
            depths = [depth for _, depth in list_pairs(folder)]
            if any(depths) or (depths and storage.is_dir(folder / "pose")):
                choice = f"reading folders of frames such as {folder}, not Hypersim's own files"
                storage.tell_once(f"{root}: {choice}; to read those, move the frames elsewhere")
                return True
    return False


def _camera_name(folder: Path) -> str:
    return folder.name.removeprefix("scene_").removesuffix("_geometry_hdf5")


def _files(folder: Path, number: int) -> list[Path]:
    """The image and distances of a frame, and the orientations and positions of its sequence."""
    camera = _camera_name(folder)
    detail = folder.parents[1] / "_detail" / camera
    return [
        folder.with_name(f"scene_{camera}_final_preview") / f"frame.{number:04d}.tonemap.jpg",
        folder / f"frame.{number:04d}.depth_meters.hdf5",
        detail / "camera_keyframe_orientations.hdf5",
        detail / "camera_keyframe_positions.hdf5",
    ]


@until_changed
def _read_table(path: Path) -> dict[str, list[str]]:
    """{scene: its `_COLUMNS`}, from complete rows. Frames that were not released have no split."""
    lines = storage.read_text(path).splitlines()
    scenes = {}
    with storage.blame(path):
        for row in csv.DictReader(lines):
            values = [row.get(column) for column in _COLUMNS[path.name]]
            if all(values):
                scenes[row.get("scene_name")] = values
    return scenes


def _read_array(path: Path, axes: str) -> np.ndarray:
    with storage.blame(path, "not a readable HDF5 file"):
        return decode_floats(storage.read_bytes(path), "dataset", axes)


@partial(until_changed, files=lambda *paths: paths, size=1024)
def _read_poses(orientations: Path, positions: Path) -> np.ndarray:
    """Camera-to-world poses (N, 4, 4) as they are stored, in the order of the frames' numbers."""
    rotations = _read_array(orientations, "N33")
    places = _read_array(positions, "N3")
    count = len(places)
    if rotations.shape != (count, 3, 3) or places.shape != (count, 3):
        shapes = f"orientations of shape {rotations.shape} and positions of shape {places.shape}"
        raise ValueError(f"{positions.parent} has {shapes}: download it again")
    poses = np.tile(np.eye(4), (count, 1, 1))
    poses[:, :3, :3] = rotations
    poses[:, :3, 3] = places
    return poses


def _is_rigid(pose: np.ndarray) -> bool:
    """False for the first frame of some sequences, whose orientation is no rotation."""
    R = pose[:3, :3]
    if not np.isfinite(pose).all() or np.abs(R).max() > 2:
        return False
    return bool(np.abs(R @ R.T - np.eye(3)).max() < 1e-3 and np.linalg.det(R) > 0)
