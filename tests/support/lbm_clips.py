"""Small clips for lbm's tests: sequences in Kubric's layout, and the sources of `convert`."""

import os
from pathlib import Path

import cv2
import numpy as np
import pytest

from common.files.images import write_image

FRAMES, SIDE, POINTS = 8, 160, 120
OPTIONS = {"size": (96, 128), "frames": FRAMES, "points": 64, "aug_scale": 0.3}


def noise(rng, *shape):
    return rng.integers(0, 256, shape, dtype=np.uint8)


def smooth(rng, height, width):
    """A texture whose neighbouring pixels are alike."""
    coarse = noise(rng, height // 8, width // 8, 3)
    return cv2.resize(coarse, (width, height), interpolation=cv2.INTER_CUBIC)


def content(folder: Path) -> dict:
    """The labels of a sequence."""
    return np.load(folder / f"{folder.name}.npy", allow_pickle=True).item()


def save(folder: Path, value) -> None:
    np.save(folder / f"{folder.name}.npy", value, allow_pickle=True)


def write_kubric(folder: Path, seed: int) -> None:
    """A sequence in the layout of Kubric: a camera that moves over a picture."""
    rng = np.random.default_rng(seed)
    world = smooth(rng, SIDE + 64, SIDE + 8 * FRAMES)
    corners = np.stack([8 * np.arange(FRAMES), rng.integers(0, 64, FRAMES)], -1)
    for t, (x, y) in enumerate(corners):
        write_image(folder / "frames" / f"{t:03d}.png", world[y : y + SIDE, x : x + SIDE])
    coords = rng.uniform(64, SIDE, (POINTS, 1, 2)) - corners
    coords = coords.clip(0, SIDE - 1).astype(np.float16)  # such files occur in half precision
    hidden = rng.random((POINTS, FRAMES)) < 0.3
    save(folder, {"coords": coords, "visibility": hidden, "depth_range": np.zeros(2)})


@pytest.fixture
def two(tmp_path):
    """A folder with the sequences 0000 and 0001."""
    for i in range(2):
        write_kubric(tmp_path / f"two/{i:04d}", i)
    return tmp_path / "two"


def write_source(folder: Path, video, **labels) -> Path:
    """A video as `convert` takes it. By default it has two visible points that do not move."""
    names = [f"{t}.png" for t in range(len(video))]
    for name, frame in zip(names, video, strict=True):
        write_image(folder / "frames" / name, frame)
    still = {"tracks": np.full((len(video), 2, 2), 5.0), "visible": np.ones((len(video), 2), bool)}
    np.savez(folder / "tracks.npz", **{"frames": names} | still | labels)
    return folder


def write_video(folder: Path, count: int = 6, size: tuple = (16, 16)) -> np.ndarray:
    """`write_source` with noise that depends on the folder's name. Returns the frames."""
    video = noise(np.random.default_rng(list(folder.name.encode())), count, *size, 3)
    write_source(folder, video)
    return video


def write_videos(source: Path, *names: str) -> None:
    for name in names:
        write_video(source / name)


TRUTH = ("tracks", "visible", "queries", "valid")


def same(a: dict, b: dict, keys: tuple = ("video", *TRUTH)) -> bool:
    return all(np.array_equal(a[key], b[key]) for key in keys)


class Intruder:
    """Unpickling it would create the file `marker`."""

    def __init__(self, marker):
        self.marker = marker

    def __reduce__(self):
        return os.system, (f"touch {self.marker}",)
