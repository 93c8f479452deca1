"""Data on disk for moge: generated scenes with their exact truth, and small RGB-D folders."""

import json
import shutil
import zlib
from pathlib import Path

import cv2
import numpy as np
import pytest
from runs import generated

from common.images import write_image
from synth.moge import view
from synth.scene import cast, posed_parts

SIZE = (96, 128)
WIDTH, HEIGHT = 64, 48
K = np.array([[50.0, 0, 31.5], [0, 50.0, 23.5], [0, 0, 1]])
# A wall that comes nearer to the right, and a corner without a reading
METRES = np.tile(np.linspace(4, 2, WIDTH, dtype=np.float32), (HEIGHT, 1))
METRES[:5, :5] = 0
NORMALISED = np.float32([[0.8, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])
PICTURE = np.random.default_rng(0).integers(0, 255, (HEIGHT, WIDTH, 3), np.uint8)
PICTURE = cv2.GaussianBlur(PICTURE, (0, 0), 3)


@pytest.fixture(scope="session")
def scenes(tmp_path_factory):
    """A generated set of four training instances and two held-out ones."""
    options = ("--scenes", "4", "--val_scenes", "2", "--size", "96x128")
    return generated(tmp_path_factory, "moge", *options)


@pytest.fixture(scope="session")
def truth():
    """What the generated set's training instances show."""
    return [view(0, i, SIZE, 0.01) for i in range(4)]


def exact_depth(v, points):
    """z depth of what the scene shows in the directions of points (N, 3) in the camera's axes."""
    rotation, position = v["cam_to_world"][:3, :3], v["cam_to_world"][:3, 3]
    direction = points / points[:, 2:]
    return cast(posed_parts(v["scene"], 0.0), position[None], direction @ rotation.T)[0]


def put_meta(folder, K):
    (folder / "meta.json").write_text(json.dumps({"intrinsics": K}))


def room(folder: Path, depth: str = "a.png", values: np.ndarray | None = None) -> Path:
    """An RGB-D folder with one frame, a; its depth in millimetres, or these values."""
    picture = PICTURE.copy()  # `convert` refuses the same images under a second name
    picture[0, 0] = list(zlib.crc32(folder.name.encode()).to_bytes(4, "big")[:3])
    write_image(folder / "color" / "a.png", picture)
    np.savetxt(folder / "intrinsics.txt", K)
    values = np.rint(METRES * 1000).astype(np.uint16) if values is None else values
    (folder / "depth").mkdir()
    if depth.endswith(".npy"):
        np.save(folder / "depth" / depth, values)
    else:
        _, code = cv2.imencode(Path(depth).suffix.lower(), values)
        (folder / "depth" / depth).write_bytes(code.tobytes())
    return folder


def check_room(instance: dict) -> None:
    """The depth of `room`, and its camera."""
    np.testing.assert_allclose(instance["depth"], np.where(METRES, METRES, np.nan), rtol=1e-3)
    want = (K + [[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]]) / [[WIDTH], [HEIGHT], [1]]
    np.testing.assert_allclose(instance["intrinsics"], want, rtol=1e-5)


def frames(folder: Path, names: str = "abcd") -> Path:
    """A `room` with a frame for each letter, all with images of their own."""
    room(folder)
    for name in names.replace("a", ""):
        seed = zlib.crc32(f"{folder}/{name}".encode())
        noise = np.random.default_rng(seed).integers(0, 2, PICTURE.shape, np.uint8)
        write_image(folder / "color" / f"{name}.png", PICTURE + noise)
        shutil.copy(folder / "depth/a.png", folder / "depth" / f"{name}.png")
    return folder
