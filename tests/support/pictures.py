"""Images for tests: a colourful one, and JPEGs as phones write them."""

import io

import cv2
import numpy as np
from PIL import ExifTags, Image, ImageOps
from runs import ROOT

UPRIGHT = ImageOps.fit(Image.open(ROOT / "demo/cup.jpg").convert("RGB"), (64, 96))


def photo(width=64, height=48, seed=0):
    """(height, width, 3) uint8 with many colours."""
    small = np.random.default_rng(seed).integers(0, 256, (12, 16, 3), dtype=np.uint8)
    return cv2.resize(small, (width, height), interpolation=cv2.INTER_CUBIC)


def stored(orientation: int = 6, form: str = "JPEG", **options) -> bytes:
    """UPRIGHT as the sensor saw it. 6: turned; 5: turned and mirrored, as by a front camera."""
    turn = {6: Image.Transpose.ROTATE_90, 5: Image.Transpose.TRANSPOSE}[orientation]
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    file = io.BytesIO()
    UPRIGHT.transpose(turn).save(file, form, exif=exif, quality=95, **options)
    return file.getvalue()


def with_zeros_in_the_scan_header(content: bytes) -> bytes:
    """In place of the three bytes that only a progressive JPEG needs."""
    marker = content.rindex(b"\xff\xda")
    end = marker + 2 + int.from_bytes(content[marker + 2 : marker + 4], "big")
    return content[: end - 3] + b"\0\0\0" + content[end:]


PHONE_JPEGS = {
    "turned": stored(),
    "selfie": stored(5),
    "second_image": stored(form="MPO", save_all=True, append_images=[Image.new("L", (24, 16))]),
    "motion": stored() + b"\0\0\0\x18ftypmp42" + np.random.default_rng(0).bytes(50_000),
    "zeros": with_zeros_in_the_scan_header(stored()),
}
