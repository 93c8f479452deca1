"""The TAP-Vid file of `tools/data.py convert`, which is written and read one video at a time.

`pickle.load` returns the usual dict of videos, with arrays as frames. In the file, each name and
each video is a pickle of its own without the final STOP, so it can be found and read alone:

    HEADER   name video SETITEM   name video SETITEM   ...   STOP

Frames are stored as `numpy.stack([PIL.Image.open(io.BytesIO(png)), ...])`. Before version 0.13 they
were raw arrays; a file can hold both kinds.
"""

import io
import json
import pickle
import pickletools
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from common.files.disk import blame, write_whole
from common.files.fingerprints import image_id_of

_PROTOCOL = pickle.PROTO + b"\4"
_HEADER = _PROTOCOL + pickle.EMPTY_DICT
_LENGTH_BYTES = {pickle.BINBYTES: 4, pickle.BINBYTES8: 8, pickle.BYTEARRAY8: 8}
_BLOCK = 2**20


class Entry(NamedTuple):
    """Where a video is in the file, in bytes."""

    start: int  # of its name
    value: int  # the start of the video itself
    end: int  # behind its SETITEM
    image_ids: list[tuple[int, int]]  # of its frames as files of clips; empty for raw frames


def index(path: Path, file: BinaryIO) -> dict[str, Entry] | None:
    """The videos of a file by name, without reading frames. None if it is an ordinary pickle."""
    file.seek(0)
    if file.read(len(_HEADER) + len(_PROTOCOL)) != _HEADER + _PROTOCOL:
        return None
    file.seek(len(_HEADER))
    entries = {}
    starts, image_ids = [], []
    name = previous = ""
    with blame(path, "not a readable pickle"):
        for code, argument, position in _opcodes(file):
            if code in ("PROTO", "STOP") and len(starts) == 2:
                entries[name] = Entry(starts[0], starts[1], position, image_ids)
                starts, image_ids = [], []
            if code == "PROTO":
                starts.append(position)
                name = previous
            elif code == "POP":
                image_ids = [(size, checksum) for size, checksum in json.loads(previous)]
            elif isinstance(argument, str):
                previous = argument
    return entries


def _opcodes(file: BinaryIO) -> Iterator[tuple[str, Any, int]]:
    """(name, argument, position) as in `pickletools.genops`, skipping long byte strings unread."""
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
    """One video of a file, as a complete pickle."""
    file.seek(entry.value)
    return io.BufferedReader(_UntilStop(file, entry.end - len(pickle.SETITEM)))


class _UntilStop(io.RawIOBase):
    """The bytes of a file up to `end`, followed by STOP."""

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
    """Replace a file atomically. parts: from `encoded` for new videos, from `copied` for others."""
    write_whole(path, chain([_HEADER], parts, [pickle.STOP]))


def copied(file: BinaryIO, entry: Entry) -> Iterator[bytes]:
    """A video as it is stored in a file, in small blocks."""
    for position in range(entry.start, entry.end, _BLOCK):
        file.seek(position)
        yield file.read(min(_BLOCK, entry.end - position))


def encoded(name: str, pngs: Iterable[bytes], labels: Mapping[str, Any]) -> Iterator[bytes]:
    """A video, with one frame at a time in memory. labels: its entries besides `video`."""
    yield _PROTOCOL + _pushed(name)
    yield _HEADER + _pushed("video")
    yield pickle.GLOBAL + b"numpy\nstack\n" + pickle.MARK
    call = pickle.TUPLE1 + pickle.REDUCE
    image_ids = []
    for png in pngs:
        image_ids.append(image_id_of(png))
        yield pickle.GLOBAL + b"PIL.Image\nopen\n" + pickle.GLOBAL + b"io\nBytesIO\n"
        yield pickle.BINBYTES + len(png).to_bytes(4, "little") + png + call + call
    yield pickle.LIST + call + pickle.SETITEM
    for key, value in labels.items():
        yield _pushed(key) + _pushed(value) + pickle.SETITEM
    yield _pushed(json.dumps(image_ids)) + pickle.POP  # only `index` reads these
    yield pickle.SETITEM


def pickled(videos: Iterable[tuple[str, dict]]) -> Iterator[bytes | memoryview]:
    """Videos that are in memory already, stored as they are."""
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
