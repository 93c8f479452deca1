"""Surface materials: procedural textures (patterns), computed once, and their shading parameters.

A pattern is (S, S, 4) float32: RGB multipliers for a part's colour, and a height in 0..1. It
repeats every `tile` metres. The pack, print, page and screen patterns are colour images instead.
"""

import zlib
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import cv2
import numpy as np
from scipy.spatial import KDTree

from synth.rooms.shapes import Rng, Skin, Vector

S = 256  # side length of most patterns, in pixels


@dataclass(frozen=True)
class Finish:
    """How a surface looks, apart from its colour."""

    pattern: str
    tile: float = 1.0  # period of the pattern in metres; 0: stretch it over the face
    rough: float = 0.6
    bump: float = 0.0  # height of the relief in metres
    metal: float = 0.0
    coat: float = 0.0
    glow: float = 0.0  # emission strength, as a multiple of the colour
    thin: float = 0.0  # translucency: fraction of light transmitted, as by a leaf or lamp shade
    stains: float = 0.2  # strength of large-scale stains, which also hide the tiling


# fmt: off
FINISHES = {
    "paint": Finish("smooth", 1.5, 0.4, coat=0.2), "gloss": Finish("smooth", 1.5, 0.12, coat=0.5),
    "plastic": Finish("smooth", 0.8, 0.35), "metal": Finish("brushed", 0.6, 0.25, metal=1.0),
    "chrome": Finish("smooth", 1.5, 0.08, metal=1.0),
    "rust": Finish("rust", 0.8, 0.75, 0.001, stains=1.0),
    "mirror": Finish("plain", rough=0.01, metal=1.0), "pane": Finish("pane", 3.0, 0.03, coat=1.0),
    "plaster": Finish("plaster", 1.6, 0.9, 0.0015), "wallpaper0": Finish("motif0", 0.5, 0.8),
    "wallpaper1": Finish("motif1", 0.35, 0.8), "wallpaper3": Finish("stripes0", 0.6, 0.8),
    "panel": Finish("panel", 0.8, 0.4, 0.004), "brick": Finish("brick", 0.96, 0.9, 0.008),
    "blocks": Finish("brick", 2.4, 0.9, 0.006),
    "stonewall": Finish("rubble", 1.6, 0.9, 0.02, stains=1.0),
    "concrete": Finish("concrete", 2.4, 0.85, 0.002, stains=1.0),
    "tile": Finish("tile", 0.6, 0.15, 0.002), "bigtile": Finish("tile", 1.6, 0.25, 0.002),
    "checker": Finish("checker", 0.8, 0.2, 0.001), "mosaic": Finish("mosaic", 0.4, 0.2, 0.002),
    "planks": Finish("planks", 1.8, 0.35, 0.001), "parquet": Finish("parquet", 0.9, 0.3, 0.001),
    "decking": Finish("planks", 1.4, 0.8, 0.004, stains=1.0),
    "wood": Finish("wood", 1.1, 0.4, 0.0004), "bark": Finish("bark", 0.8, 0.95, 0.02, stains=1.0),
    "stone": Finish("marble", 1.2, 0.15), "carpet": Finish("speckle", 0.5, 1.0, 0.004),
    "fabric": Finish("weave", 0.12, 0.95, 0.001), "leather": Finish("leather", 0.4, 0.4, 0.001),
    "plaid0": Finish("plaid0", 0.4, 0.95, 0.0005), "plaid1": Finish("plaid1", 0.3, 0.95, 0.0005),
    "stripes": Finish("stripes1", 0.3, 0.95, 0.0005), "rug0": Finish("motif3", 0.9, 1.0, 0.004),
    "rug1": Finish("motif4", 1.3, 1.0, 0.004), "rug2": Finish("plaid2", 1.5, 1.0, 0.004),
    "card": Finish("card", 0.8, 0.85), "wicker": Finish("wicker", 0.12, 0.7, 0.004),
    "asphalt": Finish("speckle", 0.7, 0.9, 0.006, stains=1.0),
    "paving": Finish("tile", 1.6, 0.9, 0.004, stains=1.0),
    "setts": Finish("rubble", 1.0, 0.8, 0.012, stains=1.0),
    "gravel": Finish("gravel", 0.6, 0.95, 0.015, stains=1.0),
    "soil": Finish("soil", 1.8, 1.0, 0.03, stains=1.0),
    "lawn": Finish("lawn", 1.6, 1.0, 0.02, stains=1.0),
    "woods": Finish("gravel", 16.0, 1.0, 0.8, stains=1.0),
    "roof": Finish("roof", 2.0, 0.8, 0.02, stains=1.0),
    "slate": Finish("brick", 1.6, 0.6, 0.01, stains=1.0),
    "leaf": Finish("plain", 1.0, 0.5, thin=0.35), "shade": Finish("weave", 0.1, 0.9, glow=1.0),
    "lamp": Finish("plain", 1.0, 0.9, glow=6.0), "sheer": Finish("weave", 0.15, 0.95, thin=0.6),
    **{f"screen{i}": Finish(f"screen{i}", 0, 0.2, glow=0.8) for i in range(3)},
    "dial0": Finish("dial", 0, 0.3),
    **{f"pack{i}": Finish(f"pack{i}", 0, 0.35, coat=0.2) for i in range(24)},
    **{f"print{i}": Finish(f"print{i}", 0, 0.4) for i in range(24)},
    **{f"page{i}": Finish(f"page{i}", 0, 0.8) for i in range(4)},
}
# fmt: on


