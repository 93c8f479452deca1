"""Identifies the source images of an object, and compares a cache with its sources."""

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path

from common import dist
from common.errors import skipping
from common.files import storage
from common.files.packed import address_of, packed_at
from common.options import Options
from common.overlap import Image, ImageId, id_of, load_ids
from common.user_data import is_class

from .cache import REMEDY, Cache, possible_colors
from .nets.camera import view_names
from .readers import RECORD, Renderings, find_objects
from .user_data import UserObjects

_PROBES = 8  # number of objects to look up by name before searching the whole folder
_COMPARED = 1000  # number of objects whose files are compared with the cache before a run starts
_COMPARED_SLOWLY = 32  # the same for a class or a remote set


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


def check_cache(cache: Cache, root: str | None, names: Sequence[str], cfg: Options) -> None:
    """Raises ValueError if `cache` was made from other objects than `root` has, or from earlier
    versions of them. What is not on this machine passes. All ranks call this.

    Of a large set, only some objects are compared now. `Cache.read` then compares each, unless
    `root` is a class or remote.
    """
    is_remote = bool(root) and "://" in address_of(root)
    if not root or (is_remote and not packed_at(root)[0]):
        return
    form = (view_names(cfg.model.num_views), cfg.data.resolution, cfg.data.crop)
    source = None
    if is_class(root):
        with skipping([]):  # its files may be gone
            source = UserObjects(root, (), *form)
    else:
        folder = storage.open_root(root)
        dist.first(partial(_check_objects, cache, folder, names))
        with suppress(FileNotFoundError, PermissionError):
            source = _open_present(folder, names, form)
        cache.originals = None if is_remote else source

    def compare() -> None:
        if source is None:
            return
        count = _COMPARED if cache.originals else _COMPARED_SLOWLY
        outdated = []
        for name in islice(names, 0, None, math.ceil(len(names) / count)):
            for color in possible_colors(cfg.data.background):
                with skipping([]):  # training names and replaces an entry that it cannot read
                    if cache.is_outdated(name, cache.load(name, color)["files"], source):
                        outdated.append(name)
                    break
        if outdated:
            raise cache.outdated(outdated, source)

    dist.first(compare)


def _open_present(root: Path, names: Sequence[str], form: tuple) -> Renderings | None:
    """The renderings in `root`, even if the first of `names` have been deleted."""
    with suppress(FileNotFoundError):
        return Renderings(root, names, *form)
    present, _ = find_objects(root)
    return Renderings(root, present, *form) if present else None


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
    if any(_ids_in(root, present)) and (None not in cached or set(present).isdisjoint(names)):
        raise ValueError(f"{fault}: pass the folder it was made from as --data, or {REMEDY}")


def _ids_in(root: Path, names: Sequence[str]) -> Iterator[ImageId | None]:
    """Yields the image IDs of the named objects in `root`, stopping at the first read error."""
    if storage.is_file(root / RECORD):
        yield from map(load_ids(root), names)
    elif names:
        with suppress(OSError):
            for image in first_images(Renderings(root, names, ("front",), 0), names):
                yield id_of(image) if image else None
