"""Writes 16-bit PNG files with text chunks, and encodes depth and disparity for them."""

import io
from pathlib import Path

import cv2
import numpy as np
from PIL.PngImagePlugin import PngInfo, putchunk

from .disk import write_bytes

TINIEST = 1e-20  # the smallest depth that a PNG can store, in any unit


def write_png16(
    path: str | Path, values: np.ndarray, text: dict[str, str] | None = None, level: int = 7
) -> None:
    """Writes (H, W) or (H, W, 3) RGB, uint8 or uint16, with text chunks (tEXt, or zTXt if long).

    level: compression level, from 1 (fastest) to 9.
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
    """Writes a depth map (H, W) as a log-encoded 16-bit PNG.

    Code 0 is unknown, 65535 is infinitely far, and 1 + 65533 t is the depth near^(1 - t) * far^t,
    with `near` and `far` stored in text chunks. NaN and finite depth <= 0 become unknown. As in the
    official code, depth is clipped to at least 1e-5 and at most 1e5 * near. The relative error is
    below 1e-4.

    whole_range: clip to 1e-20 and 1e35 * near instead, so that one outlier close to 0 does not
    flatten all distant depth. The error grows with the range, to at most 7e-4.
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
    """Encodes disparity (H, W), in pixels, as (H, W, 3) uint8 RGB.

    The channels are the three base-255 digits of 1000 * disparity. 0 means invalid.
    """
    code = in_steps(disparity, 1000).clip(0, 255**3 - 1).astype(np.int64)
    return np.stack([code // 65025, code // 255 % 255, code % 255], -1).astype(np.uint8)


def encode_kitti(disparity: np.ndarray) -> np.ndarray:
    """Encodes disparity (H, W), in pixels, as uint16 in units of 1/256 pixel. 0 means invalid."""
    known = np.isfinite(disparity) & (disparity > 0)
    return np.where(known, in_steps(disparity, 256).clip(1, 65535), 0).astype(np.uint16)


def in_steps(disparity: np.ndarray, count: int) -> np.ndarray:
    """Returns `count * disparity` rounded half up, with 0 for non-finite or non-positive values."""
    disparity = np.asarray(disparity, np.float64)
    known = np.isfinite(disparity) & (disparity > 0)
    return np.floor(count * np.where(known, disparity, 0) + 0.5)
