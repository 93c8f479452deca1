"""The depth of every frame of a video, for `infer.py VIDEO`. Memory does not grow with its length.

The field of view and the colour range are estimated from a few frames and then kept for all. Each
frame keeps the scale that the network gives it: aligning consecutive frames did not help reliably
(docs/results.md).
"""

import json
import math
from collections.abc import Callable
from pathlib import Path

import cv2
import numpy as np
from tqdm import tqdm

from common.images import read_video

from .draw import depth_picture, disparity_limits

_SAMPLES = 8  # frames from which the field of view and the colour range are estimated, at most


def _write_video(
    folder: Path,
    path: Path,
    infer: Callable[..., dict[str, np.ndarray]],
    shrink: Callable[[np.ndarray], np.ndarray],
    fov_x: float | None,
    maps: bool,
) -> str:
    """Write depth_vis.mp4, fov.json and, with `maps`, depth/NNNNNN.npy; returns a line about it.

    infer(image, fov_x=...) is `MoGe.infer`. shrink: gives a frame the size of the results. fov_x:
    in degrees, if known.
    """
    samples, count = _sample_frames(path, shrink)
    height, width = samples[0].shape[:2]
    if fov_x is None:
        focal = np.median([infer(frame)["intrinsics"][0, 0] for frame in samples])
        if not focal > 0:
            raise ValueError(f"{path}: the network finds no field of view: give --fov_x")
        fov_x = math.degrees(2 * math.atan(0.5 / focal))
    fov_y = math.degrees(2 * math.atan(math.tan(math.radians(fov_x) / 2) * height / width))
    depths = np.stack([infer(frame, fov_x=fov_x)["depth"][::2, ::2] for frame in samples])
    limits = disparity_limits(depths[np.isfinite(depths) & (depths > 0)])

    for earlier in folder.glob("depth/" + 6 * "[0-9]" + ".npy"):  # that video may have been longer
        earlier.unlink()
    (folder / "depth" if maps else folder).mkdir(parents=True, exist_ok=True)
    fov = {"fov_x": round(fov_x, 2), "fov_y": round(fov_y, 2)}
    (folder / "fov.json").write_text(json.dumps(fov), encoding="utf-8")
    padding = ((0, height % 2), (0, width % 2), (0, 0))  # the codec needs even sides
    size = (width + width % 2, height + height % 2)
    writer = _open_writer(folder / "depth_vis.mp4", path, size)
    try:
        frames = tqdm(read_video(path), path.name, count, unit="frame", leave=False, disable=None)
        for number, frame in enumerate(frames):
            depth = infer(shrink(frame), fov_x=fov_x)["depth"]
            if maps:
                np.save(folder / "depth" / f"{number:06d}.npy", depth)
            colours = depth_picture(np.where(np.isfinite(depth), depth, np.nan), limits)
            writer.write(cv2.cvtColor(np.pad(colours, padding, "edge"), cv2.COLOR_RGB2BGR))
    finally:
        writer.release()
    files = "depth_vis.mp4, depth/NNNNNN.npy" if maps else "depth_vis.mp4"
    view = f"field of view {fov['fov_x']} x {fov['fov_y']} degrees"
    return f"{count} frames of {width} x {height} pixels, {view}: {files}"


def _sample_frames(
    path: Path, shrink: Callable[[np.ndarray], np.ndarray]
) -> tuple[list[np.ndarray], int]:
    """Frames spread evenly over a video, and its length, which its header may not give."""
    count = sum(1 for _ in read_video(path))
    wanted = set(((np.arange(_SAMPLES) + 0.5) * count / _SAMPLES).astype(int).tolist())
    frames = enumerate(read_video(path))
    return [shrink(frame) for number, frame in frames if number in wanted], count


def _open_writer(path: Path, source: Path, size: tuple[int, int]) -> cv2.VideoWriter:
    """An mp4 file for frames of this width and height, at the frame rate of the video `source`."""
    fps = cv2.VideoCapture(str(source)).get(cv2.CAP_PROP_FPS)
    fps = fps if 0 < fps < 2**16 else 25.0
    fps = round(fps, 2 if fps < 655 else 0)  # the codec stores the rate's numerator in 16 bits
    writer = cv2.VideoWriter(str(path), cv2.VideoWriter.fourcc(*"mp4v"), fps, size)
    if not writer.isOpened():
        raise ValueError(f"{path}: OpenCV cannot write mp4 here: install opencv-python-headless")
    return writer
