"""The loop of `data.py convert`, which writes each frame of each sequence as an instance."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from common.bars import progress_bar
from common.errors import skipping
from common.files.index import forget
from common.files.outputs import Item, Outputs, Stage, locked
from common.tools.commands import refuse_class
from common.tools.convert import Proof, Source, compare

from ..readers import read_instance, write_instance
from . import _lists
from .sequences import Instance, Sequence, find_sequences

_FILES = ("image.jpg", "depth.png", "meta.json")


def convert(
    source: Path, out: Path, val: int = 0, stride: int = 1, overwrite: bool = False, **options: Any
) -> tuple[list[str], list[str]]:
    """Writes the frames of `source` as out/SEQUENCE/FRAME, and the index files.

    Returns their names, and a message for each skipped frame or sequence.
    options: those of the command line that describe the source.
    """
    refuse_class(source, "convert")
    given = {name: value for name, value in options.items() if value not in (None, 0)}
    faults: list[str] = []
    proof = Proof("frames")
    with locked(out):
        forget(source)  # its files may have been repaired in place
        found = find_sequences(source, out, stride, given, faults)
        sequences = {it.source: it for it in found if not isinstance(it, str)}
        inputs = (file for it in sequences.values() for file in it.inputs)
        outputs = Outputs(out, "convert", inputs, overwrite, "folder")
        sources = _lists.open_sources(outputs, source, list(sequences))

        def write(it: Source, item: Item) -> dict[str, list[str]]:
            with sources.resuming(it, item) as stage:
                return _write_sequence(sequences[it], stage, proof)

        with sources.converting():
            items = {it: _item_of(sequence) for it, sequence in sequences.items()}
            failed = sources.convert(items, write, "sequence")
            notes = [it.entry.notes for it in sequences if it not in failed]
            names = [name for it in notes for name in it["names"]]
            faults += [*failed.values(), *(fault for it in notes for fault in it["faults"])]
            if not names:
                raise ValueError(faults[0] if faults else f"{source}: no frame could be read")
            proof.report()
            # A stored sequence that cannot be listed now still counts in the split
            missing = {entry.name for entry in sources.missing}
            present = [it for it in found if not isinstance(it, str) or it in missing]
            order = [it if isinstance(it, str) else it.source.name for it in present]
            _lists.split_sources(sources, names, order, val)
    for line in faults:
        print(f"skipped: {line}")
    return names, faults


def _item_of(sequence: Sequence) -> Item:
    source = sequence.source
    files = [f"{source.name}/{frame}/{file}" for frame in sequence.frames for file in _FILES]
    return Item(source.name, files, job=source.job(), source=source.path)


def _write_sequence(sequence: Sequence, stage: Stage, proof: Proof) -> dict[str, list[str]]:
    """Returns the "names" of its instances, and the "faults" of its other frames.

    Raises ValueError if no depth remains, so that earlier results stay.
    """
    source = sequence.source
    unit = sequence.check()
    ranges = {}  # {instance: its nearest and its farthest depth}
    faults = []
    for frame in progress_bar(sequence.frames, source.name, unit="frame"):
        name = f"{source.name}/{frame}"
        if name in stage.finished:
            ranges[name] = stage.finished[name]
            continue
        with skipping(faults), proof.counting():
            instance = sequence.read(frame)
            folder = stage.folder / name
            files = [folder / file for file in _FILES]
            write_instance(folder, instance.jpeg, instance.depth, instance.K, **instance.meta)
            proof.read_back(name, partial(_compare, folder, instance), files, not ranges)
            proof.count(~np.isnan(instance.depth))
            known = instance.depth[np.isfinite(instance.depth)]
            ranges[name] = float(known.min(initial=np.inf)), float(known.max(initial=0))
            stage.add(name, files, ranges[name])
    if faults and not ranges:
        raise ValueError(faults[0])
    if not ranges:  # the reader of a public set has counted a sequence without frames
        return {"names": [], "faults": []}
    lows, highs = zip(*ranges.values(), strict=True)
    if not max(highs):
        unknown = proof.reasons() or "0, negative values and NaN mean unknown"
        raise ValueError(f"{source.path}: no depth remains ({unknown})")
    if unit:
        ends = [f"{end:.2f}" if end >= 0.01 else f"{end:.2g}" for end in (min(lows), max(highs))]
        print(f"{source.path}: depth from {ends[0]} to {ends[1]} {unit}")
    return {"names": list(ranges), "faults": faults}


def _compare(folder: Path, instance: Instance) -> None:
    found = read_instance(folder)
    compare("depth", found["depth"], instance.depth)
    compare("intrinsics", found["intrinsics"], instance.K, slack=1e-6)
