"""Sequences of images with depth and cameras: what all layouts share."""

import json
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np

from .. import watch
from ..bars import progress_bar
from ..errors import is_io_error, plural
from ..files import storage
from ..files.cameras import Camera, read_camera, scale_camera
from ..files.depth import (
    DEPTHS,
    fit_depth,
    in_metres,
    is_known,
    list_depths,
    map_matrix,
    read_depth,
)
from ..files.disk import tell_once
from ..files.frames import MAP_NAME, has_aspect, list_frames, list_photographs, pair_with
from ..files.images import read_alpha, read_image
from ..files.index import InScenes, Listing, listed
from ..files.storage import distinct_folders, until_changed
from ..verdict import is_counting, note_left_out


class Frame(NamedTuple):
    """A frame as it is stored."""

    image: np.ndarray  # (H, W, 3) uint8 RGB
    depth: np.ndarray  # (H, W), as `Reader.depth` takes it; perhaps a file map
    intrinsics: np.ndarray  # (3, 3) pixels, whose centres are at whole numbers
    pose: np.ndarray  # (4, 4) camera-to-world, OpenCV's axes
    foreground: np.ndarray | None = None  # (H, W) bool, where the object is
    sky: np.ndarray | None = None  # (H, W) bool
    file: Path | None = None  # that of the image, where it is stored in just this size


