"""MPI Sintel: training/{final,depth,camdata_left}/SEQUENCE/frame_0001.{png,dpt,cam}."""

import struct
from pathlib import Path

import numpy as np

from common.files import storage
from common.files.disk import blame
from common.files.frames import list_frames
from common.files.images import read_image
from common.rgbd.frames import Frame

from .listed import ListedFrames

TAG = struct.pack("<f", 202021.25)  # the start of .dpt and .cam files


class Sintel(ListedFrames):
    """Sintel's final pass. `root` is training/ or its parent. Depth >= 80 m (sky) is ignored."""

    sought = "Sintel sequence training/final/NAME"
    z_far = 80.0

    def folders(self) -> list[Path]:
        return self.subfolders("training", "final") or self.subfolders("final")

    def files_in(self, folder: Path) -> list[list[Path]]:
        depths = folder.parents[1] / "depth" / folder.name
        cameras = folder.parents[1] / "camdata_left" / folder.name
        images = list_frames(folder, (".png",))
        return [
            [path, depths / f"{path.stem}.dpt", cameras / f"{path.stem}.cam"] for path in images
        ]

    def frame(self, item: int, number: int) -> Frame:
        image, depth, camera = self.files(item, number)
        return Frame(read_image(image, oriented=False), read_dpt(depth), *read_cam(camera))


def after_tag(path: Path) -> bytes:
    data = storage.read_bytes(path)
    if not data.startswith(TAG):
        raise ValueError(f"{path}: not a Sintel file: download it again")
    return data[len(TAG) :]


def read_dpt(path: Path) -> np.ndarray:
    """Reads a Sintel .dpt file as a depth map (H, W) float32."""
    data = after_tag(path)
    with blame(path, "truncated file"):
        width, height = struct.unpack_from("<ii", data)
        return np.frombuffer(data, "<f4", offset=8).reshape(height, width)


def read_cam(path: Path) -> tuple[np.ndarray, np.ndarray]:
    """The intrinsics (3, 3) and the camera-to-world pose (4, 4)."""
    data = after_tag(path)
    with blame(path, "truncated file"):
        numbers = np.array(struct.unpack("<21d", data))
        world_to_camera = np.vstack([numbers[9:].reshape(3, 4), [0, 0, 0, 1]])
        return numbers[:9].reshape(3, 3), np.linalg.inv(world_to_camera)
