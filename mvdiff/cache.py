"""What the frozen networks make of each object's pictures, stored once for a training.

    CACHE/<key>/settings.json             what the key stands for: the weights, sizes ...
    CACHE/<key>/objects.json              names of the objects that it was made for
    CACHE/<key>/<name>_<background>.npz   what `Frozen.encode` returns, of both domains

`tools/data.py cache` writes it, and what has changed since. Other weights have another key. Each
entry also holds the `signatures` of its object, by which an outdated one is refused.
"""

import hashlib
import io
import json
import math
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from common import dist
from common.errors import is_io_error, skipping, some_of
from common.files import storage
from common.files.disk import replacing
from common.files.packed import address_of, packed_at
from common.options import Options
from common.overlap import IDS_FILE, Image, load_ids
from common.user_data import is_class

from .model import Frozen
from .nets.camera import DOMAINS, view_names
from .pictures import BACKGROUNDS, background_color
from .readers import RECORD, Renderings, find_objects, list_objects
from .user_data import UserObjects

REMEDY = "run `python mvdiff/tools/data.py cache` with the same config and options as for training"
_COMPARED = 1000  # number of objects whose files are compared with the cache before a run starts
_COMPARED_SLOWLY = 32  # the same for a class or a remote set
_stored_ids = storage.until_changed(load_ids, lambda folder: [folder / IDS_FILE])


class Cache:
    """The entries for one set of networks and settings, a dictionary of plain values."""

    def __init__(self, root: str | Path, settings: dict):
        self.root = storage.open_root(root)
        self.settings = json.dumps(settings, sort_keys=True, indent=1)
        self.folder = self.root / hashlib.sha256(self.settings.encode()).hexdigest()[:16]
        self.originals: Renderings | None = None  # if set, `read` compares each object with them
        self._compared: set[Path] = set()

    def list_objects(
        self, background: str | float, object_list: str | None, invalid_list: str | None
    ) -> Sequence[str]:
        """As `readers.list_objects`. FileNotFoundError where a training would lack entries."""
        objects = self.folder / "objects.json"
        if not storage.is_file(objects):
            what = "no cache for these weights and settings"
            raise FileNotFoundError(f"{self.root}: {what}: {REMEDY}")
        names = list_objects(self.folder, object_list or objects, invalid_list)
        for color in possible_colors(background):
            paths = [self.path(name, color) for name in islice(names, 8)]
            if not any(map(storage.is_file, paths)):
                what = f"cache entry not found ({len(paths) - 1} more missing)"
                raise FileNotFoundError(f"{paths[0]}: {what}: {REMEDY}")
        return names

    def path(self, name: str, background: np.ndarray) -> Path:
        return self.folder / f"{name}_{background[0]:g}.npz"

    def read(self, name: str, color: np.ndarray, domains: tuple[str, ...]) -> dict[str, np.ndarray]:
        """An object's arrays, "mean" and "std" of these domains."""
        arrays = self.load(name, color)
        stored = arrays.pop("files")
        if self.originals and self.path(name, color) not in self._compared:
            if self.is_outdated(name, stored, self.originals):
                raise self.outdated([name], self.originals)
            self._compared.add(self.path(name, color))
        chosen = [DOMAINS.index(domain) for domain in domains]
        return arrays | {key: arrays[key][chosen] for key in ("mean", "std")}

    def load(self, name: str, color: np.ndarray) -> dict[str, np.ndarray]:
        """An entry as it is stored, with its object's `signatures` as "files"."""
        path = self.path(name, color)
        content = io.BytesIO(storage.read_bytes(path))
        with storage.blame(path, "damaged cache entry"):
            return dict(np.load(content))

    def save(self, name: str, color: np.ndarray, arrays: dict[str, Any]) -> None:
        with replacing(self.path(name, color), follow=False) as new:
            np.savez(new, **arrays)

    def is_outdated(self, name: str, stored: np.ndarray, source: Renderings | UserObjects) -> bool:
        """Whether `source` has an object, but not as it was when its `signatures` were `stored`."""
        try:
            if any(signature in stored for signature in signatures(source, name)):
                return False
        except (FileNotFoundError, PermissionError):  # a cache may outlive its originals
            return False
        except (OSError, ValueError) as error:
            if is_io_error(error):
                raise
            return isinstance(source, Renderings)  # a class may fail as its files are gone
        return len(stored) > 1 or not self._is_prepared_later(name, source)

    def outdated(self, names: Sequence[str], source: Renderings | UserObjects) -> ValueError:
        fault = f"the cache {self.root} is older than these objects of {source.root}"
        return ValueError(f"{fault}: {some_of(names)}: {REMEDY}")

    def _is_prepared_later(self, name: str, source: Renderings | UserObjects) -> bool:
        """Whether `source` is a prepared copy of the renderings that an entry was made from.

        Up to 0.22, an entry held only the hash of its files, so the front view has to tell.
        """
        if isinstance(source, UserObjects) or not source.is_prepared or self._is_of_prepared:
            return False
        ours, theirs = (_stored_ids(folder)(name) for folder in (self.folder, source.root))
        return ours == theirs or None in (ours, theirs)

    @cached_property
    def _is_of_prepared(self) -> bool:
        record = self.folder / ".written/copy/sources.json"  # up to 0.22: the files that were read
        return storage.is_file(record) and b".npy" in storage.read_bytes(record)

    def start(self, names: Iterable[str]) -> None:
        """Make the folder for the entries of these objects."""
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / "settings.json").write_text(self.settings, encoding="utf-8")
        (self.folder / "objects.json").write_text(json.dumps(list(names)), encoding="utf-8")


