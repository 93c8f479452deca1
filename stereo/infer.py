"""Disparities of rectified pairs with a trained FoundationStereo: maps, previews and point clouds.

python stereo/infer.py left.png right.png --intrinsics K.txt --out out/
python stereo/infer.py left/ right/ --checkpoint model.pth --out out/     # folders with equal names

Writes for each pair NAME.pfm (or a 16-bit .png with 256 steps a pixel, or .npz) and
NAME_disparity.jpg; with a calibration also NAME_depth.npy, metres, 0: unknown, and NAME.ply. A
calibration is a text file with the nine numbers of K and then the baseline in metres, a calib.txt
of Middlebury or KITTI, or a JSON file. Pairs that do not fit into memory, or whose disparities
exceed the range that the network searches, run at a smaller size.
"""

import argparse
import re
import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    __package__ = Path(__file__).resolve().parent.name
    __spec__ = spec_from_file_location(f"{__package__}.infer", __file__)

import numpy as np
import torch
from scipy.spatial import cKDTree
from tqdm import tqdm

from common import config, dist
from common.draw import sheet, write_points
from common.files.disk import tell_once
from common.files.faults import noting
from common.files.images import read_alpha
from common.files.photographs import list_photographs
from common.files.png import encode_kitti, write_png16
from common.images import write_image, write_ply
from common.zoo import hub
from common.zoo.messages import NAMES, advise, tell_weights

from .draw import disparity_limits, draw_disparity, unproject
from .eval import add_network_options, choose_scale, predictor
from .export import OnnxStereo
from .formats.agreement import find_points
from .formats.calibration import read_camera
from .formats.codes import encode_pfm
from .formats.layouts import Pair
from .labels import write_labels
from .model import FoundationStereo
from .readers import read_views
from .weights import NETWORKS, QUALITY, file_of, load_model


def find_pairs(left: Path, right: Path) -> list[Pair]:
    """Two images, or those of two folders with the same names, or with left0001 and right0001."""
    for path in (left, right):
        if not path.exists():
            raise FileNotFoundError(f"{path}: no such image or folder")
    if left.is_file() and left.samefile(right):
        raise ValueError(f"{left} is named twice: name the left image, and then the right one")
    if left.is_file() and right.is_file():
        return [Pair(left.stem, str(left), str(right), "", "")]
    lefts, rights = ({path.stem: path for path in list_photographs(side)} for side in (left, right))
    if left.samefile(right) or not lefts.keys() & rights.keys():
        lefts, rights = without_side(lefts, "left|l"), without_side(rights, "right|r")
    both = [name for name in lefts if name in rights]
    pairs = [Pair(lefts[name].stem, str(lefts[name]), str(rights[name]), "", "") for name in both]
    if not pairs:
        names = "no image has the same name in both, nor are there left0001 and right0001"
        raise ValueError(f"{left} and {right}: {names}")
    alone = sorted(lefts.keys() ^ rights.keys())
    if alone:
        more = " ..." if len(alone) > 5 else ""
        print(f"{len(alone)} images lack the other view: {', '.join(alone[:5])}{more}")
    return pairs


def without_side(images: dict[str, Path], side: str) -> dict[str, Path]:
    """The images whose names have the word for this side, by the rest of their names."""
    word = re.compile(f"(?<![a-z])({side})(?![a-z])", re.IGNORECASE)
    return {word.sub("", name): path for name, path in images.items() if word.search(name)}


