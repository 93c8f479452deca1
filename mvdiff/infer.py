"""Colours and normals of the object in an image, from six views: a PNG for each, and a grid.

python mvdiff/infer.py owl.png --out views
python mvdiff/infer.py --checkpoint official images/ --out views --guidance 3 --steps 50
python mvdiff/infer.py owl.png --out views --mesh

An image needs an alpha channel that cuts the object out. For each image, this writes
OUT/<name>/rgb_000_<view>.png and normals_000_<view>.png, in the axes of the image's camera, with
alpha where the sampled normals differ from their background, and OUT/<name>/grid.png.
--mesh adds mesh.ply and turntable.png; tools/mesh.py writes other formats.
"""

import argparse
import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    __package__ = Path(__file__).resolve().parent.name
    __spec__ = spec_from_file_location(f"{__package__}.infer", __file__)

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from common import config, data, dist
from common.draw import sheet
from common.files.faults import noting
from common.images import write_image
from common.zoo import hub
from common.zoo.messages import advise

from .augment import background_color
from .dataset import PRED_TYPES
from .draw import to_uint8
from .eval import add_network_options, open_networks
from .mesh import reconstruct
from .mesh._files import require_packages, write_mesh
from .mesh._turntable import draw_turntable
from .metrics import foreground
from .model import sampler
from .nets.camera import VIEWS, camera_angles, camera_vectors, published_angles, view_names
from .readers import FILES, list_pictures, read_input
from .weights import NETWORKS, QUALITY


def write_views(
    folder: Path,
    images: Tensor,
    domains: tuple[str, ...],
    views: tuple[str, ...],
    background: float,
    published: bool,
) -> None:
    """Write images (D, V, 3, R, R) in [0, 1], normals first if there are any, with alpha.
    published: in the folders that the published mesh step reads, and also without alpha.
    """
    folders = {"normal": {"RGBA": folder}, "color": {"RGBA": folder}}
    if published:
        folders = {"normal": {"RGBA": folder, "RGB": folder / "normals"}}
        folders["color"] = {"RGBA": folder / "masked_colors", "RGB": folder}
    alpha = 255 * foreground(images[0], background).byte()  # (V, R, R)
    for d, domain in enumerate(domains):
        for mode, place in folders[domain].items():
            place.mkdir(parents=True, exist_ok=True)
            for v, view in enumerate(views):
                rgba = torch.cat((to_uint8(images[d, v]), alpha[v][None]))
                image = Image.fromarray(rgba.permute(1, 2, 0).cpu().numpy())
                image.convert(mode).save(place / f"{FILES[domain]}_000_{view}.png")


def grid(
    condition: Tensor, images: Tensor, domains: tuple[str, ...], views: tuple[str, ...]
) -> np.ndarray:
    """The input picture (3, R, R) in [-1, 1] and the views (D, V, 3, R, R) in [0, 1], by name."""
    first = [("input", condition / 2 + 0.5), (" ", torch.ones_like(condition))]  # of each row
    pictures = {}
    for domain, row, (title, picture) in zip(domains, images, first, strict=False):
        pictures[title] = picture
        for view, image in zip(views, row, strict=True):
            pictures[f"{domain}, {view}"] = image
    cells = {name: to_uint8(x).permute(1, 2, 0).cpu().numpy() for name, x in pictures.items()}
    return sheet(cells, columns=1 + len(views))


def _add_mesh(folder: Path, device: torch.device) -> None:
    """Write the mesh of the views in a folder, and an image of it, beside them."""
    mesh = reconstruct(folder, device)
    write_mesh(folder / "mesh.ply", mesh)
    write_image(folder / "turntable.png", draw_turntable(mesh))
    print(f"{folder}: mesh.ply with {len(mesh.faces)} triangles, and turntable.png", flush=True)


def find_pictures(paths: list[Path]) -> dict[str, Path]:
    """{name of the results: file} of pictures, and of all in folders."""
    found = {}
    for path in paths:
        for name, file in list_pictures(path).items():
            folder = file.resolve().parent
            while name in found:  # of a picture in another folder
                name = f"{folder.name}_{name}"
                folder = folder.parent
            found[name] = file
    return found


