"""7-Scenes: SCENE/seq-01/frame-000000.{color.png,depth.png,pose.txt}, SCENE/{Train,Test}Split.txt.

Depth and poses are those of a separate camera, and are moved to the colour camera as they are read.
"""

import re
from pathlib import Path

import numpy as np

from common.files import storage
from common.files.frames import list_frames
from common.files.images import read_image, read_png16
from common.files.tables import read_pose
from common.rgbd.frames import Frame

from .listed import ListedFrames, vga_camera

FOCAL = 525.0  # of the colour camera, in pixels
DEPTH_FOCAL = 585.0
DEPTH_TO_COLOUR = np.array(
    [
        [0.9999652, 0.0026765, -0.0079041, -0.0255589],
        [-0.0027409, 0.9999630, -0.0081505, 0.0001011],
        [0.0078820, 0.0081718, 0.9999355, 0.0020318],
    ]
)
UNKNOWN = 65535


class SevenScenes(ListedFrames):
    """Rooms filmed with a Kinect; depth in millimetres, valid up to 10 m.

    overflow: read as the published evaluation does. It keeps the depth camera's poses, and also
    reprojects pixels of unknown depth (65535). Some of them overflow uint16, become a few
    centimetres, and then count as ground truth.
    """

    sought = "7-Scenes scene with TrainSplit.txt and TestSplit.txt"
    z_far = 10.0005  # just above 10 m, so that exactly 10,000 mm is valid
    has_normals = False

    def __init__(
        self, root: str | Path, split: str = "train", fewest: int = 2, overflow: bool = False
    ):
        self.overflow = overflow
        super().__init__(root, split, fewest)

    def split_lists(self) -> list[Path]:
        return [scene / f"{self.split.title()}Split.txt" for scene in self.subfolders()]

    def folders(self) -> list[Path]:
        found = []
        for names in self.split_lists():
            if storage.is_file(names):
                numbers = re.findall(r"sequence(\d+)", storage.read_text(names))
                found += [names.parent / f"seq-{int(number):02d}" for number in numbers]
        return found

    def files_in(self, folder: Path) -> list[list[Path]]:
        count = len(list_frames(folder, (".color.png",)))
        kinds = ("color.png", "depth.png", "pose.txt")
        return [[folder / f"frame-{i:06d}.{kind}" for kind in kinds] for i in range(count)]

    def frame(self, item: int, number: int) -> Frame:
        image, depth, pose_file = self.files(item, number)
        stored = read_png16(depth)[0]
        pose = read_pose(pose_file)
        if not self.overflow:
            stored = np.where(stored == UNKNOWN, 0, stored)
            pose = pose @ np.linalg.inv(np.vstack([DEPTH_TO_COLOUR, [0, 0, 0, 1]]))
        intrinsics = vga_camera(FOCAL, stored.shape[1])
        return Frame(read_image(image, oriented=False), register(stored), intrinsics, pose)


def register(stored: np.ndarray) -> np.ndarray:
    """Reprojects depth (H, W) into the colour camera. Returns uint16 millimetres, 0 if unknown."""
    height, width = stored.shape
    rows, columns = np.nonzero(stored)
    pixels = np.stack([columns + 0.5, rows + 0.5, np.ones(len(rows))])
    rays = np.linalg.inv(vga_camera(DEPTH_FOCAL, width)) @ pixels
    points = DEPTH_TO_COLOUR[:, :3] @ (rays * stored[rows, columns] / 1000) + DEPTH_TO_COLOUR[:, 3:]
    x, y, _ = np.rint(vga_camera(FOCAL, width) @ points / points[2]).astype(int)
    inside = (x >= 0) & (x < width) & (y >= 0) & (y < height)
    nearest = np.full((height, width), np.inf)
    np.minimum.at(nearest, (y[inside], x[inside]), points[2, inside])
    millimetres = np.where(np.isfinite(nearest), 1000 * nearest, 0).astype(np.int64)
    return millimetres.astype(np.uint16)  # modulo 65,536
