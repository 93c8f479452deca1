"""Stereo: rectified pairs with disparity of both views.

OUT/train, OUT/val (generated with different seeds), each with
  left/rgb/0000.jpg         right/rgb/0000.jpg
  left/disparity/0000.png   right/disparity/0000.png   three 8-bit digits in base 255: disparity =
                                                       (R*65025 + G*255 + B) / 1000 px; 0 = sky
  left/occlusion/0000.png   right/occlusion/0000.png   255 where occluded in the other view,
                                                       otherwise 0
  calib.json                per pair fx (px) and baseline (m): depth = fx * baseline / disparity
The point at (x, y) on the left is at (x - d_left, y) on the right; the point at (x, y) on the right
is at (x + d_right, y) on the left.
"""

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from common.files.depth import encode_fsd
from common.files.disk import write_whole
from synth import output
from synth.scene import Camera, posed_parts, render, visible
from synth.world import make_view

SIZE = (128, 160)


def pair(seed: int, index: int, size: tuple[int, int], near=(0.06, 0.2), stream: int = 10) -> dict:
    """A pair with exact truth, see `with_truth`: the baseline is drawn so that the nearest percent
    of the left image has a disparity of near[0]..near[1] image widths.
    """
    scene, camera, rng = make_view(seed, index, size, stream=stream)
    left = render(scene, camera)
    baseline, other = second_camera(camera, left["depth"], near, rng)
    sees = partial(visible, posed_parts(scene, 0.0))
    return with_truth(left, render(scene, other), (camera, other), baseline, sees)


def second_camera(
    camera: Camera, depth: np.ndarray, near: tuple[float, float], rng: np.random.Generator
) -> tuple[float, Camera]:
    """The baseline in metres that fits the left image's depth (H, W), and the right camera."""
    known = depth[np.isfinite(depth)]
    close = float(np.percentile(known, 1)) if known.size else 1.0
    baseline = rng.uniform(*near) * camera.width * close / camera.fx
    pose = camera.cam_to_world.copy()
    pose[:3, 3] += baseline * pose[:3, 0]
    return baseline, replace(camera, cam_to_world=pose)


def with_truth(
    left: dict, right: dict, cameras: tuple[Camera, Camera], baseline: float, sees: Callable
) -> dict:
    """left and right (frames of scene.render), disparity_left / disparity_right (H, W) float32
    pixels (0: sky), seen_left / seen_right (H, W) bool: the other camera sees this place; fx
    pixels, baseline metres. sees: tells which points (N, 3) with normals (N, 3) a camera sees.
    """
    fx = float(left["K"][0, 0])
    made = {"left": left, "right": right, "fx": fx, "baseline": float(baseline)}
    for side, other in zip(("left", "right"), reversed(cameras), strict=True):
        frame = made[side]
        seen = frame["ids"] > 0
        normals = frame["normals"][seen].astype(np.float64)
        seen[seen] = sees(other, frame["points"][seen], normals)
        made[f"seen_{side}"] = seen
        made[f"disparity_{side}"] = (fx * baseline / frame["depth"]).astype(np.float32)
    return made


def _pair(out: Path, make, args, stream: int, index: int) -> dict:
    name = f"{index:04d}"
    note = out / ".calib" / f"{name}.json"  # written last: the pair is whole
    if not note.exists():
        p = make(args.seed, index, args.size, tuple(args.near), stream)
        for side in ("left", "right"):
            hidden = ~p[f"seen_{side}"] & (p[side]["ids"] > 0)
            disparity = encode_fsd(p[f"disparity_{side}"])
            output.write_image(out / side / "rgb" / f"{name}.jpg", p[side]["rgb"])
            output.write_image(out / side / "occlusion" / f"{name}.png", 255 * np.uint8(hidden))
            output.write_image(out / side / "disparity" / f"{name}.png", disparity)
        write_whole(note, [json.dumps({"fx": p["fx"], "baseline": p["baseline"]}).encode()])
    return json.loads(note.read_text(encoding="utf-8"))


def arguments(parser) -> None:
    parser.add_argument("--scenes", type=int, default=40, help="training pairs, one per scene")
    parser.add_argument("--val_scenes", type=int, default=8, help="validation pairs")
    words = "disparity of the nearest surfaces as a fraction of the image width, sampled per pair"
    near = {"nargs": 2, "default": (0.06, 0.2), "metavar": ("LOW", "HIGH")}
    parser.add_argument("--near", type=float, **near, help=words)


def write(out: Path, args, make=pair, **source) -> None:
    """Write the whole data set (module docstring); finished pairs are kept. `make` draws the pairs
    as `pair` does, `source` says in the stamp how.
    """
    output.stamp(out, "stereo", args, "seed size near", source)
    for stream, split, count in ((10, "train", args.scenes), (11, "val", args.val_scenes)):
        if count:
            draw = partial(_pair, out / split, make, args, stream)
            notes = output.over(draw, range(count), args.workers, split)
            calibration = json.dumps({f"{i:04d}": note for i, note in enumerate(notes)}, indent=1)
            write_whole(out / split / "calib.json", [calibration.encode()])
