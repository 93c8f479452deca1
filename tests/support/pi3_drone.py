"""A drone's photos of flat ground, as a folder or as a user's class."""

from pathlib import Path

import numpy as np
import street
from pi3_captures import write_frames

from pi3.dataset import Mixture

SIZE = (56, 42)
IMAGE = np.random.default_rng(0).integers(256, size=(42, 56, 3), dtype=np.uint8)
GROUND = np.full(SIZE[::-1], 56, np.float32)  # at this height a pixel covers a metre
K = street.intrinsics(*SIZE, focal=1)
CLASS = """
from pathlib import Path

import numpy as np


def frames():
    with np.load(Path(__file__).with_name("frames.npz")) as file:
        return [[dict(zip(file, values)) for values in zip(*file.values())]]
"""


def poses_at(x, y=0) -> np.ndarray:
    poses = np.tile(np.eye(4), (len(x), 1, 1))
    poses[:, 0, 3], poses[:, 1, 3] = x, y
    return poses


def flight(lines: int, photos: int) -> np.ndarray:
    """A drone's poses, back and forth, with an overlap of 80 % along and 60 % across its lines."""
    line, photo = np.divmod(np.arange(lines * photos), photos)
    photo = np.where(line % 2, photos - 1 - photo, photo)
    return poses_at(0.2 * SIZE[0] * photo, 0.4 * SIZE[1] * line)


def as_folder(folder: Path, poses, depth=GROUND, empty=()) -> Path:
    frames = [(IMAGE, 0 * depth if at in empty else depth, pose) for at, pose in enumerate(poses)]
    return write_frames(folder, frames, K)


def as_class(folder: Path, poses, **more) -> str:
    frame = {"image": IMAGE, "depth": GROUND, "intrinsics": K} | more
    arrays = {name: [value] * len(poses) for name, value in frame.items()}
    np.savez(folder / "frames.npz", pose=poses, **arrays)
    (folder / "mine.py").write_text(CLASS)
    return f"{folder}/mine.py:frames"


def drawn(samples: Mixture, views: int = 4, count: int = 12) -> list[dict]:
    return [samples.read((position, views, *SIZE)) for position in range(count)]
