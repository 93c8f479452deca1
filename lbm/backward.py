"""The frames of a video file in reverse order and in bounded memory, for `infer.py --backward`."""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from zlib import crc32

import cv2
import numpy as np

from common.images import read_video
from common.memory import free_memory

_PART_BYTES = 2**28  # of decoded frames that are in memory at a time, at most


def _read_backwards(path: Path, count: int, size: tuple[int, int]) -> Iterator[np.ndarray]:
    """The first `count` frames (H, W, 3) uint8 RGB of a video of this size, the last one first.

    Videos decode forwards only, so they are read in parts. Seeking can miss by a few frames, as
    with a variable frame rate: a part with the wrong checksums is decoded from the video's start.
    """
    checksums = [crc32(frame.data) for frame in islice(read_video(path), count)]
    budget = min(_PART_BYTES, free_memory() / 4)
    length = max(1, int(budget / (3 * size[0] * size[1])))
    for stop in range(count, 0, -length):
        start = max(0, stop - length)
        part = list(islice(_seek(path, start), stop - start))
        if [crc32(frame.data) for frame in part] != checksums[start:stop]:
            part.clear()
            part.extend(islice(read_video(path), start, stop))
        while part:
            yield part.pop()


def _seek(path: Path, start: int) -> Iterator[np.ndarray]:
    """The frames of a video from about the frame `start` on."""
    video = cv2.VideoCapture(str(path))
    video.set(cv2.CAP_PROP_POS_FRAMES, start)
    found, frame = video.read()
    while found:
        yield cv2.cvtColor(frame, cv2.COLOR_BGR2RGB)
        found, frame = video.read()
