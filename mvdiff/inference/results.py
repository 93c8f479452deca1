"""The files that infer.py writes for an image."""

import glob
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from common.draw import sheet
from common.files.images import write_image
from common.files.outputs import Item, content_of, unstaged

from ..draw import to_uint8
from ..metrics import foreground
from ..pictures import FILES
from .mesh import reconstruct
from .mesh._files import write_mesh
from .mesh._turntable import draw_turntable

_VIEWS = ("rgb_000_*.png", "normals_000_*.png")  # meshing reads whichever of these files exist
_VIEWS += ("normals/normals_000_*.png", "masked_colors/rgb_000_*.png")
_MESH = ["mesh.ply", "turntable.png"]


def item_of(name: str, image: Path, with_mesh: bool = False) -> Item:
    """Lists the output files of `image`, in OUT/NAME, as an `Item`."""
    patterns = [f"{glob.escape(name)}/{pattern}" for pattern in _VIEWS]
    files = [f"{name}/{file}" for file in ["grid.png", *_MESH * with_mesh]]
    return Item(name, files, patterns, source=image, content=content_of(image))


def write_views(
    folder: Path,
    images: Tensor,
    domains: tuple[str, ...],
    views: tuple[str, ...],
    background: float,
    published: bool,
) -> None:
    """Writes `images` (D, V, 3, R, R) in [0, 1] as RGBA files. Normals, if any, must come first.

    published: use the folder layout of the published meshing code, and also write RGB copies.
    """
    folders = {"normal": {"RGBA": folder}, "color": {"RGBA": folder}}
    if published:
        folders = {"normal": {"RGBA": folder, "RGB": folder / "normals"}}
        folders["color"] = {"RGBA": folder / "masked_colors", "RGB": folder}
    # `foreground` removes specks and thin parts. Restore pixels that are clearly not background
    is_clear = (images[0] - background).norm(dim=1) > 0.3
    alpha = 255 * (foreground(images[0], background) | is_clear).byte()  # (V, R, R)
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
    """Tiles the input (3, R, R) in [-1, 1] and the views (D, V, 3, R, R) in [0, 1], with titles."""
    first = [("input", condition / 2 + 0.5), (" ", torch.ones_like(condition))]  # the first column
    pictures = {}
    for domain, row, (title, picture) in zip(domains, images, first, strict=False):
        pictures[title] = picture
        for view, image in zip(views, row, strict=True):
            pictures[f"{domain}, {view}"] = image
    cells = {name: to_uint8(x).permute(1, 2, 0).cpu().numpy() for name, x in pictures.items()}
    return sheet(cells, columns=1 + len(views))


def add_mesh(folder: Path, device: torch.device) -> None:
    """Reconstructs a mesh from the views in `folder`. Writes mesh.ply and turntable.png there."""
    mesh = reconstruct(folder, device)
    write_mesh(folder / "mesh.ply", mesh)
    write_image(folder / "turntable.png", draw_turntable(mesh))
    files = f"mesh.ply with {len(mesh.faces)} triangles, and turntable.png"
    print(f"{unstaged(folder)}: {files}", flush=True)
