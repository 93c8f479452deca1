"""Identifies the source images of an object, for rendered, prepared and cached objects."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from common.files import storage
from common.files.packed import address_of, packed_at
from common.overlap import Image, ImageId, id_of, load_ids
from common.user_data import is_class

from ..readers import RECORD, Renderings, find_objects
from .cache import REMEDY, Cache

_PROBES = 8  # number of objects to look up by name before searching the whole folder


def first_images(source: object, names: Iterable[str]) -> Iterator[Image | None]:
    """Yields the path of each object's front colour view, or its image ID if `source` is a copy.

    source: a `Renderings` or a `Cache`. Prepared and cached copies store the IDs of their original
    images. Yields None for older copies without IDs, and for a user's data set class.
    """
    if isinstance(source, Cache):
        return map(load_ids(source.folder), names)
    if not isinstance(source, Renderings):
        return (None for _ in names)
    if source.is_prepared:
        return map(load_ids(source.root), names)
    return (source.path(name, "rgb", "front") for name in names)


def check_cache(cache: Cache, root: str | None, names: Sequence[str]) -> None:
    """Checks that `cache` was made from the objects in `root`.

    Raises ValueError for a certain mismatch and warns about a likely one. A `root` that is not
    available on this machine passes the check.
    """
    if root and not is_class(root) and ("://" not in address_of(root) or packed_at(root)[0]):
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


def _ids_in(root: Path, names: Sequence[str]) -> Iterator[ImageId | None]:
    """Yields the image IDs of the named objects in `root`, stopping at the first read error."""
    if storage.is_file(root / RECORD):
        yield from map(load_ids(root), names)
    elif names:
        with suppress(OSError):
            for image in first_images(Renderings(root, names, ("front",), 0), names):
                yield id_of(image) if image else None
