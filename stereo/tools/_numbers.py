"""Assigns each pair its folder and number for `data.py convert`.

A pair keeps its number across conversions, so that existing lists of pairs stay valid.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from common.errors import skipping
from common.files import storage
from common.files.outputs import InTheWay, Outputs
from common.tools.convert import TRAIN, VAL, Source, Sources, first_held_out, read_entries

from ..layouts import MAPS, Pair
from ..readers import codec_of, original_names

_SIDES = (TRAIN, VAL)
_PARTS = {"": TRAIN, "train/": TRAIN, "val/": VAL}
_REMEDY = "choose another folder, or replace it with --overwrite. To keep both sources, move them"
_REMEDY += " into subfolders of one folder and convert that into a new folder"


def open_sources(
    pairs: Sequence[Pair], root: Path | None, outputs: Outputs, val: int, held: int = 0
) -> Sources:
    """Assigns each pair a split (train or val) and a number, and returns the pairs as `Sources`.

    Without --overwrite, raises InTheWay if the set was made from another folder, as it mirrors one.
    root: where the pairs were found. None: the folder that holds all their left images.
    held: how many of the last pairs the source itself holds out.
    """
    places = _places_in(outputs.folder)
    root = root or Path(os.path.commonpath({os.path.dirname(pair.left) for pair in pairs}))
    given = [_source_of(pair) for pair in pairs]
    stored = {name: side for name, (side, _) in places.items()}
    if outputs.overwrite:  # the others leave the set. No held-out pair may return for training
        names = {source.given for source in given}
        stored = {name: side for name, side in stored.items() if name in names or side == VAL}
    sources = Sources(outputs, root, given, stored)
    is_known = any(source.name in stored for source in given)
    is_other = not is_known or sources.foreign().intersection(stored)
    if stored and is_other and not outputs.overwrite:
        raise InTheWay(
            f"{outputs.folder} was made from other pairs than those in {root}: {_REMEDY}"
        )
    sources.missing = list(sources.absent.values())  # also those of a folder that is replaced
    for name in places.keys() & sources.entries.keys():
        side, number = places[name]
        sources.entries[name].notes[side] = number
    sources.split(val, lambda some: _sides(some, val))
    for source in sources.all[len(pairs) - held :]:
        source.entry.side = VAL
    _number_new_pairs(sources)
    return sources


def place_of(source: Source, val: int) -> tuple[str, str]:
    """Returns a pair's output folder ("", "train/" or "val/") and its six-digit file name."""
    side = source.side or TRAIN
    return f"{side}/" if val else "", f"{source.entry.notes[side]:06d}"


def _source_of(pair: Pair) -> Source:
    paths = {role: getattr(pair, role) for role in MAPS}
    paths |= {f"hidden {number}": path for number, path in enumerate(pair.hidden)}
    others = {role: path for role, path in paths.items() if path}
    scene = os.path.dirname(pair.disparity)  # a pair's name may be that of a folder or of a file
    codec = pair.codec
    with skipping([]):  # the conversion reports the error later
        codec = codec_of(pair)
    options = codec, pair.sparse, pair.x_offset
    images = {"left": pair.left, "right": pair.right}
    return Source(pair.name, pair.left, images, others, options, scene)


def _sides(sources: Sequence[Source], val: int) -> list[str]:
    cut = first_held_out([str(source.others["disparity"]) for source in sources], val)
    return [TRAIN] * cut + [VAL] * (len(sources) - cut)


def _places_in(out: Path) -> dict[str, tuple[str, int]]:
    """Returns {pair name: (split, number)} from the record in `out`, or else from names.txt."""
    notes = {entry.name: entry.notes for entry in read_entries(out)}
    recorded = {(side, it[side]): name for name, it in notes.items() for side in it.keys() & _SIDES}
    places = {}
    for part, side in _PARTS.items():
        names = {number: it for number, it in original_names(out / part).items() if it not in notes}
        for file in storage.list_files(out / part / "left" / "rgb"):
            stem = file.removesuffix(".png")
            number = int(stem) if stem.isdecimal() else -1
            if name := recorded.get((side, number), names.get(number)):
                places[name] = side, number
    return places


def _number_new_pairs(sources: Sources) -> None:
    """Numbers the new pairs. Each split is numbered from 0, and numbers are never reused."""
    if not any(source.earlier for source in sources.all):  # another source replaces the set
        for entry in sources.absent.values():
            entry.notes.clear()
    for side in _SIDES:
        last = max(entry.notes.get(side, -1) for entry in sources.entries.values())
        for source in sources.all:
            if source.side == side and side not in source.entry.notes:
                last += 1
                source.entry.notes[side] = last