class Reader:
    """A data set: sequences, each a folder. name: of the list of what is in it. keep(folder):
    whether a sequence counts. A subclass has

    find()                what `index.listed` keeps, see `look_into`
    frames_in(folder)     usable frames of a sequence, and what is wrong with each of the others
    frame(item, number)   a `Frame`
    inputs(item, number)  optional, for moge's `convert`: the files of a frame, its image first
    """

    depth_scale = 1000.0  # of depth in whole numbers: units a metre
    sky_depth = np.inf  # what stands for the sky, where it is stored as depth
    z_far: float | None = None  # metres; depth from there on is not used
    sought = ""  # what a data set must have, in words
    image_folder = "images"  # within a sequence
    fewest = 0  # sequences with fewer usable frames do not count
    empty: frozenset[Path] = frozenset()  # sequences of which every frame was skipped
    _counts: dict[int, int] | None = None  # of the usable frames, by row of the index

    def __init__(self, root: str | Path, name: str, keep: Callable[[Path], bool] = bool):
        self.root = storage.open_root(root)
        self.found = listed(self.root, name, self.find)
        self.parsed: tuple[int, list] = (-1, [])  # the last sequence and its frames
        fields = [self.found.outer_fields(row) for row in range(len(self.found))]
        folders = [self.root / name for name, _ in fields]
        rows = [row for row, folder in enumerate(folders) if keep(folder)]
        summaries = [json.loads(fields[row][1]) for row in rows]
        counts = [every - missing for missing, every, _ in summaries]
        self._counts = dict(zip(rows, counts, strict=True))
        self.rows = [row for row, n in self._counts.items() if n >= self.fewest]
        self.sequences = [folders[row] for row in self.rows]
        faulty = [row for row, summary in zip(rows, summaries, strict=True) if summary[0]]
        self.empty = frozenset(folders[row] for row in faulty if self._counts[row] == 0)
        self.left_out = ""  # in words, how much of the data set cannot be used
        missing = sum(count for count, _, _ in summaries)
        short = len(rows) - len(self.rows) or len(self.empty)
        if missing or short:
            frames = f"{missing} of {missing + sum(counts)} frames"
            what = f"{frames} and {plural(short, 'whole sequence')}" if short else frames
            first = next((reason for *_, reason in summaries if reason), "it has no frames")
            self.left_out = f"{self.root}: skipped {what} (first: {first})"
            if is_io_error(summaries):  # in an index of 0.22 or earlier
                self.left_out += "; the disk failed during indexing: run pi3/tools/data.py index"

    def look_into(self, folders: list[Path], *parts: str) -> Listing:
        """A line for each sequence; and what to watch: folders above, and these parts of each."""
        folders = distinct_folders(self.root, folders)
        if not folders:
            raise FileNotFoundError(f"{self.root}: no {self.sought} found")
        watched = [self.root, *(folder.parent for folder in folders if folder != self.root)]
        lines = []
        inner = InScenes()
        for folder in progress_bar(folders, f"{self.root}: frames", unit="sequence", delay=1):
            watch.note(f"listing {self.root}: {len(lines)} of {len(folders)} sequences")
            usable, faults = self.frames_in(folder)
            lines.append(line_of(self.root, folder, usable, faults))
            # An empty one is about to be unpacked or repaired
            (inner if usable else watched).extend(folder / part for part in parts)
        return lines, [*dict.fromkeys(watched), inner]

    def __len__(self) -> int:
        return len(self.sequences)

    def keep(self, items: list[int]) -> None:
        """Leave out all sequences but these."""
        self.rows = [self.rows[item] for item in items]
        self.sequences = [self.sequences[item] for item in items]
        self.parsed = (-1, [])

    def usable(self, item: int) -> list:
        """The usable frames of a sequence, as `frames_in` gives them."""
        parsed = self.parsed
        if parsed[0] != item:  # it takes long for 30,000 frames, and a sample asks for each view
            parsed = self.parsed = (item, json.loads(self.found[self.rows[item]].split("\t")[1]))
        return parsed[1]

    def indexed_lengths(self) -> list[int] | None:
        """The number of frames of each sequence, without parsing them; None without an index."""
        if self._counts is None or len(self.rows) != len(self):
            return None
        return [self._counts.get(row, 0) for row in self.rows]

    def numbers(self, item: int) -> list[int]:
        """The frames of a sequence that can be used, in order."""
        return self.usable(item)

    def frame_files(self, item: int) -> list[list[str]]:
        """For each frame of a sequence, the path of its image, then those of any known labels."""
        folder = self.sequences[item] / self.image_folder
        return [[f"{folder}/{name}"] for name in storage.list_files(folder)]

    def name(self, item: int) -> str:
        """What a sequence is called in messages and pictures."""
        folder = self.sequences[item]
        return folder.name if folder == self.root else folder.relative_to(self.root).as_posix()

    def depth(self, stored: np.ndarray) -> np.ndarray:
        """Stored depth in metres, float32, 0 where there is none or it is too far."""
        depth = in_metres(stored, self.depth_scale)
        if self.z_far:
            depth[depth >= self.z_far] = 0
        return depth

    def read(self, item: int, number: int) -> Frame:
        """A frame whose parts fit together, or a ValueError."""
        frame = self.frame(item, number)
        where = f"{self.root}, sequence {self.name(item)}, frame {number}"
        if frame.image.shape[:2] != frame.depth.shape:
            sizes = f"image {frame.image.shape[:2]} and depth {frame.depth.shape}"
            raise ValueError(f"{where}: {sizes} differ in size")
        if not np.isfinite(frame.pose).all():
            raise ValueError(f"{where}: the pose is not finite")
        return frame


def line_of(root: Path, folder: Path, usable: list, faults: Sequence[str] = ()) -> str:
    """A line of `index.listed`: a sequence, its usable frames, what is wrong with others."""
    summary = [len(faults), len(usable) + len(faults), "".join(faults[:1])]
    name = folder.relative_to(root).as_posix()
    return f"{name}\t{json.dumps(usable)}\t{json.dumps(summary)}"


def unsqueezed(size: Sequence[int], image_size: Sequence[int]) -> tuple[int, int]:
    """The (width, height) to which an image is resized to match a depth map of `size`.

    That is `size`, unless the aspect ratios differ by over 2 %. One side then shrinks, so that the
    image keeps its ratio, and the caller resamples the depth: DL3DV has 4:3 depth for 16:9 images.
    """
    least, most = sorted([size[0] / image_size[0], size[1] / image_size[1]])
    if most <= 1.02 * least:
        return size[0], size[1]
    return max(1, round(least * image_size[0])), max(1, round(least * image_size[1]))


