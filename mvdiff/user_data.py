"""Objects from a user's own data set, FILE.py:NAME. An item is a dict of V views:

    color     (V, H, W, 4) RGBA in 0..255; or RGB, with a mask
    normal    (V, H, W, 3) unit vectors, or (n + 1) / 2 * 255, in each view's camera frame:
              x right, y up, z towards the viewer. Not needed to train on colours alone
    mask      (V, H, W), 0 where there is no object. Defaults to the alpha channel

The views are the six of `nets.camera.VIEWS`, in that order. For a model with fewer views, an item
may hold only the model's views. Extra keys are passed on unchanged.

Views must be square, unless `data.crop` is set. `data.invalid_list` refers to objects by number,
such as "0". `tools/data.py cache` takes a class too, but stores no extra keys.
"""

import hashlib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from common.errors import plural
from common.items import Item
from common.user_data import UserSet

from .nets.camera import DOMAINS, VIEWS
from .pictures import was_jpeg
from .readers import enlarged, resize_view

# Reserved keys, which the samples, the training step and evaluation put into a batch
BATCH_KEYS = {"rgba", "condition", "clip", "background", "rotation", "camera", "is_normal"}
BATCH_KEYS |= {"targets", "mean", "std", "condition_mean", "condition_std", "embedding"}
BATCH_KEYS |= {"noisy", "t", "latent", "tokens", "target", "snr", "index", "seed", "path"}


class Views(dict[str, dict[str, np.ndarray]]):
    """An object's images, {view: {domain: RGBA}}. `further` holds its extra keys and "path"."""

    further: dict[str, Any]


class UserObjects:
    """Reads the objects of a user's data set class FILE.py:NAME, like `Renderings` does for files.

    The constructor reads a few of the objects `names`, so that errors show up early.
    domains: which images it reads for that check ("color", "normal").
    """

    def __init__(
        self,
        root: str | Path,
        names: Sequence[str],
        views: tuple[str, ...],
        resolution: int,
        crop: str | None = None,
        domains: tuple[str, ...] = DOMAINS,
    ) -> None:
        self.root = str(root)
        self.items = UserSet(root)
        self.views = views
        self.resolution = resolution
        self.crop = crop

        def probe(index: int) -> Views:
            name = names[index * len(names) // len(self.items)]
            return self.read(name, dict.fromkeys(views, domains))

        if len(names):
            self.items.probe(probe)

    @property
    def user_set(self) -> UserSet:
        return self.items

    def read(
        self, name: str, needed: dict[str, tuple[str, ...]], place: tuple[float, float] = (0.5, 0.5)
    ) -> Views:
        """Returns an object's resized images as {view: {domain: (R, R, 4) uint8 RGBA}}.

        needed: {view: domains to read}. place: the position of a random crop, from 0 to 1.
        On failure, raises ValueError or OSError with the object's location.
        """
        item = self._item(name)
        domains = {domain for of_view in needed.values() for domain in of_view}
        pixels, masks = self._arrays(item, domains)
        order = VIEWS if item.sizes["V"] == len(VIEWS) else self.views
        result = Views()
        for view, of_view in needed.items():
            at = order.index(view)
            result[view] = {it: self._resize(pixels[it][at], "RGBA", place) for it in of_view}
            if masks is not None:
                mask = self._resize(masks[at], "L", place)
                for rgba in result[view].values():
                    rgba[..., 3] = np.where(mask > 0, 255, 0)
        _, others = item.further(BATCH_KEYS)
        result.further = others | {"path": item.path}
        return result

    def where(self, name: str) -> str:
        """Returns the location of an object, for the log."""
        return f"{self.root}[{name}]"

    def too_small(self, name: str) -> str:
        """Returns a warning if the object's views have to be upscaled, else ""."""
        colors = self._item(name).image("color", ("V",))
        return enlarged(min(colors.shape[1:3]), self.resolution)

    def digest(self, name: str) -> str:
        """Returns a hash of the object's views, which the cache uses to detect changes."""
        digest = hashlib.sha256()
        for view in self.read(name, dict.fromkeys(self.views, DOMAINS)).values():
            for rgba in view.values():
                digest.update(rgba.tobytes())
        return digest.hexdigest()

    def _item(self, name: str) -> Item:
        if not str(name).isdecimal() or int(name) >= len(self.items):
            known = f"objects are named by their index, 0 to {len(self.items) - 1}"
            raise ValueError(f"{self.root} has no object {name!r}: {known}")
        return self.items.item(int(name))

    def _arrays(
        self, item: Item, domains: Collection[str]
    ) -> tuple[dict[str, np.ndarray], np.ndarray | None]:
        """Returns {domain: (V, H, W, 3 or 4) uint8} and the masks (V, H, W) uint8.

        If the item has no mask, the masks are None and all images are RGBA.
        """
        colors = item.image("color", ("V",), channels=None)
        count, height, width, channels = colors.shape
        if count not in (len(VIEWS), len(self.views)):
            expected = f"{len(self.views)}: {', '.join(self.views)}"
            raise item.mistake("color", f"has {plural(count, 'view')}", expected)
        if height != width and not self.crop:
            raise item.mistake("color", f"is {width} x {height}", "square views, or crop center")
        masks = _read_masks(item) if "mask" in item else None
        if masks is None and (channels == 3 or colors[..., 3].min() == 255):
            expected = "RGBA with alpha 0 outside the object, or the key 'mask' (V, H, W)"
            raise item.mistake("color", "has no transparent pixel", expected)

        if "normal" not in domains:
            item.value("normal")  # mark it as read, so that it is not passed on as an extra key
            return {"color": colors}, masks
        normals = _read_normals(item)
        if masks is None and (normals.shape[-1] == 3 or normals[..., 3].min() == 255):
            normals = np.concatenate((normals[..., :3], colors[..., 3:]), -1)
        return {"color": colors, "normal": normals}, masks

    def _resize(self, pixels: np.ndarray, mode: str, place: tuple[float, float]) -> np.ndarray:
        image = Image.fromarray(pixels).convert(mode)
        return resize_view(image, self.resolution, self.crop, place)


def _read_masks(item: Item) -> np.ndarray:
    """Returns the item's "mask" (bool, 0..1 or 0..255) as (V, H, W) uint8 in 0..255."""
    masks = item.array("mask", ("V", "H", "W"), np.float32)
    if masks.max() <= 1:
        masks *= 255
    masks = masks.clip(0, 255).round().astype(np.uint8)
    for view, mask in enumerate(masks):
        if was_jpeg(mask):
            masks[view] = np.where(mask > 127, 255, 0)
    return masks


def _read_normals(item: Item) -> np.ndarray:
    """Returns the normals as (V, H, W, 3 or 4) uint8, encoded as in an image file."""
    if "normal" not in item:
        expected = "(V, H, W, 3), or pred_type color (eval.py: --domain color)"
        raise item.mistake("normal", "is missing", expected)
    if not _are_vectors(item.value("normal")):
        return item.image("normal", ("V",), channels=None)
    vectors = item.array("normal", ("V", "H", "W", 3), np.float32)
    vectors = np.nan_to_num(vectors).clip(-1, 1)
    return np.round((vectors + 1) * 127.5).astype(np.uint8)


def _are_vectors(normals: Any) -> bool:
    """Whether `normals` are float vectors in -1..1 rather than encoded images.

    The test relies on every object having some normals with a negative component.
    """
    try:
        values = np.asarray(normals)
    except ValueError:  # views of different sizes
        return False
    return values.dtype.kind == "f" and bool((values < 0).any() and not (values > 1.5).any())
