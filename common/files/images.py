"""Images and videos of unknown origin, read with care: OSError or ValueError names the file."""

import io
import re
import warnings
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import cv2
import numpy as np
from PIL import ExifTags, Image, ImageOps, UnidentifiedImageError

from . import storage
from .disk import tell_once, write_bytes

# Endings of files: those that can be read, others of pictures, and what to do about these
IMAGES = (".jpg", ".jpeg", ".png", ".bmp", ".webp", ".tif", ".tiff")
IMAGES += (".avif", ".jp2", ".ppm", ".pgm")
UNREAD = (".gif", ".psd", ".dng", ".cr2", ".cr3", ".nef", ".arw", ".raf", ".jxl")
HEIF = (".heic", ".heif", ".hif")  # of telephones
REMEDY = "save as JPEG or PNG"
try:
    import pillow_heif  # optional

    pillow_heif.register_heif_opener()
    IMAGES += HEIF
except ImportError:
    UNREAD += HEIF
    REMEDY += ", or pip install pillow-heif for HEIC"

# PIL refuses, by the header alone, what has twice as many, and warns of an attack below that.
Image.MAX_IMAGE_PIXELS = 100_000_000
warnings.filterwarnings("ignore", category=Image.DecompressionBombWarning)


def decode(path, flags: int) -> tuple[np.ndarray, dict[str, str]]:
    """(BGR or grey array, texts of a PNG). PIL checks the header; it decodes what OpenCV cannot."""
    data = storage.read_bytes(path)
    try:
        picture = Image.open(io.BytesIO(data))
        text = {k: v for k, v in picture.info.items() if isinstance(v, str)}
        image = cv2.imdecode(np.frombuffer(data, np.uint8), flags)
        if image is None and flags != cv2.IMREAD_UNCHANGED:
            if not flags & cv2.IMREAD_IGNORE_ORIENTATION:
                picture = ImageOps.exif_transpose(picture)
            image = np.asarray(picture.convert("RGB"))[..., ::-1]
    except Exception as error:  # each library raises kinds of its own
        # Pillow's own text has an address in it, another one each time
        reason = "" if isinstance(error, UnidentifiedImageError) else f": {error}"
        if Path(path).suffix.lower() in UNREAD + HEIF:
            reason += f": {REMEDY}"
        raise ValueError(f"{path}: not a readable image{reason}") from None
    if image is None:
        raise ValueError(f"{path}: the image is corrupt or cut short")
    if picture.format == "TIFF" and flags & cv2.IMREAD_IGNORE_ORIENTATION:
        # Undo the turn by the EXIF orientation, which OpenCV gives every TIFF
        orientation = picture.getexif().get(ExifTags.Base.Orientation, 1)
        image = image.swapaxes(0, 1) if orientation >= 5 else image
        image = image[::-1] if orientation in (3, 4, 6, 7) else image
        image = image[:, ::-1] if orientation in (2, 3, 7, 8) else image
    return np.ascontiguousarray(image), text


def read_image(path, oriented: bool = True, beside=None) -> np.ndarray:
    """An image as (H, W, 3) uint8 RGB: alpha is dropped, grey repeated, 10 to 16 bits become 8.
    oriented: turn it as its EXIF data say; not where depth or a camera matrix belongs to the stored
    pixels. beside: path of an image that needs the same brightness, as the other of a pair.
    """
    flags = cv2.IMREAD_COLOR | (0 if oriented else cv2.IMREAD_IGNORE_ORIENTATION)
    image, _ = decode(path, flags | cv2.IMREAD_ANYDEPTH)
    if image.dtype == np.uint16:
        image = to_8_bits(image, path, beside or path)
    elif image.dtype != np.uint8:
        image, _ = decode(path, flags)
    return cv2.cvtColor(image, cv2.COLOR_BGR2RGB)


