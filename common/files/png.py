"""Writes PNG files of 16 bits, with text; and how PNG files hold depth and disparities."""

import io
from pathlib import Path

import cv2
import numpy as np
from PIL.PngImagePlugin import PngInfo, putchunk

from .disk import write_bytes

TINIEST = 1e-20  # depth that a PNG can hold, in any unit


def write_png16(
    path: str | Path, values: np.ndarray, text: dict[str, str] | None = None, level: int = 7
) -> None:
    """Write (H, W) or (H, W, 3) RGB uint8 or uint16 with text chunks (tEXt, zTXt where long).
    level: of the compression, from 1, fast, to 9.
    """
    values = np.ascontiguousarray(values[..., ::-1]) if values.ndim == 3 else values
    data = cv2.imencode(".png", values, [cv2.IMWRITE_PNG_COMPRESSION, level])[1].tobytes()
    info = PngInfo()
    for key, value in (text or {}).items():
        info.add_text(key, value, zip=len(value) > 512)
    chunks = io.BytesIO()
    for kind, content, _ in info.chunks:
        putchunk(chunks, kind, content)
    write_bytes(path, data[:33], chunks.getvalue(), data[33:])  # after the signature and IHDR


def write_depth(
    path: str | Path, depth: np.ndarray, level: int = 7, whole_range: bool = False
) -> None:
    """Write a depth map (H, W) in 16 bits: 0 unknown, 65535 infinitely far, else 1 + 65533 t where
    the depth is near^(1 - t) * far^t, with `near` and `far` in text chunks. What is not positive
    becomes unknown. As in the official code, depth is clipped to at least 1e-5, and to 1e5 times
    the least value; the relative error is below 1e-4.

    whole_range: clip at 1e-20 and 1e35 times instead, so that one stray value near 0 does not
    flatten all that is far away. The error grows with the range, to at most 7e-4.
    """
    depth = np.asarray(depth, np.float32)
    known = np.isfinite(depth) & (depth > 0)
    low, high = (depth[known].min(), depth[known].max()) if known.any() else (1.0, 1.0)
    least, widest = (TINIEST, 1e35) if whole_range else (1e-5, 1e5)
    near = max(float(low), least)
    far = np.float32(max(1.1 * near, min(float(high), widest * near)))
    near = np.float32(near)
    t = np.log(np.clip(np.where(known, depth, near), near, far) / near) / np.log(far / near)
    codes = 1 + np.round(np.clip(t, 0, 1) * np.float32(65533))
    codes = np.where(known, codes, np.where(np.isinf(depth), 65535, 0))
    write_png16(path, codes.astype(np.uint16), {"near": str(near), "far": str(far)}, level)


def encode_fsd(disparity: np.ndarray) -> np.ndarray:
    """(H, W) pixels -> (H, W, 3) uint8 RGB: thousandths, as three digits in base 255; 0: none."""
    code = in_steps(disparity, 1000).clip(0, 255**3 - 1).astype(np.int64)
    return np.stack([code // 65025, code // 255 % 255, code % 255], -1).astype(np.uint8)


def encode_kitti(disparity: np.ndarray) -> np.ndarray:
    """(H, W) pixels -> uint16, 256 steps a pixel; 0: none."""
    known = np.isfinite(disparity) & (disparity > 0)
    return np.where(known, in_steps(disparity, 256).clip(1, 65535), 0).astype(np.uint16)


def in_steps(disparity: np.ndarray, count: int) -> np.ndarray:
    """Pixels in so many steps each, halves rounded up; 0 for what is not finite or above 0."""
    disparity = np.asarray(disparity, np.float64)
    known = np.isfinite(disparity) & (disparity > 0)
    return np.floor(count * np.where(known, disparity, 0) + 0.5)
