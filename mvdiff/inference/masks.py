"""Foreground masks for photographs: from alpha, from a mask file, or by background colour."""

import re
from collections.abc import Callable
from pathlib import Path

import cv2
import numpy as np

from common.files import storage
from common.files.depth import fit_depth
from common.files.disk import tell_once
from common.files.frames import MAP_NAME, has_aspect, list_frames, name_of, pair_with
from common.files.images import read_rgba
from common.files.storage import until_changed

WORDS = ("mask", "matte", "alpha")  # words that mark a file name as a mask
FOLDERS = ("mask", "masks", "alpha", "mattes")  # mask folders, inside or next to the image folder
WIDTH = 320  # image width in pixels for shadow detection
SOFT = 12  # grey levels per pixel at that width: shadows have a smaller gradient, edges a larger


def read_cut_out(path: str | Path) -> np.ndarray:
    """Reads an image as (H, W, 4) uint8 RGBA.

    If the image is opaque and has a mask file, that mask becomes the alpha channel.
    """
    rgba = read_rgba(path)
    file = find_mask(Path(path)) if rgba[..., 3].min() == 255 else None
    if file:
        tell_once(f"{Path(path).parent}: removing backgrounds with the masks in {file.parent}")
        rgba[..., 3] = read_mask(file, rgba.shape[:2])
    return rgba


def find_mask(image: Path) -> Path | None:
    """Returns the mask file of `image`, or None.

    For 00.jpg, this is 00_mask.png, 00.jpg.png or a black-and-white 00.png in the same folder, or
    else the file with the same name or number in masks/.
    """
    for file in _images_in(image.parent, name_of).get(name_of(image), []):
        if file.name != image.name:
            words = MAP_NAME.findall(file.stem.lower())
            if set(words) & set(WORDS) or (not words and is_mask(read_rgba(file))):
                return file
    for place in (image.parent, image.absolute().parent.parent):
        for folder in _mask_folders(place):
            if folder.absolute() != image.absolute().parent:
                named = _images_in(folder, name_of).get(name_of(image), [])
                numbered = _images_in(folder, _numbers_of).get(_numbers_of(image), [])
                unclaimed = [file for file in numbered if not _has_photo(file, image.parent)]
                return pair_with([image], named or unclaimed, limit=0)[0]
    return None


@until_changed
def _images_in(folder: Path, key: Callable[[Path], str]) -> dict[str, list[Path]]:
    images: dict[str, list[Path]] = {}
    for file in list_frames(folder):
        images.setdefault(key(file), []).append(file)
    return images


@until_changed
def _mask_folders(place: Path) -> list[Path]:
    return [place / name for name in storage.list_folders(place) if name.lower() in FOLDERS]


def _has_photo(mask: Path, folder: Path) -> bool:
    """Whether a photo in the folder has the mask's name."""
    files = _images_in(folder, name_of).get(name_of(mask), [])
    return any(not MAP_NAME.search(file.stem) for file in files)


def _numbers_of(file: Path) -> str:
    return " ".join(re.findall(r"\d+", file.stem))


def is_mask(pixels: np.ndarray) -> bool:
    """Returns whether an image (H, W, 4) is nearly binary: black plus a single brighter level."""
    levels = pixels[..., :3].max(-1) / max(1, pixels[..., :3].max())
    return levels.min() < 0.1 and ((levels > 0.1) & (levels < 0.9)).mean() < 0.05


def read_mask(path: Path, shape: tuple[int, ...]) -> np.ndarray:
    """Reads a mask file as an alpha channel (H, W) uint8, resized to `shape`."""
    rgba = read_rgba(path)
    if not has_aspect(rgba, shape[::-1]):
        sizes = f"{rgba.shape[1]}x{rgba.shape[0]}, but its image is {shape[1]}x{shape[0]}"
        raise ValueError(f"{path}: the mask is {sizes}: both must have the same aspect ratio")
    levels = rgba[..., 3] if rgba[..., 3].min() < 255 else rgba[..., :3].max(-1)
    mask = levels > levels.max() / 2  # handles 0/1 masks too, and removes JPEG ringing
    if border_of(mask).mean() > 0.9 and not mask.all():
        tell_once(f"{path.parent}: the masks are white at the border: treating black as the object")
        mask = ~mask
    return cv2.resize(mask.astype(np.uint8) * 255, shape[::-1], interpolation=cv2.INTER_LINEAR)


def border_of(image: np.ndarray) -> np.ndarray:
    return np.concatenate([image[0], image[-1], image[:, 0], image[:, -1]])


def guess_mask(pixels: np.ndarray) -> tuple[np.ndarray, str]:
    """Segments the largest region of an image (H, W, 3) that differs from the border colour.

    Returns the alpha (H, W) uint8 and a warning about possible errors, which is "" if none apply.
    """
    lab = cv2.cvtColor(cv2.GaussianBlur(pixels, (5, 5), 0), cv2.COLOR_RGB2LAB).astype(np.float32)
    background = np.median(border_of(lab), 0)
    distance = np.linalg.norm(lab - background, axis=-1).clip(0, 255).astype(np.uint8)
    _, differs = cv2.threshold(distance, 0, 1, cv2.THRESH_BINARY | cv2.THRESH_OTSU)
    mask = largest_part(differs)
    if border_of(differs).mean() > 0.05:
        return 255 * mask, "the background is not plain, and may be mistaken for the object"
    has_other_hue = np.linalg.norm(lab[..., 1:] - background[1:], axis=-1) > 8
    shadow = (mask > 0) & smooth_from_border(lab[..., 0], has_other_hue)
    shadow &= lab[..., 0] < background[0]
    if shadow.sum() <= 0.05 * mask.sum():
        return 255 * mask, ""
    rest = mask * ~shadow
    # A grey object cannot be told from a shadow
    if not rest.any() or has_other_hue[rest > 0].mean() < 0.5:
        return 255 * mask, "a shadow on the background may be mistaken for the object"
    rest = cv2.morphologyEx(rest, cv2.MORPH_OPEN, np.ones((3, 3), np.uint8))
    return 255 * largest_part(rest), "a shadow on the background was removed"


def largest_part(mask: np.ndarray) -> np.ndarray:
    """Returns the largest connected component of a 0/1 mask (H, W) uint8, with its holes filled."""
    outlines, _ = cv2.findContours(mask, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_NONE)
    part = np.zeros_like(mask)
    if outlines:
        cv2.drawContours(part, [max(outlines, key=cv2.contourArea)], -1, 1, cv2.FILLED)
    return part


def smooth_from_border(lightness: np.ndarray, barrier: np.ndarray) -> np.ndarray:
    """Returns the mask (H, W) of a flood fill from the border that stops at edges and `barrier`."""
    height, width = lightness.shape
    size = (WIDTH, max(1, round(WIDTH * height / width))) if width > WIDTH else (width, height)
    small = cv2.resize(lightness, size, interpolation=cv2.INTER_AREA)
    steps = np.hypot(*np.gradient(small))
    blocked = fit_depth(barrier, small.shape)
    passable = (steps < SOFT) & ~blocked
    _, parts = cv2.connectedComponents(passable.astype(np.uint8), connectivity=4)
    reached = np.isin(parts, border_of(parts)) & (parts > 0)
    return fit_depth(reached, (height, width))
