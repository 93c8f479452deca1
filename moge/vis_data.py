"""Visualize instances of a data set: depth maps, normal maps and point clouds.

python moge/vis_data.py data/my_set --ply -o look

Every folder with a meta.json under the given paths is plotted into OUT, or next to the data:
depth_vis.png (near is red, far is blue, sky white, unknown black), normal_vis.png, and with --ply
pointcloud.ply (x right, y up, z backward).
"""

import argparse
import math
import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    __package__ = Path(__file__).resolve().parent.name
    __spec__ = spec_from_file_location(f"{__package__}.vis_data", __file__)

import numpy as np

from common import config, dist
from common.files.frames import relative_paths
from common.files.outputs import Item, Outputs, add_overwrite, unstaged
from common.images import write_image
from common.tools.commands import refuse_class

from .draw import depth_picture, normal_picture, normals_of, unproject, write_point_cloud
from .readers import read_instance

_FILES = ("depth_vis.png", "normal_vis.png", "pointcloud.ply")


def _instances_in(root: Path) -> list[Path]:
    """The folders with a meta.json, except those in hidden folders below the root."""
    folders = []
    for meta in root.rglob("meta.json"):
        if not any(part.startswith(".") for part in meta.relative_to(root).parts):
            folders.append(meta.parent)
    return folders


def _draw(folder: Path, to: Path, args: argparse.Namespace) -> str:
    """Write the views of an instance into a folder. Returns a line about it."""
    instance = read_instance(folder, args.depth)
    depth, K = instance["depth"], instance["intrinsics"]
    points = unproject(depth, K)
    write_image(to / "depth_vis.png", depth_picture(depth))
    write_image(to / "normal_vis.png", normal_picture(normals_of(points)))
    finite = depth[np.isfinite(depth)]
    fov = math.degrees(2 * math.atan(0.5 / K[0, 0]))
    text = f"{to}: {finite.size / depth.size:.0%} valid depth, horizontal FOV {fov:.1f} degrees"
    if finite.size:
        text += f", range {finite.min():.3g} to {finite.max():.3g}"
    if args.ply and finite.size:
        keep = np.isfinite(depth) & (depth <= args.max_depth * finite.min())
        if args.inf:
            keep |= np.isinf(depth)
            points = unproject(np.where(np.isinf(depth), 2 * finite.max(), depth), K)
        write_point_cloud(to / "pointcloud.ply", points, instance["image"], keep)
        text += f"; {keep.sum()} points"
    return text


def main() -> None:
    parser = config.parser(__doc__)
    add = parser.add_argument
    add("paths", nargs="+", type=Path, help="instance folders, or their parent folders")
    add("-o", "--output", type=Path, help="output folder; default: next to the data")
    add("--ply", action="store_true", help="write point clouds")
    words = "point cloud: limit on depth / min depth"
    add("--max_depth", type=config.number(float, 1), default=math.inf, help=words)
    add("--inf", action="store_true", help="point cloud: place the sky at twice the largest depth")
    add("--depth", default="depth.png", help="file name of the depth maps")
    for flag in ("--depth_vis", "--fov", "--version", "--show"):  # of the official command
        add(flag, action="store_true", help=argparse.SUPPRESS)
    add_overwrite(parser)
    args = parser.parse_args()
    for path in args.paths:
        refuse_class(path, "vis_data.py")
    folders = sorted({folder for path in args.paths for folder in _instances_in(path)})
    if not folders:
        raise ValueError(f"{args.paths[0]}: contains no instance (a folder with a meta.json)")
    names = relative_paths([folder.resolve() for folder in folders])
    targets = {}
    for folder, name in zip(folders, names, strict=True):
        to = args.output / name if args.output else folder
        outputs = Outputs(to, "vis_data.py", [folder / args.depth], args.overwrite, "--output")
        item = Item("views", _FILES if args.ply else _FILES[:2])
        outputs.check([item])
        targets[folder] = outputs, item
    for folder, (outputs, item) in targets.items():
        with outputs.staging(item) as stage:
            print(unstaged(_draw(folder, stage, args)))


if __name__ == "__main__":
    dist.run(main)
