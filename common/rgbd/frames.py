"""Sequences of images with depth and cameras: what all layouts share."""

import json
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from .. import watch
from ..bars import progress_bar
from ..errors import is_io_error, plural
from ..files import storage
from ..files.depth import in_metres
from ..files.index import InScenes, Listing, listed
from ..files.storage import distinct_folders, until_changed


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

    depth_scale: float | None = None  # units a metre, see `in_metres`
    sky_depth = np.inf  # what stands for the sky, where it is stored as depth
    z_far: float | None = None  # metres; depth from there on is not used
    sought = ""  # what a data set must have, in words
    remedy = ""  # for a data set without that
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
            raise FileNotFoundError(f"{self.root}: no {self.sought} found{self.remedy}")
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
