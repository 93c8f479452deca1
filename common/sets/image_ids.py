"""Which original image each sample of a derived copy was made from: see `fingerprints.image_id`.

The IDs are an ordinary file of the copy, so they are packed with it.
"""

import json
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from ..files import storage
from ..files.disk import tell_once, write_whole
from ..files.outputs import Item, Outputs
from .sample_files import Image, ImageId, id_of

IDS_FILE = ".image_ids.json"


def load_ids(copy: Path) -> dict[str, ImageId]:
    """{sample: ID}; empty for originals, and for the copies of earlier versions."""
    if not storage.is_file(copy / IDS_FILE):
        return {}
    try:
        return {
            name: (size, crc) for name, (size, crc) in storage.read_json(copy / IDS_FILE).items()
        }
    except (OSError, ValueError, TypeError, AttributeError) as error:
        tell_once(f"WARNING: {copy}: cannot tell which images it was made from: {error}")
        return {}


def save_ids(copy: Path, images: Iterable[tuple[str, Image | None]]) -> None:
    """Store the IDs of these (sample, image). Other samples keep theirs."""
    try:
        ids = load_ids(copy) | {name: image and id_of(image) for name, image in images}
        known = {name: it for name, it in ids.items() if it}
        write_whole(copy / IDS_FILE, [json.dumps(known, sort_keys=True).encode()])
    except OSError as error:
        tell_once(f"WARNING: {copy}: cannot record which images it was made from: {error}")


def follow_move(
    outputs: Outputs,
    item: Item,
    images: Iterable[tuple[str, Image | None]],
    ids: Mapping[str, ImageId],
) -> None:
    """Accept an item's source under a new path, if the old one is gone and one of its (sample,
    image) has the stored ID.
    """
    before = outputs.recorded_source(item)
    if not before or os.path.exists(before[0]):
        return
    if any(image and name in ids and id_of(image) == ids[name] for name, image in images):
        outputs.relocate(item)
