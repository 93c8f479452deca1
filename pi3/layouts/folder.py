"""Your own sequences: NAME/{color/X.jpg, depth/X.png, pose/X.txt, intrinsics.txt}, or with
intrinsics/X.txt for each frame. Images, depth and numbers may have any usual format.
"""

from pathlib import Path

import numpy as np

from common.files import storage
from common.files.cameras import Camera
from common.files.depth import fit_depth, in_metres, is_stretched, read_stored, some_stored
from common.files.disk import tell_once
from common.files.frames import list_frames, pair_with
from common.files.index import InScenes, Listing
from common.files.storage import list_folders
from common.files.tables import is_pose, read_pose, with_pose
from common.rgbd.folder import COLOUR, DEPTH, camera_of, check_unit, list_pairs, part_of, read_rgbd
from common.rgbd.folder import unit_of
from common.rgbd.frames import Frame

from .. import sampling

# (4, 4) transforms from OpenCV's camera axes (x right, y down, z forward) to other conventions
FLIPPED = np.diag([1.0, -1, -1, 1])
TURNED = np.eye(4)[[2, 0, 1, 3]]
AXES = {
    "opencv": np.eye(4),
    "opengl": FLIPPED,  # right, up, backward: ARKit, Blender, NeRF
    "ned": TURNED,  # forward, right, down: AirSim
    "ros": FLIPPED @ TURNED,  # forward, left, up
}
DIRECTIONS = ("camera_to_world", "world_to_camera")
# The arguments of `RGBDFolder` that eval.py and tools/data.py have as options
FOLDER_OPTIONS = ("depth_scale", "pose_scale", "poses", "axes", "half_pixel", "camera")


def to_opencv(pose: np.ndarray, direction: str, axes: str) -> np.ndarray:
    """Converts a pose (4, 4) given in `direction` and `axes` to camera-to-world in OpenCV axes."""
    return (np.linalg.inv(pose) if direction == "world_to_camera" else pose) @ AXES[axes]


def from_opencv(pose: np.ndarray, direction: str, axes: str) -> np.ndarray:
    """Converts a camera-to-world pose (4, 4) in OpenCV axes to the given `direction` and `axes`."""
    pose = pose @ AXES[axes].T
    return np.linalg.inv(pose) if direction == "world_to_camera" else pose


def without_scale(pose: np.ndarray, source: object) -> np.ndarray:
    """Removes a scale from the rotation of a camera-to-world pose (4, 4), with a warning."""
    scale = np.cbrt(np.linalg.det(pose[:3, :3]))
    if abs(scale - 1) < 1e-3 or scale <= 0 or not is_pose(pose):
        return pose
    remedy = "the camera positions must be in the depth's unit (see pose_scale)"
    if abs(scale - 1) > 0.01:  # less may be rounding
        tell_once(f"WARNING: {source}: removed a scale of {scale:.3g} from the rotations: {remedy}")
    return pose / [scale, scale, scale, 1]


def check_form(poses: str, axes: str) -> None:
    """Raises ValueError if the pose direction or the axes are invalid."""
    if poses not in DIRECTIONS:
        raise ValueError(f"poses is {poses!r}, it must be {' or '.join(DIRECTIONS)}")
    if axes not in AXES:
        raise ValueError(f"axes is {axes!r}, it must be one of {', '.join(AXES)}")


def is_sequence(folder: Path) -> bool:
    """Whether `folder` is a sequence: it has color/, or both pose/ and an image folder."""
    if storage.is_dir(folder / "color"):
        return True
    return storage.is_dir(folder / "pose") and part_of(folder, COLOUR) is not None


