"""Which objects a run trains on, and which it holds out.

A new run holds out the last `val.objects` objects, as the official code does. Its checkpoints name
them, so that eval.py can find them, and they stay held out when objects are added or removed: in
that run, and in those that start from it on the same data.
"""

import hashlib
import os
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from torch.utils.data import Subset

from common.options import Options
from common.weights import mapping_files, read_tensors

from ..cache import Cache
from ..readers import list_objects, mesh_of
from ..weights import trained_file, weights_file

Split = dict[str, Any]  # see `record_split`


def split_objects(
    cfg: Options, cache: Cache | None = None, earlier: Split | None = None
) -> tuple[Any, Sequence[str]]:
    """(objects to train on, objects to validate on). With a cache only the second have pictures.

    earlier: the split of a resumed run, {} if it has none; None: that of the initial weights. It is
        kept unless `val.objects` has changed.
    """
    lists = (cfg.data.object_list, cfg.data.invalid_list)
    count = cfg.val.objects
    needs_root = not cache or (count and not cfg.val.root)
    if needs_root and cfg.data.root is None:
        raise ValueError("'data.root' is empty: set the training data with --data FOLDER")
    if cache:
        names = cache.list_objects(cfg.data.background, *lists)
    else:
        names = list_objects(cfg.data.root, *lists)
    if cfg.val.root or not count:
        val_names = list_objects(cfg.val.root)[:count] if cfg.val.root else []
        return _FirstNames(names, range(len(names))[: cfg.data.max_objects or None]), val_names

    with_pictures = list_objects(cfg.data.root, *lists) if cache else names
    val_names = with_pictures[-count:]
    has_moved = False
    if earlier is None and (start := weights_file(cfg) or cfg.parts.unet or cfg.init):
        earlier = _split_of_run(start, cfg.data.root)
    if earlier and earlier["count"] == count and earlier["names"] != list(val_names):
        kept = set(earlier["names"])
        val_names = [name for name in with_pictures if name in kept] or val_names
        has_moved = True
    unseen = {mesh_of(name) for name in val_names}  # no other pose of them is trained on
    if cache or has_moved:  # otherwise they are at the end, and a long list need not be copied
        names = [name for name in names if mesh_of(name) not in unseen]
    stop = len(names)
    while stop and mesh_of(names[stop - 1]) in unseen:
        stop -= 1
    if not stop:
        remedy = f"lower val.objects (num_validation_samples), which is {count}"
        fault = f"all {len(with_pictures)} objects would be held out: {remedy}, or set val.root"
        raise ValueError(f"{cfg.data.root}: {fault}. All poses of a mesh share a split")
    return _FirstNames(names, range(stop)[: cfg.data.max_objects or None]), val_names


class _FirstNames(Subset):
    """The beginning of a long list, which is much faster to go through than by index."""

    def __init__(self, names: Any, indices: range) -> None:
        super().__init__(names, indices)

    def __iter__(self) -> Iterator[str]:
        return islice(self.dataset, len(self))  # type: ignore


def record_split(cfg: Options, val_names: Sequence[str]) -> Split:
    """What checkpoints store as "held_out", of the objects that were taken from `data.root`."""
    return {"root": _digest(cfg.data.root), "count": cfg.val.objects, "names": list(val_names)}


def held_out_of_run(weights: str | Path, root: str) -> set[str]:
    """The objects of `root` that the run of these weights held out; none for other weights."""
    return set(_split_of_run(weights, root).get("names", ()))


@mapping_files()
def _split_of_run(weights: str | Path, root: str) -> Split:
    file = trained_file(weights)
    split = read_tensors(file)[1].get("held_out") if file and file.suffix == ".pt" else None
    return split if split and split["root"] == _digest(root) else {}


def _digest(root: str) -> str:
    """Identifies a data set without its path, as weights are passed on."""
    address = root if "://" in root else os.path.realpath(root)
    return hashlib.sha256(os.fsencode(address)).hexdigest()[:16]
