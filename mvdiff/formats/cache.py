"""What the frozen networks make of each object's pictures, stored once for a training.

    CACHE/<key>/settings.json             what the key stands for: the weights, sizes ...
    CACHE/<key>/objects.json              names of the objects that it was made for
    CACHE/<key>/<name>_<background>.npz   what `Frozen.encode` returns, of both domains

`tools/data.py cache` writes it, and what has changed since. Other weights have another key.
"""

import hashlib
import io
import json
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from torch import nn

from common.files import storage

from ..model import Frozen
from ..nets.camera import DOMAINS
from ..readers import list_objects
from .pictures import BACKGROUNDS, background_color

REMEDY = "run `python mvdiff/tools/data.py cache` with the same config and options as for training"


class Cache:
    """The entries for one set of networks and settings, a dictionary of plain values."""

    def __init__(self, root: str | Path, settings: dict):
        self.root = storage.open_root(root)
        self.settings = json.dumps(settings, sort_keys=True, indent=1)
        self.folder = self.root / hashlib.sha256(self.settings.encode()).hexdigest()[:16]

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
        arrays = dict(np.load(io.BytesIO(storage.read_bytes(self.path(name, color)))))
        del arrays["files"]
        chosen = [DOMAINS.index(domain) for domain in domains]
        return arrays | {key: arrays[key][chosen] for key in ("mean", "std")}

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


def hash_content(files: list[Path]) -> str:
    digest = hashlib.sha256()
    for file in files:
        digest.update(storage.read_bytes(file))
    return digest.hexdigest()
