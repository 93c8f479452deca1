"""Remembers which original image each sample of a prepared copy of a data set was made from.

An image's ID is its file size and a checksum (`fingerprints.image_id`). The IDs are stored in an
ordinary file inside the copy, so they are packed with it.
"""

import json
import os
from collections.abc import Callable, Iterable
from pathlib import Path

from ..files import storage
from ..files.disk import tell_once, write_whole
from ..files.outputs import Item, Outputs
from .sample_files import Image, ImageId, id_of

IDS_FILE = ".image_ids.json"


def load_ids(copy: Path) -> Callable[[str], ImageId | None]:
    """Returns a function that maps a sample's name to the ID of its original image, or to None.

    copy: a prepared data set. Unprepared sets, and those prepared by earlier versions, have no IDs.
    """
    numbers = _read(copy)
    return lambda name: divmod(numbers[name], 2**32) if name in numbers else None


def save_ids(copy: Path, images: Iterable[tuple[str, Image | None]]) -> None:
    """Stores the ID of each sample's original image in the data set folder `copy`.

    images: (sample name, original image) pairs. Samples that are not listed keep their IDs.
    """
    numbers = _read(copy)
    try:
        for name, image in images:
            numbers.pop(name, None)
            if found := image and id_of(image):
                numbers[name] = found[0] * 2**32 + found[1]
        write_whole(copy / IDS_FILE, [json.dumps(numbers, sort_keys=True).encode()])
    except OSError as error:
        tell_once(f"WARNING: {copy}: cannot record which images it was made from: {error}")


def _read(copy: Path) -> dict[str, int]:
    """Returns {sample: image ID}. An ID is one integer, which loads much faster than a pair."""
    if not storage.is_file(copy / IDS_FILE):
        return {}
    try:
        numbers = storage.read_json(copy / IDS_FILE)
        if not isinstance(numbers, dict) or set(map(type, numbers.values())) - {int}:
            raise ValueError(f"{copy / IDS_FILE} is damaged")
    except (OSError, ValueError) as error:
        tell_once(f"WARNING: {copy}: cannot tell which images it was made from: {error}")
        return {}
    return numbers


def follow_move(
    outputs: Outputs,
    item: Item,
    images: Iterable[tuple[str, Image | None]],
    stored_id: Callable[[str], ImageId | None],
) -> None:
    """If the input of the output files `item` has moved, updates its path in `outputs`.

    The input counts as moved if its old path no longer exists, and at least one of the (sample,
    image) pairs in `images` still has the image ID that is stored for that sample.
    """
    before = outputs.recorded_source(item)
    if not before or os.path.exists(before[0]):
        return
    if any(image and stored_id(name) and id_of(image) == stored_id(name) for name, image in images):
        outputs.relocate(item)
