"""Bonn and KITTI readers for the video depth benchmark: images and depth, without cameras."""

from pathlib import Path

import numpy as np

from common.files.depth import read_depth
from common.files.frames import list_frames
from common.files.images import read_image
from common.rgbd.frames import Frame

from .listed import ListedFrames


class DepthVideos(ListedFrames):
    """Each frame is an image and a 16-bit depth map. Intrinsics and pose are placeholders."""

    def frame(self, item: int, number: int) -> Frame:
        image, depth = self.files(item, number)
        return Frame(read_image(image, oriented=False), read_depth(depth), np.eye(3), np.eye(4))


class Bonn(DepthVideos):
    """Bonn: rgbd_bonn_NAME/{rgb,depth}/TIME.png, optionally inside rgbd_bonn_dataset/.

    Images and depth maps are paired by their index in sorted order.
    """

    sought = "sequence rgbd_bonn_NAME"
    depth_scale = 5000.0

    def folders(self) -> list[Path]:
        folders = self.subfolders("rgbd_bonn_dataset") or self.subfolders()
        return [folder for folder in folders if folder.name.startswith("rgbd_bonn_")]

    def files_in(self, folder: Path) -> list[list[Path]]:
        pairs = zip(list_frames(folder / "rgb"), list_frames(folder / "depth"), strict=False)
        return [list(pair) for pair in pairs]


class KITTI(DepthVideos):
    """KITTI's validation drives.

    Depth maps: val/DRIVE/proj_depth/groundtruth/image_02/NAME.png.
    Images: DATE/DRIVE/image_02/data/NAME.png.
    """

    sought = "drive val/DATE_drive_NUMBER_sync of KITTI's data_depth_annotated.zip"
    depth_scale = 256.0

    def folders(self) -> list[Path]:
        return self.subfolders("val")

    def files_in(self, folder: Path) -> list[list[Path]]:
        date = folder.name.partition("_drive")[0]
        images = self.root / date / folder.name / "image_02" / "data"
        maps = list_frames(folder / "proj_depth" / "groundtruth" / "image_02")
        return [[images / depth.name, depth] for depth in maps]