def read_png16(path: str | Path, alpha: bool = False) -> tuple[np.ndarray, dict[str, str]]:
    """A PNG as stored, (H, W) or (H, W, 3) RGB uint8 or uint16, and {key: text}. alpha: keep it."""
    image, text = decode(path, cv2.IMREAD_UNCHANGED)
    if image.ndim == 2:
        return image, text
    if alpha and image.shape[2] == 4:
        return cv2.cvtColor(image, cv2.COLOR_BGRA2RGBA), text
    return cv2.cvtColor(image[..., :3], cv2.COLOR_BGR2RGB), text


def write_image(path, rgb: np.ndarray) -> None:
    """Write (H, W, 3) RGB or (H, W) grey uint8; the suffix names the format. Makes the folder."""
    bgr = np.ascontiguousarray(rgb[..., ::-1]) if rgb.ndim == 3 else rgb
    write_bytes(path, cv2.imencode(Path(path).suffix, bgr)[1].tobytes())


def read_rgba(path: str | Path, oriented: bool = True) -> np.ndarray:
    """`read_image` with the alpha of the file, (H, W, 4) uint8; 255 where it has none."""
    rgb = read_image(path, oriented)
    alpha = np.full(rgb.shape[:2], 255, np.uint8)
    with Image.open(io.BytesIO(storage.read_bytes(path))) as picture:
        if "A" in picture.getbands() or "transparency" in picture.info:
            if oriented:
                picture = ImageOps.exif_transpose(picture)
            alpha = np.asarray(picture.convert("RGBA").getchannel("A"))
    return np.dstack([rgb, alpha])


def read_video(path: str | Path) -> Iterator[np.ndarray]:
    """The frames of a video, (H, W, 3) uint8 RGB. Tells where many of them cannot be read."""
    if Path(path).suffix.lower() in {*UNREAD, *HEIF} - {".gif"}:
        raise ValueError(f"{path}: no video, and not a readable image: {REMEDY}")
    video = cv2.VideoCapture(str(path))
    announced = int(video.get(cv2.CAP_PROP_FRAME_COUNT))
    found, frame = video.read()
    if not found:
        raise ValueError(f"{path}: OpenCV cannot open this video: it may be damaged or cut short")
    count = 0
    while found:
        count += 1
        yield cv2.cvtColor(frame, cv2.COLOR_BGR2RGB)
        found, frame = video.read()
    if count < min(announced - 3, 0.98 * announced):  # a few missing at the end are usual
        tell_once(f"WARNING: {path}: {count} of {announced} frames could be read: it is damaged")


# ------------------------------------------------------------------------------ 10 to 16 bits


def to_8_bits(image: np.ndarray, path: str | Path, beside: str | Path) -> np.ndarray:
    """A uint16 image (H, W, 3) as uint8, by the factor that all frames of a film get, or it would
    flicker, and the image beside it.
    """
    bits = max(bits_of_series(*series_of(name)) for name in (path, beside))
    if bits_of(image) > bits + 2:  # of another camera
        bits = bits_of(image)
    return np.minimum(image >> (bits - 8), 255).astype(np.uint8)


def bits_of(image: np.ndarray) -> int:
    """8, 10, 12, 14 or 16, as the values of a uint16 image need: many cameras use fewer than 16."""
    return max(8, -(-int(image.max()).bit_length() // 2) * 2)


def series_of(path: str | Path) -> tuple[Path, str]:
    """The folder of a file, and its name with # for every number, which files of a series share."""
    return Path(path).parent, re.sub(r"\d+", "#", Path(path).name)


@lru_cache(maxsize=256)
def bits_of_series(folder: Path, pattern: str) -> int:
    """The most that `bits_of` says of eight 16-bit images spread over a series."""
    names = [name for name in storage.list_files(folder) if series_of(name)[1] == pattern]
    bits = [8]
    for name in names[:: -(-len(names) // 8) or 1]:
        with suppress(OSError, ValueError):
            image, _ = decode(folder / name, cv2.IMREAD_UNCHANGED)
            bits += [bits_of(image)] if image.dtype == np.uint16 else []
    return max(bits)
