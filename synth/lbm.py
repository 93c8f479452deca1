"""Point tracking: Kubric MOVi-F layout for training and a TAP-Vid style pickle for validation.

OUT/movi_f/0000/frames/000.png ...   RGB, 8 bit
OUT/movi_f/0000/depths/000.png ...   16 bit: depth = low + value * (high - low) / 65535,
                                     (low, high) = depth_range; the sky is at high
OUT/movi_f/0000/0000.npy             dict: coords (P, T, 2) float32 pixels (x, y) in [0,W] x [0,H];
                                     visibility (P, T) bool, TRUE WHERE OCCLUDED (as in Kubric);
                                     depth_range (2,) float32 metres
OUT/tapvid_davis.pkl                 dict name -> {video (T, H, W, 3) uint8, points (N, T, 2)
                                     float32 (x, y) in [0, 1], occluded (N, T) bool}; held-out
                                     scenes, generated with different seeds
Training reads OUT/movi_f, where every folder is a sequence.
"""

import pickle
from functools import partial
from pathlib import Path

import numpy as np

from common.files.disk import write_whole
from synth import output
from synth.scene import render, sample_points, tracks
from synth.world import make_clip, rng_of

SIZE = (96, 128)


def clip(
    seed: int,
    index: int,
    size: tuple[int, int],
    frames: int,
    points: int,
    stream: int = 0,
    first: float = 0.7,
) -> dict:
    """A rendered clip with exact tracks: video (T, H, W, 3) uint8, depth (T, H, W) float32 (inf:
    sky), coords (P, T, 2) float64 pixels, occluded (P, T) bool, track_depth (P, T). `first`: share
    of points that frame 0 shows.
    """
    scene, cameras, times = make_clip(seed, index, size, frames, stream)
    shown = [render(scene, camera, time) for camera, time in zip(cameras, times, strict=True)]
    rng = rng_of(seed, index, stream + 100)
    return with_tracks(shown, scene, cameras, times, points, rng, first)


def with_tracks(frames: list[dict], scene, cameras: list, times, *options) -> dict:
    """The clip of these frames; `options` after the times: see scene.sample_points."""
    chosen = sample_points(scene, cameras, times, *options)
    followed = tracks(scene, cameras, times, *chosen)
    maps = {"video": "rgb", "depth": "depth"}
    maps = {name: np.stack([frame[key] for frame in frames]) for name, key in maps.items()}
    return {**followed, "track_depth": followed["depth"], **maps}


def darken(video: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """A video (T, H, W, 3) uint8 as a cheap camera films it at night: dim, nearly grey, noisy, and
    with another exposure in every frame.
    """
    light = rng.uniform(0.15, 0.45, (len(video), 1, 1, 1))
    grey = video.mean(-1, keepdims=True)
    noise = rng.normal(0, 6, video.shape)
    return np.clip(light * (0.25 * video + 0.75 * grey) + noise, 0, 255).astype(np.uint8)


def write_sequence(folder: Path, name: str, c: dict) -> None:
    """One Kubric sequence from a clip."""
    finite = c["depth"][np.isfinite(c["depth"])]
    low, high = (finite.min(), finite.max()) if finite.size else (0.0, 1.0)
    code = np.clip((c["depth"] - low) / max(high - low, 1e-6), 0, 1) * 65535
    for t, (rgb, depth) in enumerate(zip(c["video"], np.rint(code).astype(np.uint16), strict=True)):
        output.write_image(folder / "frames" / f"{t:03d}.png", rgb)
        output.write_image(folder / "depths" / f"{t:03d}.png", depth)
    truth = {
        "coords": c["coords"].astype(np.float32),
        "visibility": c["occluded"],
        "depth_range": np.array([low, high], np.float32),
    }
    np.save(folder / f"{name}.npy", truth)


def _draw(make, args, index: int, frames: int, points: int, stream: int, first: float) -> dict:
    c = make(args.seed, index, args.size, frames, points, stream, first)
    if args.dark:
        c["video"] = darken(c["video"], rng_of(args.seed, index, 200 + stream))
    return c


def _sequence(out: Path, make, args, index: int) -> None:
    name = f"{index:04d}"
    draw = partial(_draw, make, args, index, args.frames, args.points, 0, 0.7)
    output.write_folder(out, f"movi_f/{name}", lambda folder: write_sequence(folder, name, draw()))


def _validation(make, args, index: int) -> dict:
    c = _draw(make, args, index, args.val_frames, args.val_points, 1, 0.8)
    points = (c["coords"] / args.size[::-1]).astype(np.float32)
    return {"video": c["video"], "points": points, "occluded": c["occluded"]}


def arguments(parser) -> None:
    parser.add_argument("--scenes", type=int, default=60, help="training sequences")
    parser.add_argument("--frames", type=int, default=8, help="frames per clip (published: 24)")
    parser.add_argument("--points", type=int, default=256, help="tracks per sequence")
    parser.add_argument("--val_scenes", type=int, default=6, help="clips in the validation file")
    parser.add_argument("--val_frames", type=int, default=16, help="frames per validation clip")
    parser.add_argument("--val_points", type=int, default=64, help="tracks per validation clip")
    parser.add_argument("--dark", action="store_true", help="dark and noisy, like a video at night")


def write(out: Path, args, make=clip, **source) -> None:
    """Write the whole data set (module docstring); finished sequences are kept. `make` draws the
    clips as `clip` does, `source` says in the stamp how.
    """
    noted = "seed size frames points val_scenes val_frames val_points dark"
    output.stamp(out, "lbm", args, noted, source)
    output.over(partial(_sequence, out, make, args), range(args.scenes), args.workers, "sequences")
    file = out / "tapvid_davis.pkl"
    if args.val_scenes and not file.exists():
        draw = partial(_validation, make, args)
        clips = output.over(draw, range(args.val_scenes), args.workers, "validation")
        write_whole(file, [pickle.dumps({f"clip_{i:02d}": c for i, c in enumerate(clips)}, 4)])