def parse_arguments() -> argparse.Namespace:
    parser = config.parser(__doc__, hub.table(NETWORKS))
    add = parser.add_argument
    add("images", nargs="*", type=Path, metavar="LEFT RIGHT", help="two images, or two folders")
    add("--left", "--left_file", type=Path, help="same as the positional argument")
    add("--right", "--right_file", type=Path, help="same as the positional argument")
    network = parser.add_mutually_exclusive_group()
    network.add_argument("--checkpoint", "--ckpt_dir", default="base", help=NAMES)
    words = "run an ONNX file from export.py instead, which has its own --iters and --max_disp"
    network.add_argument("--onnx", help=words)
    add("--out", "--out_dir", required=True, type=Path, help="output folder")
    words = "also write the results there as training data, without the uncertain ones"
    add("--labels", type=Path, metavar="FOLDER", help=words)
    add("--format", default="pfm", choices=["pfm", "png", "npz"], help="of the disparity")
    add_network_options(add)
    words = "calibration file; also writes depth and a point cloud"
    add("--intrinsics", "--intrinsic_file", type=Path, help=words)
    words = "image size of the calibration, if the file does not have it"
    size = {"type": config.number(int, 1), "nargs": 2, "metavar": ("WIDTH", "HEIGHT")}
    add("--intrinsics_size", **size, help=words)
    add("--camera", metavar="NAME", help="the left camera, if the file has several that fit")
    add("--baseline", type=float, help="metres between the cameras, instead of the file's value")
    add("--get_pc", type=int, default=1, help="0: do not write a point cloud")
    words = "largest depth in the point cloud, in metres; default: 10; inf keeps all points"
    add("--z_far", type=float, default=10.0, help=words)
    add("--remove_invisible", type=int, default=1, help="1: no depth outside the right view")
    add("--denoise_cloud", type=int, default=0, help="1: remove points with few neighbours,")
    add("--denoise_nb_points", type=int, default=30, help="that is, fewer than this ...")
    add("--denoise_radius", type=float, default=0.03, help="... within this distance in metres")
    args = parser.parse_args()
    if args.images and (args.left or args.right):
        print("--left and --right have no effect: the positional arguments name the images")
    args.images = args.images or [path for path in (args.left, args.right) if path]
    if len(args.images) != 2:
        parser.error("name two images, the left and the right one, or two folders")
    if args.refine is None:
        args.refine = args.checkpoint == "base" and not args.onnx
    return args


def _tell_unused(args: argparse.Namespace, device: torch.device) -> None:
    """Name the options on the command line that have no effect in this call."""
    unused = {"--low_memory": "pairs that are too large run at a smaller size"}
    denoising = ("--denoise_nb_points", "--denoise_radius")
    if not args.denoise_cloud:
        unused |= dict.fromkeys(denoising, "it needs --denoise_cloud 1")
    if not args.intrinsics:
        cloud = ("--get_pc", "--z_far", "--remove_invisible", "--denoise_cloud", *denoising)
        camera = ("--baseline", "--camera", "--intrinsics_size")
        unused |= dict.fromkeys(cloud + camera, "depth and the point cloud need --intrinsics")
    if args.onnx:
        fixed = ("--iters", "--valid_iters", "--max_disp", "--hiera")
        unused |= dict.fromkeys(fixed, "it is fixed in the ONNX file")
    if args.amp != "off" and (args.onnx or device.type != "cuda"):
        unused["--amp"] = "16-bit precision needs --checkpoint and a CUDA GPU"
    for option in (word.partition("=")[0] for word in sys.argv):
        if option in unused and dist.is_main():
            print(f"{option} has no effect: {unused[option]}")


def main() -> None:
    args = parse_arguments()
    device = dist.start(chosen=args.device)
    pairs = [pair._replace(x_offset=args.x_offset) for pair in find_pairs(*args.images)]
    _tell_unused(args, device)
    if args.onnx:
        model = OnnxStereo(args.onnx)
    else:
        changes = {"max_disp": args.max_disp} if args.max_disp else {}
        model = load_model(args.checkpoint, device, **changes)
        tell_weights(file_of(args.checkpoint))
        reach = model.max_disp / (args.scale or 1)
        print(f"disparities are searched up to {reach:.0f} px; for more: a smaller --scale")
    dtype = dist.autocast_dtype(args.amp, device) if device.type == "cuda" else None
    args.out.mkdir(parents=True, exist_ok=True)
    mine = pairs[dist.rank() :: dist.world_size()]
    scenes, failed = {}, []
    for pair in tqdm(mine, desc="infer", unit="pair", disable=len(pairs) < 2):
        with noting(failed, pair.name, "lower --scale"):
            scene = write_results(model, pair, args, dtype)
            if scene and len(scenes) < 8:
                scenes[pair.name] = scene
    if scenes and dist.is_main():
        write_points(args.out / "tb", scenes)
    advise(args.onnx or args.checkpoint, QUALITY, NETWORKS[0], args.refine)
    if failed:
        raise ValueError(f"{len(failed)} of {len(mine)} pairs failed: {'; '.join(failed)}")


