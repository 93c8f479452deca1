"""Stereo pairs from a user's data set class, FILE.py:NAME. Each item is a dict with

    left_image, right_image   (H, W, 3) RGB in 0..255
    disparity                 (H, W) of the left view, in pixels; 0, negative or NaN: unknown

and, if the data has them,

    right_disparity           (H, W) the same for the right view; enables horizontal flips
    valid_mask                (H, W) bool, True where `disparity` is valid. Alias: valid
    right_valid_mask          the same for `right_disparity`. Alias: right_valid
    non_occluded              (H, W) bool, the pixels that both cameras see, for `mask: noc`
    sparse                    True if the disparities are isolated points, e.g. from LiDAR

All other keys go into the batch. For the augmentation of per-pixel maps, see augment.py.

Every loss finds them in out["batch"], and `FoundationStereo.forward` receives those that it has an
argument for, also in validation and eval.py. vis/gt/ shows them after the augmentation. `exclude`
and `index` refer to items by number.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from common.errors import a_type
from common.items import Item
from common.user_data import UserSet

from .augment import twin_of
from .codec import disparity_of, is_known

_RESERVED = ("label",)  # keys that the data set adds to a sample, so an item must not use them


class Arrays(NamedTuple):
    """The validated images, disparities and extra keys of one pair from a user's data set."""

    left: np.ndarray
    right: np.ndarray
    disparities: dict[str, np.ndarray]  # by view: "left" and optionally "right"
    sparse: bool
    maps: dict[str, np.ndarray]  # extra keys with per-pixel values, (H, W, ...)
    others: dict[str, Any]  # all other extra keys
    path: str  # for the log


class UserPair:
    """One stereo pair from a user's data set class. It is read once, when it is first needed.

    It has the fields of a `Pair` and the methods of `readers._Files`, so it can replace both.
    """

    codec = "value"
    hidden = ()
    shown = ""

    def __init__(self, items: UserSet, index: int, x_offset: int = 0) -> None:
        self.items = items
        self.index = index
        self.x_offset = x_offset
        self.name = str(index)
        self.left = self.right = self.disparity = items.where(index)

    @cached_property
    def arrays(self) -> Arrays:
        return _arrays_of(self.items.item(self.index))

    @property
    def right_disparity(self) -> str:
        return self.right if "right" in self.arrays.disparities else ""

    @property
    def mask(self) -> str:
        return self.left if "non_occluded" in self.arrays.maps else ""

    @property
    def sparse(self) -> bool:
        return self.arrays.sparse

    def path(self) -> str:
        return self.arrays.path

    def views(self) -> tuple[np.ndarray, np.ndarray]:
        return self.arrays.left, self.arrays.right

    def values(self) -> np.ndarray:
        return self.arrays.disparities["left"]

    def decoded(self, side: str, codec: str) -> np.ndarray:
        return disparity_of(self.arrays.disparities[side], codec)

    def seen(self) -> np.ndarray:
        return self.arrays.maps["non_occluded"]

    def extra(self) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
        return dict(self.arrays.maps), self.arrays.others


@dataclass(eq=False)
class UserPairs(Sequence):
    """The stereo pairs of a user's data set class, with the interface of `readers.Pairs`."""

    items: UserSet
    rows: Sequence[int]  # indices of the items in use
    x_offset: int = 0
    has_right_disparity: bool = False  # True if all pairs that `probe` has read have one
    lacking: Sequence[int] = ()  # incomplete pairs: always empty, as a missing key raises an error

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, item: Any) -> Any:
        if isinstance(item, slice):
            return replace(self, rows=self.rows[item])
        return UserPair(self.items, int(self.rows[item]), self.x_offset)

    @property
    def user_set(self) -> UserSet:
        return self.items

    def names(self) -> Iterator[str]:
        return map(str, self.rows)

    def left_images(self) -> Iterator[str]:
        return map(self.items.where, self.rows)

    def incomplete(self) -> list[str]:
        return []

    def probe(self) -> None:
        """Reads a few of the pairs in use. Raises ValueError if an item is invalid."""

        def read(index: int) -> bool:
            item = self.items.item(self.rows[index * len(self) // len(self.items)])
            disparities = _arrays_of(item).disparities
            _check_unit(item, disparities["left"])
            return "right" in disparities

        self.has_right_disparity = all(self.items.probe(read))


def _arrays_of(item: Item) -> Arrays:
    left = item.image("left_image")
    right = item.image("right_image")
    disparities = {"left": _masked(item, "disparity")}
    if "right_disparity" in item:
        disparities["right"] = _masked(item, "right_disparity")
    sparse = item.value("sparse", False)
    if not isinstance(sparse, int | np.bool_):
        raise item.mistake("sparse", f"is {a_type(sparse)}", "True or False")
    maps, others = item.further(_RESERVED, follow=[("H", "W")])
    if "non_occluded" in item:  # used by the metrics, and also passed on as an extra key
        maps["non_occluded"] = item.array("non_occluded", ("H", "W"), bool)
    _check_twins(item, maps)
    return Arrays(left, right, disparities, bool(sparse), maps, others, item.path)


def _masked(item: Item, key: str) -> np.ndarray:
    disparity = item.array(key, ("H", "W"), np.float32)
    if f"{key}_mask" in item:
        disparity[~item.array(f"{key}_mask", ("H", "W"), bool)] = 0
    valid = item.valid(key, ("H", "W"), key.removesuffix("disparity"))
    if valid is not None:
        disparity[~valid] = 0
    return disparity


def _check_twins(item: Item, maps: dict[str, np.ndarray]) -> None:
    for key, value in maps.items():
        twin = twin_of(key, maps)
        if twin and (maps[twin].shape, maps[twin].dtype) != (value.shape, value.dtype):
            expected = f"{maps[twin].shape} {maps[twin].dtype} like '{twin}': a flip swaps them"
            raise item.mistake(key, f"is {value.shape} {value.dtype}", expected)


def _check_unit(item: Item, disparity: np.ndarray) -> None:
    """Raises if the disparities cannot be in pixels: their median is at least the image width."""
    known = disparity[is_known(disparity)]
    width = disparity.shape[1]
    if known.size and np.median(known) >= width:
        found = f"has a median of {np.median(known):.5g}"
        raise item.mistake("disparity", found, f"pixels, less than the width of {width}")
