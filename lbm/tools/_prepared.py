"""The copies of a sequence that `data.py prepare` writes, and whether they are up to date."""

import hashlib
import os
from functools import partial
from pathlib import Path

import numpy as np

from common.files import copies, storage
from common.files.outputs import Item, Outputs
from common.files.packed import packed_at
from common.overlap import follow_move, load_ids, save_ids

from ..formats.prepared import ARRAYS, first_frame, first_images
from ..readers import find_tracks, load_npy, read_npz

_ORIGINALS = r"([^/]+)/(\1\.npy|frames/[^./][^/]*)"
_ANY_FORM = r"([^/]+)/(\1\.np[yz]|frames/[^./][^/]*|frames\.npy|frames\.jpg\.npz)"


def open_outputs(root: Path, out: Path, names: list[str], overwrite: bool) -> Outputs:
    inputs = (path for name in names for path in originals(root / name, _is_same(root, out)))
    return Outputs(out, "prepare", inputs, overwrite)


def check(root: Path, outputs: Outputs, items: list[Item]) -> None:
    """Raises if the output files of `items` cannot be written.

    If the source folder `root` was moved or renamed, first updates its stored path.
    """
    stored_id = load_ids(outputs.folder)
    known = [item for item in items if stored_id(item.name)]
    for item, image in zip(known, first_images(root, (it.name for it in known)), strict=True):
        follow_move(outputs, item, [(item.name, image)], stored_id)
    outputs.check(items)


def snapshot(root: Path, out: Path, quality: int) -> copies.Snapshot:
    words = ["lbm", "prepare", "SOURCE", *["--quality", quality] * bool(quality)]
    if _is_same(root, out):
        return copies.snapshot(out, root, _ORIGINALS, words)
    return copies.snapshot(out, root, _ANY_FORM, [*words, "--out", "COPY"])


def record(
    root: Path, out: Path, origin: copies.Snapshot, names: list[str], done: set[str]
) -> None:
    """Stores in `out` which source files and images the prepared copies were made from.

    Warns about copies whose source is gone. done: the sequences that are now up to date.
    """
    renewed = [name for name in names if name in done]
    if _is_same(root, out):  # a copy whose frames were deleted keeps its ID
        images = ((name, first_frame(root / name)) for name in renewed)
        save_ids(out, ((name, image) for name, image in images if image))
    else:
        save_ids(out, zip(renewed, first_images(root, renewed), strict=True))
    copies.save(out, origin, failed=set(names) - done, add=True)
    # Keep copies whose source is gone: they may be all that is left of a sequence
    others = sorted(set(storage.list_folders(out)).difference(names))
    others = [name for name in others if find_tracks(out / name)]
    if others:
        which = (
            out / others[0] if len(others) == 1 else f"{out / others[0]} and {len(others) - 1} more"
        )
        print(f"WARNING: gone from {root}, but still trained on unless you delete them: {which}")


def originals(folder: Path, in_place: bool) -> list[Path]:
    """Returns the paths that a sequence is prepared from.

    With `in_place`, a prepared copy counts as a source only if its original is gone.
    """
    tracks = [folder / f"{folder.name}.npy", folder / f"{folder.name}.npz"]
    frames = [folder / "frames", *(folder / name for name in ARRAYS)]
    if in_place and tracks[0].exists():
        tracks = tracks[:1]
    if in_place and frames[0].exists():
        frames = frames[:1]
    return [path for path in tracks + frames if path.exists()]


def item_of(root: Path, out: Path, name: str, quality: int) -> Item:
    """Returns an `Item` that lists the files that `prepare` writes for the sequence `name`.

    Its `job` is a hash that changes whenever the source files or `quality` change.
    """
    sources = originals(root / name, _is_same(root, out))
    wanted = (f"{name}.npz", ARRAYS[bool(quality)])
    read = set(map(os.path.realpath, sources))
    files = [f"{name}/{it}" for it in wanted if os.path.realpath(out / name / it) not in read]
    packed, _ = packed_at(root / name)
    versions = packed.version if packed else [_version(path) for path in sources]
    job = hashlib.sha256(repr((quality, versions)).encode()).hexdigest()
    earlier = partial(unrecorded, root / name, out / name)
    return Item(name, files, (), earlier, root / name, job)


def unrecorded(source: Path, target: Path) -> list[str]:
    """Returns the files in `target` from an older `prepare` that did not log what it wrote.

    Returns [] if the tracks in `target` have been edited since.
    """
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
    """Returns (name, size, modification time) of a file, or of each file in a folder."""
    files = sorted(path.iterdir()) if path.is_dir() else [path]
    return [(file.name, file.stat().st_size, file.stat().st_mtime_ns) for file in files]


def _is_same(one: Path, other: Path) -> bool:
    return os.path.realpath(one) == os.path.realpath(other)