class RGBDFolder(sampling.Reader):
    """Reader for your own sequences. `root` is a sequence or a folder of sequences.

    depth_scale: units per metre of the depth files; None: as the camera file states, or else
        millimetres for integers and metres for floats. pose_scale: units per metre of the poses.
    poses: camera_to_world or world_to_camera. axes: the camera axes of the poses, see AXES.
    half_pixel: the intrinsics put the first pixel's centre at (0.5, 0.5), as COLMAP does, rather
        than at (0, 0).
    camera: the name of the camera, if the camera file describes several.
    camera_size: the (width, height) that the intrinsics are for, in place of the file's.

    Frames without depth or without a finite pose are skipped. A sequence that has no depth/ folder
    is kept, with poses as its only labels.
    """

    sought = "sequence with color/, depth/, pose/ and intrinsics.txt"
    remedy = ": correct the path, or run python pi3/tools/data.py convert SOURCE OUT"
    choose = staticmethod(sampling.video_frames)
    is_own = True
    settable = FOLDER_OPTIONS

    def __init__(
        self,
        root: str | Path,
        depth_scale: float | None = None,
        pose_scale: float = 1.0,
        poses: str = "camera_to_world",
        axes: str = "opencv",
        half_pixel: bool = False,
        z_far: float | None = None,
        has_normals: bool = True,
        camera: str | None = None,
        camera_size: tuple[int, int] | None = None,
    ):
        check_form(poses, axes)
        super().__init__(root, "folder")
        self.depth_scale = depth_scale
        self.pose_scale = pose_scale
        self.poses = poses
        self.axes = axes
        self.half_pixel = half_pixel
        self.camera = camera
        self.camera_size = camera_size
        self.z_far = z_far
        self.has_normals = has_normals

    def find(self) -> Listing:
        inner = [self.root / name for name in list_folders(self.root)]
        folders = [folder for folder in inner if is_sequence(folder)]
        if is_sequence(self.root):
            folders = [self.root]
        lines, watched = self.look_into(folders, "color", "depth", "pose")
        parts = InScenes(folder / name for folder in folders for name in list_folders(folder))
        others = sorted(set(inner) - set(folders))  # watched because they may become sequences
        for folder in others:
            list_folders(folder)  # warns if it is unreadable, or its color/ is a broken link
        return lines, [*watched, parts, *others]

    def frames_in(self, folder: Path) -> tuple[list[tuple[str, str, str]], list[str]]:
        """Returns (image, depth, pose name) for each usable frame, and why others were skipped.

        A usable frame has a finite pose, and a depth map unless the sequence has no depth folder.
        Frames are in numerical order, and paths are relative to `folder`.
        """
        pairs = list_pairs(folder)
        poses_alone = part_of(folder, DEPTH) is None
        alone = [image.name for image, depth in pairs if not depth and not poses_alone]
        poses = pair_with([image for image, _ in pairs], list_frames(folder / "pose", (".txt",)))
        inside = lambda path: path.relative_to(folder).as_posix()
        names = {}
        for (image, depth), pose in zip(pairs, poses, strict=True):
            name = (pose or image).stem
            if depth or poses_alone:
                names[name] = (inside(image), inside(depth) if depth else "", name)
        frames, faults = with_pose(folder, names)
        return frames, faults + [f"{folder}/depth: no depth map for {name}" for name in alone]

    def numbers(self, item: int) -> list[int]:
        return list(range(len(self.usable(item))))

    def frame_files(self, item: int) -> list[list[str]]:
        folder = str(self.sequences[item])
        frames = [(image, depth, f"pose/{name}.txt") for image, depth, name in self.usable(item)]
        return [[f"{folder}/{name}" for name in names if name] for names in frames]

    def has_depth(self, item: int) -> bool:
        return all(depth for _, depth, _ in self.usable(item)[:1])  # all frames have depth, or none

    def depth_files(self, item: int) -> list[Path]:
        return [self.sequences[item] / depth for _, depth, _ in self.usable(item) if depth]

    def camera_of(self, item: int, number: int = 0) -> Camera:
        folder = self.sequences[item]
        photo = folder / self.usable(item)[number][0]
        camera = camera_of(folder, photo.stem, None, self.half_pixel, photo, self.camera)
        return camera._replace(size=self.camera_size or camera.size)

    def frame(self, item: int, number: int) -> Frame:
        folder = self.sequences[item]
        image_name, depth_name, name = self.usable(item)[number]
        depth_file = folder / depth_name if depth_name else None
        camera = self.camera_of(item, number)
        scale = self.depth_scale
        is_doubtful = scale < 1 if scale else (camera.depth_scale or 2) <= 1
        if depth_file and is_doubtful:  # perhaps a unit's length, unless the depth is floats
            check_unit(folder, [depth_file], camera, scale)
        photo = folder / image_name
        image, depth, K, _ = read_rgbd(photo, depth_file, camera, scale, self.in_metres(item))
        if depth.shape != image.shape[:2]:  # as of phones
            depth = fit_depth(depth, image.shape)
        return Frame(image, depth, K, self._converted(read_pose(folder / "pose" / f"{name}.txt")))

    def depth(self, stored: np.ndarray) -> np.ndarray:
        """The depth of a frame without what is too far. `frame` has applied the unit."""
        depth = in_metres(stored)
        if self.z_far:
            depth[depth >= self.z_far] = 0
        return depth

    def units(self, item: int) -> float:
        return unit_of(
            read_stored(self.depth_files(item)[0]), self.camera_of(item), self.depth_scale
        )

    def stored_pose(self, item: int, number: int) -> np.ndarray | None:
        if type(self) is not RGBDFolder:  # a subclass may change the poses
            return None
        name = self.usable(item)[number][2]
        return self._converted(read_pose(self.sequences[item] / "pose" / f"{name}.txt"))

    def _converted(self, pose: np.ndarray) -> np.ndarray:
        pose = without_scale(to_opencv(pose, self.poses, self.axes), self.root)
        pose[:3, 3] /= self.pose_scale
        return pose

    def is_stretched(self, item: int) -> bool:
        """Whether sequence `item` has depth maps that were each rescaled to their dtype's range.

        Only a few readable maps are checked.
        """
        maps = some_stored(self.depth_files(item))
        return bool(maps) and all(map(is_stretched, maps))
