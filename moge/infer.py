"""Depth, points, normals, mask and camera of images, and the depth of videos, with a trained MoGe.

python moge/infer.py photo.jpg --out geometry
python moge/infer.py photo.jpg --out geometry --glb        also a textured mesh
python moge/infer.py video.mp4 --out geometry
python moge/infer.py --checkpoint model.pt photos/ --out geometry --fov_x 60
python moge/infer.py --checkpoint model.pt panorama.jpg --out geometry --panorama

Each image becomes a folder OUT/NAME: image.jpg, depth.png and meta.json, an instance of the data
format (readers.py); depth.npy, points.npy and normal.npy, float32, infinite and 0 where masked;
mask.png, 255 where valid; fov.json in degrees, depth_vis.png, normal_vis.png, overview.jpg and
pointcloud.ply. Images above two megapixels are resized first, as the network sees half of one.
A video becomes OUT/NAME with depth/NNNNNN.npy for each frame, times.npy, depth_vis.mp4, fov.json.
"""

import argparse
import json
import math
import sys
from functools import partial
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    __package__ = Path(__file__).resolve().parent.name
    __spec__ = spec_from_file_location(f"{__package__}.infer", __file__)

import cv2
import numpy as np
import torch
from tqdm import tqdm

from common import config, dist
from common.draw import sheet, write_points
from common.files.depth import fit_depth
from common.files.faults import noting
from common.files.images import IMAGES, read_visible
from common.files.photographs import list_photographs, result_names
from common.files.video import is_video
from common.images import write_image, write_ply
from common.memory import free_memory
from common.zoo import hub
from common.zoo.messages import NAMES, advise

from .draw import depth_edges, depth_picture, disparity_limits
from .draw import normal_picture, write_point_cloud
from .eval import add_model_options, model_options, open_model
from .export import OnnxMoGe
from .labels import consistent, write_labels
from .mesh import _require_trimesh, _write_image_mesh, _write_panorama_mesh
from .model import MoGe
from .nets.panorama import infer_panorama
from .readers import write_depth, write_instance
from .video import write_video
from .weights import NETWORKS, QUALITY

SHOWN = 8  # images in TensorBoard's 3-D view
LARGEST = 1920 * 1080  # pixels of the results, where --resize does not tell: 55 bytes each
MEMORY = 400  # bytes that a pixel of the results takes meanwhile


def find_images(paths: list[Path]) -> list[Path]:
    """The images among the paths, and those in the folders among them. Says what is left out."""
    images = []
    for path in paths:
        if not path.exists():
            raise FileNotFoundError(f"{path}: no such image or folder")
        images += list_photographs(path, once=False) if path.is_dir() else [path]
    if not images:
        raise ValueError(f"{paths[0]}: no image in it, of {', '.join(IMAGES)}")
    return images


def shrink(image: np.ndarray, longest: int | None, most: float = math.inf) -> np.ndarray:
    """Shrink to this longest side and `most` pixels; 0: any side, None: LARGEST pixels."""
    height, width = image.shape[:2]
    if longest is None:
        most = min(most, LARGEST)
    factor = min(math.sqrt(most / (height * width)), (longest or math.inf) / max(height, width))
    if factor >= 1:
        return image
    size = (max(1, round(width * factor)), max(1, round(height * factor)))
    return cv2.resize(image, size, interpolation=cv2.INTER_AREA)


def without_hidden(out: dict, visible: np.ndarray) -> dict:
    """The results of an image, unknown where that is transparent. visible: (H, W) bool."""
    out["mask"] = out["mask"] & visible
    for name in out.keys() & {"depth", "distance", "points"}:
        out[name][~visible] = np.inf
    return out


def write_geometry(
    folder: Path, image: np.ndarray, out: dict, keep: np.ndarray, args, unit: str
) -> str:
    """Write the files of an image; returns a line about it. keep: (H, W), pixels of the cloud."""
    depth, normal, mask, K = (out[name] for name in ("depth", "normal", "mask", "intrinsics"))
    known = np.where(mask, depth, np.nan)
    write_instance(folder, image, known, K)
    x, y = (round(math.degrees(2 * math.atan(0.5 / f)), 2) for f in (K[0, 0], K[1, 1]))
    (folder / "fov.json").write_text(json.dumps({"fov_x": x, "fov_y": y}), encoding="utf-8")
    write_image(folder / "depth_vis.png", depth_picture(known))
    write_image(folder / "normal_vis.png", normal_picture(normal))
    write_image(folder / "mask.png", np.uint8(mask) * 255)
    write_image(folder / "overview.jpg", overview(image, known, normal, unit))
    if args.maps:
        for name, values in (("depth", depth), ("points", out["points"]), ("normal", normal)):
            np.save(folder / f"{name}.npy", values)
    if args.ply:
        write_point_cloud(folder / "pointcloud.ply", out["points"], image, keep, normal)
    text = f"field of view {x} x {y} degrees, {mask.mean():.0%} valid"
    if args.ply:
        text += f", {(mask & ~keep).mean():.0%} left out at depth edges (--threshold)"
    if getattr(args, "glb", False):
        text += _about_mesh(_write_image_mesh(folder / "mesh.glb", image, out, args.threshold))
    return text