def open_cache(root: str | Path, cfg, frozen: Frozen) -> Cache:
    """The cache for a training, under today's key or under that of an earlier version."""
    cache = Cache(root, cache_settings(cfg, frozen))
    if storage.is_file(cache.folder / "objects.json"):
        return cache
    # Up to 0.13 the key lacked the factor, and earlier it hashed the weights in other orders
    for order in (sorted, list, norm_first):
        settings = cache_settings(cfg, frozen, order)
        del settings["scaling_factor"]
        earlier = Cache(root, settings)
        if storage.is_file(earlier.folder / "objects.json"):
            return earlier
    return cache


def cache_settings(cfg, frozen: Frozen, order: Callable = sorted) -> dict:
    """What entries depend on beside the pictures. ValueError for random crops and backgrounds."""
    if cfg.data.augment or "random" in (cfg.data.crop, cfg.data.background):
        remedy = "pass --data.augment false, and use a fixed data.crop and data.background"
        raise ValueError(f"a cache stores one version of each object: {remedy}")
    parts = (frozen.vae.encoder, frozen.vae.quant_conv, frozen.image_encoder)
    keys = ("resolution", "condition_view", "crop", "clean_normals", "clip_resize")
    weights = hash_weights(*parts, order=order)
    settings = {"weights": weights, "amp": cfg.amp, "num_views": cfg.model.num_views}
    settings["scaling_factor"] = frozen.vae.scaling_factor
    return settings | {key: cfg.data[key] for key in keys}


def possible_colors(background: str | float) -> list[np.ndarray]:
    """The colours that a background may come to."""
    names = BACKGROUNDS if background == "three_choices" else [background]
    return [background_color(name) for name in names]


def norm_first(names: list[str]) -> list[str]:
    """The names of weights, with the norm of each attention layer before its projections."""
    position = {name: float(i) for i, name in enumerate(names)}
    for name in names:
        layer, is_norm, _ = name.partition(".group_norm.")
        if is_norm:
            position[name] = position[f"{layer}.to_q.weight"] - 0.5
    return sorted(names, key=position.__getitem__)


def hash_weights(*modules: nn.Module, order: Callable = sorted) -> str:
    """A hash of names, shapes and values. order: arranges the list of each module's names."""
    digest = hashlib.sha256()
    for module in modules:
        weights = module.state_dict()
        for name in order(list(weights)):
            value = weights[name]
            digest.update(f"{name} {tuple(value.shape)}".encode())
            digest.update(value.cpu().contiguous().flatten().view(torch.uint8).numpy())
    return digest.hexdigest()


def signatures(source: Renderings | UserObjects, name: str) -> Iterator[str]:
    """Hashes of an object, the cheapest first. If any is as before, the object is unchanged.

    Of renderings: their sizes and times; their bytes, which a copy keeps; and the bytes of the file
    that `prepare` makes of them.
    """
    if isinstance(source, UserObjects):
        yield source.digest(name)
        return
    files = source.files(name)
    yield hashlib.sha256(repr([_stamp(file) for file in files]).encode()).hexdigest()
    yield hash_content(files)
    prepared = io.BytesIO()
    np.save(prepared, source.as_prepared(name))
    yield hashlib.sha256(prepared.getvalue()).hexdigest()


def _stamp(file: Path) -> tuple[object, ...]:
    packed, name = packed_at(file)
    if packed:
        return packed.version, name
    status = os.stat(file)
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns  # archives restore only mtime


def hash_content(files: list[Path]) -> str:
    digest = hashlib.sha256()
    for file in files:
        digest.update(storage.read_bytes(file))
    return digest.hexdigest()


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
        with suppress(FileNotFoundError, PermissionError):
            source = _open_present(cache, folder, names, form)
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


def _open_present(cache: Cache, root: Path, names: Sequence[str], form: tuple) -> Renderings | None:
    """The renderings in `root`, even if the first of `names` have been deleted."""
    if not storage.is_file(root / RECORD):
        with suppress(FileNotFoundError):
            return Renderings(root, names, *form)
    present, _ = find_objects(root)
    if not present:
        return None
    source = Renderings(root, present, *form)
    if set(present).isdisjoint(storage.read_json(cache.folder / "objects.json")):
        fault = f"the cache {cache.root} was made from different objects than {root} contains"
        raise ValueError(f"{fault}: pass the folder it was made from as --data, or {REMEDY}")
    return source
