"""A rendered walk with exact depth and poses, as a folder and as a COLMAP model."""

import functools
import struct

import numpy as np
from scipy.spatial.transform import Rotation

from common.files.images import write_png16
from common.images import write_image
from synth.pi3 import sequence
from synth.scene import Camera, render

WIDTH, HEIGHT = 160, 120

CENTRED = np.array([[80, 0, 79.5], [0, 80, 59.5], [0, 0, 1]])


@functools.cache
def walk(count: int) -> list:
    """[(colour, depth, pose)] of a walk through a generated scene: f = 80, centre (79.5, 59.5)."""
    scene, cameras = sequence(0, 0, count)
    shots = []
    for camera in cameras:
        small = Camera(WIDTH, HEIGHT, 80.0, 80.0, 80.0, 60.0, camera.cam_to_world)
        shot = render(scene, small)
        depth = np.where(shot["depth"] < 60, shot["depth"], 0)
        shots.append((shot["rgb"], depth, camera.cam_to_world))
    return shots


def in_axes(pose: np.ndarray, axes: str) -> np.ndarray:
    """Writers use no function of the project for poses: a wrong one would undo its own mistake."""
    right, down, forward, place = pose.T
    columns = {
        "opencv": (right, down, forward),
        "opengl": (right, -down, -forward),
        "ned": (forward, right, down),
        "ros": (forward, -right, -down),  # REP 103
    }
    return np.column_stack([*columns[axes], place])


def write_sequence(
    folder,
    frames,
    direction="camera_to_world",
    axes="opencv",
    depth_scale=1000.0,
    pose_scale=1.0,
    half_pixel=False,
    K=CENTRED,
):
    """A plain sequence of this form."""
    for number, (image, depth, pose) in enumerate(frames):
        pose = in_axes(pose, axes)
        pose[:3, 3] *= pose_scale
        if direction == "world_to_camera":
            pose = np.linalg.inv(pose)
        write_image(folder / "color" / f"{number:03d}.png", image)
        codes = np.clip(depth * depth_scale, 0, 65535).round().astype(np.uint16)
        write_png16(folder / "depth" / f"{number:03d}.png", codes)
        (folder / "pose").mkdir(exist_ok=True)
        np.savetxt(folder / "pose" / f"{number:03d}.txt", pose)
    np.savetxt(folder / "intrinsics.txt", K + 0.5 * half_pixel * np.outer([1, 1, 0], [0, 0, 1]))
    return folder


def colmap_model(frames) -> tuple[list, list]:
    """([(quaternion, translation, [(x, y, point)])] of the images, [(x, y, z)] of some pixels)."""
    points = []
    for _, depth, pose in frames:
        v, u = np.nonzero(depth)
        v, u = v[::97], u[::97]
        rays = np.stack([(u - 79.5) / 80, (v - 59.5) / 80, np.ones(len(u))]) * depth[v, u]
        points.append((pose[:3, :3] @ rays + pose[:3, 3:]).T)
    points = np.concatenate(points)
    images = []
    for _, depth, pose in frames:
        inverse = np.linalg.inv(pose)
        x, y, z = inverse[:3, :3] @ points.T + inverse[:3, 3:]
        x, y = 80 * x / z + 80, 80 * y / z + 60
        inside = (z > 0) & (x >= 0) & (y >= 0) & (x < WIDTH) & (y < HEIGHT)
        there = depth[np.where(inside, y, 0).astype(int), np.where(inside, x, 0).astype(int)]
        seen = np.flatnonzero(inside & (np.abs(there - z) < 0.02 * np.abs(z)))
        quaternion = np.roll(Rotation.from_matrix(inverse[:3, :3]).as_quat(), 1)
        keys = [(x[i], y[i], i) for i in seen] + [(1.0, 1.0, -1)]
        images.append((quaternion, inverse[:3, 3], keys))
    return images, points


def write_colmap(project, frames, form: str, dense: str = "dense/0"):
    """A project with a model of this form, txt or bin; the camera is SIMPLE_RADIAL. dense: with
    depth maps, in the folder where COLMAP leaves them. Returns the project's folder.
    """
    images, points = colmap_model(frames)
    folder = project
    if form == "dense":
        folder = project / dense
        maps = folder / "stereo" / "depth_maps"
        maps.mkdir(parents=True)
        for number, (_, depth, _) in enumerate(frames):
            data = b"160&120&1&" + depth.astype("<f4").tobytes()
            (maps / f"photo {number}.png.geometric.bin").write_bytes(data)
            unchecked = b"160&120&1&" + (2 * depth).astype("<f4").tobytes()
            (maps / f"photo {number}.png.photometric.bin").write_bytes(unchecked)
    model = folder / "sparse" if form == "dense" else folder / "sparse" / "0"
    model.mkdir(parents=True)
    for number, (image, *_) in enumerate(frames):
        write_image(folder / "images" / f"photo {number}.png", image)
    if form == "txt":
        (model / "cameras.txt").write_text("# a camera\n7 SIMPLE_RADIAL 160 120 80 80 60 0\n")
        text = "# images\n"
        for i, (q, t, keys) in enumerate(images):
            numbers = " ".join(str(value) for value in (*q, *t))
            seen = " ".join(f"{x} {y} {point}" for x, y, point in keys)
            text += f"{i + 1} {numbers} 7 photo {i}.png\n{seen}\n"
        (model / "images.txt").write_text(text)
        text = "".join(f"{i} {x} {y} {z} 1 2 3 0.5 1 0 2 0\n" for i, (x, y, z) in enumerate(points))
        (model / "points3D.txt").write_text(text)
        return project
    camera = struct.pack("<QIiQQ4d", 1, 7, 2, 160, 120, 80, 80, 60, 0)
    (model / "cameras.bin").write_bytes(camera)
    data = struct.pack("<Q", len(images))
    for i, (q, t, keys) in enumerate(images):
        data += struct.pack("<I7dI", i + 1, *q, *t, 7) + f"photo {i}.png".encode() + b"\0"
        data += struct.pack("<Q", len(keys)) + b"".join(struct.pack("<ddq", *key) for key in keys)
    (model / "images.bin").write_bytes(data)
    data = struct.pack("<Q", len(points))
    for i, point in enumerate(points):
        data += struct.pack("<Q3d3BdQ4I", i, *point, 1, 2, 3, 0.5, 2, 1, 0, 2, 0)
    (model / "points3D.bin").write_bytes(data)
    return project
