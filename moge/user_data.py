"""Reads instances (images with depth) from folders or from a user's data set class, FILE.py:NAME.

Training, evaluation and the data check open both with `open_instances`. Each item of a class has

    image          (H, W, 3) RGB in 0..255
    depth          (H, W) z depth; 0, negative or NaN where unknown, infinite for sky
    intrinsics     (3, 3) in pixels, with pixel centres at whole numbers
and may have
    is_metric      True if the depth is in metres. Aliases: "metric" (as in meta.json), "in_metres"
    valid_mask     (H, W) bool: True where the depth is valid. Alias: "valid"
    sky            (H, W) bool: True where the depth is infinite
    normal         (H, W, 3) in camera coordinates; like normal.png, read only by the data check
    segmentation   (H, W) ids for evaluation, optionally named by "labels" {name: id}. In training
                   it is an extra key

Extra keys are passed on to the sample. Arrays (H, W, ...) are warped like the image, and all other
values stay unchanged. If there are vector maps, or maps of other sizes, the sample also gets
`view_warp` and `view_rotation`, to transform them in your loss. Both are (3, 3) and include the
flip: the first takes (u, v, 1) in 0..1 to the sample's image, the second takes vectors to its
camera. Depth is multiplied by the data set's `depth_unit`, if that is set.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from common.errors import a_type
from common.files import storage
from common.files.cameras import normalised
from common.files.disk import safe_join
from common.files.packed import address_of
from common.items import Form, Item
from common.rgbd.consistency import WIDEST, field_of_view
from common.user_data import UserSet, is_class

from .readers import OWN_KEYS, held_out_names, read_index, read_instance, read_meta, read_normal
from .readers import training_names

_USUAL_INDEXES = (".index.txt", ".train.txt", ".val.txt")  # the index files that our configs use


class FolderInstances:
    """Reads the instances below `root`, each a folder with an image, a depth map and meta.json.

    depth: the file name of the depth maps.
    """

    def __init__(self, root: str | Path, depth: str = "depth.png") -> None:
        self.root = root
        self.depth = depth
        self.name = Path(root).name
        self.location: str | Path | None = root  # path to wait for if it briefly disappears
        self.user_set: UserSet | None = None

    def names(self, index: str = ".index.txt") -> Sequence[str]:
        return read_index(self.root, index)

    def training_names(self, index: str | None) -> Sequence[str]:
        return training_names(self.root, index)

    def split_to_score(self) -> str:
        """The index of the held-out instances, or of all if none are held out."""
        return ".val.txt" if held_out_names(self.root) else ".index.txt"

    def where(self, name: str) -> str:
        """Returns the location of an instance, for messages."""
        return address_of(Path(self.root) / name)

    def read(self, name: str, segmentation: bool = False, normal: bool = False) -> dict[str, Any]:
        """Returns an instance's "image", "depth", "intrinsics" and metadata, from `read_instance`.

        segmentation: also read segmentation.png. normal: also read normal.png, if it exists.
        """
        folder = safe_join(self.root, name)
        instance = read_instance(folder, self.depth, segmentation)
        if normal and storage.is_file(folder / "normal.png"):
            instance["normal"] = read_normal(folder / "normal.png")
        return instance

    def meta(self, name: str) -> dict[str, Any]:
        """Returns a dict with at least the instance's "intrinsics", and "metric" if present."""
        return read_meta(safe_join(self.root, name) / "meta.json")


