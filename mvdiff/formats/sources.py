"""Which images an object comes from, whether it is rendered, prepared or cached."""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from common.files import copies, storage
from common.files.packed import address_of, packed_at
from common.sets.image_ids import load_ids
from common.sets.sample_files import Image, ImageId, id_of
from common.sets.user_set import is_class

from ..readers import RECORD, Renderings, find_objects
from .cache import REMEDY, Cache

_PROBES = 8  # objects that are looked up by name, before a whole folder is searched


def first_images(source: object, names: Iterable[str]) -> Iterator[Image | None]:
    """For each object of a `Renderings` or a `Cache`, its front view in colour: the file, or the
    stored ID of the original. None for a user's class, and for the copies of earlier versions.
    """
    if isinstance(source, Cache):
        return map(load_ids(source.folder), names)
    if not isinstance(source, Renderings):
        return (None for _ in names)
    if source.is_prepared:
        return map(load_ids(source.root), names)
    return (source.path(name, "rgb", "front") for name in names)


def pattern_of(root: str | Path) -> str:
    """The files of a folder that its objects are read from, as a regular expression."""
    if storage.is_file(Path(root, RECORD)):
        return r"[^/]+\.npy"
    return r"(.+/)?(rgb|normals|mask)_000_[^/]+"


def check_cache(cache: Cache, root: str | None, names: Sequence[str]) -> None:
    """ValueError if the cached objects are provably not those of `root`, and a warning if that
    is only likely. A root that is not on this machine proves nothing.
    """
    if root and is_class(root):
        sources = copies.sources_of(cache.folder)
        if sources and Path(os.path.realpath(root)) not in sources:
            copies.tell(f"WARNING: {cache.root} was made from {sources[-1]}, not {root}: {REMEDY}")
    elif root and ("://" not in address_of(root) or packed_at(root)[0]):
        _check_objects(cache, storage.open_root(root), names)


def _check_objects(cache: Cache, root: Path, names: Sequence[str]) -> None:
    stored_id = load_ids(cache.folder)
    probes = list(islice(names, _PROBES))
    for name, image_id in zip(probes, _ids_in(root, probes), strict=False):
        if image_id and stored_id(name) in (image_id, None):  # an earlier version stored only names
            return
    cached = set(map(stored_id, names))
    present = []
    with suppress(OSError):
        present, _ = find_objects(root)
    if any(image_id and image_id in cached for image_id in _ids_in(root, present)):
        return
    fault = f"the cache {cache.root} was made from different objects than {root} contains"
    if None not in cached and any(_ids_in(root, present)):
        raise ValueError(f"{fault}: pass the folder it was made from as --data, or {REMEDY}")
    if present and set(present).isdisjoint(names):
        copies.tell(f"WARNING: {fault}, judging by their names: {REMEDY}")


def _ids_in(root: Path, names: Sequence[str]) -> Iterator[ImageId | None]:
    """The IDs of some objects of a folder, as far as it can be read."""
    if storage.is_file(root / RECORD):
        yield from map(load_ids(root), names)
    elif names:
        with suppress(OSError):
            for image in first_images(Renderings(root, names, ("front",), 0), names):
                yield id_of(image) if image else None
