"""Assigns each pair its folder and number for `data.py convert`.

A pair keeps its number across conversions, so that existing lists of pairs stay valid.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np

from common.files.outputs import Item, OtherSource, Outputs
from common.images import read_image
from common.tools.convert import TRAIN, VAL, Source, Sources, first_held_out, read_entries

from ..formats.layouts import Pair
from ..formats.names import read_names
from ..readers import codec_of, read_views

_PARTS = {"": TRAIN, "train/": TRAIN, "val/": VAL}
_REMEDY = "choose another folder, or replace it with --overwrite. To keep both sources, move them"
_REMEDY += " into subfolders of one folder and convert that"


def open_sources(pairs: Sequence[Pair], outputs: Outputs, item: Item, val: int) -> Sources:
    """Assigns each pair a split (train or val) and a number, and returns the pairs as `Sources`.

    Raises InTheWay if the conversion would overwrite files that it must not replace.
    """
    places = _places_in(outputs.folder)
    folders = {Path(pair.left).parent for pair in pairs}
    root = getattr(pairs, "root", None) or Path(os.path.commonpath(folders))
    stored = {name: side for name, (side, _) in places.items()}
    sources = Sources(outputs, root, [_source_of(pair) for pair in pairs], stored)
    for name, (side, number) in places.items():
        sources.entries[name].notes[side] = number
    _check(sources, pairs, item)
    sources.missing = list(sources.absent.values())
    _protect(sources, item)
    sources.split(val, lambda some: _sides(some, val))
    _number_new_pairs(sources)
    return sources


def place_of(source: Source, val: int) -> tuple[str, str]:
    """Returns a pair's output folder ("", "train/" or "val/") and its six-digit file name."""
    side = source.side or TRAIN
    return f"{side}/" if val else "", f"{source.entry.notes[side]:06d}"


def _source_of(pair: Pair) -> Source:
    roles = ("right", "disparity", "right_disparity", "shown")
    paths = {role: getattr(pair, role) for role in roles}
    paths |= {f"hidden {number}": path for number, path in enumerate(pair.hidden)}
    others = {role: path for role, path in paths.items() if path}
    scene = os.path.dirname(pair.disparity)  # a pair's name may be that of a folder or of a file
    codec = pair.codec
    with suppress(OSError, ValueError):  # the conversion reports the error later
        codec = codec_of(pair)
    options = codec, pair.sparse, pair.x_offset
    return Source(pair.name, Path(pair.left), {"left": pair.left}, others, options, scene)


def _sides(sources: Sequence[Source], val: int) -> list[str]:
    cut = first_held_out([str(source.others["disparity"]) for source in sources], val)
    return [TRAIN] * cut + [VAL] * (len(sources) - cut)


def _places_in(out: Path) -> dict[str, tuple[str, int]]:
    """Returns {pair name: (split, number)} from the record in `out`, or else from names.txt."""
    notes = {entry.name: entry.notes for entry in read_entries(out)}
    recorded = {place: name for name, numbers in notes.items() for place in numbers.items()}
    places = {}
    for part, side in _PARTS.items():
        names = {number: it for number, it in read_names(out / part).items() if it not in notes}
        for file in (out / part / "left" / "rgb").glob("*.png"):
            number = int(file.stem) if file.stem.isdecimal() else -1
            if name := recorded.get((side, number), names.get(number)):
                places[name] = side, number
    return places


def _check(sources: Sources, pairs: Sequence[Pair], item: Item) -> None:
    """Checks the output folder. Raises OtherSource if it has pairs from another source data set.

    Those pairs would be lost, because a conversion replaces the whole output. --overwrite skips
    this check.
    """
    outputs = sources.outputs
    if sources.stored and not outputs.overwrite:
        is_known = any(map(partial(_is_stored, sources), sources.all, pairs))
        if not is_known or sources.foreign().intersection(sources.stored):
            path = (outputs.recorded_source(item) or ["another source"])[0]
            raise OtherSource(f"{outputs.folder} was made from {path}, with other pairs: {_REMEDY}")
        outputs.relocate(item)
    sources.check({})
    outputs.check([item])


def _protect(sources: Sources, item: Item) -> None:
    """Marks the output as irreplaceable if a converted pair's source image is gone or has changed.

    The mark covers the whole data set: every file that the conversion changes is then backed up.
    """
    outputs = sources.outputs
    if outputs.overwrite:
        return
    for source in sources.all:
        right = source.earlier.files.get("right") if source.earlier else None
        if right and right[::2] != source.entry.files.get("right", [])[::2]:  # size and checksum
            source.entry.lacks_images = True
    is_any_gone = any(entry.name in sources.stored for entry in sources.missing)
    if is_any_gone or any(source.entry.lacks_images for source in sources.all):
        outputs.irreplaceable.add(item.name)


def _is_stored(sources: Sources, source: Source, pair: Pair) -> bool:
    """Whether `pair` is already in the converted data set.

    Version 0.12 stored no checksums of the source files, so for its output the left images are
    compared.
    """
    side = sources.stored.get(source.name)
    if not (side and source.earlier) or source.earlier.files:
        return bool(side and source.earlier)
    name = f"left/rgb/{source.entry.notes[side]:06d}.png"
    files = filter(Path.is_file, (sources.outputs.folder / part / name for part in _PARTS))
    with suppress(OSError, ValueError):
        return any(np.array_equal(read_image(file), read_views(pair)[0]) for file in files)
    return False


def _number_new_pairs(sources: Sources) -> None:
    """Numbers the new pairs. Each split is numbered from 0, and numbers are never reused."""
    if not any(source.earlier for source in sources.all):  # another source replaces the set
        for entry in sources.absent.values():
            entry.notes.clear()
    for side in (TRAIN, VAL):
        last = max(entry.notes.get(side, -1) for entry in sources.entries.values())
        for source in sources.all:
            if source.side == side and side not in source.entry.notes:
                last += 1
                source.entry.notes[side] = last
