"""For tests on the street: which view a network is shown, and reading what infer.py writes."""

from pathlib import Path

import cv2
import numpy as np
from boards import accumulated
from tensorboard.util.tensor_util import make_ndarray

from common.draw import colorize

PALETTE = colorize(np.arange(256.0)[None], 0, 255)[0]


def thumbnail(image: np.ndarray) -> np.ndarray:
    """Of an image (H, W, 3) in 0..255."""
    return cv2.resize(np.float32(image), (16, 12), interpolation=cv2.INTER_AREA)


def recognise(image, thumbnails: list[np.ndarray]) -> int:
    """The number of the thumbnail that a network's input (3, H, W) in 0..1 shows."""
    seen = thumbnail(255 * image.movedim(0, -1).numpy())
    differences = np.abs(np.array(thumbnails) - seen).mean((1, 2, 3))
    assert differences.min() < 15, "the network is shown none of the views"
    return int(differences.argmin())


def files_in(folder: Path) -> set[str]:
    """The results in a folder, without hidden records and TensorBoard's events."""
    names = (path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())
    return {name for name in names if not name.startswith((".", "tb/")) and "/." not in name}


def warnings_in(output: str) -> list[str]:
    return [line for line in output.splitlines() if "WARNING" in line]


def read_cloud(path: Path) -> tuple[np.ndarray, np.ndarray, np.ndarray | None]:
    """Points, colours and normals (n, 3) of a PLY file."""
    header, _, body = path.read_bytes().partition(b"end_header\n")
    normal = [("normal", "<f4", 3)] * (b" nx\n" in header)
    cloud = np.frombuffer(body, [("point", "<f4", 3), *normal, ("colour", "u1", 3)])
    assert f"element vertex {len(cloud)}\n".encode() in header
    return cloud["point"], cloud["colour"], cloud["normal"] if normal else None


def relative(found: np.ndarray, true: np.ndarray) -> np.ndarray:
    """(n,): the errors of points (n, 3), as shares of their true distance from the origin."""
    return np.linalg.norm(found - true, axis=-1) / np.linalg.norm(true, axis=-1)


def degrees(found: np.ndarray, true: np.ndarray) -> np.ndarray:
    """(n,): the angles between unit vectors (n, 3)."""
    return np.degrees(2 * np.arcsin((np.linalg.norm(found - true, axis=-1) / 2).clip(max=1)))


def assert_colours_show(colours: np.ndarray, values: np.ndarray, within: float = 2) -> None:
    """Colours (n, 3) are a linear scale of values (n,), red for the largest, and use most of the
    palette. within: the mean error, in its 256 levels.
    """
    step = len(values) // 2000 + 1
    colours, values = np.int16(colours[::step]), values[::step]
    levels = np.abs(colours[:, None] - PALETTE).sum(-1).argmin(1)
    inside = (levels > 0) & (levels < 255)
    slope, offset = np.polyfit(values[inside], levels[inside], 1)
    assert slope > 0 and np.ptp(levels) > 150
    assert np.abs((slope * values + offset).clip(0, 255) - levels).mean() < within


def assert_board_shows(folder: Path, points: np.ndarray) -> None:
    """TensorBoard's one cloud begins with these points (n, 3) of the first camera's frame, with y
    up, at any place and size.
    """
    events = accumulated(folder)
    (tag,) = (tag for tag in events.Tags()["tensors"] if tag.endswith("_VERTEX"))
    shown = make_ndarray(events.Tensors(tag)[0].tensor_proto)[0][: len(points)] * (1, -1, -1)
    shown, points = (it - np.median(it, 0) for it in (shown, points))
    shown *= np.median(np.abs(points)) / np.median(np.abs(shown))
    assert np.allclose(shown, points, rtol=0.01, atol=0.05)


def record_sheets(monkeypatch, module) -> list[tuple[dict, list[str], np.ndarray]]:
    """A list that gets (panels, the labels of the colour scale, picture) of a module's sheets."""
    sheets, draw = [], module.sheet

    def sheet(panels, **options):
        sheets.append((panels, options["scale"], draw(panels, **options)))
        return sheets[-1][2]

    monkeypatch.setattr(module, "sheet", sheet)
    return sheets


def is_copy(found: np.ndarray, image: np.ndarray) -> bool:
    """Whether two images are equal but for lossy compression."""
    return found.shape == image.shape and np.abs(np.int16(found) - image).mean() < 6


def scattered(depth: np.ndarray, reach: float = 80) -> np.ndarray:
    """Depth (H, W) at a random 1 % of the pixels, and 0 elsewhere."""
    is_hit = (np.random.default_rng(0).random(depth.shape) < 0.01) & (depth < reach)
    return np.where(is_hit, depth, np.float32(0))


def off_outlines(depth: np.ndarray) -> np.ndarray:
    """Depth (H, W), and 0 within two pixels of the sky or of a jump."""
    depth, window = np.nan_to_num(depth, posinf=0), np.ones((5, 5), np.uint8)
    return depth * (cv2.dilate(depth, window) < 1.3 * cv2.erode(depth, window))


def lidar(depth: np.ndarray, reach: float = 80) -> np.ndarray:
    """Depth (H, W) as a lidar measures it: at 6 % of the pixels, on lines, and 0 elsewhere."""
    row, column = np.indices(depth.shape)
    is_hit = (row % 4 == 1) & ((column + row // 4) % 4 == 0) & (depth < reach)
    return np.where(is_hit, depth, np.float32(0))
