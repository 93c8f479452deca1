"""Reading and checking a folder with the six views of an object."""

from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy import ndimage

from common.files import storage
from common.files.tables import read_pose

from ...nets.camera import AZIMUTHS, VIEWS, normal_rotations
from ...pictures import ENDINGS, open_picture

IMAGE_WIDTH = 1.35  # scene units that an image covers
# (V, 3, 3): the columns are each camera's right, up and backward axes, in the front camera's axes
CAMERAS = normal_rotations("front")

# An outline normal whose length is further from 1 than this contains background, and is discarded
LENGTH_TOLERANCE = 0.05
ANGLE_TOLERANCE = 2.0  # degrees between a stored camera and the expected one


class Views(NamedTuple):
    """The six views, in the order of VIEWS. All arrays are float32."""

    alpha: np.ndarray  # (V, R, R) in [0, 1]
    colors: np.ndarray  # (V, R, R, 3) in [0, 1], extended beyond the outline
    normals: np.ndarray  # (V, R, R, 3) in the front camera's axes; zero where unknown


def read_views(folder: Path) -> Views:
    """Reads six views: an output of infer.py (--published or not), or a rendered training object.

    Raises ValueError or OSError with the file's name and the cause.
    """
    folder = storage.open_root(folder)
    if not storage.is_dir(folder):
        raise FileNotFoundError(f"{folder}: no such folder: pass the folder with an object's views")
    files = {kind: _find_files(folder, kind) for kind in ("mask", "normals", "rgb")}
    if not files["normals"] and not files["rgb"]:
        remedy = "pass the folder of one object"
        inner = storage.list_folders(folder)
        if inner:
            remedy += f", such as {folder / inner[0]} or a folder in it"
        raise FileNotFoundError(f"{folder}: no views such as rgb_000_front.png: {remedy}")
    _check_cameras(folder)
    images = _read_images(files)
    alpha = _find_alpha(images, files)
    masks = alpha >= 0.5

    # Pixels on the outline may be blended with the background
    clean = ndimage.binary_erosion(masks, np.ones((1, 3, 3)))
    if "normals" in images:
        normals = 2 * images["normals"][..., :3] - 1
        lengths = np.linalg.norm(normals, axis=-1)
        clean |= masks & (np.abs(lengths - 1) < LENGTH_TOLERANCE)
        normals = normals / lengths[..., None].clip(min=1e-6)
        normals = _to_front_axes(normals * clean[..., None])
    else:
        print(f"WARNING: {folder}: no normal maps, so the shape is fitted to the silhouettes only")
        normals = np.zeros((*masks.shape, 3), np.float32)

    if "rgb" in images:
        colors = _extend(images["rgb"][..., :3], clean, masks)
    else:
        print(f"{folder}: no colour images, so the mesh is grey")
        colors = np.full_like(normals, 0.7)
    return Views(alpha, colors, normals)


def _find_files(folder: Path, kind: str) -> list[Path]:
    """Returns the six views' files of `kind` ("mask", "normals" or "rgb"), or [] if there are none.

    Raises FileNotFoundError if only some exist.
    """
    names = set(storage.list_files(folder))
    found = {}
    for view in VIEWS:
        for ending in ENDINGS:
            name = f"{kind}_000_{view}.{ending}"
            if name in names:
                found.setdefault(view, folder / name)
    missing = [f"{kind}_000_{view}.png" for view in VIEWS if view not in found]
    if found and missing:
        reason = "a mesh needs all six views: restore them, or use a model with six views"
        raise FileNotFoundError(f"{folder}: missing {', '.join(missing)}: {reason}")
    return list(found.values())


def _read_images(files: dict[str, list[Path]]) -> dict[str, np.ndarray]:
    """Reads `files` as {kind: RGBA images (V, R, R, 4) in [0, 1]}. Skips kinds without files."""
    opened = {path: open_picture(path) for paths in files.values() for path in paths}
    sizes = [image.size for image in opened.values()]
    usual = max(sizes, key=sizes.count)
    for path, image in opened.items():
        size = f"{image.width} x {image.height} pixels"
        if image.size != usual:
            others = f"the other views have {usual[0]} x {usual[1]}"
            raise ValueError(f"{path}: {size}, but {others}: all views must have the same size")
        if image.width != image.height:
            raise ValueError(f"{path}: {size}: the views must be square")
    images = {}
    for kind, paths in files.items():
        if paths:
            pixels = [np.asarray(opened[path].convert("RGBA"), np.float32) for path in paths]
            images[kind] = np.stack(pixels) / 255
    return images


def _find_alpha(images: dict[str, np.ndarray], files: dict[str, list[Path]]) -> np.ndarray:
    """Returns the views' alpha (V, R, R), from the mask files if there are any.

    Without mask files, it is the alpha channel of the normal or colour images.
    """
    if "mask" in images:
        paths = files["mask"]
        levels = images["mask"][..., 0]
        alpha = levels / levels.max().clip(min=1e-6)  # handles 0/1 masks too
    else:
        kind = min(images, key=lambda kind: images[kind][..., 3].min())
        paths = files[kind]
        alpha = images[kind][..., 3]
    for path, mask in zip(paths, alpha >= 0.5, strict=True):
        if not mask.any():
            remedy = "every view must show the object: sample or render the views again"
            raise ValueError(f"{path}: the mask is empty: {remedy}")
        if mask.all():
            remedy = "the views need a transparent background, or files mask_000_VIEW.png"
            raise ValueError(f"{path}: the mask covers the whole image: {remedy}")
    return alpha


def _check_cameras(folder: Path) -> None:
    """Raises ValueError if the folder has camera files that differ from the six assumed cameras."""
    paths = {view: folder / f"000_{view}_RT.txt" for view in VIEWS}
    if not all(storage.is_file(path) for path in paths.values()):
        return
    front = read_pose(paths["front"])[:3, :3]
    for (view, path), expected in zip(paths.items(), CAMERAS, strict=True):
        found = front @ read_pose(path)[:3, :3].T
        cosine = (np.trace(found.T @ expected) - 1) / 2
        angle = np.degrees(np.arccos(cosine.clip(-1, 1)))
        if angle > ANGLE_TOLERANCE:
            fault = f"this camera is {angle:.0f} degrees from the one at azimuth {AZIMUTHS[view]}"
            remedy = "other cameras are not supported: render with python -m synth mvdiff"
            raise ValueError(f"{path}: {fault}: {remedy}")


def _to_front_axes(normals: np.ndarray) -> np.ndarray:
    """Converts normals (V, R, R, 3) to the front camera's axes.

    infer.py stores normals in those axes, but renderings use each view's own axes, under the same
    file names. This picks the convention in which more normals face their camera.
    """
    rotated = np.einsum("vij,vhwj->vhwi", CAMERAS, normals)
    facing = lambda vectors: (np.einsum("vhwi,vi->vhw", vectors, CAMERAS[..., 2]) > 0).sum()
    return max(normals, rotated, key=facing)


def _extend(colors: np.ndarray, clean: np.ndarray, masks: np.ndarray) -> np.ndarray:
    """Fills every pixel of `colors` (V, R, R, 3) with the value of the nearest pixel in `clean`."""
    extended = []
    for image, good, mask in zip(colors, clean, masks, strict=True):
        source = good if good.any() else mask
        rows, columns = np.asarray(ndimage.distance_transform_edt(~source, None, False, True))
        extended.append(image[rows, columns])
    return np.stack(extended)
