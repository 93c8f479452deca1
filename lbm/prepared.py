"""The copies that `tools/data.py prepare` writes: when they are read, and their source images.

Beside its originals, a copy is read only while those are as NAME/.prepared.json lists them:
{path in the sequence: [size, modification time, checksum]}. An original may be deleted.
"""

import os
from collections.abc import Callable, Sequence
from itertools import count, takewhile
from pathlib import Path

from common.files import storage
from common.files.disk import checksum
from common.files.frames import list_frames
from common.files.packed import packed_at
from common.overlap import Image, load_ids

ARRAYS = ("frames.npy", "frames.jpg.npz")  # the prepared frames: lossless, and as JPEGs
MADE_FROM = ".prepared.json"


def original_tracks(folder: Path) -> list[Path]:
    """NAME.npy, unless it has been deleted."""
    return list(filter(storage.is_file, [folder / f"{folder.name}.npy"]))


def original_frames(folder: Path) -> list[Path]:
    return list_frames(folder / "frames", (".png",))


def state_of(folder: Path) -> dict[str, list[int]]:
    """What `MADE_FROM` holds for copies of a sequence as it is now."""
    state = {}
    for path in original_tracks(folder) + original_frames(folder):
        status = os.stat(path)
        state[_key(folder, path)] = [status.st_size, status.st_mtime_ns, checksum(path)]
    return state


def is_current(folder: Path, originals: Sequence[Path]) -> bool:
    """Whether the copies in a sequence's folder were made from these files, as they are now."""
    if not originals:
        return True
    if not storage.is_file(folder / MADE_FROM):
        return False
    if packed_at(folder)[0]:  # `pack` refuses outdated copies
        return True
    state = storage.read_json(folder / MADE_FROM)
    return all(_is_unchanged(path, state.get(_key(folder, path))) for path in originals)


def may_be_written_by_hand(copy: Path) -> bool:
    """Whether NAME.npz is not known to be a copy, and no older than the NAME.npy beside it."""
    if storage.is_file(copy.parent / MADE_FROM):
        return False
    if packed_at(copy.parent)[0]:  # which has no times
        return True
    return copy.stat().st_mtime_ns >= copy.with_suffix(".npy").stat().st_mtime_ns


def _key(folder: Path, path: Path) -> str:
    return "/".join(path.parts[len(folder.parts) :])


def _is_unchanged(path: Path, recorded: list[int] | None) -> bool:
    status = os.stat(path)
    if not recorded or status.st_size != recorded[0]:
        return False
    return status.st_mtime_ns == recorded[1] or checksum(path) == recorded[2]  # as after cp


def frame_lister(root: Path) -> Callable[[str], Sequence[Image | None]]:
    """Returns a function from a clip's name to its frames: their paths, or the IDs that `prepare`
    has stored for them.

    Earlier versions of `prepare` stored only the first frame's ID, or none. The latter gives [None]
    if the original frames are gone.
    """
    stored_id = load_ids(root)
    is_packed = bool(packed_at(root)[0])  # its frames may be remote, and cannot change

    def frames_of(name: str) -> Sequence[Image | None]:
        first = stored_id(name)
        prefers_ids = is_packed and first and storage.is_file(root / name / MADE_FROM)
        if not prefers_ids and (originals := original_frames(root / name)):
            return originals
        later = (stored_id(f"{name}/{t}") for t in count(1))
        return [first, *takewhile(bool, later)]

    return frames_of
