"""Chamfer distance and volume IoU of a mesh against the ground truth."""

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from common.files import storage
from common.files.tables import read_pose

from ...metrics import chamfer, volume_iou

if TYPE_CHECKING:
    from trimesh import Trimesh

SAMPLES = 100_000  # points on each surface
VOXELS = 128  # along each side of the box around both meshes
MAX_LEAKS = 0.01  # warn if a larger fraction of the lines through a mesh enter it but never leave
MAX_MISMATCH = 0.25  # warn if the bounding boxes differ by more than this times the longest side


def score(mesh: "Trimesh", truth: "Trimesh") -> dict[str, float]:
    """Compares two meshes with the same axes and unit, without aligning them.

    "chamfer" is the average of the two mean surface distances, divided by the longest side of the
    ground truth. "iou" is the volume IoU.
    """
    from trimesh.sample import sample_surface

    longest_side = truth.extents.max()
    if np.abs(mesh.bounds - truth.bounds).max() > MAX_MISMATCH * longest_side:
        remedy = "the ground truth must use the same axes and units as the mesh, see --help"
        print(f"WARNING: the bounding boxes of the mesh and the ground truth differ: {remedy}")
    points = sample_surface(mesh, SAMPLES, seed=0)[0]
    true_points = sample_surface(truth, SAMPLES, seed=1)[0]
    _, _, distance = chamfer(points, true_points)

    low = np.minimum(mesh.bounds[0], truth.bounds[0])
    high = np.maximum(mesh.bounds[1], truth.bounds[1])
    centers = low + (high - low) * (np.arange(VOXELS)[:, None] + 0.5) / VOXELS
    windings = _winding_numbers(mesh, centers)
    true_windings = _winding_numbers(truth, centers)
    crossed = true_windings.any(-1)
    if np.count_nonzero(true_windings[..., -1]) > MAX_LEAKS * crossed.sum():
        print("WARNING: the ground truth is not a closed surface, so the volume IoU is unreliable")
    iou = volume_iou(windings[..., :-1] != 0, true_windings[..., :-1] != 0)
    return {"chamfer": float(distance / longest_side), "iou": iou}


def _winding_numbers(mesh: "Trimesh", centers: np.ndarray) -> np.ndarray:
    """Returns the winding number of each voxel, as (Z, Y, X + 1).

    The winding number counts how often a line along x has entered the mesh before the voxel, minus
    how often it has left. The extra last entry is the count beyond the mesh. Parts may overlap.
    centers: (N, 3), the voxel coordinates along x, y and z.
    """
    from trimesh.intersections import mesh_plane

    xs, ys, zs = centers.T
    entering = -np.sign(mesh.face_normals[:, 0]).astype(int)
    crossings = np.zeros((len(zs), len(ys), len(xs) + 1), int)
    for layer, z in zip(crossings, zs, strict=True):
        segments, faces = mesh_plane(mesh, (0, 0, 1), (0, 0, z), return_faces=True)
        is_below = segments[:, :, 1, None] < ys  # (S, 2, Y)
        crossed, rows = np.nonzero(is_below[:, 0] != is_below[:, 1])
        start, end = segments[crossed, 0], segments[crossed, 1]
        fraction = (ys[rows] - start[:, 1]) / (end[:, 1] - start[:, 1])
        x = start[:, 0] + fraction * (end[:, 0] - start[:, 0])
        np.add.at(layer, (rows, np.searchsorted(xs, x)), entering[faces[crossed]])
    return crossings.cumsum(-1)


def pose_as_rendered(truth: "Trimesh", folder: Path, up: str) -> None:
    """Transforms the mesh `truth` in place into the front camera's axes.

    This repeats the centring, scaling and rotation that `python -m synth mvdiff --mesh` applied to
    render the views in `folder`.
    up: the mesh file's up axis, "y" or "z".
    """
    camera = storage.open_root(folder) / "000_front_RT.txt"
    if not storage.is_file(camera):
        raise FileNotFoundError(f"{camera}: no such file: --truth_up is only for rendered objects")
    vertices = (truth.vertices - truth.bounds.mean(0)) / np.linalg.norm(truth.extents)
    if up == "y":  # the renderer's world has z up
        vertices = vertices[:, [0, 2, 1]] * [1, -1, 1]
    truth.vertices = vertices @ read_pose(camera)[:3, :3].T
