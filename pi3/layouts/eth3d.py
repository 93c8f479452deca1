"""ETH3D's high-resolution multi-view scenes: SCENE/{dslr_calibration_jpg/, images/NAME,
ground_truth_depth/NAME}. Images and depth are distorted, and are undistorted as they are read.
"""

from pathlib import Path

import cv2
import numpy as np

from common.files import storage
from common.files.cameras import pinhole
from common.files.disk import blame, safe_join
from common.files.images import read_image
from common.files.storage import until_changed
from common.rgbd.frames import Frame

from ..colmap import Registered, read_cameras, read_images
from .listed import ListedFrames

MODEL = "dslr_calibration_jpg"


class ETH3D(ListedFrames):
    """ETH3D's photos, sorted by name, with laser-scanned depth in metres.

    As in the published evaluation, only the radial distortion is removed and the intrinsics are
    kept.
    """

    sought = f"ETH3D scene with {MODEL}/"
    has_normals = False

    def folders(self) -> list[Path]:
        return [scene for scene in self.subfolders() if storage.is_dir(scene / MODEL)]

    def files_in(self, folder: Path) -> list[list[Path]]:
        names = [view.name for view in views_of(folder)]
        kinds = ("images", "ground_truth_depth")
        return [[safe_join(folder / kind, name) for kind in kinds] for name in names]

    def frame(self, item: int, number: int) -> Frame:
        folder = self.sequences[item]
        view = views_of(folder)[number]
        with blame(folder / MODEL / "cameras.txt", "expected THIN_PRISM_FISHEYE cameras"):
            *_, parameters = read_cameras(folder / MODEL)[view.camera]
            fx, fy, cx, cy, k1, k2, _, _, k3, k4, _, _ = parameters
        intrinsics = pinhole(fx, fy, cx, cy)
        image_file, depth_file = self.files(item, number)
        image = read_image(image_file, oriented=False)
        with blame(depth_file, "expected one float32 value per image pixel"):
            depth = np.frombuffer(storage.read_bytes(depth_file), "<f4").reshape(image.shape[:2])
        image, depth = undistort(image, depth, intrinsics, np.array([k1, k2, k3, k4]))
        return Frame(image, depth, intrinsics, np.linalg.inv(view.world_to_camera))


def views_of(folder: Path) -> list[Registered]:
    """Returns the registered images of a scene, sorted by name."""
    return _views_in(folder / MODEL / "images.txt")


@until_changed
def _views_in(path: Path) -> list[Registered]:
    with blame(path, "not a COLMAP model, or truncated"):
        return sorted(read_images(path.parent), key=lambda view: view.name)


def undistort(
    image: np.ndarray, depth: np.ndarray, K: np.ndarray, radial: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Undistorts a fisheye image (H, W, 3) and its depth (H, W), keeping the intrinsics `K`.

    Each known depth moves to the nearest output pixel. All other pixels get depth 0.
    """
    height, width = depth.shape
    maps = cv2.fisheye.initUndistortRectifyMap(K, radial, np.eye(3), K, (width, height), cv2.CV_32F)
    image = cv2.remap(image, maps[0], maps[1], cv2.INTER_LINEAR)
    moved = np.zeros_like(depth)
    rows, columns = np.nonzero(np.isfinite(depth))
    if len(rows):
        pixels = np.stack([columns, rows], -1).astype(np.float32)
        pixels = cv2.fisheye.undistortPoints(pixels[None], K, radial, P=K)
        x, y = np.rint(pixels.reshape(-1, 2)).astype(int).T
        inside = (x >= 0) & (x < width) & (y >= 0) & (y < height)
        moved[y[inside], x[inside]] = depth[rows[inside], columns[inside]]
    return image, moved
