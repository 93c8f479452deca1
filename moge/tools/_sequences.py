"""Finds each sequence's instances in the output folder, so `data.py convert` can replace them."""

from collections.abc import Callable
from pathlib import Path

from common.files import storage
from common.files.outputs import Item
from common.tools.convert import Source, Sources

FILES = ("image.jpg", "depth.png", "meta.json")
# Callback(sources, instance names, all sequence names), run before a conversion is marked finished
Listing = Callable[[Sources, list[str], list[str]], None]


def sequence_item(
    out: Path, sequence: str, frames: list[str], source: Path, is_own: Callable[[Path], bool]
) -> Item:
    """Returns an `Item` that lists the output files of the instances out/SEQUENCE/FRAME.

    is_own: returns whether an instance folder was converted from `source`. It is needed for the
        output of older versions, which did not log what they wrote.
    """

    def unrecorded() -> list[str]:
        there = [out / sequence / name for name in storage.list_folders(out / sequence)]
        instances = [folder for folder in there if (folder / "meta.json").is_file()]
        return _files_of(sequence, [folder.name for folder in instances if is_own(folder)])

    return Item(sequence, _files_of(sequence, frames), (), unrecorded, source)


def results_of(sources: Sources, failed: dict[Source, str]) -> tuple[list[str], list[str]]:
    """Returns the instance names and error messages of all sources.

    failed: {source: error message}, as returned by `Sources.convert`.
    """
    notes = [source.entry.notes for source in sources.all if source not in failed]
    faults = [fault for it in notes for fault in it["faults"]]
    return [name for it in notes for name in it["names"]], [*failed.values(), *faults]


def _files_of(sequence: str, frames: list[str]) -> list[str]:
    return [f"{sequence}/{frame}/{file}" for frame in frames for file in FILES]
