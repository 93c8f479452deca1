"""Each sequence's instances in the output folder of `data.py convert`."""

from collections.abc import Callable, Iterable

from common.files.outputs import Item
from common.tools.convert import Source, Sources

FILES = ("image.jpg", "depth.png", "meta.json")
# Callback(sources, instance names, all sequence names), run before a conversion is marked finished
Listing = Callable[[Sources, list[str], list[str]], None]


def sequence_item(source: Source, frames: Iterable[str]) -> Item:
    """Returns an `Item` that lists the output files of the instances OUT/SEQUENCE/FRAME."""
    files = [f"{source.name}/{frame}/{file}" for frame in frames for file in FILES]
    return Item(source.name, files, job=source.job(), source=source.path)


def results_of(sources: Sources, failed: dict[Source, str]) -> tuple[list[str], list[str]]:
    """Returns the instance names and error messages of all sources.

    failed: {source: error message}, as returned by `Sources.convert`.
    """
    notes = [source.entry.notes for source in sources.all if source not in failed]
    faults = [fault for it in notes for fault in it["faults"]]
    return [name for it in notes for name in it["names"]], [*failed.values(), *faults]
