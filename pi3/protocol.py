"""Frame selection and resizing as in Pi3's published evaluation.

configs/benchmarks.yaml has the values for each benchmark.
"""

import re
from argparse import Namespace

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

from common import dist
from common.files import storage
from common.files.tables import read_names
from common.tools.results import Benchmark

from .dataset import to_float32
from .layouts.listed import without_depth
from .model import PATCH
from .nets.geometry import nearest, scale_intrinsics
from .readers import Reader, open_reader

SEED = 42  # seeds the single generator that samples the views of all sequences


def open_benchmark(benchmark: Benchmark) -> Reader:
    """Opens the reader of a benchmark. Raises ValueError for options that it does not support."""
    args = benchmark.args
    protocol = benchmark.protocol
    if args.kind != protocol.options.kind:
        raise ValueError(f"--benchmark {benchmark.name} has its own reader: remove --kind")
    if not set(args.metrics) <= set(protocol.options.metrics):
        known = " ".join(protocol.options.metrics)
        raise ValueError(f"--benchmark {benchmark.name} supports only --metrics {known}")
    for option in ("conditions", "permutation", "pictures"):
        if getattr(args, option) and not protocol.cameras:
            raise ValueError(f"--benchmark {benchmark.name} has no cameras: remove --{option}")
    return open_reader(args.kind, args.data, args.split, **protocol.reader)


def list_sequences(benchmark: Benchmark, reader: Reader) -> list[int]:
    """Returns the reader's indices of the benchmark's sequences, in the benchmark's order."""
    protocol = benchmark.protocol
    folders = reader.sequences
    items = [i for i in range(len(reader)) if re.fullmatch(protocol.sequences, folders[i].name)]
    if protocol.list and storage.is_file(reader.root / protocol.list):
        by_name = {folders[item].name: item for item in items}
        names = read_names(reader.root / protocol.list)
        items = [by_name[name] for name in names if name in by_name]
    elif protocol.list:
        source = "get it from the `evaluation` branch of github.com/yyfz/Pi3"
        benchmark.warn(f"no {reader.root / protocol.list}, so all sequences are used: {source}")
    return sorted(items, key=lambda item: folders[item].parent.name in protocol.last)


def choose_frames(benchmark: Benchmark, reader: Reader) -> dict[int, list[int]]:
    """Returns {sequence index: frame numbers} to evaluate. Warns if the download is incomplete."""
    args = benchmark.args
    protocol = benchmark.protocol
    rng = np.random.RandomState(SEED)
    chosen = {}
    skipped = []
    for item in list_sequences(benchmark, reader):
        every = reader.every_frame(item)[protocol.first :]
        if len(every) < args.min_frames:
            continue
        # Sample for missing sequences too, so that the others get the same random views
        if "pose" in args.metrics:
            frames = rng.permutation(every)[: args.views].tolist()
        else:
            frames = every[:: args.stride][: args.max_frames]
        if storage.is_dir(reader.sequences[item]) and set(frames) <= set(reader.numbers(item)):
            chosen[item] = frames
        elif protocol.lost_poses:  # a lost pose is stored as -inf, so its files exist
            names = [name for n in frames for name in (f"color/{n}.jpg", f"pose/{n}.txt")]
            if all(storage.is_file(reader.sequences[item] / name) for name in names):
                skipped.append(reader.name(item))
    if not chosen:
        reason = reader.left_out or "see docs/benchmarks.md for the required files and frames"
        raise ValueError(f"{args.data}: no complete sequence of {benchmark.name}: {reason}")

    found = len(chosen) + len(skipped)
    benchmark.check_count(found)
    if found < protocol.count and reader.left_out and dist.is_main():
        print(reader.left_out)
    if found == protocol.count and protocol.frames:
        benchmark.check_count(sum(map(len, chosen.values())), protocol.frames, "frames")
    if protocol.lost_poses and args.max_frames:
        short = [reader.name(item) for item, it in chosen.items() if len(it) < args.max_frames]
        if short:
            fault = f"{len(short)} of the scenes, such as {short[0]}, have under {args.max_frames}"
            benchmark.notes.append(f"{fault} frames to score: check that their export is complete.")
    if skipped:
        benchmark.notes.append(f"Skipped for a missing pose (official rule): {', '.join(skipped)}.")
    return chosen


def read_views(
    reader: Reader, item: int, frames: list[int], args: Namespace
) -> tuple[dict[str, np.ndarray], list[np.ndarray]]:
    """Reads `frames` of sequence `item`, all resized like the first. Returns (scene, depth maps).

    scene: "images" (N, H, W, 3) float32 in 0..255, "depth" (N, H, W), "intrinsics" (N, 3, 3) and
    "poses" (N, 4, 4). The depth maps have their original size, and the list is empty unless depth
    is evaluated. Depth and intrinsics are read only if `args` needs them.
    """
    with_depth = {"points", "depth"} & set(args.metrics) or args.conditions or args.pictures
    views = []
    maps = []
    for number in frames:
        if with_depth:
            frame = reader.read(item, number)
        else:
            image, pose = reader.posed_image(item, number)
            frame = without_depth(image, np.eye(3), pose)
        depth = reader.depth(np.asarray(frame.depth))
        source = depth.shape[::-1]
        if not views:
            width = args.width or source[0]
            size = size_at(source, width)
        columns, rows = map(nearest, source, size)
        factor = float(np.divide(size, source).max())  # same factor for both axes, as published
        view = {
            "images": resize_twice(frame.image, width, size),
            "depth": depth[rows[:, None], columns],
            "intrinsics": scale_intrinsics(frame.intrinsics, factor, factor).astype(np.float32),
            "poses": frame.pose,
        }
        views.append(view)
        if "depth" in args.metrics:
            maps.append(depth)
    scene = {name: np.stack([view[name] for view in views]) for name in views[0]}
    return scene | {"poses": to_float32(scene["poses"])}, maps


def size_at(source: tuple[int, ...], width: int) -> tuple[int, int]:
    """Scales the image size `source` to `width`. Returns (width, height) in multiples of PATCH.

    The height is computed from the requested `width`, not from the rounded-down one.
    """
    rows = round(source[1] * width / source[0] / PATCH)
    return max(1, width // PATCH) * PATCH, max(1, rows) * PATCH


def resize_twice(image: np.ndarray, width: int, size: tuple[int, int]) -> np.ndarray:
    """Resizes to `width` by Lanczos, then bilinearly to `size` (width, height). Returns float32."""
    image = np.array(Image.fromarray(image).resize((width, size[1]), Image.Resampling.LANCZOS))
    batch = torch.from_numpy(image).movedim(-1, 0)[None].float()
    batch = F.interpolate(batch, size[::-1], mode="bilinear", antialias=True)
    return batch[0].movedim(0, -1).numpy()
