"""The input of infer.py: an image of an object, framed like the training renderings."""

from collections import Counter
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from common.files import storage
from common.files.frames import list_photographs
from common.files.images import IMAGES

from ..nets import clip
from .masks import read_cut_out

OBJECT_SIZE = 0.54  # an object's longer side as a fraction of the rendering's side, on average
SIZE_RANGE = (0.4, 0.75)  # minimum and maximum of that fraction
_LARGEST_CANVAS = 8192  # pixels; the square around a long strip would fill the memory


def has_alpha(image: Image.Image) -> bool:
    """Returns whether any pixel has alpha below 255.

    A fully opaque alpha channel, which many programs write, does not count.
    """
    return bool(np.min(np.asarray(image.convert("RGBA").getchannel("A"))) < 255)


def clear_veil(image: Image.Image) -> Image.Image:
    """Converts to RGBA and zeroes the faint alpha (up to 5 %) that background removers leave."""
    image = image.convert("RGBA")
    table = [value if value > 12 else 0 for value in range(256)]
    image.putalpha(image.getchannel("A").point(table))
    return image


def frame_object(
    image: Image.Image,
    size: int,
    crop_size: float = -1,
    published: bool = False,
    size_range: tuple[float, float] = SIZE_RANGE,
) -> np.ndarray:
    """Centres an object in a square image. Returns RGBA (4, size, size) float32 in [0, 1].

    crop_size: target length of the object's longer side, in pixels. -1 keeps the input's framing.
        A value between 0 and 1 is a fraction of `size`. In that case, an object that is already
        centred and has a relative size within `size_range` keeps its framing.
    published: drop the last row and column of the object, as the published sampler does.
    """
    image = image.convert("RGBA") if published else clear_veil(image)
    box = image.getchannel("A").getbbox()
    if box is None:
        raise ValueError("the image is completely transparent")
    side = max(image.size)
    if 0 < crop_size < 1:
        corners = np.reshape(box, (2, 2)) / side
        is_central = image.width == image.height and np.abs(corners.mean(0) - 0.5).max() < 0.05
        is_framed = is_central and size_range[0] < np.ptp(corners, 0).max() < size_range[1]
        crop_size = -1 if is_framed else round(crop_size * size)
    if crop_size != -1:
        if not 0 < crop_size <= size:
            raise ValueError(f"crop_size {crop_size} must be -1, or 1 to the image size {size}")
        left, top, right, bottom = box
        if published:
            right, bottom = right - 1, bottom - 1
        scale = crop_size / max(right - left, bottom - top)
        width = max(1, int(scale * (right - left)))
        height = max(1, int(scale * (bottom - top)))
        image = image.crop((left, top, right, bottom))
        image = image.resize((width, height), Image.Resampling.BICUBIC)
        side = size
    elif side > _LARGEST_CANVAS:
        image.thumbnail((_LARGEST_CANVAS, _LARGEST_CANVAS))
        side = max(image.size)
    canvas = Image.new("RGBA", (side, side))
    canvas.paste(image, ((side - image.width) // 2, (side - image.height) // 2))
    canvas = canvas.resize((size, size), Image.Resampling.BICUBIC)
    return np.asarray(canvas, np.float32).transpose(2, 0, 1) / 255


def read_input(
    path: Path | np.ndarray,
    size: int,
    clip_size: int,
    background: float = 1.0,
    crop_size: float = -1,
    assume_foreground: bool = True,
    published: bool = False,
    crop_inclusive: bool = False,
    size_range: tuple[float, float] = SIZE_RANGE,
) -> dict[str, np.ndarray]:
    """Reads and frames an input image. Returns the network inputs "condition" and "clip".

    "condition" is (3, size, size) in [-1, 1], and "clip" is normalized for CLIP, as in training.

    path: a file, or an (H, W, 4) uint8 RGBA array.
    assume_foreground: treat an image without alpha as all foreground; else refuse it.
    crop_inclusive: keep the object's last row and column even if `published`.

    For the other arguments see `frame_object`. Raises ValueError or OSError with the file's name.
    """
    image = Image.fromarray(path if isinstance(path, np.ndarray) else read_cut_out(path))
    name = "the input array" if isinstance(path, np.ndarray) else path
    if not (assume_foreground or has_alpha(image)):
        remedy = "remove the background, add NAME_mask.png, or use infer.py --assume_foreground"
        if isinstance(path, np.ndarray):
            remedy = "pass the file or an RGBA image of a cut-out object; read_image drops alpha"
        raise ValueError(f"{name}: the image has no alpha channel: {remedy}")
    with storage.blame(name):
        rgba = frame_object(image, size, crop_size, published and not crop_inclusive, size_range)
    alpha = rgba[3:]
    rgb = rgba[:3] * alpha + background * (1 - alpha)
    if published:
        rgb = np.floor(rgb * 255) / 255
    pixels = (rgb * 255 + 0.5).astype(np.uint8).transpose(1, 2, 0)
    small = torch.from_numpy(clip.square(Image.fromarray(pixels), clip_size)) / 255
    return {"condition": (rgb * 2 - 1).astype(np.float32), "clip": clip.normalise(small).numpy()}


def list_pictures(path: Path) -> dict[str, Path]:
    """Returns {name: file} for one image or a folder. Names that clash keep their extension."""
    files = list_photographs(path, once=False) if path.is_dir() else [path]
    if not files:
        raise FileNotFoundError(f"{path}: no images found ({', '.join(IMAGES)})")
    stems = Counter(file.stem for file in files)
    return {file.stem if stems[file.stem] == 1 else file.name: file for file in files}