def _about_mesh(triangles: int) -> str:
    if not triangles:
        return ", no mesh.glb, as no triangle is left: try a larger --threshold"
    return f", mesh.glb with {triangles} triangles"


def overview(image: np.ndarray, depth: np.ndarray, normal: np.ndarray, unit: str) -> np.ndarray:
    low, high = disparity_limits(depth[np.isfinite(depth)])
    values = []
    for value in np.linspace(high, low, 5):
        values.append(f"{1 / value:.3g}{unit}" if value > 1e-3 * high else "far")
    pictures = {"image": image, "normals": normal_picture(normal)}
    pictures["depth" if unit else "depth, up to scale"] = depth_picture(depth)
    return sheet(pictures, columns=3, scale=values)


def write_panorama(folder: Path, image: np.ndarray, out: dict, args: argparse.Namespace) -> str:
    """Write the files of a panorama, distances along the rays; returns a line about it."""
    distance, mask = out["distance"], out["mask"]
    write_image(folder / "image.jpg", image)
    write_depth(folder / "distance.png", np.where(mask, distance, np.nan))
    write_image(folder / "distance_vis.png", depth_picture(np.where(mask, distance, np.nan)))
    write_image(folder / "mask.png", np.uint8(mask) * 255)
    if args.maps:
        np.save(folder / "distance.npy", distance)
        np.save(folder / "points.npy", out["points"])
    if args.ply:
        write_ply(folder / "pointcloud.ply", out["points"][mask], image[mask])
    text = f"panorama, {mask.mean():.0%} valid"
    if getattr(args, "glb", False):
        text += _about_mesh(_write_panorama_mesh(folder / "mesh.glb", image, out, args.threshold))
    return text


def _tell_unused(args: argparse.Namespace, model: MoGe, device: torch.device, videos: int) -> None:
    """Name the options on the command line that have no effect in this call."""
    unused = {"--show": "there is no viewer; open pointcloud.ply or mesh.glb (--glb) in MeshLab"}
    if args.panorama:
        unused["--fov_x"] = "a panorama covers 360 degrees"
        if not args.glb:
            unused["--threshold"] = "for a panorama it applies to the mesh of --glb only"
    if args.num_tokens:
        unused["--resolution_level"] = "--num_tokens sets the resolution"
    if isinstance(model, OnnxMoGe) and model.file.about["size"]:
        unused |= dict.fromkeys(("--resolution_level", "--num_tokens"), "the ONNX file fixes it")
    if args.amp != "off" and (args.onnx or device.type != "cuda"):
        precision = "16-bit precision needs --checkpoint and a CUDA GPU"
        unused |= dict.fromkeys(("--amp", "--fp16"), precision)
    for option in (word.partition("=")[0] for word in sys.argv):
        if option in unused:
            print(f"{option} has no effect: {unused[option]}")
        elif videos and option in ("--glb", "--ply", "--labels", "--threshold"):
            print(f"{option} has no effect on a video: extract its frames as images")


