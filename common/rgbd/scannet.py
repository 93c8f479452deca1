"""Reader for ScanNet scenes: scene0000_00/{color/0.jpg, depth/0.png, pose/0.txt, intrinsic/}.

The scenes may be inside scans/. The frames_25k subset is supported too.
"""

import io
import re
from pathlib import Path

import numpy as np
from PIL import Image

from ..files import storage
from ..files.cameras import read_camera, scale_camera
from ..files.depth import fit_depth, read_depth
from ..files.frames import list_frames
from ..files.index import Listing
from ..files.storage import list_folders
from ..files.tables import read_pose, with_pose
from .frames import Frame, Reader, is_squeezed, unsqueezed

SCENE = re.compile(r"scene(\d{4})_\d\d")


class ScanNet(Reader):
    """ScanNet scenes. Depth is in millimetres, and images are resized to the depth map's size.

    `root` contains either the scenes, or scans/ and scans_test/. Scenes numbered above 660 are the
    test split. Frames without a finite pose are skipped.
    """

    sought = "ScanNet scene sceneXXXX_XX"
    image_folder = "color"

    def __init__(self, root: str | Path, split: str = "train"):
        is_train = lambda scene: int(SCENE.fullmatch(scene.name)[1]) <= 660
        super().__init__(root, "scannet", lambda scene: is_train(scene) == (split == "train"))
        if not self.sequences:
            raise FileNotFoundError(f"{root}: no {self.sought} found for the {split} split")

    def find(self) -> Listing:
        places = [self.root, self.root / "scans", self.root / "scans_test"]
        folders = [place / name for place in places for name in list_folders(place)]
        scenes = [folder for folder in folders if SCENE.fullmatch(folder.name)]
        lines, watched = self.look_into(scenes, "color", "pose")
        return lines, [*places, *watched]

    def frames_in(self, folder: Path) -> tuple[list[int], list[str]]:
        if not storage.list_files(folder / "color"):
            return [], [f"{folder}: no color/: extract the .sens file with ScanNet's SensReader"]
        images = list_frames(folder / "color", (".jpg",))
        return with_pose(folder, {image.stem: int(image.stem) for image in images})

    def inputs(self, item: int, number: int) -> list[Path]:
        folder = self.sequences[item]
        name = str(number)
        intrinsics = folder / "intrinsic" / "intrinsic_depth.txt"
        if not storage.is_file(intrinsics):  # the layout of the frames_25k subset
            name = f"{number:06d}"
            intrinsics = folder / "intrinsics_depth.txt"
        files = f"color/{name}.jpg", f"depth/{name}.png", f"pose/{name}.txt"
        return [*(folder / file for file in files), intrinsics]

    def frame(self, item: int, number: int) -> Frame:
        image_file, depth_file, pose, intrinsics = self.inputs(item, number)
        depth = read_depth(depth_file)
        K = read_camera(intrinsics).K
        image = read_resized(image_file, depth.shape[::-1], keep_aspect=is_squeezed(K))
        if image.shape[:2] != depth.shape:
            K = scale_camera(K, depth.shape[::-1], image.shape[1::-1])
            depth = fit_depth(depth, image.shape)
        return Frame(image, depth, K, read_pose(pose))


def read_resized(path: Path, size: tuple[int, int], keep_aspect: bool = False) -> np.ndarray:
    """Reads an image as (H, W, 3) uint8 RGB, resized to `size` = (width, height).

    keep_aspect: shrink one side of `size` if the image has another aspect ratio.
    """
    data = io.BytesIO(storage.read_bytes(path))
    with storage.blame(path, "not a readable image"), Image.open(data) as image:
        size = unsqueezed(size, image.size) if keep_aspect else size
        image.draft("RGB", size)  # a JPEG twice as large is decoded at half its size
        return np.asarray(image.convert("RGB").resize(size, Image.Resampling.LANCZOS))
