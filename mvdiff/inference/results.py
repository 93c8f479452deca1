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


def to_rgba(images: Tensor, background: float) -> np.ndarray:
    """Cuts out the object in `images` (D, V, 3, R, R) in [0, 1], on their device.

    Returns (D, V, R, R, 4) uint8. The first domain gives the alpha, so normals must come first.
    """
    # `foreground` removes specks and thin parts. Restore pixels that are clearly not background
    is_clear = (images[0] - background).square().sum(1) > 0.3**2
    alpha = 255 * (foreground(images[0], background) | is_clear).byte()  # (V, R, R)
    alphas = alpha[None, :, None].expand(len(images), -1, -1, -1, -1)
    rgba = torch.cat((to_uint8(images), alphas), 2)
    return rgba.movedim(2, -1).contiguous().cpu().numpy()


def write_views(
    folder: Path,
    rgba: np.ndarray,
    domains: tuple[str, ...],
    views: tuple[str, ...],
    published: bool,
) -> None:
    """Writes each view of `rgba` (D, V, R, R, 4) uint8 as a PNG file.

    published: use the folder layout of the published meshing code, and also write RGB copies.
    """
    folders = {"normal": {"RGBA": folder}, "color": {"RGBA": folder}}
    if published:
        folders = {"normal": {"RGBA": folder, "RGB": folder / "normals"}}
        folders["color"] = {"RGBA": folder / "masked_colors", "RGB": folder}
    for d, domain in enumerate(domains):
        for mode, place in folders[domain].items():
            place.mkdir(parents=True, exist_ok=True)
            for v, view in enumerate(views):
                image = Image.fromarray(rgba[d, v])
                image.convert(mode).save(place / f"{FILES[domain]}_000_{view}.png")


def grid(
    condition: Tensor, rgba: np.ndarray, domains: tuple[str, ...], views: tuple[str, ...]
) -> np.ndarray:
    """Tiles the input (3, R, R) in [-1, 1] and the views (D, V, R, R, 4) uint8, with titles."""
    shown = to_uint8(condition / 2 + 0.5).permute(1, 2, 0).numpy()
    first = [("input", shown), (" ", np.full_like(shown, 255))]  # the first column
    cells = {}
    for domain, row, (title, picture) in zip(domains, rgba, first, strict=False):
        cells[title] = picture
        for view, image in zip(views, row, strict=True):
            cells[f"{domain}, {view}"] = image[..., :3]
    return sheet(cells, columns=1 + len(views))


def add_mesh(folder: Path, device: torch.device) -> None:
    """Reconstructs a mesh from the views in `folder`. Writes mesh.ply and turntable.png there."""
    mesh = reconstruct(folder, device)
    write_mesh(folder / "mesh.ply", mesh)
    write_image(folder / "turntable.png", draw_turntable(mesh))
    files = f"mesh.ply with {len(mesh.faces)} triangles, and turntable.png"
    print(f"{unstaged(folder)}: {files}", flush=True)
