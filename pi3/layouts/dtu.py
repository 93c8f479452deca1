"""DTU in the layout of Spann3R's dtu_test_mvsnet.zip: scan1/{images/00000000.jpg,
depths/00000000.npy, binary_masks/00000000.png, cams/00000000_cam.txt}.
"""

from pathlib import Path

import cv2
import numpy as np

from common.files import storage
from common.files.cameras import scale_camera
from common.files.depth import fit_depth, read_depth
from common.files.disk import blame
from common.files.frames import list_frames
from common.files.images import read_image
from common.rgbd.frames import Frame, is_squeezed, unsqueezed

from .. import sampling
from .listed import ListedFrames

FILES = ("images/{}.jpg", "depths/{}.npy", "binary_masks/{}.png", "cams/{}_cam.txt")


class DTU(ListedFrames):
    """DTU's tabletop objects. Lengths stay in millimetres. Depth is 0 outside the eroded mask."""

    sought = "DTU scan with cams/ and binary_masks/"
    metres = False
    choose = staticmethod(sampling.co3d_frames)

    def folders(self) -> list[Path]:
        return [scan for scan in self.subfolders() if storage.is_dir(scan / "binary_masks")]

    def files_in(self, folder: Path) -> list[list[Path]]:
        count = len(list_frames(folder / "images", (".jpg",)))
        return [[folder / name.format(f"{i:08d}") for name in FILES] for i in range(count)]

    def frame(self, item: int, number: int) -> Frame:
        image_file, depth_file, mask_file, camera = self.files(item, number)
        depth = read_depth(depth_file)
        size = depth.shape[::-1]
        mask = (read_image(mask_file, oriented=False)[..., 0] > 127).astype(np.uint8)
        mask = cv2.resize(mask, size, interpolation=cv2.INTER_NEAREST)
        mask = cv2.erode(mask, np.ones((10, 10), np.uint8))
        image = read_image(image_file, oriented=False)
        K, pose = read_cam(camera)  # for the size of the depth map
        image_size = unsqueezed(size, image.shape[1::-1]) if is_squeezed(K) else size
        image = cv2.resize(image, image_size, interpolation=cv2.INTER_AREA)
        if image_size != size:
            K = scale_camera(K, size, image_size)
        return Frame(image, fit_depth(depth * mask, image.shape), K, pose)


def read_cam(path: Path) -> tuple[np.ndarray, np.ndarray]:
    """The intrinsics (3, 3) and the camera-to-world pose (4, 4) in a text file of MVSNet."""
    words = storage.read_text(path).split()
    with blame(path, "not an MVSNet camera file"):
        world_to_camera = np.array(words[1:17], float).reshape(4, 4)
        intrinsics = np.array(words[18:27], float).reshape(3, 3)
        return intrinsics, np.linalg.inv(world_to_camera)
