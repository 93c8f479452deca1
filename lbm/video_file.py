"""The TAP-Vid file of `tools/data.py convert`, which is written and read one video at a time.

`pickle.load` returns the usual dict of videos, with frames as arrays. In the file, each name and
each video is a separate pickle without the final STOP, so that it can be located and read alone:

    HEADER   name video SETITEM   name video SETITEM   ...   STOP

Videos written by version 0.13 or later also have a note: a JSON string with the shape and the image
IDs of the frames, which the unpickler pops right after reading it. The note allows reading frames
one at a time, and comparing them with the frames of training clips.
"""

import io
import json
import math
import pickle
import pickletools
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from common.files.disk import blame, write_whole
from common.files.storage import read_patiently

_PROTOCOL = pickle.PROTO + b"\4"
_HEADER = _PROTOCOL + pickle.EMPTY_DICT
_LENGTH_BYTES = {pickle.BINBYTES: 4, pickle.BINBYTES8: 8, pickle.BYTEARRAY8: 8}
_BLOCK = 2**20
_AFTER_FRAMES = pickle.TUPLE + pickle.BUILD + pickle.SETITEM


class Entry(NamedTuple):
    """The byte offsets of a video in the file, and its JSON metadata (the "note"), if any."""

    start: int  # offset of the name
    value: int  # offset of the video itself
    end: int  # offset just past its SETITEM
    shape: tuple[int, ...] = ()  # shape of the frame array; empty if the video has no note
    image_ids: tuple[tuple[int, int], ...] = ()  # the ID each frame would have in a training clip


def is_indexed(path: Path) -> bool:
    """Whether a file has this layout, and is not an ordinary pickle."""
    with open(path, "rb") as file:
        return file.read(len(_HEADER) + len(_PROTOCOL)) in (
            _HEADER + _PROTOCOL,
            _HEADER + pickle.STOP,
        )


def index(path: Path, file: BinaryIO) -> dict[str, Entry] | None:
    """Returns {video name: entry} without reading any frames, or None for an ordinary pickle."""
    file.seek(0)
    if file.read(len(_HEADER) + len(_PROTOCOL)) != _HEADER + _PROTOCOL:
        return None
    file.seek(len(_HEADER))
    entries = {}
    starts = []
    shape = image_ids = ()
    name = previous = ""
    with blame(path, "not a readable pickle"):
        for code, argument, position in _opcodes(file):
            if code in ("PROTO", "STOP") and len(starts) == 2:
                entries[name] = Entry(starts[0], starts[1], position, shape, image_ids)
                starts = []
                shape = image_ids = ()
            if code == "PROTO":
                starts.append(position)
                name = previous
            elif code == "POP":
                sizes, pairs = json.loads(previous)
                shape = tuple(sizes)
                image_ids = tuple((size, checksum) for size, checksum in pairs)
            elif isinstance(argument, str):
                previous = argument
    return entries


def _opcodes(file: BinaryIO) -> Iterator[tuple[str, Any, int]]:
    """Yields (name, argument, position) like `pickletools.genops`, but skips long byte strings."""
    name = ""
    while name != "STOP":
        position = file.tell()
        if size := _LENGTH_BYTES.get(file.read(1)):
            file.seek(int.from_bytes(file.read(size), "little"), io.SEEK_CUR)
            continue
        file.seek(position)
        code, argument, _ = next(pickletools.genops(file))
        name = code.name
        yield name, argument, position


def open_entry(file: BinaryIO, entry: Entry) -> BinaryIO:
    """Returns one video as a complete pickle stream.

    If `entry` has a frame shape, the frames are left out: read them with `StoredFrames`.
    """
    end = entry.end - len(pickle.SETITEM)
    if not entry.shape:
        file.seek(entry.value)
        return io.BufferedReader(_UntilStop(file, end))
    labels = _first_pixel(file, entry) + math.prod(entry.shape) + len(_AFTER_FRAMES)
    file.seek(labels)
    return io.BytesIO(_HEADER + file.read(end - labels) + pickle.STOP)


def _first_pixel(file: BinaryIO, entry: Entry) -> int:
    """Returns the file offset of a video's pixel data, which is its first long byte string."""
    file.seek(entry.value)
    while file.read(1) != pickle.BINBYTES8:
        file.seek(-1, io.SEEK_CUR)
        next(pickletools.genops(file))
    return file.tell() + _LENGTH_BYTES[pickle.BINBYTES8]