def is_squeezed(K: np.ndarray) -> bool:
    """Whether the pixels of a camera (3, 3) are not square."""
    return abs(abs(K[0, 0] / K[1, 1]) - 1) > 0.02


def is_metric(folder: Path) -> bool:
    """Whether lengths are in metres. tools/data.py notes where it had photographs alone."""
    note = folder / "scene.json"
    # That there is no note is not cached: its disk may be missing only for a moment
    return _says_metric(note) if storage.is_file(note) else True


@partial(until_changed, size=None)  # a request for each sequence, where it is far away
def _says_metric(note: Path) -> bool:
    return storage.read_json(note).get("metric", True)


# ------------------------------------------------------------------------------ plain folders
# Frames:      color/NAME.* and depth/NAME.*, or NAME.rgb.* and NAME.depth.* in one folder
# Intrinsics:  intrinsics.txt or camera.json for all frames, or intrinsics/NAME.txt per frame
# The folders may have other names, see COLOUR and DEPTH.

# Accepted folder names, with the standard one first
COLOUR = ("color", "colour", "colors", "rgb", "rgbs", "images", "image", "imgs", "img", "frames")
DEPTH = ("depth", "depths", "depth_maps", "depthmaps", "depth_images", "aligned_depth")


def part_of(folder: Path, names: tuple[str, ...]) -> Path | None:
    """Returns the subfolder of `folder` that has one of `names` (case-insensitive), or None.

    `names[0]` wins if it exists. If it does not and several other names match, raises ValueError.
    """
    if storage.is_dir(folder / names[0]):
        return folder / names[0]
    found = [name for name in storage.list_folders(folder) if name.lower() in names]
    if len(found) > 1:
        remedy = f"rename the one to use to {names[0]}/"
        raise ValueError(f"{folder}: it has both {found[0]}/ and {found[1]}/: {remedy}")
    return folder / found[0] if found else None


def list_pairs(folder: Path) -> list[tuple[Path, Path | None]]:
    """Returns (image, depth map) paths for each image in `folder`; None for a missing depth map."""
    colour = part_of(folder, COLOUR)
    if colour:
        images = list_photographs(colour)
        depths = list(list_depths(part_of(folder, DEPTH) or folder / "depth").values())
    else:
        words = lambda path: MAP_NAME.findall(path.stem.lower())
        depths = [path for path in list_frames(folder, DEPTHS) if words(path) == ["depth"]]
        images = [path for path in list_frames(folder) if depths and not words(path)]
    return list(zip(images, pair_with(images, depths), strict=True))


def camera_of(
    folder: Path,
    name: str,
    file: Path | None = None,
    half_pixel: bool = False,
    image: Path | None = None,
    camera_name: str | None = None,
) -> Camera:
    """Reads the camera of the frame `name`.

    Uses the first file that exists: intrinsics/NAME.txt, `file`, camera.json, intrinsics.txt.
    half_pixel: the file puts the first pixel's centre at (0.5, 0.5) instead of (0, 0).
    image, camera_name: select one of the cameras of a rig.
    """
    own = folder / "intrinsics" / f"{name}.txt"
    places = [own, *([file] if file else []), folder / "camera.json", folder / "intrinsics.txt"]
    path, *others = [path for path in places if storage.is_file(path)] or places[-1:]
    if others:
        kind = path.parent if path == own else path
        tell_once(f"{folder}: reading cameras from {kind}, not from {others[0].name}")
    camera = read_camera(path, image, camera_name)
    camera.K[:2, 2] -= 0.5 if half_pixel else 0
    return camera