class ClassInstances:
    """Reads a user's data set class FILE.py:NAME like `FolderInstances`. Names are item indices.

    The constructor reads a few items, so that errors show up early.
    """

    def __init__(self, path: str | Path, depth: str = "depth.png") -> None:
        if depth != "depth.png":
            raise ValueError(f"{path} has no file {depth}: remove `depth`, which is for folders")
        self.user_set = UserSet(path)
        self.name = self.user_set.name
        self.location = None
        self.user_set.probe(lambda i: self.read(str(i), normal=True))

    def names(self, index: str = ".index.txt") -> Sequence[str]:
        if index not in _USUAL_INDEXES:
            remedy = "return the subset from the class, or use `exclude`"
            raise ValueError(f"{self.user_set} has no index file {index}: {remedy}")
        return self.user_set.names

    def training_names(self, index: str | None) -> Sequence[str]:
        return self.names(index or ".index.txt")

    def split_to_score(self) -> str:
        return ".index.txt"

    def where(self, name: str) -> str:
        return self.user_set.where(int(name))

    def read(self, name: str, segmentation: bool = False, normal: bool = False) -> dict[str, Any]:
        """Returns an instance's "image", "depth", "intrinsics", "metric" and "path" (for the log).

        The user's extra arrays of shape (H, W, ...) are under "maps", and all other extra keys
        under "others". The arguments are as in `FolderInstances.read`.
        """
        item = self.user_set.item(int(name))
        instance: dict[str, Any] = {"image": item.image("image"), "path": item.path}
        instance["depth"] = _depth_of(item)
        instance["intrinsics"] = _intrinsics_of(item)
        instance["metric"] = _is_metric(item)
        if "normal" in item:
            normals = item.array("normal", ("H", "W", 3), np.float32)
            instance |= {"normal": normals} if normal else {}
        if segmentation:
            instance |= _segments_of(item)
        instance["maps"], instance["others"] = item.further(OWN_KEYS, follow=[("H", "W")])
        if isinstance(instance["others"].get("labels"), Mapping):  # only `_segments_of` needs them
            del instance["others"]["labels"]
            (item.forms or {}).pop("labels")
        has_vectors = any(values.ndim > 2 for values in instance["maps"].values())
        arrays = [value for value in instance["others"].values() if isinstance(value, np.ndarray)]
        if has_vectors or any(array.ndim > 1 for array in arrays):
            matrix = Form((3, 3), np.dtype(np.float32))
            keys = ("view_warp", "view_rotation")
            instance["view_keys"] = [key for key in keys if item.add(key, matrix)]
        return instance

    def meta(self, name: str) -> dict[str, Any]:
        return self.read(name)


Instances = FolderInstances | ClassInstances


def open_instances(root: str | Path | Instances, depth: str = "depth.png") -> Instances:
    """Opens the instances of a folder or of FILE.py:NAME. Returns `root` if it is already open."""
    if isinstance(root, Instances):
        return root
    if is_class(root):
        return ClassInstances(root, depth)
    return FolderInstances(root, depth)


def _is_metric(item: Item) -> bool:
    flag = item.value("is_metric", item.value("metric"))
    return bool(item.shared("in_metres") if flag is None else flag)


def _depth_of(item: Item) -> np.ndarray:
    """Returns the item's depth (H, W) float32: NaN where unknown, infinite for sky."""
    depth = item.array("depth", ("H", "W"), np.float32)
    depth[depth <= 0] = np.nan
    if "valid" in item:
        valid = item.array("valid", ("H", "W"), bool)
        depth[~valid & np.isfinite(depth)] = np.nan
    valid = item.valid("depth", ("H", "W"))
    if valid is not None:
        depth[~valid & np.isfinite(depth)] = np.nan
    if "sky" in item:
        depth[item.array("sky", ("H", "W"), bool)] = np.inf
    return depth


def _intrinsics_of(item: Item) -> np.ndarray:
    """Validates the intrinsics and returns them as (3, 3) float32, normalized by the image size."""
    K = item.array("intrinsics", (3, 3), np.float64)
    K[1, 1] = abs(K[1, 1])  # fy is negative in y-up conventions, but the camera is the same
    fx, fy, cx, cy = K[0, 0], K[1, 1], K[0, 2], K[1, 2]
    pinhole = [[fx, 0, cx], [0, fy, cy], [0, 0, 1]]
    expected = "[[fx, 0, cx], [0, fy, cy], [0, 0, 1]] in pixels"
    tolerance = [[1e-3 * fx], [1e-3 * fy], [1e-3]]  # a calibration may have a little skew
    if not np.isfinite(K).all() or min(fx, fy) <= 0 or (abs(K - pinhole) > tolerance).any():
        raise item.mistake("intrinsics", f"is {K.round(3).tolist()}", expected)
    height, width = item.sizes["H"], item.sizes["W"]
    if max(abs(cx), abs(cy)) <= 1 and fx < width / 10:
        raise item.mistake("intrinsics", f"is normalised (fx {fx:g}, cx {cx:g})", expected)
    if max(field_of_view(fx, width), field_of_view(fy, height)) > WIDEST:
        found = f"has a field of view above {WIDEST} degrees (fx {fx:g}, fy {fy:g})"
        raise item.mistake("intrinsics", found, "focal lengths in pixels, not normalised ones")
    return normalised(K, (height, width)).astype(np.float32)


def _segments_of(item: Item) -> dict[str, Any]:
    """Returns the item's "segmentation" and "labels". Without "labels", every id is a segment."""
    ids = item.array("segmentation", ("H", "W"), np.int32)
    labels = item.value("labels", {str(number): number for number in np.unique(ids).tolist()})
    if not isinstance(labels, Mapping):
        raise item.mistake("labels", f"is {a_type(labels)}", "a dict {name: id}")
    return {"segmentation": ids, "labels": dict(labels)}