def _noise(rng: Rng, low: float, slope: float = 1.4, stretch: float = 1.0) -> np.ndarray:
    """Returns tileable fractal noise (S, S) with mean about 0 and standard deviation 1.

    low: the lowest frequency, in cycles per side. Amplitudes fall as 1 / frequency ** `slope`.
    stretch: factor by which features are elongated along the rows.
    """
    frequency = np.hypot(np.fft.fftfreq(S)[:, None] * S, np.fft.rfftfreq(S) * S * stretch)
    weight = np.where(frequency < low, 0, 1 / frequency.clip(1) ** slope)
    noise = np.fft.irfft2(np.fft.rfft2(rng.normal(size=(S, S))) * weight, (S, S))
    return noise / noise.std()


def _cells(rng: Rng, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns (S, S) maps of tileable Voronoi cells: cell index, and border distance in pixels."""
    tree = KDTree(rng.random((count, 2)) * S, boxsize=S)
    pixels = np.mgrid[:S, :S].reshape(2, -1).T
    distance, number = (np.asarray(found) for found in tree.query(pixels, k=2))
    border = (distance[:, 1] - distance[:, 0]) / 2
    return number[:, 0].reshape(S, S), border.reshape(S, S)


def _rows(
    rng: Rng, rows: int, columns: int, shift: float, gap: float
) -> tuple[np.ndarray, np.ndarray]:
    """Lays out bricks, planks or tiles.

    Returns two (S, S) maps: a random value for each tile, and a mask of the gaps between tiles.
    """
    y, x = np.mgrid[:S, :S] / S
    row = np.floor(y * rows).astype(int)
    across = x * columns + shift * row
    column = np.floor(across).astype(int) % columns
    value = rng.normal(size=(rows, columns))[row, column]
    to_side = np.abs((across % 1) - 0.5) * S / columns
    to_end = np.abs((y * rows) % 1 - 0.5) * S / rows
    joint = (to_side > S / columns / 2 - gap) | (to_end > S / rows / 2 - gap)
    return value, joint


def _paint(colour: np.ndarray | float) -> list[float]:
    """Converts a colour in 0..1 to the 0..255 list that OpenCV's drawing functions take."""
    return (np.broadcast_to(colour, 3) * 255).tolist()


def _canvas(colour: np.ndarray | float, size: int = S) -> np.ndarray:
    """Returns a uint8 image (size, size, 3) filled with `colour`."""
    return np.full((size, size, 3), _paint(colour), np.uint8)


def _motif(rng: Rng) -> np.ndarray:
    """A repeating ornament: mirrored shapes in a few colours (S, S, 3)."""
    half = S // 2
    picture = _canvas(0.6, half)
    for _ in range(int(rng.integers(3, 9))):
        colour = _paint(rng.uniform(0.2, 0.8) * rng.uniform(0.75, 1.25, 3))
        centre, axes = rng.integers(0, half, 2).tolist(), rng.integers(4, half // 2, 2).tolist()
        thick = int(rng.choice([-1, -1, 2, 5]))
        angle = float(rng.uniform(0, 180))
        cv2.ellipse(picture, centre, axes, angle, 0, 360, colour, thick, cv2.LINE_AA)
    row = np.concatenate([picture, picture[:, ::-1]], 1)
    return np.concatenate([row, row[::-1]], 0) / (0.6 * 255)


def _plaid(rng: Rng, crossed: bool) -> np.ndarray:
    """Returns stripes (S, S, 3), or a plaid of two perpendicular sets if `crossed`."""
    line = np.ones((S, 3))
    for _ in range(int(rng.integers(2, 7))):
        start, width = rng.integers(0, S), rng.integers(4, S // 3)
        line[np.arange(start, start + width) % S] = rng.uniform(0.3, 1.5) * rng.uniform(0.7, 1.3, 3)
    if not crossed:
        return np.broadcast_to(line, (S, S, 3))
    return (line[:, None] + line[None]) / 2


def _words(rng: Rng, longest: int) -> str:
    letters = "AAEEIIOOUBCDFGKLMNPRSTVZ"
    return "".join(rng.choice(list(letters), int(rng.integers(3, longest))))


def _pack(rng: Rng) -> np.ndarray:
    """Draws a product package (S, S, 3) uint8: coloured shapes, a brand name and small print."""
    colours = rng.uniform(0.05, 0.95, (4, 3)) * rng.uniform(0.5, 1, (4, 1))
    colours[int(rng.integers(4))] = rng.uniform(0.75, 0.98)
    field, spots, ink = (_paint(colour) for colour in colours[1:])
    picture = _canvas(colours[0])
    if rng.random() < 0.7:
        top, bottom = sorted(rng.integers(0, S, 2).tolist())
        cv2.rectangle(picture, (0, top), (S, bottom), field, -1)
    for _ in range(int(rng.integers(1, 6))):
        centre, axes = rng.integers(30, S - 30, 2).tolist(), rng.integers(8, 70, 2).tolist()
        cv2.ellipse(picture, centre, axes, 0, 0, 360, spots, -1, cv2.LINE_AA)
    size = float(rng.uniform(1.2, 2.6))
    at = (int(rng.integers(5, 40)), int(rng.integers(60, 150)))
    cv2.putText(picture, _words(rng, 7), at, int(rng.integers(0, 5)), size, ink, 5, cv2.LINE_AA)
    for i in range(int(rng.integers(0, 6))):
        line = _words(rng, 8) + " " + _words(rng, 9)
        cv2.putText(picture, line, (15, 175 + 14 * i), 0, 0.4, ink, 1, cv2.LINE_AA)
    return picture


def _page(rng: Rng) -> np.ndarray:
    """A printed page (S, S, 3) uint8."""
    picture = _canvas(0.88)
    cv2.putText(picture, _words(rng, 9), (20, 36), 0, 1.0, _paint(0.05), 2, cv2.LINE_AA)
    for y in range(54, S - 16, 9):
        x = 20
        while x < S - 40 and rng.random() < 0.93:
            length = int(rng.integers(6, 30))
            cv2.line(picture, (x, y), (min(x + length, S - 20), y), _paint(0.3), 2)
            x += length + 6
    if rng.random() < 0.7:
        top, right = int(rng.integers(60, 150)), int(rng.integers(90, 230))
        colour = _paint(rng.uniform(0.1, 0.8, 3))
        cv2.rectangle(picture, (20, top), (right, top + 60), colour, -1)
    return picture


def _screen(rng: Rng) -> np.ndarray:
    """A screen with windows and lines of text (S, S, 3) uint8."""
    picture = _canvas(rng.uniform(0, 1, 3) * rng.uniform(0.05, 0.5))
    for _ in range(int(rng.integers(2, 5))):
        left, top = rng.integers(0, S - 60, 2).tolist()
        right, bottom = left + int(rng.integers(60, 200)), top + int(rng.integers(50, 160))
        page = float(rng.choice([0.04, 0.9, 0.95]))
        cv2.rectangle(picture, (left, top), (right, bottom), _paint(page), -1)
        for y in range(top + 12, min(bottom - 4, S), 8):
            length = int(rng.integers(10, max(right - left - 10, 11)))
            ink = _paint(abs(page - 0.7) * rng.uniform(0.6, 1, 3))
            cv2.line(picture, (left + 6, y), (left + length, y), ink, 2)
    return picture


def _scenery(rng: Rng) -> np.ndarray:
    """A painting: sky over ranges of hills, or fields of colour (S, S, 3) uint8."""
    y = np.mgrid[:S, :S][0] / S
    high, low = rng.uniform(0.1, 0.95, (2, 3))
    picture = high + (low - high) * y[..., None]
    if rng.random() < 0.6:
        for i in range(int(rng.integers(2, 6))):
            ridge = 0.35 + 0.12 * i + 0.05 * _noise(rng, 1, 1.8)[0]
            colour = rng.uniform(0.05, 0.6, 3)
            picture = np.where((y > ridge)[..., None], colour, picture)
        picture = picture * (1 + 0.12 * _noise(rng, 6)[..., None])
    else:
        number, _ = _cells(rng, int(rng.integers(4, 18)))
        picture = rng.uniform(0.05, 0.95, (18, 3))[number] * (1 + 0.08 * _noise(rng, 2)[..., None])
    grey = picture.mean(-1, keepdims=True)
    picture = grey + rng.uniform(0.2, 0.7) * (picture - grey)
    return (picture.clip(0, 1) * 255).astype(np.uint8)


def _dial(rng: Rng) -> np.ndarray:
    """A clock's face (S, S, 3) uint8."""
    picture, ink = _canvas(0.85), _paint(0.03)
    point = lambda angle, r: (int(S / 2 + r * np.sin(angle)), int(S / 2 - r * np.cos(angle)))
    for angle in np.arange(12) * np.pi / 6:
        cv2.line(picture, point(angle, 95), point(angle, 112), ink, 6, cv2.LINE_AA)
    for length, thick in ((60, 8), (90, 5)):
        tip = point(rng.uniform(0, 2 * np.pi), length)
        cv2.line(picture, (S // 2, S // 2), tip, ink, thick, cv2.LINE_AA)
    return picture


PICTURES = {"pack": _pack, "print": _scenery, "page": _page, "screen": _screen, "dial": _dial}
# Patterns that are only noise: {name: (large-scale, small-scale amplitude of the colour variation)}
PLAIN = {"smooth": (0.03, 0), "stains": (0.16, 0), "plaster": (0.04, 0.015)}
PLAIN |= {"concrete": (0.13, 0.06), "card": (0.05, 0.04)}


def _factors(name: str, rng: Rng) -> tuple[np.ndarray, np.ndarray]:
    """Returns a pattern's colour multipliers, (S, S) or (S, S, 3), and its height map (S, S)."""
    level = lambda noise: (0.5 + 0.17 * noise).clip(0, 1)
    fine = _noise(rng, 8, 0.8)
    cloud = _noise(rng, 1, 1.6)
    if name in PLAIN:
        large, small = PLAIN[name]
        return 1 + large * cloud + small * fine, level(fine)
    if name == "brushed":
        return 1 + 0.06 * _noise(rng, 4, 0.8, 0.03), level(fine)
    if name == "rust":
        return (1 + 0.25 * cloud + 0.15 * fine)[..., None] * [1, 1 - 0.1, 0.8], level(fine)
    if name == "pane":
        return 1 + 0.7 * cloud.clip(-1, 2), level(fine)
    if name.startswith("motif"):
        return _motif(rng), level(fine)
    if name.startswith("plaid"):
        return _plaid(rng, True) * (1 + 0.05 * fine[..., None]), level(fine)
    if name.startswith("stripes"):
        return _plaid(rng, False) * (1 + 0.03 * fine[..., None]), level(fine)
    if name == "panel":
        _, gap = _rows(rng, 1, 8, 0, 3)
        return np.where(gap, 0.5, 1 + 0.03 * cloud), np.where(gap, 0.0, 1.0)
    if name in ("brick", "roof"):
        value, gap = _rows(rng, *((12, 4) if name == "brick" else (8, 8)), 0.5, 1.6)
        colour = 1 + 0.17 * value + 0.13 * fine + 0.08 * cloud
        if name == "roof":
            rise = 1 - np.mgrid[:S, :S][0] * 8 / S % 1
            return np.where(gap, 0.4, colour), rise
        return np.where(gap, 1.25 + 0.1 * fine, colour), np.where(gap, 0.1, 0.8 + 0.1 * fine)
    if name == "rubble":
        number, border = _cells(rng, 45)
        colour = 1 + 0.22 * rng.normal(size=45)[number] + 0.13 * fine + 0.1 * cloud
        return np.where(border < 2.5, 0.55, colour), (border / 10).clip(0, 1)
    if name == "gravel":
        number, border = _cells(rng, 420)
        colour = 1 + 0.3 * rng.normal(size=420)[number] + 0.1 * fine
        return np.where(border < 0.8, 0.45, colour), (border / 4).clip(0, 1)
    if name in ("tile", "checker", "mosaic"):
        count, spread = {"tile": (4, 0.05), "checker": (4, 0.0), "mosaic": (16, 0.3)}[name]
        value, gap = _rows(rng, count, count, 0, 1.3)
        colour = 1 + spread * value + 0.04 * cloud
        if name == "checker":
            y, x = np.mgrid[:S, :S] * count // S
            colour = colour * np.where((x + y) % 2, 0.25, 1.0)
        return np.where(gap, 0.6, colour), np.where(gap, 0.0, 0.8)
    if name in ("planks", "parquet", "wood"):
        grain = _noise(rng, 2, 1.1, 0.05 if name != "parquet" else 0.15)
        rings = np.sin(5 * _noise(rng, 1, 2.2, 0.12))
        colour = 1 + 0.13 * grain + 0.07 * rings
        if name == "wood":
            return colour[..., None] ** [1, 1.15, 1.3], level(grain)
        rows, columns = (12, 1) if name == "planks" else (10, 4)
        value, gap = _rows(rng, rows, columns, 0.37, 0.7)
        colour = (colour + 0.14 * value)[..., None].clip(0.2) ** [1, 1.15, 1.3]
        return np.where(gap[..., None], 0.35, colour), np.where(gap, 0.0, level(grain))
    if name == "bark":
        ridges = _noise(rng, 4, 1.1, 5)
        return 1 + 0.3 * ridges, level(ridges)
    if name == "marble":
        veins = np.exp(-6 * np.abs(_noise(rng, 1, 1.7)))
        return 1 + 0.1 * cloud - 0.35 * veins + 0.04 * fine, level(fine)
    if name == "speckle":
        grain = _noise(rng, 20, 0.3)
        return 1 + 0.2 * grain + 0.08 * cloud, level(grain)
    if name in ("weave", "wicker"):
        y, x = np.mgrid[:S, :S] * 2 * np.pi / S
        count = 16 if name == "weave" else 6
        over = np.sin(count * x) * np.sin(count * y)
        return 1 + 0.12 * over + 0.08 * fine, 0.5 + 0.5 * over
    if name == "leather":
        _, border = _cells(rng, 300)
        return 0.85 + 0.06 * border.clip(0, 4) + 0.06 * cloud, (border / 4).clip(0, 1)
    if name == "soil":
        return 1 + 0.3 * cloud + 0.2 * fine, level(cloud + fine)
    blades = _noise(rng, 12, 0.6, 2)  # a lawn
    colour = (1 + 0.28 * blades + 0.18 * cloud)[..., None] * np.ones(3)
    colour[..., 0] *= 1 + 0.15 * _noise(rng, 1)
    return colour, level(blades)


@cache
def pattern(name: str) -> np.ndarray:
    """Returns the procedural texture `name` as (S, S, 4): RGB and height. It is deterministic."""
    rng = np.random.default_rng(zlib.crc32(name.encode()))
    kind = name.rstrip("0123456789")
    if kind in PICTURES:
        colour, height = (PICTURES[kind](rng)[::-1] / 255.0) ** 2.2, np.full((S, S), 0.5)
    else:
        colour, height = _factors(name, rng)
    colour = np.broadcast_to(colour[..., None] if colour.ndim == 2 else colour, (S, S, 3))
    return np.concatenate([colour.clip(0.01, 4), height[..., None]], -1).astype(np.float32)


def photograph(path: Path) -> np.ndarray | None:
    """Loads an image's centre square as a texture (S, S, 4), or None if it cannot be decoded."""
    image = cv2.imdecode(np.fromfile(path, np.uint8), cv2.IMREAD_COLOR)
    if image is None:
        return None
    side = min(image.shape[:2])
    top, left = (image.shape[0] - side) // 2, (image.shape[1] - side) // 2
    square = image[top : top + side, left : left + side, ::-1]
    small = cv2.resize(np.ascontiguousarray(square), (S, S), interpolation=cv2.INTER_AREA)
    colour = (small[::-1] / 255.0) ** 2.2
    return np.concatenate([colour, np.full((S, S, 1), 0.5)], -1).astype(np.float32)


# fmt: off
WOODS = ((0.42, 0.25, 0.13), (0.27, 0.14, 0.07), (0.58, 0.4, 0.24), (0.12, 0.07, 0.04),
         (0.7, 0.55, 0.37))
CLOTHS = ((0.3, 0.31, 0.33), (0.06, 0.09, 0.2), (0.5, 0.42, 0.32), (0.3, 0.05, 0.04),
          (0.08, 0.16, 0.1), (0.65, 0.62, 0.55), (0.03, 0.03, 0.035), (0.55, 0.33, 0.08),
          (0.16, 0.3, 0.38), (0.42, 0.2, 0.24))
WALLS = ((0.8, 0.78, 0.73), (0.74, 0.7, 0.6), (0.5, 0.58, 0.6), (0.68, 0.52, 0.4), (0.3, 0.38, 0.3),
         (0.2, 0.28, 0.38), (0.82, 0.82, 0.82), (0.7, 0.62, 0.4), (0.55, 0.3, 0.25),
         (0.62, 0.6, 0.66))
GREENS = ((0.05, 0.1, 0.02), (0.08, 0.13, 0.03), (0.035, 0.08, 0.03), (0.12, 0.15, 0.03),
          (0.25, 0.12, 0.03))
CARS = ((0.6, 0.6, 0.6), (0.02, 0.02, 0.025), (0.3, 0.02, 0.02), (0.02, 0.06, 0.2),
        (0.7, 0.7, 0.68), (0.12, 0.14, 0.15), (0.1, 0.2, 0.15))
GROUNDS = (("lawn", (0.09, 0.13, 0.04)), ("soil", (0.3, 0.23, 0.15)), ("soil", (0.75, 0.78, 0.82)),
           ("gravel", (0.3, 0.28, 0.26)), ("soil", (0.5, 0.38, 0.22)))
# fmt: on
WHITE, BLACK = (0.8, 0.8, 0.77), (0.02, 0.02, 0.022)
DARK: Skin = "plastic", BLACK
MIRROR: Skin = "mirror", (0.85, 0.87, 0.86)


def one(rng: Rng, colours: tuple[Vector, ...]) -> tuple[float, ...]:
    """Returns a random one of `colours`, slightly jittered."""
    colour = np.array(colours[int(rng.integers(len(colours)))])
    changed = colour * rng.uniform(0.8, 1.2) * rng.uniform(0.93, 1.07, 3)
    return tuple(changed.clip(0, 0.9).tolist())


def hue(rng: Rng) -> tuple[float, ...]:
    """Returns a random colour, usually of low saturation."""
    value, vivid = rng.uniform(0.03, 0.7), rng.beta(1.2, 1.8)
    return tuple((value * (1 - vivid + vivid * rng.uniform(0.1, 1.9, 3))).clip(0.01, 0.9).tolist())


def wood(rng: Rng) -> Skin:
    """A random finish and colour for furniture: usually wood, sometimes paint."""
    if rng.random() < 0.72:
        return "wood", one(rng, WOODS)
    return "paint", one(rng, (WHITE, WHITE, BLACK, (0.4, 0.45, 0.45), (0.2, 0.3, 0.3)))


def cloth(rng: Rng) -> Skin:
    """A random finish and colour for covers, curtains and cushions."""
    kinds = ("fabric", "fabric", "fabric", "plaid0", "plaid1", "stripes", "carpet")
    return str(rng.choice(kinds)), one(rng, CLOTHS)


def seat(rng: Rng) -> Skin:
    """A random finish and colour for upholstery."""
    return str(rng.choice(["fabric", "fabric", "carpet", "leather"])), one(rng, CLOTHS)


def metal(rng: Rng) -> Skin:
    """A random metal finish and colour for handles, legs and frames."""
    shades = ((0.7, 0.7, 0.68), (0.3, 0.3, 0.3), (0.75, 0.55, 0.25), (0.05, 0.05, 0.05))
    return str(rng.choice(["metal", "chrome"])), one(rng, shades)


def glaze(rng: Rng) -> Skin:
    """A random smooth finish in any colour, for crockery, toys and tins."""
    return str(rng.choice(["gloss", "paint", "plastic"])), hue(rng)


def pick(rng: Rng, name: str) -> Skin:
    """Returns a random variant of the image material `name`, such as "pack7" for "pack".

    name: pack, print, page or screen. The colour is white, so that the image is not tinted.
    """
    count = sum(key.rstrip("0123456789") == name for key in FINISHES)
    return f"{name}{rng.integers(count)}", (1.0, 1.0, 1.0)
