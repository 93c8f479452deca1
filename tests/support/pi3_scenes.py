"""Small scenes in the layouts that pi3 trains on."""

import gzip
import json
from pathlib import Path

import cv2
import numpy as np
from runs import generated


def small_scenes(tmp_path_factory) -> Path:
    """Two generated sequences of 3 frames and one in val/, made once for all tests of pi3."""
    options = ("--scenes", "2", "--val_scenes", "1", "--frames", "3", "--size", "120x160")
    return generated(tmp_path_factory, "pi3", *options)


def picture(number: int, height: int = 96, width: int = 128) -> np.ndarray:
    small = np.random.default_rng(number).integers(0, 256, (6, 8, 3), dtype=np.uint8)
    return cv2.resize(small, (width, height), interpolation=cv2.INTER_CUBIC)


def pose(number: int) -> np.ndarray:
    matrix = np.eye(4)
    matrix[0, 3] = 0.1 * number
    return matrix


def write(path: Path, value) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".txt":
        np.savetxt(path, value)
    elif path.suffix == ".npy":
        np.save(path, value)
    else:
        cv2.imwrite(str(path), value)


def write_folder(root: Path) -> Path:
    """A plain sequence of 6 frames at 2 m; frame 4 has no pose, frame 5 one that is not finite."""
    for i in range(6):
        write(root / f"color/{i:03d}.jpg", picture(i))
        write(root / f"depth/{i:03d}.png", np.full((96, 128), 2000, np.uint16))
        write(root / f"pose/{i:03d}.txt", pose(i) if i < 5 else np.full((4, 4), np.inf))
    (root / "pose/004.txt").unlink()
    write(root / "intrinsics.txt", [[100.0, 0, 64], [0, 100, 48], [0, 0, 1]])
    return root


def write_scannet(root: Path) -> Path:
    """A scene of each split, 8 frames of a wall at 1.5 m; frames 2 and 5 have no finite pose."""
    for scene in ("scene0001_00", "scene0700_00"):
        for i in range(8):
            write(root / scene / f"color/{i}.jpg", picture(i, 484, 648))
            write(root / scene / f"depth/{i}.png", np.full((240, 320), 1500, np.uint16))
            usable = i not in (2, 5)
            write(root / scene / f"pose/{i}.txt", pose(i) if usable else np.full((4, 4), -np.inf))
        intrinsics = np.diag([280.0, 280, 1, 1])
        intrinsics[:2, 2] = (160, 120)
        write(root / scene / "intrinsic/intrinsic_depth.txt", intrinsics)
    return root


def write_co3d(root: Path) -> Path:
    """Two sequences of a category at 1.5 m; the object fills the left half of each image."""
    sequences = {}
    for name in ("1_2_3", "4_5_6"):
        frames = []
        for i in range(5):
            folder = root / "apple" / name
            write(folder / f"images/frame{i:06d}.jpg", picture(i, 128, 96))
            depth = np.full((128, 96), 1.5, np.float16)
            depth[0, 0] = np.inf
            write(folder / f"depths/frame{i:06d}.jpg.geometric.png", depth.view(np.uint16))
            mask = np.zeros((128, 96), np.uint8)
            mask[:, :48] = 255
            write(folder / f"masks/frame{i:06d}.png", mask)
            camera = {"R": np.eye(3).tolist(), "T": [0.1 * i, 0, 2.0], "focal_length": [2.0, 2.0]}
            camera |= {"principal_point": [0.0, 0.0]}
            frames.append(camera | {"filepath": f"apple/{name}/images/frame{i:06d}.jpg"})
        sequences[name] = frames
    (root / "apple_train.jgz").write_bytes(gzip.compress(json.dumps(sequences).encode()))
    return root
