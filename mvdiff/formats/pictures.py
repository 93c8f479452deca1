"""Image files and background colours, for training and inference alike."""

import io
from pathlib import Path

import numpy as np
from PIL import Image, ImageOps

from common.files import storage
from common.files.images import read_image

FILES = {"color": "rgb", "normal": "normals"}
ENDINGS = ("png", "webp", "jpg", "jpeg", "PNG", "WEBP", "JPG", "JPEG")
BACKGROUNDS = {"white": 1.0, "gray": 0.5, "black": 0.0}


def open_picture(path: str | Path) -> Image.Image:
    """Decodes an image. Raises OSError or ValueError, naming the file, if that fails."""
    content = io.BytesIO(storage.read_bytes(path))
    with storage.blame(path, "unreadable image"), Image.open(content) as image:
        image.load()
        if image.mode == "F" or image.mode.startswith("I"):  # Pillow would clip 16-bit values
            return Image.fromarray(read_image(path))
        return ImageOps.exif_transpose(image)  # phone photos may be stored rotated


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
