"""Image files and background colours, for training and inference alike."""

from pathlib import Path

import numpy as np
from PIL import Image

from common.files import storage
from common.files.images import decode, read_image

FILES = {"color": "rgb", "normal": "normals"}
ENDINGS = ("png", "webp", "jpg", "jpeg", "PNG", "WEBP", "JPG", "JPEG")
BACKGROUNDS = {"white": 1.0, "gray": 0.5, "black": 0.0}


def open_picture(path: str | Path) -> Image.Image:
    """Decodes an image as L, RGB or RGBA. OSError or ValueError names the file."""
    pixels = decode(path, oriented=True, as_stored=True)
    if pixels.dtype == np.uint16 and pixels.ndim == 3:  # a dark rendering has all 16 bits too
        pixels = (pixels >> 8).astype(np.uint8)
    return Image.fromarray(pixels if pixels.dtype == np.uint8 else read_image(path))


def is_lossy(path: Path) -> bool:
    """Whether an image file is a JPEG, or a WebP that is not lossless."""
    if path.suffix.lower() == ".webp":
        return b"VP8L" not in storage.read_bytes(path)[:64]
    return path.suffix.lower() in (".jpg", ".jpeg")


def was_jpeg(mask: np.ndarray) -> bool:
    """Whether a uint8 mask (H, W) is black and white with a JPEG's ringing.

    Ringing leaves values near black and near white. A soft edge does too, but has middle greys.
    """
    counts = Image.fromarray(mask).histogram()
    return any(counts[1:8]) and any(counts[248:255]) and not any(counts[112:144])


def background_color(name: str | float, rng: np.random.Generator | None = None) -> np.ndarray:
    """Returns the RGB colour (3,) in [0, 1] for a colour name or a grey level.

    With `rng`, `name` may also be "random" or "three_choices".
    """
    if name == "random" and rng:
        return rng.random(3).astype(np.float32)
    if name == "three_choices" and rng:
        name = list(BACKGROUNDS)[rng.integers(3)]
    value = BACKGROUNDS.get(str(name), name)
    try:
        value = float(value)
    except (TypeError, ValueError):
        value = -1.0
    if not 0 <= value <= 1:
        raise ValueError(
            f"background {name!r} is not white, gray, black or a number from 0 to 1; in training it"
            " may be random or three_choices"
        )
    return np.full(3, value, np.float32)
