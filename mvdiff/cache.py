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
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from common.errors import is_io_error, some_of
from common.files import storage
from common.files.disk import replacing
from common.files.packed import packed_at
from common.overlap import IDS_FILE, load_ids

from .model import Frozen
from .nets.camera import DOMAINS
from .pictures import BACKGROUNDS, background_color
from .readers import Renderings, list_objects
from .user_data import UserObjects

REMEDY = "run `python mvdiff/tools/data.py cache` with the same config and options as for training"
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
    # Up to 0.13 the key lacked the factor, and up to 776e621 it hashed the weights in other orders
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
        remedy = "set data.augment=false, and use a fixed data.crop and data.background"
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
