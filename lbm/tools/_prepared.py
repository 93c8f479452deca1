"""The copies of a sequence that `data.py prepare` writes, and whether they are up to date."""

import hashlib
import os
from functools import partial
from pathlib import Path

import numpy as np

from common.files import storage
from common.files.outputs import Item, Outputs
from common.files.packed import packed_at

from ..readers import load_npy, read_npz

ARRAYS = ("frames.npy", "frames.jpg.npz")  # lossless, and as JPEGs


def open_outputs(root: Path, out: Path, names: list[str], overwrite: bool) -> Outputs:
    inputs = (path for name in names for path in originals(root / name, _is_same(root, out)))
    return Outputs(out, "prepare", inputs, overwrite)


def originals(folder: Path, in_place: bool) -> list[Path]:
    """What a sequence is prepared from. In place, a copy counts only if its original is gone."""
    tracks = [folder / f"{folder.name}.npy", folder / f"{folder.name}.npz"]
    frames = [folder / "frames", *(folder / name for name in ARRAYS)]
    if in_place and tracks[0].exists():
        tracks = tracks[:1]
    if in_place and frames[0].exists():
        frames = frames[:1]
    return [path for path in tracks + frames if path.exists()]


def item_of(root: Path, out: Path, name: str, quality: int) -> Item:
    """The copies of a sequence. Its job changes with the originals and the quality."""
    sources = originals(root / name, _is_same(root, out))
    wanted = (f"{name}.npz", ARRAYS[bool(quality)])
    files = [f"{name}/{file}" for file in wanted if not _is_among(out / name / file, sources)]
    packed, _ = packed_at(root / name)
    versions = packed.version if packed else [_version(path) for path in sources]
    job = hashlib.sha256(repr((quality, versions)).encode()).hexdigest()
    earlier = partial(unrecorded, root / name, out / name)
    return Item(name, files, (), earlier, root / name, job)


def unrecorded(source: Path, target: Path) -> list[str]:
    """The copies of an earlier `prepare`, unless their tracks have been edited since."""
    original, copy = source / f"{source.name}.npy", target / f"{target.name}.npz"
    tracks = read_npz(copy)
    if list(tracks) != ["coords", "visibility", "known"]:
        return []
    if original.exists() and original.stat().st_mtime <= copy.stat().st_mtime:
        with storage.blame(original):
            coords = np.asarray(load_npy(original)["coords"], np.float32)
        is_finite = np.isfinite(coords).all(-1, keepdims=True)
        if not np.array_equal(tracks["coords"], np.where(is_finite, coords, 0)):
            return []
    return [f"{target.name}/{name}" for name in (copy.name, *ARRAYS)]


def _version(path: Path) -> list[tuple[str, int, int]]:
    """Name, size and time of a file, or of each in a folder."""
    files = sorted(path.iterdir()) if path.is_dir() else [path]
    return [(file.name, file.stat().st_size, file.stat().st_mtime_ns) for file in files]


def _is_same(one: Path, other: Path) -> bool:
    return os.path.realpath(one) == os.path.realpath(other)


def _is_among(path: Path, paths: list[Path]) -> bool:
    return any(_is_same(path, other) for other in paths)