class StoredFrames:
    """Reads a video's frames (T, H, W, 3) from the open file one at a time. Needs `entry.shape`."""

    def __init__(self, path: Path, file: BinaryIO, entry: Entry) -> None:
        self.path = path
        self.file = file
        self.shape = entry.shape
        self.start = _first_pixel(file, entry)

    def __len__(self) -> int:
        return self.shape[0]

    def __iter__(self) -> Iterator[np.ndarray]:
        return (read_patiently(self.path, self._read, number) for number in range(len(self)))

    def _read(self, number: int) -> np.ndarray:
        size = math.prod(self.shape[1:])
        self.file.seek(self.start + number * size)
        return np.frombuffer(self.file.read(size), np.uint8).reshape(self.shape[1:])


class _UntilStop(io.RawIOBase):
    """A stream of the bytes of `file` up to the offset `end`, followed by pickle's STOP opcode."""

    def __init__(self, file: BinaryIO, end: int) -> None:
        self.file = file
        self.end = end
        self.rest = io.BytesIO(pickle.STOP)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = min(len(buffer), self.end - self.file.tell(), _BLOCK)
        content = self.file.read(count) or self.rest.read()
        buffer[: len(content)] = content
        return len(content)


def write(path: Path, parts: Iterable[bytes | memoryview]) -> None:
    """Atomically writes a TAP-Vid file.

    parts: the videos' pickle bytes, from `encoded` for new videos and `copied` for existing ones.
    """
    write_whole(path, chain([_HEADER], parts, [pickle.STOP]))


def copied(file: BinaryIO, entry: Entry) -> Iterator[bytes]:
    """Yields the stored bytes of one video, in small blocks."""
    for position in range(entry.start, entry.end, _BLOCK):
        file.seek(position)
        yield file.read(min(_BLOCK, entry.end - position))


def encoded(
    name: str,
    shape: tuple[int, ...],
    frames: Iterable[np.ndarray],
    labels: Mapping[str, Any],
    image_ids: Iterable[tuple[int, int]],
) -> Iterator[bytes]:
    """Yields the pickle bytes of a (T, H, W, 3) uint8 video, keeping only one frame in memory.

    The frames are written with the opcodes of a pickled NumPy array.
    labels: the entries of the video's dict other than `video`.
    image_ids: iterated only after `frames` is exhausted.
    """
    create, arguments, (version, _, dtype, is_fortran, _) = np.empty(0, np.uint8).__reduce__()
    yield _PROTOCOL + _pushed(name)
    yield _HEADER + _pushed("video")
    yield _pushed(create) + _pushed(arguments) + pickle.REDUCE
    yield pickle.MARK + b"".join(map(_pushed, (version, shape, dtype, is_fortran)))
    yield pickle.BINBYTES8 + math.prod(shape).to_bytes(8, "little")
    for frame in frames:
        if frame.shape != shape[1:]:
            raise ValueError(f"{name}: its images changed during the conversion: run it again")
        yield frame.tobytes()
    yield _AFTER_FRAMES
    for key, value in labels.items():
        yield _pushed(key) + _pushed(value) + pickle.SETITEM
    yield _pushed(json.dumps([shape, list(image_ids)])) + pickle.POP
    yield pickle.SETITEM


def pickled(videos: Iterable[tuple[str, dict]]) -> Iterator[bytes | memoryview]:
    """Yields the pickle opcodes that add each (name, video) to the dictionary being written."""
    for name, video in videos:
        yield _without_stop(name, 4)
        yield _without_stop(video, 4)
        yield pickle.SETITEM


def _pushed(value: Any) -> bytes:
    """The opcodes that put a value on the unpickler's stack. Protocol 3 adds no framing."""
    return bytes(_without_stop(value, 3)[len(_PROTOCOL) :])


def _without_stop(value: Any, protocol: int) -> memoryview:
    file = io.BytesIO()
    pickler = pickle.Pickler(file, protocol)
    pickler.fast = True  # no memo, whose indices would clash with those of other values
    pickler.dump(value)
    return file.getbuffer()[: -len(pickle.STOP)]
