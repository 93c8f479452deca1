"""The frames of a video file in reverse order and in bounded memory, for `infer.py --backward`."""

from collections.abc import Iterator
from itertools import islice
from zlib import crc32

import numpy as np

from common.files.video import VideoReader
from common.runtime.memory import free_memory

_PART_BYTES = 2**28  # of decoded frames that are in memory at a time, at most


def read_backwards(video: VideoReader, count: int) -> Iterator[np.ndarray]:
    """The first `count` frames (H, W, 3) uint8 RGB of a video, the last one first.

    Videos decode forwards only, so they are read in parts. Seeking can miss, as in a file with
    wrong timestamps: a part with the wrong checksums is decoded from the video's start.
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
