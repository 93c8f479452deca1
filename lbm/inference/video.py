"""The input of infer.py: a video file or a folder of frames, read forwards or backwards."""

from collections.abc import Iterator
from functools import cached_property
from itertools import islice
from pathlib import Path
from zlib import crc32

import numpy as np

from common.errors import is_io_error
from common.files.frames import list_photographs
from common.files.images import IMAGES, read_visible
from common.files.video import VideoReader

_PART_BYTES = 2**28  # of the decoded frames that are held at once while reading backwards


class Video:
    """Iterates over the frames (H, W, 3) uint8 RGB of a video file or a folder of images.

    An unreadable image is replaced by the previous one.
    but: a file to leave out when listing the folder.
    """

    def __init__(self, path: Path, limit: int | None = None, but: Path | None = None) -> None:
        self.path = path
        self.limit = limit
        self.fps = 25.0  # frames per second
        self.names: list[str] | None = None  # image file names, if `path` is a folder
        self.reader: VideoReader | None = None  # set if `path` is a video file
        self.times: list[float] = []  # timestamps in seconds of the video frames read so far
        self.damaged: dict[str, str] = {}  # {name of an unreadable image: error message}
        if path.is_dir():
            self.names = [file.name for file in list_photographs(path) if file != but][:limit]
            if not self.names:
                raise ValueError(f"{path}: no images found ({', '.join(IMAGES)})")
        elif path.is_file():
            self.reader = VideoReader(path)
            self.fps = self.reader.fps
        else:
            raise FileNotFoundError(f"{path}: no such video file or folder of frames")
        # Both are (height, width). The display size differs if the pixels are not square
        self.size = self.reader.size if self.reader else next(iter(self)).shape[:2]
        self.display_size = self.reader.display_size if self.reader else self.size

    def __iter__(self) -> Iterator[np.ndarray]:
        if self.reader:
            for number, time, image in islice(self.reader.frames(), self.limit):
                if number == len(self.times):
                    self.times.append(time)
                yield image
            return
        last = None
        for name in self.names or ():
            try:
                frame, _ = read_visible(self.path / name)
            except (OSError, ValueError) as error:
                if last is None or is_io_error(error):  # a failing disk is no damaged frame
                    raise
                self.damaged[name] = str(error)
                frame = last
            if last is not None and frame.shape != last.shape:
                size = f"{last.shape[1]}x{last.shape[0]}"
                raise ValueError(f"{self.path / name}: earlier frames have another size, {size}")
            yield (last := frame)

    @cached_property
    def length(self) -> int:
        """The number of frames, counted without decoding. It is too high for a damaged video."""
        count = self.reader.count() if self.reader else len(self.names or ())
        return min(count, self.limit or count)

    def files(self) -> list[Path]:
        return [self.path / name for name in self.names] if self.names else [self.path]

    def has_frame(self, number: int) -> bool:
        """Returns whether frame `number` exists. Decodes up to it if the length is unknown."""
        if self.reader is None:
            return number < len(self.names or ())
        if self.limit is not None and number >= self.limit:
            return False
        if self.reader.length is not None:
            return number < self.reader.length
        return next(self.reader.frames([number]), None) is not None

    def backwards(self, count: int) -> Iterator[np.ndarray]:
        """Yields the first `count` frames, the last one first. They must have been read before."""
        if self.reader:
            yield from _read_backwards(self.reader, count)
            return
        names = self.names or []
        for number in reversed(range(count)):
            while names[number] in self.damaged:
                number -= 1
            yield read_visible(self.path / names[number])[0]


def _read_backwards(video: VideoReader, count: int) -> Iterator[np.ndarray]:
    """Videos only decode forwards, so they are read in parts. Seeking can be inexact, e.g. with
    wrong timestamps. A part whose checksums do not match is decoded again from the video's start.
    """
    times, checksums = [], []
    for frame in islice(video.frames(), count):
        times.append(frame.time)
        checksums.append(crc32(frame.image.data))
    length = max(1, _PART_BYTES // (3 * video.size[0] * video.size[1]))
    for stop in range(count, 0, -length):
        start = max(0, stop - length)
        part = list(islice(video.seek(times[start]), stop - start))
        if [crc32(image.data) for image in part] != checksums[start:stop]:
            part.clear()
            frames = islice(video.frames(range(start, stop)), stop - start)
            part.extend(frame.image for frame in frames)
        while part:
            yield part.pop()