def main() -> None:
    parser = config.parser(__doc__, hub.table(NETWORKS))
    add = parser.add_argument
    add("images", nargs="*", action="extend", type=Path, help="images, their folders, or videos")
    add("-i", "--input", dest="images", nargs="+", action="extend", type=Path, help="the same")
    network = parser.add_mutually_exclusive_group()
    network.add_argument("--checkpoint", "--pretrained", help=NAMES)
    network.add_argument("--onnx", help="run an ONNX file from export.py instead")
    add("-o", "--out", "--output", required=True, type=Path, help="output folder")
    words = "also write the results there as training data, without the uncertain ones"
    add("--labels", type=Path, metavar="FOLDER", help=words)
    add("--panorama", action="store_true", help="the images are equirectangular panoramas, 2 : 1")
    fov = config.number(float, 1, 179)
    add("--fov_x", type=fov, help="horizontal field of view in degrees, if known")
    words = "largest length of the longer side; 0: any; default: at most 1920 x 1080 pixels"
    add("--resize", type=config.number(int, 0), help=words)
    words = "point cloud and mesh: largest relative step in depth; default: 0.04"
    add("--threshold", type=float, default=0.04, help=words)
    add("--glb", action="store_true", help="also write mesh.glb, a textured mesh; needs trimesh")
    add("--no_maps", dest="maps", action="store_false", help="do not write the .npy files")
    add("--no_ply", dest="ply", action="store_false", help="do not write point clouds")
    for flag in ("--maps", "--ply"):  # of the official command, and the default here
        add(flag, action="store_true", default=True, help=argparse.SUPPRESS)
    add("--show", action="store_true", help=argparse.SUPPRESS)
    add_model_options(parser, amp="fp16")
    args = parser.parse_args()
    if not args.images:
        parser.error("name images, folders of images, or videos")
    if args.labels and args.panorama:
        parser.error("--labels needs ordinary images, not --panorama")

    device = dist.start(chosen=args.device)
    images = find_images(args.images)
    videos = [path for path in images if is_video(path)]
    if videos and args.panorama:
        raise ValueError(f"{videos[0]}: --panorama takes images: extract the video's frames")
    if args.glb:
        _require_trimesh()
    model = OnnxMoGe(args.onnx) if args.onnx else open_model(args, device)
    if args.version not in (None, model.version):
        raise ValueError(f"{args.onnx} is MoGe {model.version}: leave out --version {args.version}")
    if dist.is_main():
        _tell_unused(args, model, device, len(videos))
    options = model_options(args, device)
    unit = " m" if getattr(model, "scale_head", None) is not None else ""  # else up to scale
    failed, scenes = [], {}
    named = list(zip(images, result_names(images), strict=True))
    for path, name in tqdm(named[dist.rank() :: dist.world_size()], unit="image"):
        folder = args.out / name
        with noting(failed, remedy=f"lower --resize for {path}, for example to 1000"):
            fitting = max(free_memory(device) / MEMORY, 500 * 500)
            if path in videos:
                infer = partial(model.infer, **options)
                resize = partial(shrink, longest=args.resize, most=fitting)
                text = write_video(folder, path, infer, resize, args.fov_x, args.maps)
                tqdm.write(f"{folder}: {text}")
                continue
            photo, visible = read_visible(path)
            image = shrink(photo, args.resize, fitting)
            visible = fit_depth(visible, image.shape)
            if args.panorama:
                if abs(image.shape[1] / image.shape[0] - 2) > 0.02:
                    raise ValueError(f"{path}: a panorama is twice as wide as high")
                out = without_hidden(infer_panorama(model, image, **options), visible)
                text = write_panorama(folder, image, out, args)
            else:
                out = model.infer_image(image, fov_x=args.fov_x, **options)
                out = without_hidden(out, visible)
                keep = out["mask"] & ~depth_edges(out["depth"], out["mask"], args.threshold)
                text = write_geometry(folder, image, out, keep, args, unit)
                if args.labels:
                    mirrored = model.infer_image(image[:, ::-1].copy(), fov_x=args.fov_x, **options)
                    sure = keep & consistent(out["depth"], mirrored["depth"][:, ::-1])
                    tqdm.write(write_labels(args.labels, name, image, out, sure, bool(unit)))
                if len(scenes) < SHOWN:
                    scenes[folder.name] = (out["points"][keep], image[keep], [np.eye(4)])
            if image is not photo:
                sizes = [f"{width} x {height}" for height, width, _ in (image.shape, photo.shape)]
                text += f", resized: {' of '.join(sizes)} pixels"
                if image.shape[0] * image.shape[1] > 0.99 * fitting:
                    text += ", as many as fit into memory"
            tqdm.write(f"{folder}: {text}")
    if args.maps and len(failed) + len(videos) < len(named) and dist.is_main():
        print("depth.npy: depth, infinite where unknown; depth.png: the same, coded for training")
    if videos and dist.is_main():
        print("each frame's depth is estimated separately; pi3/infer.py gives consistent geometry")
    if scenes and dist.is_main():
        write_points(args.out / "tb", scenes)
    advise(args.onnx or args.checkpoint, QUALITY, NETWORKS[0])
    if failed:
        raise ValueError("; ".join(failed))


if __name__ == "__main__":
    dist.run(main)
