"""Writers of RGB-D sequences for pi3: plain folders, and captures as their programs document."""

import json
from pathlib import Path

import cv2
import numpy as np
from open_scenes import exr_bytes
from pi3_downloads import put
from pi3_walks import CENTRED, in_axes
from scipy.spatial.transform import Rotation

from common.files.images import write_png16
from common.images import write_image

DEPTH = np.arange(1000, 1192, dtype=np.uint16).reshape(12, 16)  # millimetres
METRES = DEPTH / np.float32(1000)
K = np.array([[20.0, 0, 7.5], [0, 21, 5.5], [0, 0, 1]])


def pose_of(number: int) -> np.ndarray:
    pose = np.eye(4)
    pose[:3, :3] = cv2.Rodrigues(np.array([0.0, 0.1 * number, 0]))[0]
    pose[:3, 3] = (number, 0.5, 0.25)
    return pose


def write_small(folder, names, colour=".png", depth=DEPTH, ending=".png", matrix=np.savetxt):
    """A frame of 16 x 12 pixels for each name, at x = 0, 1, ..."""
    (folder / "pose").mkdir(parents=True, exist_ok=True)
    for number, name in enumerate(names):
        write_image(folder / f"color/{name}{colour}", np.full((12, 16, 3), 9 * number, np.uint8))
        put(folder / f"depth/{name}{ending}", depth)
        matrix(folder / f"pose/{name}.txt", pose_of(number))
    np.savetxt(folder / "intrinsics.txt", K)
    return folder


def photos(folder, names, shape=(28, 42)) -> list:
    rng = np.random.default_rng(0)
    for name in names:
        write_image(folder / name, rng.integers(0, 256, (*shape, 3), np.uint8))
    return [folder / name for name in names]


def write_frames(folder: Path, frames, intrinsics: np.ndarray) -> Path:
    """frames: (image, depth, pose). Depth is uint16 millimetres, float metres, or None."""
    (folder / "pose").mkdir(parents=True)
    np.savetxt(folder / "intrinsics.txt", intrinsics)
    for number, (image, depth, pose) in enumerate(frames):
        put(folder / f"color/{number:03d}.png", image)
        np.savetxt(folder / f"pose/{number:03d}.txt", pose)
        if depth is not None and depth.dtype == np.uint16:
            put(folder / f"depth/{number:03d}.png", depth)
        elif depth is not None:
            put(folder / f"depth/{number:03d}.npy", np.float32(depth))
    return folder


def write_tum(folder, frames, K=CENTRED):
    """As on the benchmark's page of file formats."""
    lines = []
    for number, (image, depth, pose) in enumerate(frames):
        time = 1300000000 + number / 10
        lines.append([time + 0.004, *pose[:3, 3], *Rotation.from_matrix(pose[:3, :3]).as_quat()])
        write_image(folder / "rgb" / f"{time:.6f}.png", image)
        codes = np.uint16(np.where(depth < 13, depth, 0) * 5000)
        write_png16(folder / "depth" / f"{time + 0.01:.6f}.png", codes)
    np.savetxt(folder / "groundtruth.txt", lines, "%.6f", header="timestamp tx ty tz qx qy qz qw")
    np.savetxt(folder / "intrinsics.txt", K)


def write_polycam(folder, frames, K=CENTRED, kind=""):
    """As in the README of Polycam's polyform."""
    root = folder / "keyframes"
    for number, (image, depth, pose) in enumerate(frames):
        camera = {"fx": K[0, 0], "fy": K[1, 1], "cx": K[0, 2], "cy": K[1, 2]}
        camera |= {f"t_{i}{j}": it for (i, j), it in np.ndenumerate(in_axes(pose, "opengl")[:3])}
        put(root / f"{kind}cameras/{number}.json", json.dumps(camera))
        put(root / f"{kind}images/{number}.jpg", image)
        put(root / f"depth/{number}.png", np.uint16(np.minimum(depth, 60) * 1000))


def write_record3d(folder, frames, K=CENTRED):
    poses = []
    for number, (image, depth, pose) in enumerate(frames):
        pose = in_axes(pose, "opengl")
        poses.append([*Rotation.from_matrix(pose[:3, :3]).as_quat(), *pose[:3, 3]])
        put(folder / f"rgb/{number}.jpg", image)
        put(folder / f"depth/{number}.exr", exr_bytes({"R": np.float32(depth)}, compression=0))
    put(folder / "metadata.json", json.dumps({"poses": poses, "K": K.T.ravel().tolist()}))


def write_arkitscenes(folder, frames, K=CENTRED):
    lines = []
    for number, (image, depth, pose) in enumerate(frames):
        inverse = np.linalg.inv(pose)
        vector = cv2.Rodrigues(inverse[:3, :3])[0][:, 0]
        lines.append([number / 10 + 0.001, *vector, *inverse[:3, 3]])
        name = f"4100_{number / 10:.3f}"
        write_image(folder / "lowres_wide" / f"{name}.png", image)
        codes = np.uint16(np.minimum(depth, 60) * 1000)
        write_png16(folder / "lowres_depth" / f"{name}.png", codes)
        camera = f"{image.shape[1]} {image.shape[0]} {K[0, 0]} {K[1, 1]} {K[0, 2]} {K[1, 2]}"
        put(folder / f"lowres_wide_intrinsics/{name}.pincam", camera)
    np.savetxt(folder / "lowres_wide.traj", lines)
