"""Where `data.py convert` writes each pair. A pair keeps its number, so that lists stay valid."""

import os
from collections.abc import Sequence
from pathlib import Path

from common.files import storage
from common.files.outputs import Item, OtherSource, Outputs, source_paths
from common.sets.held_out import TRAIN, VAL, first_held_out
from common.sets.sources import Source, Sources, read_entries

from ..formats.layouts import Pair
from ..formats.names import read_names

_PARTS = {"": TRAIN, "train/": TRAIN, "val/": VAL}


def open_sources(pairs: Sequence[Pair], outputs: Outputs, item: Item, val: int) -> Sources:
    """The pairs as sources, each with a side and a number. InTheWay if they cannot be written."""
    out = outputs.folder
    listed = _unrecorded(out)
    folders = {Path(pair.left).parent for pair in pairs}
    root = getattr(pairs, "root", None) or Path(os.path.commonpath(folders))
    stored = {name: side for name, (side, _) in listed.items()}
    sources = Sources(outputs, root, [_source_of(pair) for pair in pairs], stored)
    for name, (side, number) in listed.items():
        sources.entries[name].notes[side] = number
    sources.stored = _stored(sources)
    _check(sources, item, folders)
    sources.missing = list(sources.absent.values())
    sources.split(val, lambda some: _sides(some, val))
    _number_new_pairs(sources)
    return sources


def place_of(source: Source, val: int) -> tuple[str, str]:
    """A pair's folder ("", "train/" or "val/") and its name there."""
    side = source.side or TRAIN
    return f"{side}/" if val else "", f"{source.entry.notes[side]:06d}"


def _source_of(pair: Pair) -> Source:
    roles = ("right", "disparity", "right_disparity", "shown")
    paths = {role: getattr(pair, role) for role in roles}
    paths |= {f"hidden {number}": path for number, path in enumerate(pair.hidden)}
    others = {role: path for role, path in paths.items() if path}
    scene = os.path.dirname(pair.disparity)  # a pair's name may be that of a folder or of a file
    options = pair.codec, pair.sparse, pair.x_offset
    return Source(pair.name, Path(pair.left), {"left": pair.left}, others, options, scene)


def _sides(sources: Sequence[Source], val: int) -> list[str]:
    cut = first_held_out([str(source.others["disparity"]) for source in sources], val)
    return [TRAIN] * cut + [VAL] * (len(sources) - cut)


def _read_names(out: Path) -> dict[str, tuple[str, int]]:
    """{pair: (side, number)} from the names.txt files of a converted set."""
    listed = {}
    for part, side in _PARTS.items():
        listed |= {name: (side, number) for number, name in read_names(out / part).items()}
    return listed


def _unrecorded(out: Path) -> dict[str, tuple[str, int]]:
    """Those of `_read_names` that the record lacks, because it is missing or damaged."""
    notes = {entry.name: entry.notes for entry in read_entries(out)}
    taken = {place for numbers in notes.values() for place in numbers.items()}
    listed = _read_names(out).items()
    return {name: place for name, place in listed if name not in notes and place not in taken}


def _stored(sources: Sources) -> dict[str, str]:
    """{name: side} of the known pairs that the converted set contains."""
    out = sources.outputs.folder
    files = {(side, it) for part, side in _PARTS.items() for it in _left_images(out / part)}
    stored = {}
    for name, entry in sources.entries.items():
        for side, number in entry.notes.items():
            if (side, f"{number:06d}.png") in files:
                stored[name] = side
    return stored


def _left_images(folder: Path) -> list[str]:
    return storage.list_files(folder / "left" / "rgb")


def _check(sources: Sources, item: Item, folders: set[Path]) -> None:
    """The converted set is replaced as a whole, so it must not contain pairs of another source."""
    outputs = sources.outputs
    recorded = outputs.recorded_source(item) or [""]
    is_same = any(source_paths(it, outputs.folder)[0] == recorded[0] for it in folders)
    if (is_same or sources.is_recognised) and sources.foreign().isdisjoint(sources.stored):
        outputs.relocate(item)
    try:
        outputs.check([item])
    except OtherSource as error:
        remedy = "To keep both sources, move them into subfolders of one folder and convert that"
        raise OtherSource(f"{error}. {remedy}") from None


def _number_new_pairs(sources: Sources) -> None:
    """Each side is numbered from 0, and no number is given to a second pair."""
    if not any(source.earlier for source in sources.all):  # another source replaces the set
        for entry in sources.absent.values():
            entry.notes.clear()
    for side in (TRAIN, VAL):
        last = max(entry.notes.get(side, -1) for entry in sources.entries.values())
        for source in sources.all:
            if source.side == side and side not in source.entry.notes:
                last += 1
                source.entry.notes[side] = last
