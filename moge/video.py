"""The depth of every frame of a video, for `infer.py VIDEO`. Memory does not grow with its length.

The field of view and the colour range are estimated from a few frames and then kept for all. Each
frame keeps the scale that the network gives it: aligning consecutive frames did not help reliably
(docs/results.md).
"""

import json
import math
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
from tqdm import tqdm

from common.files.video import Mp4Writer, VideoReader

from .draw import depth_picture, disparity_limits

_SAMPLES = 8  # frames from which the field of view and the colour range are estimated, at most


def write_video(
    folder: Path,
    path: Path,
    infer: Callable[..., dict[str, np.ndarray]],
    shrink: Callable[[np.ndarray], np.ndarray],
    fov_x: float | None,
    maps: bool,
) -> str:
    """Write depth_vis.mp4, fov.json, times.npy and, with `maps`, depth/NNNNNN.npy; returns a line
    about it.

    infer(image, fov_x=...) is `MoGe.infer`. shrink: gives a frame the size of the results. fov_x:
    in degrees, if known.
    """
    video = VideoReader(path, square_pixels=True)
    count = video.count()
    samples = [shrink(image) for image in _sample_frames(video, count)]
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
    times = []
    with Mp4Writer(folder / "depth_vis.mp4", (height, width), video.fps) as writer:
        frames = tqdm(video.frames(), path.name, count, unit="frame", leave=False, disable=None)
        for number, time, image in frames:
            depth = infer(shrink(image), fov_x=fov_x)["depth"]
            if maps:
                np.save(folder / "depth" / f"{number:06d}.npy", depth)
            writer.write(depth_picture(np.where(np.isfinite(depth), depth, np.nan), limits), time)
            times.append(time)
    np.save(folder / "times.npy", times)
    files = "depth_vis.mp4, times.npy" + ", depth/NNNNNN.npy" * maps
    view = f"field of view {fov['fov_x']} x {fov['fov_y']} degrees"
    return f"{len(times)} frames of {width} x {height} pixels, {view}: {files}"


def _sample_frames(video: VideoReader, count: int) -> Iterator[np.ndarray]:
    """Frames spread evenly over a video of about `count` frames; at least one."""
    numbers = ((np.arange(_SAMPLES) + 0.5) * count / _SAMPLES).astype(int)
    frame = None
    for frame in video.frames(set(numbers.tolist())):
        yield frame.image
    if frame is None:  # it is damaged near its start
        yield next(video.frames()).image
