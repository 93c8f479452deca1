"""Monocular geometry: single images with metric depth, intrinsics, normals and segmentation.

OUT/.index.txt and .train.txt     training instances, one folder name per line
OUT/.val.txt                      validation instances, generated with different seeds
OUT/train/0000/image.jpg          RGB
OUT/train/0000/depth.png          16-bit logarithmic z-depth, text chunks `near` and `far`:
                                  0 unknown, 65535 infinite (sky), else near^(1-t) * far^t metres
                                  with t = (code - 1) / 65533
OUT/train/0000/meta.json          intrinsics normalised by the image's width and height
                                  (image = [0, 1] x [0, 1])
OUT/train/0000/normal.png         16-bit RGB: n * (0.5, -0.5, -0.5) + 0.5 of the normal in OpenCV
                                  camera axes; 0, 0, 0 for sky
OUT/train/0000/segmentation.png   16-bit object IDs (0 = sky) with the text chunk `labels`:
                                  {"name": number}
"""

import json
from functools import partial
from pathlib import Path

import numpy as np

from common.files.depth import write_depth
from common.files.disk import write_whole
from common.files.images import write_png16
from synth import output
from synth.scene import render
from synth.world import make_view

SIZE = (128, 160)


def view(
    seed: int, index: int, size: tuple[int, int], unknown: float = 0.0, stream: int = 20
) -> dict:
    """A frame `with_unknown` depth in a share of small discs, and its scene."""
    scene, camera, rng = make_view(seed, index, size, fov=(40, 95), stream=stream, open_air=0.5)
    return {**with_unknown(render(scene, camera), unknown, rng), "scene": scene}


def with_unknown(frame: dict, unknown: float, rng: np.random.Generator) -> dict:
    """A frame (scene.render) with `intrinsics` (3, 3) normalised, and `depth_known`: its depth with
    nan in a share `unknown` of small discs.
    """
    depth = frame["depth"].copy()
    h, w = depth.shape
    rows, columns = np.mgrid[:h, :w]
    radius = 0.02 * max(h, w)
    for _ in range(round(unknown * h * w / (np.pi * radius**2))):
        y, x = rng.uniform(0, (h, w))
        depth[(rows - y) ** 2 + (columns - x) ** 2 < radius**2] = np.nan
    intrinsics = np.diag([1 / w, 1 / h, 1]) @ frame["K"]
    return {**frame, "depth_known": depth, "intrinsics": intrinsics}


def write_instance(folder: Path, v: dict) -> None:
    """One instance folder from a view."""
    output.write_image(folder / "image.jpg", v["rgb"])
    write_depth(folder / "depth.png", v["depth_known"])
    normals = np.clip(v["normals_cam"] * np.array([0.5, -0.5, -0.5]) + 0.5, 0, 1) * 65535
    normals[v["ids"] == 0] = 0
    output.write_image(folder / "normal.png", normals.astype(np.uint16))
    labels = {"sky": 0, **{f"body_{i}": int(i) for i in np.unique(v["ids"]) if i}}
    chunks = {"labels": json.dumps(labels, separators=(",", ":"))}
    write_png16(folder / "segmentation.png", v["ids"].astype(np.uint16), chunks)
    meta = {name: v[name].tolist() for name in ("intrinsics", "cam_to_world")}
    (folder / "meta.json").write_text(json.dumps(meta), encoding="utf-8")


def _instance(out: Path, make, args, split: str, stream: int, index: int) -> str:
    view = partial(make, args.seed, index, args.size, args.unknown, stream)
    name = f"{split}/{index:04d}"
    output.write_folder(out, name, lambda folder: write_instance(folder, view()))
    return name


def arguments(parser) -> None:
    parser.add_argument("--scenes", type=int, default=72, help="training images, one per scene")
    parser.add_argument("--val_scenes", type=int, default=12, help="validation images")
    parser.add_argument("--unknown", type=float, default=0.01, help="fraction of missing depth")


def write(out: Path, args, make=view, **source) -> None:
    """Write the whole data set (module docstring); finished instances are kept. `make` draws the
    views as `view` does, `source` says in the stamp how.
    """
    output.stamp(out, "moge", args, "seed size unknown", source)
    for split, stream, count in (("train", 20, args.scenes), ("val", 21, args.val_scenes)):
        draw = partial(_instance, out, make, args, split, stream)
        names = output.over(draw, range(count), args.workers, split)
        for file in (".index.txt", ".train.txt") if split == "train" else (".val.txt",):
            write_whole(out / file, [f"{name}\n".encode() for name in names])