def parse_arguments() -> argparse.Namespace:
    parser = config.parser(__doc__, hub.table(NETWORKS))
    add = parser.add_argument
    words = "images, or folders of them"
    add("pictures", nargs="*", action="extend", type=Path, metavar="IMAGE", help=words)
    images = {"dest": "pictures", "action": "extend", "type": Path, "metavar": "IMAGE"}
    add("--image", nargs="+", help="the same", **images)
    add_network_options(add)
    add("--out", required=True, type=Path, help="output folder")
    words = "pixels to scale the object to; -1: leave it; 0 or unset: as large as in training"
    add("--crop_size", type=int, help=words)
    add("--bg_color", default="white", help="white, gray, black or 0 to 1")
    add("--assume_foreground", action="store_true", help="accept images without an alpha channel")
    words = "prepare images and cameras and write folders exactly as the published sampler does"
    former = ("--published_folders", "--quantise", "--sampler_cameras", "--no-crop_inclusive")
    add("--published", *former, action="store_true", help=words)
    words = "keep the object's last row and column even with --published, which cuts them off"
    add("--crop_inclusive", action="store_true", help=words)
    words = "what to draw; color or normal for a model that was trained on this only"
    add("--domain", default="joint", choices=PRED_TYPES, help=words)
    add("--guidance", type=float, help="default: that of the weights, or 3")
    words = "also reconstruct a mesh from the views; needs requirements-meshes.txt"
    add("--mesh", action="store_true", help=words)
    return parser.parse_args()


def main() -> None:
    args = parse_arguments()
    if args.mesh:
        require_packages()
    device = dist.start(chosen=args.device)
    (unet, frozen), size, dtype = open_networks(args, device)
    usual = None if args.published else unet.object_size
    crop_size = args.crop_size or usual or round(0.75 * size)
    background = float(background_color(args.bg_color)[0])
    views = view_names(unet.num_views)
    if args.mesh and views != VIEWS:
        cause = f"this model has {len(views)} of the six cameras that a mesh needs"
        raise ValueError(f"{args.unet or args.checkpoint}: {cause}: use another, or omit --mesh")
    angles = published_angles(len(views)) if args.published else camera_angles("front", views)
    domains = PRED_TYPES[args.domain]
    camera = camera_vectors(angles, domains)
    form = (size, frozen.image_encoder.image_size, background, crop_size)
    preparation = (args.assume_foreground, args.published, args.crop_inclusive)
    guidance = unet.guidance if args.guidance is None else args.guidance
    generate = sampler(unet, frozen, args.steps or unet.steps, guidance, args.eta, dtype)
    out = args.out
    if args.published:
        out = out / f"cropsize-{crop_size}-cfg{guidance:.1f}"
    written, failed, without_mesh = 0, [], []
    files = list(find_pictures(args.pictures).items())
    for start in range(0, len(files), args.batch):
        samples = []
        for name, file in files[start : start + args.batch]:
            with noting(failed):
                picture = read_input(file, *form, *preparation)
                about = {"camera": camera, "seed": args.seed + written, "name": name}
                samples.append(picture | about)
                written += 1
        if not samples:
            continue
        batch = data.to_device(data.stack(samples), device)
        for i, images in enumerate(generate(batch)):
            folder = out / batch["name"][i]
            write_views(folder, images, domains, views, background, args.published)
            write_image(folder / "grid.png", grid(batch["condition"][i], images, domains, views))
            count = len(domains) * len(views)
            print(f"{folder}: {count} views of {size} x {size}, and grid.png", flush=True)
            if args.mesh:
                with noting(without_mesh):
                    _add_mesh(folder, device)
    if not written:
        raise ValueError(failed[0] if failed else "no images: name some, or a folder")
    advise(args.unet or args.checkpoint, QUALITY, NETWORKS[0])
    faults = {"images left out": failed, "meshes left out": without_mesh}
    lines = [f"{len(found)} {what}: {'; '.join(found)}" for what, found in faults.items() if found]
    if lines:
        raise ValueError("; ".join(lines))


if __name__ == "__main__":
    dist.run(main)