def read_frame(
    image: Path, depth: Path | None, camera: Camera
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the undistorted image, the depth map in its stored size and units, and K (3, 3).

    K is in the image's pixels. If `depth` is None, the depth map is all 0 (unknown).
    """
    if depth is None:
        photo, K = read_view(image, camera, (2 * camera.K[1, 2], 2 * camera.K[0, 2]))
        return photo, np.zeros(photo.shape[:2], np.float32), K
    stored = map_matrix(depth) if depth.suffix == ".npy" else read_depth(depth)
    photo, K = read_view(image, camera, stored.shape)
    alpha = read_alpha(image, oriented=False)
    if alpha is not None and alpha.any() and alpha.shape == photo.shape[:2]:
        tell_once(f"{image.parent}: the images have alpha; depth is ignored at transparent pixels")
        opaque = fit_depth(alpha, stored.shape) > 127
        note_left_out("where the images are transparent", is_known(stored), opaque)
        stored = np.where(opaque, stored, stored.dtype.type(0))
    small = scale_camera(K, photo.shape[1::-1], stored.shape[::-1])
    return photo, undistort(stored, small, camera.distortion), K


def without_skew(
    photo: np.ndarray, depth: np.ndarray, K: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Resamples an image and its depth map (of any size) to a camera without skew.

    The networks do not model skew. Returns (image, depth, K (3, 3)). Removing the skew shifts the
    rows sideways. If all shifts are below half a pixel, only K is changed.
    """
    upright = K.copy()
    upright[0, 1] = 0
    rows = max(abs(K[1, 2]), abs(len(photo) - K[1, 2]))
    if abs(K[0, 1]) * rows / K[1, 1] < 0.5:
        return photo, depth, upright
    small = [scale_camera(it, photo.shape[1::-1], depth.shape[::-1]) for it in (K, upright)]
    lens = np.zeros(4)
    return _remap(photo, K, lens, upright), _remap(depth, small[0], lens, small[1]), upright


def read_view(
    path: Path, camera: Camera, shape: tuple[int, ...] = ()
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the undistorted image (H, W, 3) and its intrinsics K (3, 3).

    The image may be larger or smaller than the camera's calibrated size. Its EXIF rotation is
    applied only if that is needed to match the camera's aspect ratio.
    shape: the shape of the depth map, used if the camera has no size.
    """
    size = camera.size or shape[1::-1]
    photo = read_image(path, oriented=False)
    if not has_aspect(photo, size):
        turned = read_image(path)
        if has_aspect(turned, size):
            photo = turned
        elif camera.size:
            sizes = f"{photo.shape[1]}x{photo.shape[0]}, but its camera is for {size[0]}x{size[1]}"
            remedy = "use the images from which the cameras were estimated"
            raise ValueError(f"{path}: {sizes}: {remedy}")
    K = scale_camera(camera.K, size, photo.shape[1::-1]) if camera.size else camera.K
    return undistort(photo, K, camera.distortion), K


def undistort(picture: np.ndarray, K: np.ndarray, distortion: np.ndarray) -> np.ndarray:
    """Undistorts an image or depth map (H, W, ...). K (3, 3) must match its resolution."""
    return _remap(picture, K, distortion, K) if distortion.any() else picture


def _remap(
    picture: np.ndarray, K: np.ndarray, distortion: np.ndarray, new_K: np.ndarray
) -> np.ndarray:
    """Resamples an image or depth map from (`K`, `distortion`) to the pinhole camera `new_K`."""
    size = picture.shape[1::-1]
    x, y = cv2.initUndistortRectifyMap(K, distortion, np.eye(3), new_K, size, cv2.CV_32FC1)
    if K[0, 1]:  # add the skew of `K`, which initUndistortRectifyMap ignores
        x += np.float32(K[0, 1] / K[1, 1]) * (y - np.float32(K[1, 2]))
    if picture.ndim > 2:
        return cv2.remap(picture, x, y, cv2.INTER_LINEAR)
    if is_counting():
        places = np.stack([x, y], -1).round().astype(np.int32)
        outline = np.concatenate([places[0], places[:, -1], places[-1, ::-1], places[::-1, 0]])
        shown = cv2.fillPoly(np.zeros(picture.shape, np.uint8), [outline], (1,)) > 0
        note_left_out("outside the undistorted images", is_known(picture), shown)
    return cv2.remap(picture, x, y, cv2.INTER_NEAREST)
