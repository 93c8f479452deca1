"""A closed, coloured mesh from the six views of an object."""

from pathlib import Path
from typing import TYPE_CHECKING

import torch

from ._files import require_packages
from ._fit import fit
from ._surface import clean_up, color_vertices, extract_surface
from ._views import read_views

if TYPE_CHECKING:
    from trimesh import Trimesh


def reconstruct(
    folder: str | Path,
    device: str | torch.device = "cpu",
    hull_only: bool = False,
    progress: bool = True,
) -> "Trimesh":
    """The mesh of the six views in a folder: closed, outward-facing, with sRGB vertex colours.

    folder: as infer.py writes it, with or without --published, or a rendered training object.
    hull_only: stop at the visual hull. progress: show a progress bar. ValueError or OSError names
    the file and the cause.

    The mesh has the front camera's axes: x right, y up, z towards the viewer. The origin is at the
    centre of the images, which are 1.35 units wide.

    Method. The paper fits a neural signed distance field; this fits a dense grid.
    1. The views are aligned by their masks, and the grid starts as their visual hull.
    2. Adam fits it to random rays, first at a coarse and then at a fine resolution. At a ray's
       first hit the normal should be that of the view, and the smallest distance along the ray
       should be its distance to the outline. Eikonal and Laplacian terms keep the grid a smooth
       distance field. A horizontal shift of each view is fitted with it.
    3. Marching cubes extracts the surface, and each vertex is coloured by the views that show it.
    """
    require_packages()
    from trimesh import Trimesh

    views = read_views(Path(folder))
    try:
        with torch.inference_mode(False), torch.enable_grad():  # whatever mode the caller is in
            grid, cameras = fit(views, torch.device(device), hull_only, progress)
        grid = clean_up(grid)
    except ValueError as error:
        raise ValueError(f"{folder}: {error}") from None
    vertices, faces = extract_surface(grid)
    colors = color_vertices(vertices, grid, cameras, views.colors)
    return Trimesh(vertices, faces, vertex_colors=colors, process=False)
