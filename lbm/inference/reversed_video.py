"""The frames of a video file in reverse order and in bounded memory, for `infer.py --backward`."""

from collections.abc import Iterator
from itertools import islice
from zlib import crc32

import numpy as np

from common.files.video import VideoReader
from common.memory import free_memory

_PART_BYTES = 2**28  # maximum size of the decoded frames held in memory at once


def read_backwards(video: VideoReader, count: int) -> Iterator[np.ndarray]:
    """Yields the first `count` frames (H, W, 3) uint8 RGB of `video` in reverse order.

    Videos only decode forwards, so they are read in chunks. Seeking can be inexact, e.g. with wrong
    timestamps. A chunk whose checksums do not match is decoded again from the start of the video.
    """
    times, checksums = [], []
    for frame in islice(video.frames(), count):
        times.append(frame.time)
        checksums.append(crc32(frame.image.data))
    budget = min(_PART_BYTES, free_memory() / 4)
    length = max(1, int(budget / (3 * video.size[0] * video.size[1])))
    for stop in range(count, 0, -length):
        start = max(0, stop - length)
        part = list(islice(video.seek(times[start]), stop - start))
        if [crc32(image.data) for image in part] != checksums[start:stop]:
            part.clear()
            frames = islice(video.frames(range(start, stop)), stop - start)
            part.extend(frame.image for frame in frames)
        while part:
            yield part.pop()
