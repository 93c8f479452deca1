"""Per-frame depth for `infer.py VIDEO`. Memory use does not grow with the length of the video.

The field of view and the colour range are estimated from a few frames and then kept for all. Each
frame keeps the scale that the network gives it: aligning consecutive frames did not help reliably
(docs/results.md).
"""

import json
import math
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import numpy as np

from common.draw import colorize
from common.errors import NotFinite, plural
from common.files.outputs import Stage
from common.files.video import Frame, Mp4Writer, VideoReader
from common.scope import ahead, in_threads
from common.tools.inference import progress

from ..draw import disparity_limits
from ..model import Degrees

Infer = Callable[..., dict[str, np.ndarray]]

_SAMPLES = 8  # maximum number of frames used to estimate the field of view and the colour range
_SEEK_FROM = 1000  # frames; in shorter videos, 8 seeks may decode more than one full pass


def write_video(
    folder: Path,
    path: Path,
    infer: Infer,
    shrink: Callable[[np.ndarray], np.ndarray],
    fov_x: float | None,
    maps: bool,
    stage: Stage | None = None,
    failed: list[int] | None = None,
) -> str:
    """Writes depth_vis.mp4, fov.json, times.npy and, with `maps`, depth/NNNNNN.npy.

    infer: `MoGe.infer`, called as infer(image, fov_x=...).
    shrink: resizes a frame to the output size.
    fov_x: in degrees, if known.
    stage: the `Stage` that `folder` is in. It logs the depth files. Finished ones are reused.
    failed: collects the indices of frames for which `infer` raises NotFinite. These frames are
        black and have no depth file. If `failed` is None, the error propagates.

    Returns a log line.
    """
    video = VideoReader(path, square_pixels=True)
    count = video.count()
    samples = [shrink(image) for image in _sample_frames(video, count)]
    height, width = samples[0].shape[:2]
    fov_x = fov_x or _estimate_fov(path, samples, infer)
    fov_y = math.degrees(2 * math.atan(math.tan(math.radians(fov_x) / 2) * height / width))
    depths = np.stack([out["depth"][::2, ::2].copy() for out in _finite(samples, infer, fov_x)])
    limits = disparity_limits(depths[np.isfinite(depths) & (depths > 0)])
    del samples, depths

    frames = folder / "depth"
    folder.mkdir(parents=True, exist_ok=True)
    if maps:
        frames.mkdir(parents=True, exist_ok=True)
    fov = {"fov_x": round(fov_x, 2), "fov_y": round(fov_y, 2)}
    (folder / "fov.json").write_text(json.dumps(fov), encoding="utf-8")

    def read() -> Iterator[tuple[Frame, np.ndarray | None]]:
        for frame in video.frames():
            file = _file_of(frames, frame)
            is_stored = stage and stage.finished.get(file.name) == [height, width]
            stored = np.load(file) if is_stored else None
            yield frame._replace(image=shrink(frame.image)), stored

    def predict(given: tuple[Frame, np.ndarray | None]) -> tuple[Frame, np.ndarray | None, bool]:
        frame, stored = given
        if stored is not None:
            return frame, stored, False
        try:
            return frame, infer(frame.image, fov_x=fov_x)["depth"], True
        except NotFinite:
            if failed is None:
                raise
            failed.append(frame.number)
            return frame, None, False

    def save(found: tuple[Frame, np.ndarray | None, bool]) -> Frame:
        frame, depth, is_new = found
        if depth is None:
            return frame._replace(image=np.zeros_like(frame.image))
        if maps and is_new:
            file = _file_of(frames, frame)
            np.save(file, depth)
            if stage:
                stage.add(file.name, [file], depth.shape)  # which may depend on the free memory
        known = (depth > 0) & (depth < np.inf)
        return frame._replace(image=colorize(1 / np.where(known, depth, np.nan), *limits))

    def encode(frame: Frame) -> float:
        writer.write(frame.image, frame.time)
        return frame.time

    with (
        Mp4Writer(folder / "depth_vis.mp4", (height, width), video.fps) as writer,
        closing(in_threads(save, map(predict, ahead(read())), workers=2)) as saved,
        closing(in_threads(encode, saved)) as encoded,
    ):
        times = list(progress(encoded, path.name, count, "frame"))
    np.save(folder / "times.npy", times)
    files = "depth_vis.mp4, times.npy" + ", depth/NNNNNN.npy" * maps
    view = f"field of view {fov['fov_x']} x {fov['fov_y']} degrees"
    return f"{plural(len(times), 'frame')} of {width} x {height} pixels, {view}: {files}"


def _finite(samples: list[np.ndarray], infer: Infer, fov_x: float | None = None) -> Iterator[dict]:
    """Yields the output of `infer` for each frame in `samples`, skipping non-finite outputs.

    Raises NotFinite if no output is finite.
    """
    count = 0
    for frame in samples:
        with suppress(NotFinite):
            yield infer(frame, fov_x=fov_x)
            count += 1
    if not count:
        raise NotFinite()


def _estimate_fov(path: Path, samples: list[np.ndarray], infer: Infer) -> float:
    focal = np.median([out["intrinsics"][0, 0] for out in _finite(samples, infer)])
    if not focal > 0:
        raise ValueError(f"{path}: cannot estimate the field of view: pass --fov_x")
    return Degrees(math.degrees(2 * math.atan(0.5 / focal)))


def _file_of(folder: Path, frame: Frame) -> Path:
    return folder / f"{frame.number:06d}.npy"


def _sample_frames(video: VideoReader, count: int) -> list[np.ndarray]:
    """Frames spread evenly over a video of about `count` frames; at least one."""
    numbers = ((np.arange(_SAMPLES) + 0.5) * count / _SAMPLES).astype(int).tolist()
    if video.length and count >= _SEEK_FROM:
        sought = (next(video.seek((number - 0.25) / video.fps), None) for number in numbers)
        images = [image for image in sought if image is not None]
        if len(images) == len(numbers):
            return images
    images = [frame.image for frame in video.frames(set(numbers))]
    return images or [next(video.frames()).image]  # no images: the video is damaged near its start