def write_results(
    model: FoundationStereo | OnnxStereo, pair: Pair, args, dtype: torch.dtype | None
) -> tuple | None:
    """Write what is asked for of a pair. With a calibration returns points, colours and poses."""
    left, right = read_views(pair)
    if np.array_equal(left, right):
        tqdm.write(f"WARNING: {pair.name}: both views are the same image: all disparities are 0")
    if read_alpha(pair.left) is not None:
        tqdm.write(f"WARNING: {pair.name}: alpha is ignored: transparent parts are matched, too")
    size = left.shape[1], left.shape[0]
    camera = None
    if args.intrinsics:  # first: a mistake there need not wait for the network
        given = args.intrinsics_size, args.baseline, tell_once, args.camera
        camera = read_camera(args.intrinsics, pair.name, size, *given)
    points = find_points(left, right)
    lowest, farthest = points.reach()
    if not points.are_rectified():
        wrong = "the disparities will be wrong: rectify the pair first"
        tqdm.write(f"WARNING: {pair.name}: matches lie {points.rows:.1f} rows apart, so {wrong}")
    if farthest < 0:
        tqdm.write(f"WARNING: {pair.name}: matches lie to the right: the views may be exchanged")
    elif lowest < -1:
        offset = pair.x_offset + 2 + int(-1.2 * lowest)
        place = f"up to {-lowest:.0f} px to the right: disparities are negative there"
        tqdm.write(f"WARNING: {pair.name}: matches lie {place}: --x_offset {offset} finds them")
    scale = args.scale or 1.0
    if not args.onnx:
        scale, why = choose_scale(model, size[::-1], farthest, args.scale, bool(args.hiera))
        if why:
            tqdm.write(f"{pair.name}: {why}")
    coarse_to_fine = bool(args.hiera) and not args.onnx
    run = predictor(model, args.iters, dtype, coarse_to_fine, scale, args.refine)
    disparity = run(left, right)
    if getattr(args, "labels", None):
        tqdm.write(write_labels(args.labels, pair.name, (left, right), disparity, run))
    disparity = disparity - pair.x_offset
    visible = np.arange(left.shape[1]) >= disparity

    base = args.out / pair.name
    if args.format == "npz":
        np.savez_compressed(f"{base}.npz", disparity=disparity, visible=visible)
    elif args.format == "png":
        if disparity.max() >= 256:
            cut = "PNG files store disparities up to 256 px, larger ones are cut off"
            tqdm.write(f"WARNING: {pair.name}: {cut}: use --format pfm")
        write_png16(f"{base}.png", encode_kitti(disparity))
    else:
        Path(f"{base}.pfm").write_bytes(encode_pfm(disparity))
    low, high = disparity_limits(disparity)
    values = [f"{value:.3g} px" for value in np.linspace(high, low, 5)]
    pictures = {pair.name: left, "disparity": draw_disparity(disparity)}
    write_image(f"{base}_disparity.jpg", sheet(pictures, columns=2, scale=values))
    tqdm.write(f"{base}.{args.format}: disparities up to {np.percentile(disparity, 99):.1f} px")
    if camera is None:
        return None

    if args.remove_invisible:
        disparity = np.where(visible, disparity, np.nan)
    points = unproject(disparity, camera)
    depth = points[..., 2]
    np.save(f"{base}_depth.npy", depth)
    near = (depth > 0) & (depth <= args.z_far)
    points, colours = points[near], left[near]
    left_out = []
    far = depth[depth > args.z_far]
    if far.size:
        beyond = f"beyond {args.z_far:g} m, with a median depth of {np.median(far):.3g} m"
        left_out.append(f"{far.size} {beyond}: raise --z_far to keep them")
    if args.remove_invisible and not visible.all():
        left_out.append(f"{(~visible).sum()} outside the right view (--remove_invisible)")
    if args.denoise_cloud:
        counts = cKDTree(points).query_ball_point(points, args.denoise_radius, return_length=True)
        kept = counts > args.denoise_nb_points
        points, colours = points[kept], colours[kept]
        left_out.append(f"{(~kept).sum()} with few neighbours (--denoise_radius)")
    if args.get_pc:
        write_ply(f"{base}.ply", points, colours)
        reasons = f"; left out: {'; '.join(left_out)}" if left_out else ""
        tqdm.write(f"{base}.ply: {len(points)} points{reasons}")
    return points, colours, [np.eye(4)]


if __name__ == "__main__":
    dist.run(main)
