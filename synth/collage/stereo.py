"""Generate stereo pairs from photos: curved cut-outs in front of a background.
Disparities are exact, and a network that trains on them sees real textures.

python -m synth.collage stereo OUT --photos FOLDER FOLDER --pairs 1000

A pair of the default 224 x 128 pixels takes 0.2 s of CPU time.
"""

from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np
from numpy.random import Generator

from common import config
from common.files.depth import encode_fsd
from common.files.images import write_image, write_png16
from common.files.outputs import Item
from synth.collage.photos import detailed_place

SIZE = (128, 224)
UNIT = "pair"
# A data set in FSD's layout. Training would mix in any other pair that matches these patterns
_FILES = ("left/rgb/*", "right/rgb/*", "left/disparity/*", "right/disparity/*", "names.txt")
ITEM = Item("pairs", patterns=[part + file for part in ("", "train/", "val/") for file in _FILES])
FINER = 2  # supersampling factor, for smooth edges


class Piece(NamedTuple):
    """A surface as seen by the left camera, stored as full-image maps (H, W, ...)."""

    colour: np.ndarray  # uint8
    shape: np.ndarray  # uint8, 255 where the piece is
    disparity: np.ndarray  # float32


def noise(rng: Generator, size: tuple, grain: int, low: float, high: float) -> np.ndarray:
    """Smooth random values (H, W, ...) float32, `grain` pixels from one to the next."""
    coarse = (size[0] // grain + 2, size[1] // grain + 2, *size[2:])
    values = rng.uniform(low, high, coarse).astype(np.float32)
    return cv2.resize(values, size[1::-1], interpolation=cv2.INTER_CUBIC)


def draw_piece(
    rng: Generator,
    photos: list[np.ndarray],
    size: tuple[int, int],
    nearest: tuple[float, float],
    is_ground: bool,
) -> Piece:
    """Returns a random textured surface. nearest: the range of the disparity at its centre."""
    height, width = size
    middle = rng.uniform(0, 1, 2) * (width, height)
    rows, columns = np.mgrid[:height, :width].astype(np.float32)
    columns -= middle[0]
    rows -= middle[1]
    x, y = columns / width, rows / width

    disparity = rng.uniform(*nearest)
    slope = disparity * rng.normal(0, 0.25, 2) + (0, disparity * 0.4 * is_ground)
    waves = noise(rng, size, width // 4, -1, 1) * disparity * rng.choice([0, 0.03, 0.1])
    disparity = disparity + slope[0] * x + slope[1] * y + waves

    colour = place_photo(rng, photos, columns, rows)
    if rng.random() < 0.2:  # simulate weakly textured objects
        mean = np.broadcast_to(np.array(cv2.mean(colour)[:3]), colour.shape).astype(np.uint8)
        plain = rng.uniform(0.3, 0.9)
        colour = cv2.addWeighted(colour, 1 - plain, mean, plain, 0)
    shape = np.full(size, 255, np.uint8) if is_ground else draw_shape(rng, x, y)
    return Piece(colour, shape, disparity.astype(np.float32))


def draw_floor(
    rng: Generator, photos: list[np.ndarray], size: tuple[int, int], far: float, near: float
) -> Piece:
    """Returns a floor or table top that recedes from the camera.

    far, near: the disparities at its far edge and at the bottom of the image.
    """
    height, width = size
    rows, columns = np.mgrid[:height, :width].astype(np.float32)
    end = rng.uniform(0.1, 0.8) * height
    columns -= rng.uniform(0, width)
    tilt = rng.normal(0, 0.05) * columns / width
    share = (rows + tilt * height - end) / (height - end)
    disparity = far + (near - far) * share.clip(0)
    distance = near / disparity  # the texture shrinks with distance
    colour = place_photo(rng, photos, columns * distance, -height * distance)
    shape = np.where(share > 0, np.uint8(255), np.uint8(0))
    return Piece(colour, shape, disparity.astype(np.float32))


def place_photo(
    rng: Generator, photos: list[np.ndarray], columns: np.ndarray, rows: np.ndarray
) -> np.ndarray:
    """Samples a randomly rotated and scaled photo, mirrored at its borders, at (columns, rows).

    The point (0, 0) maps to the most textured of three random candidate positions in `photos`.
    """
    photo, (x, y) = detailed_place(rng, photos)
    angle = rng.normal(0, 0.3) + rng.choice([0, 0, 0, np.pi / 2])
    step = 2 ** rng.uniform(-0.7, 1) / FINER  # photo pixels per rendered pixel
    cos, sin = step * np.cos(angle), step * np.sin(angle)
    u = (cos * columns - sin * rows + x).astype(np.float32)
    v = (sin * columns + cos * rows + y).astype(np.float32)
    return cv2.remap(photo, u, v, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT)


def draw_shape(rng: Generator, x: np.ndarray, y: np.ndarray) -> np.ndarray:
    """Returns the mask of a box, ellipse, bar or blob around the origin. x, y: in image widths."""
    angle = rng.uniform(0, np.pi)
    along = np.cos(angle) * x + np.sin(angle) * y
    across = np.cos(angle) * y - np.sin(angle) * x
    kind = rng.choice(["box", "ellipse", "bar", "blob"])
    length, breadth = rng.uniform(0.08, 0.3, 2)
    if kind == "bar":
        length, breadth = rng.uniform(0.2, 0.6), rng.uniform(0.006, 0.03)
    if kind in ("box", "bar"):
        distance = np.maximum(abs(along) / length, abs(across) / breadth)
    else:
        distance = np.hypot(along / length, across / breadth)
    if kind == "blob":
        distance = distance + noise(rng, x.shape, x.shape[1] // 10, -0.6, 0.6)
    return np.where(distance < 1, np.uint8(255), np.uint8(0))


def seen_from_right(piece: Piece) -> Piece:
    """Warps `piece` to the right view, where the left view's column x is at x - disparity."""
    rows, columns = np.mgrid[: len(piece.shape), : piece.shape.shape[1]].astype(np.float32)
    disparity = piece.disparity
    border = cv2.BORDER_REPLICATE
    for _ in range(6):  # fixed-point iteration; converges as the disparity's slope is far below 1
        place = columns + disparity
        disparity = cv2.remap(piece.disparity, place, rows, cv2.INTER_LINEAR, borderMode=border)
    place = columns + disparity
    border = cv2.BORDER_REFLECT
    colour = cv2.remap(piece.colour, place, rows, cv2.INTER_LINEAR, borderMode=border)
    shape = cv2.remap(piece.shape, place, rows, cv2.INTER_NEAREST, borderMode=border)
    return Piece(colour, shape, disparity)


def compose(pieces: list[Piece]) -> tuple[np.ndarray, np.ndarray]:
    """Renders `pieces` so that the nearest one is visible at each pixel.

    Returns the image (H, W, 3) uint8 and the disparity (H, W), downsampled by FINER.
    """
    colour, _, disparity = (part.copy() for part in pieces[0])
    for piece in pieces[1:]:
        wins = cv2.bitwise_and(piece.shape, cv2.compare(piece.disparity, disparity, cv2.CMP_GT))
        cv2.copyTo(piece.colour, wins, colour)
        cv2.copyTo(piece.disparity, wins, disparity)
    height, width = disparity.shape
    size = width // FINER, height // FINER
    colour = cv2.resize(colour, size, interpolation=cv2.INTER_AREA)
    corner = disparity[::FINER, ::FINER]
    mean = cv2.resize(disparity, size, interpolation=cv2.INTER_AREA)
    spread = np.ptp(disparity.reshape(size[1], FINER, size[0], FINER), axis=(1, 3))
    return colour, np.where(spread < 1, mean, corner) / FINER  # no mean across a depth edge


def photograph(rng: Generator, view: np.ndarray, blur: float, grain: float) -> np.ndarray:
    """Applies camera effects to `view`: blur, exposure changes and noise."""
    if blur > 0.2:
        view = cv2.GaussianBlur(view, (0, 0), blur)
    view = view * rng.normal(1, 0.03, 3) + rng.normal(0, grain, view.shape)
    return np.rint(view.clip(0, 255)).astype(np.uint8)


def collage(
    rng: Generator,
    photos: list[np.ndarray],
    size: tuple[int, int] = SIZE,
    largest: float = 60.0,
) -> tuple[list[np.ndarray], list[np.ndarray]]:
    """Returns [left, right] images (H, W, 3) uint8 and [left, right] disparities (H, W) float32."""
    fine = size[0] * FINER, size[1] * FINER
    far = rng.uniform(0.03, 0.5) * largest * FINER
    near = max(rng.uniform(0.5, 1) * largest * FINER, 1.1 * far)
    pieces = []
    for number in range(rng.integers(4, 12)):
        nearest = (far, far) if number == 0 else (far, near)
        pieces.append(draw_piece(rng, photos, fine, nearest, is_ground=number == 0))
    if rng.random() < 0.5:
        pieces.insert(1, draw_floor(rng, photos, fine, far, near))
    softness, grain = rng.uniform(0, 0.8), rng.uniform(0, 3)
    views, truths = [], []
    for surfaces in (pieces, [seen_from_right(piece) for piece in pieces]):
        image, disparity = compose(surfaces)
        views.append(photograph(rng, image, softness, grain))
        truths.append(disparity.clip(0.01))
    return views, truths


def arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--pairs", dest="count", type=config.number(int, 1), default=1000)


def write(
    out: Path, number: int, rng: Generator, photos: list[np.ndarray], args: Namespace
) -> None:
    """Writes one pair, with the disparities of both views, in FSD's layout."""
    views, truths = collage(rng, photos, (args.height, args.width))
    name = f"{number:05d}.png"
    for side, view, truth in zip(("left", "right"), views, truths, strict=True):
        write_image(out / side / "rgb" / name, view)
        write_png16(out / side / "disparity" / name, encode_fsd(truth))
