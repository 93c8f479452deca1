"""`data.py prepare`: copies of the sequences that load faster."""

import hashlib
import json
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cv2
import numpy as np

from common.bars import progress_bar
from common.errors import noting, some_of
from common.files import storage
from common.files.disk import exists
from common.files.outputs import Item, Outputs, locked
from common.files.packed import packed_at
from common.overlap import id_of, load_ids, save_ids

from ..prepared import ARRAYS, MADE_FROM, frame_lister, is_current
from ..prepared import original_frames, original_tracks, state_of
from ..readers import find_tracks, list_sequences, load_frames, load_tracks


def prepare(
    root: str | Path,
    out: str | Path | None = None,
    quality: int = 0,
    workers: int = 1,
    overwrite: bool = False,
) -> list[str]:
    """Write the tracks of each sequence as .npz, and its frames as one uint8 array or, with a
    quality from 1 to 100, as JPEGs; into its own folder or under `out`. Returns the faults.

    The array loads fastest (18.9 MB for 24 frames of 512 x 512); JPEGs of quality 95 take a quarter
    of that. A sequence is prepared again only if its originals or the quality have changed.
    """
    names = list(list_sequences(root))
    root, out = Path(root), Path(out or root)
    in_place = os.path.realpath(root) == os.path.realpath(out)
    if in_place and packed_at(root)[0]:
        raise ValueError(f"{root} is a pack, which cannot be changed: pass --out")
    inputs = (root / name for name in names)
    if in_place:
        inputs = (root / name / it for name in names for it in (f"{name}.npy", "frames"))
    outputs = Outputs(out, "prepare", inputs, overwrite)
    bad, done = [], set()

    def write(item: Item) -> None:
        with noting(bad):
            if not outputs.is_done(item):
                # Copies of other images may be all that is left of them
                is_other = stored_id(item.name) not in (None, ids[item.name])
                _write(root / item.name, outputs, item, quality, is_other and not in_place)
            done.add(item.name)

    with locked(out):
        stored_id = load_ids(out)
        frames_of = frame_lister(root)
        clips = {name: frames_of(name) for name in names}
        ids = {name: first and id_of(first) for name, (first, *_) in clips.items()}
        items = [_item_of(root / name, quality, in_place) for name in names]
        if not in_place:  # another data set may have sequences of the same names
            items = [
                it._replace(source=root / it.name, content=str(ids[it.name] or "")) for it in items
            ]
        outputs.check(items)
        with ThreadPoolExecutor(workers) as pool:  # decoding and writing release the GIL
            list(progress_bar(pool.map(write, items), "prepare", len(items), unit="sequence"))
        for name, (_, *later) in clips.items():
            ids |= {f"{name}/{t}": it for t, it in enumerate([*later, None], 1)}  # None ends them
        save_ids(out, (it for it in ids.items() if done & {it[0], os.path.dirname(it[0])}))
    others = sorted(set(storage.list_folders(out)).difference(names))
    if others := [str(out / name) for name in others if find_tracks(out / name)]:
        fault = f"gone from {root}, but still trained on unless you delete them"
        print(f"WARNING: {fault}: {some_of(others)}")
    return bad


def copies_of(name: str) -> list[str]:
    """All files that `prepare` may write for a sequence, relative to its output folder."""
    return [f"{name}/{file}" for file in (f"{name}.npz", *ARRAYS, MADE_FROM)]


def refuse_outdated(root: Path) -> None:
    """Raises ValueError for an outdated copy below `root`. A pack has no times that would tell."""
    for file in storage.walk(root)[0]:
        folder = (root / file).parent
        if os.path.basename(file) != MADE_FROM:
            continue
        if not is_current(folder, original_tracks(folder) + original_frames(folder)):
            fault = f"{folder} has changed since it was prepared"
            raise ValueError(f"{fault}: run `prepare {folder.parent}` again before packing")


def _item_of(folder: Path, quality: int, in_place: bool) -> Item:
    """The copies of a sequence. In place, one whose original is gone is a source, and stays."""
    name = folder.name
    tracks, frames = original_tracks(folder), original_frames(folder)
    files = copies_of(name)
    if in_place:
        only = [f"{name}.npz"] * (not tracks) + [*ARRAYS] * (not frames)
        files = [it for it in files if os.path.basename(it) not in only]
        sources = tracks + frames
    else:
        copies = filter(storage.is_file, (folder.parent / it for it in files))
        sources = [*tracks, *frames, *copies]
    packed, _ = packed_at(folder)
    versions = packed.version if packed else _versions(sources)
    return Item(name, files, job=hashlib.sha256(repr((quality, versions)).encode()).hexdigest())


def _versions(files: Sequence[Path]) -> list[tuple[str, int, int]]:
    found = ((file, os.stat(file)) for file in files if exists(file))  # a link may be broken
    return [(file.name, status.st_size, status.st_mtime_ns) for file, status in found]


def _write(folder: Path, outputs: Outputs, item: Item, quality: int, keep_earlier: bool) -> None:
    """Writes those of `item.files` that the `quality` asks for."""
    name = item.name
    with outputs.resuming(item, keep_earlier) as stage:
        stage.kept.update(outputs.files_of(item).difference(item.files))
        target = stage.folder / name
        target.mkdir()
        if item.source is None:  # in place. First, so that a change from now on shows
            (target / MADE_FROM).write_text(json.dumps(state_of(folder)), encoding="utf-8")
        coords, hidden, known = load_tracks(folder, original=True)
        frames = load_frames(folder, coords.shape[1], original=True)
        if f"{name}/{name}.npz" in item.files:
            np.savez(target / f"{name}.npz", coords=coords, visibility=hidden, known=known)
        if f"{name}/{ARRAYS[0]}" in item.files:
            _write_frames(target, frames, quality)


def _write_frames(folder: Path, frames: np.ndarray, quality: int) -> None:
    if not quality:
        np.save(folder / ARRAYS[0], frames)
        return
    colour = [cv2.IMWRITE_JPEG_SAMPLING_FACTOR, cv2.IMWRITE_JPEG_SAMPLING_FACTOR_444]
    flags = [cv2.IMWRITE_JPEG_QUALITY, quality, *colour]
    parts = [cv2.imencode(".jpg", it[..., ::-1], flags)[1].ravel() for it in frames]
    ends = np.cumsum([len(part) for part in parts])
    np.savez(folder / ARRAYS[1], jpeg=np.concatenate(parts), ends=ends)
