"""Neural RGB-D: SCENE/{images/img0.png, depth/depth0.png, poses.txt}."""

from pathlib import Path

import numpy as np

from common.files import storage
from common.files.depth import read_depth
from common.files.disk import blame
from common.files.frames import list_frames
from common.files.images import read_image
from common.files.storage import until_changed
from common.rgbd.frames import Frame

from .folder import to_opencv
from .listed import ListedFrames, vga_camera

FOCAL = 554.2562584220408


class NRGBD(ListedFrames):
    """Rendered rooms; depth in millimetres, valid up to 10 m; poses in OpenGL's axes."""

    sought = "NRGBD scene with images/img0.png"
    z_far = 10.0005  # just above 10 m, so that exactly 10,000 mm is valid

    def folders(self) -> list[Path]:
        return [scene for scene in self.subfolders() if storage.is_file(scene / "images/img0.png")]

    def files_in(self, folder: Path) -> list[list[Path]]:
        count = len(list_frames(folder / "images", (".png",)))
        names = ("images/img{}.png", "depth/depth{}.png", "poses.txt")
        return [[folder / name.format(i) for name in names] for i in range(count)]

    def frame(self, item: int, number: int) -> Frame:
        image, depth, poses = self.files(item, number)
        words = _words_in(poses)
        with blame(poses, f"no pose for frame {number}"):
            matrix = np.array(words[16 * number : 16 * (number + 1)], float).reshape(4, 4)
        stored = read_depth(depth)
        intrinsics = vga_camera(FOCAL, stored.shape[1])
        pose = to_opencv(matrix, "camera_to_world", "opengl")
        return Frame(read_image(image, oriented=False), stored, intrinsics, pose)


@until_changed
def _words_in(path: Path) -> list[str]:
    return storage.read_text(path).split()
