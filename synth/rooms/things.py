"""Small clutter objects. Each function takes a random generator and builds an object at (0, 0)."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np

from synth.rooms.shapes import (
    Part,
    Rng,
    Vector,
    box,
    drawn,
    flakes,
    lump,
    moved,
    rod,
    sheet,
    turned,
    upright,
)
from synth.rooms.surfaces import BLACK, DARK, WHITE, cloth, glaze, hue, metal, pick, wood

Maker = Callable[[Rng], list[Part]]


@dataclass
class Top:
    """A horizontal rectangle on which objects can stand, such as a table top.

    low, high: its (x, y) corners. z: its height. room: the free height above it.
    """

    low: Vector
    high: Vector
    z: float
    room: float = 1.0


@dataclass
class Piece:
    """A piece of furniture, centred on x = 0, with its back at y = 0 and its front facing +y."""

    parts: list[Part]
    tops: list[Top] = field(default_factory=list)


def extent(parts: list[Part]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the (min, max) corners of the bounding box of `parts`, each (3,)."""
    low = np.min([part.points.min(0) for part in parts], 0)
    return low, np.max([part.points.max(0) for part in parts], 0)


def mug(rng: Rng) -> list[Part]:
    skin, r, h = glaze(rng), rng.uniform(0.033, 0.045), rng.uniform(0.07, 0.11)
    inner = r - 0.004
    parts = turned([(0, 0), (r, 0), (r, h), (inner, h), (inner, 0.01), (0, 0.01)], skin)
    angle = np.linspace(-1.3, 1.3, 7)
    for a, b in pairwise(angle):
        start, stop = ((r + 0.028 * np.cos(v), 0, h / 2 + 0.3 * h * np.sin(v)) for v in (a, b))
        parts += rod(start, stop, 0.005, skin, 6)
    return parts


def bottle(rng: Rng) -> list[Part]:
    r, h, neck = rng.uniform(0.03, 0.045), rng.uniform(0.18, 0.32), rng.uniform(0.011, 0.016)
    profile = [(0, 0), (r, 0), (r, 0.6 * h), (neck, 0.78 * h), (neck, h), (0, h)]
    parts = turned(profile, ("gloss", hue(rng)))
    parts += turned([(r + 0.0006, 0.15 * h), (r + 0.0006, 0.45 * h)], ("paint", hue(rng)))  # label
    cap = [(neck + 0.002, 0.93 * h), (neck + 0.002, h + 0.004), (0, h + 0.004)]
    return parts + turned(cap, ("plastic", hue(rng)))


def vase(rng: Rng) -> list[Part]:
    z = np.linspace(0, rng.uniform(0.12, 0.4), 9)
    wide = rng.uniform(0.05, 0.1)
    r = wide * (0.75 + 0.45 * np.sin(z / z[-1] * rng.uniform(2, 6) + rng.uniform(0, 3)))
    parts = turned([(0, 0), *zip(r, z, strict=True), (0.8 * r[-1], 0.9 * z[-1])], glaze(rng))
    if rng.random() < 0.5:
        count = int(rng.integers(12, 60))
        centres = rng.normal(size=(count, 3)) * [0.07, 0.07, 0.06] + [0, 0, z[-1] + 0.16]
        parts += flakes(rng, centres, 0.07, ("leaf", (0.07, 0.15, 0.04)))
        for tip in centres[:6]:
            parts += rod((0, 0, 0.8 * z[-1]), tip, 0.002, ("leaf", (0.06, 0.12, 0.03)), 4)
        parts += flakes(rng, centres[::2] + [0, 0, 0.05], 0.05, ("leaf", hue(rng)))
    return parts


def bowl(rng: Rng) -> list[Part]:
    r, h, skin = rng.uniform(0.06, 0.16), rng.uniform(0.03, 0.09), glaze(rng)
    parts = turned([(0, 0), (0.4 * r, 0), (r, h), (0.95 * r, h), (0.38 * r, 0.01), (0, 0.01)], skin)
    if rng.random() < 0.6:
        colour = hue(rng)
        for _ in range(int(rng.integers(2, 8))):
            size, way = 0.3 * r * rng.uniform(0.8, 1.2, 3) * 2, rng.uniform(0, 2 * np.pi)
            z = 0.25 * h + rng.uniform(0, 0.3) * r
            at = (0.45 * r * np.cos(way), 0.45 * r * np.sin(way), z)
            parts += lump(size, ("plastic", colour), at, cells=5)
    return parts


def plate(rng: Rng) -> list[Part]:
    r = rng.uniform(0.08, 0.15)
    profile = [(0, 0), (0.6 * r, 0), (r, 0.018), (0.6 * r, 0.006), (0, 0.006)]
    return turned(profile, glaze(rng), steps=28)


def books(rng: Rng) -> list[Part]:
    parts, z = [], 0.0
    for _ in range(int(rng.integers(1, 7))):
        size = (rng.uniform(0.13, 0.26), rng.uniform(0.1, 0.19), rng.uniform(0.012, 0.045))
        cover = pick(rng, "pack") if rng.random() < 0.5 else ("paint", hue(rng))
        turn = rng.normal(0, 0.25)
        parts += box(size, cover, (0, 0, z), turn)
        pages = (size[0] - 0.004, size[1] + 0.001, 0.75 * size[2])
        parts += box(pages, ("card", WHITE), (0, 0, z + 0.12 * size[2]), turn)
        z += size[2]
    return parts


def papers(rng: Rng) -> list[Part]:
    parts = []
    for i in range(int(rng.integers(1, 6))):
        at = (*rng.normal(0, 0.05, 2), 0.0007 * i)
        parts += box((0.21, 0.297, 0.0006), pick(rng, "page"), at, rng.uniform(0, 6))
    return parts


def package(rng: Rng) -> list[Part]:
    size = rng.uniform([0.05, 0.03, 0.06], [0.22, 0.12, 0.32])
    return box(size, pick(rng, "pack"), turn=rng.normal(0, 0.15))


def carton(rng: Rng) -> list[Part]:
    size = rng.uniform([0.15, 0.12, 0.1], [0.5, 0.4, 0.4])
    parts = box(size, ("card", (0.45, 0.3, 0.17)), edge=0.002)
    parts += box((size[0] + 0.001, 0.05, 0.001), ("gloss", (0.5, 0.38, 0.25)), (0, 0, size[2]))
    if rng.random() < 0.4:
        flap = (0.96 * size[0], 0.4 * size[1], 0.003)
        parts += moved(box(flap, ("card", (0.42, 0.28, 0.16))), (0, 0, size[2]), tilt=0.9)
    return parts


def tin(rng: Rng) -> list[Part]:
    r, h = rng.uniform(0.03, 0.055), rng.uniform(0.05, 0.16)
    lid = [(r, h), (r, h + 0.003), (0.9 * r, h + 0.001), (0, h + 0.001)]
    sides = turned([(0, 0), (r, 0), (r, h)], pick(rng, "pack"))
    sides[0].uv = sides[0].uv / [2 * np.pi * r, h]  # the label wraps around once
    return sides + turned(lid, ("metal", (0.7,) * 3))


def lamp(rng: Rng) -> list[Part]:
    h, skin = rng.uniform(0.25, 0.5), glaze(rng)
    parts = turned([(0, 0), (0.07, 0), (0.06, 0.02), (0.012, 0.04), (0.012, h)], skin)
    colour = (1.0, 0.66, 0.36) if rng.random() < 0.4 else (0.02, 0.018, 0.015)
    wide = rng.uniform(0.08, 0.15)
    lower = rng.uniform(1, 1.7) * wide
    for more, cover in ((0, ("shade", colour)), (0.001, ("sheer", (0.75, 0.68, 0.55)))):
        parts += turned([(lower + more, 0.75 * h), (wide + more, 1.25 * h)], cover)
    return parts


def laptop(rng: Rng) -> list[Part]:
    skin = "metal", (0.5, 0.5, 0.52) if rng.random() < 0.6 else BLACK
    parts = box((0.33, 0.23, 0.014), skin, edge=0.004)
    parts += box((0.27, 0.1, 0.002), DARK, (0, -0.03, 0.013))
    lid = box((0.33, 0.008, 0.22), skin, edge=0.003)
    lid += box((0.31, 0.002, 0.195), pick(rng, "screen"), (0, 0.005, 0.012))
    return parts + moved(lid, (0, -0.115, 0.014), tilt=rng.uniform(0.1, 0.5))


def monitor(rng: Rng) -> list[Part]:
    w = rng.uniform(0.45, 0.75)
    h = 0.58 * w
    parts = box((0.22, 0.18, 0.012), DARK, edge=0.005)
    parts += box((0.05, 0.03, 0.2), DARK, (0, -0.03, 0))
    parts += box((w, 0.03, h), DARK, (0, 0, 0.12), edge=0.006)
    lit = pick(rng, "screen") if rng.random() < 0.6 else ("pane", BLACK)
    return parts + box((w - 0.02, 0.002, h - 0.02), lit, (0, 0.0155, 0.13))


def keyboard(rng: Rng) -> list[Part]:
    skin = "plastic", BLACK if rng.random() < 0.6 else WHITE
    parts = box((0.44, 0.14, 0.014), skin, edge=0.004)
    for row in range(4):
        for key in range(14):
            at = (-0.195 + 0.03 * key, -0.045 + 0.03 * row, 0.014)
            parts += box((0.025, 0.025, 0.006), ("plastic", (0.1, 0.1, 0.1)), at)
    return parts + lump((0.06, 0.1, 0.035), skin, (0.3, 0, 0), cells=5)


def candle(rng: Rng) -> list[Part]:
    r, h = rng.uniform(0.01, 0.04), rng.uniform(0.06, 0.25)
    flame = lump((0.012, 0.012, 0.03), ("lamp", (3.0, 1.6, 0.5)), (0, 0, h), cells=3)
    stick = turned([(0, 0), (r, 0), (r, h), (0, 0.97 * h)], ("plastic", hue(rng)))
    return stick + turned([(0, 0), (r + 0.03, 0), (r + 0.035, 0.012)], metal(rng)) + flame


def pot(rng: Rng) -> list[Part]:
    """A plant in a pot."""
    r, h = rng.uniform(0.05, 0.2), rng.uniform(0.8, 1.6)
    clay = glaze(rng) if rng.random() < 0.6 else ("concrete", (0.45, 0.2, 0.11))
    h *= 1.4 * r
    profile = [(0, 0), (0.7 * r, 0), (r, h), (0.92 * r, h), (0.9 * r, 0.85 * h), (0, 0.85 * h)]
    parts = turned(profile, clay)
    green = rng.uniform([0.04, 0.1, 0.02], [0.12, 0.22, 0.07])
    tall = rng.uniform(1.5, 5) * r
    if rng.random() < 0.3:  # long leaves from the middle
        centres = rng.normal(size=(int(rng.integers(15, 40)), 3)) * 0.25 * r * [1, 1, 0]
        return parts + flakes(rng, centres + [0, 0, 0.8 * h], tall, ("leaf", green), upright=0.5)
    count = int(rng.integers(60, 350))
    way = rng.normal(size=(count, 3))
    way *= rng.uniform(0.4, 1, (count, 1)) / np.linalg.norm(way, axis=1, keepdims=True)
    centres = way * [0.55 * tall, 0.55 * tall, 0.6 * tall] + [0, 0, h + 0.55 * tall]
    parts += rod((0, 0, 0.8 * h), (0, 0, h + 0.5 * tall), 0.04 * r, ("bark", (0.15, 0.1, 0.06)))
    return parts + flakes(rng, centres, rng.uniform(0.25, 0.8) * r + 0.02, ("leaf", green))


def ball(rng: Rng) -> list[Part]:
    size = [rng.uniform(0.05, 0.25)] * 3
    kind = str(rng.choice(["plastic", "leather", "wallpaper0", "wallpaper1", "stripes", "plaid0"]))
    return lump(size, (kind, hue(rng)), cells=8)


def blocks(rng: Rng) -> list[Part]:
    parts = []
    for i in range(int(rng.integers(3, 12))):
        size = rng.choice([0.03, 0.06, 0.09], 3)
        at = (*rng.normal(0, 0.09, 2), 0.031 * (i // 5))
        parts += box(size, ("paint", hue(rng)), at, rng.uniform(0, 3), edge=0.003)
    return parts


def bear(rng: Rng) -> list[Part]:
    """A soft toy."""
    s, fur = rng.uniform(0.12, 0.4), ("carpet", hue(rng))
    parts = lump((0.55 * s, 0.5 * s, 0.6 * s), fur)
    parts += lump((0.45 * s, 0.42 * s, 0.42 * s), fur, (0, 0, 0.5 * s))
    # Ear, leg, arm and eye: (size, position, skin, cells), with lengths relative to the toy's size
    limbs = (
        ((0.16, 0.08, 0.16), (0.17, 0, 0.83), fur, 4),
        ((0.18, 0.42, 0.18), (0.2, 0.25, 0), fur, 5),
        ((0.15, 0.3, 0.15), (0.3, 0.12, 0.3), fur, 5),
        ((0.04, 0.04, 0.04), (0.08, 0.19, 0.72), ("gloss", BLACK), 3),
    )
    for side in (-1, 1):
        for size, at, skin, cells in limbs:
            parts += lump(s * np.array(size), skin, s * np.array(at) * [side, 1, 1], cells=cells)
    return parts


def cushion(rng: Rng) -> list[Part]:
    w = rng.uniform(0.35, 0.55)
    return lump((w, w, 0.15), cloth(rng), turn=rng.uniform(0, 3), power=3.2, cells=8)


def heap(rng: Rng) -> list[Part]:
    """Clothes or a blanket left lying."""
    parts = []
    for _ in range(int(rng.integers(1, 4))):
        size = rng.uniform([0.2, 0.2, 0.05], [0.5, 0.45, 0.16])
        at = (*rng.normal(0, 0.08, 2), 0)
        parts += lump(size, cloth(rng), at, rng.uniform(0, 3), 2.5, rng.uniform(0.1, 0.2), 12)
    return parts


def bag(rng: Rng) -> list[Part]:
    w, skin = rng.uniform(0.25, 0.45), cloth(rng)
    parts = lump((w, 0.45 * w, 0.9 * w), skin, power=4, rough=0.05, cells=8)
    handle = [(-0.2 * w, 0, 0.85 * w), (-0.12 * w, 0, 1.2 * w), (0.12 * w, 0, 1.2 * w)]
    for start, stop in pairwise([*handle, (0.2 * w, 0, 0.85 * w)]):
        parts += rod(start, stop, 0.012, skin)
    return parts


def shoes(rng: Rng) -> list[Part]:
    parts, skin = [], ("leather", hue(rng))
    for side in (-1, 1):
        turn, at = rng.normal(0, 0.25), (0.07 * side, rng.normal(0, 0.03), 0)
        parts += box((0.09, 0.28, 0.02), ("plastic", WHITE), at, turn, 0.01)
        parts += lump((0.09, 0.27, 0.08), skin, (*at[:2], 0.015), turn, 3)
        parts += moved(lump((0.08, 0.12, 0.12), skin, (0, -0.07, 0.015), 0, 4), at, turn)
    return parts


def basket(rng: Rng) -> list[Part]:
    r, h = rng.uniform(0.12, 0.25), rng.uniform(0.15, 0.35)
    skin = "wicker", (0.5, 0.35, 0.18)
    parts = turned([(0, 0), (0.85 * r, 0), (r, h), (0.95 * r, h), (0.8 * r, 0.02), (0, 0.02)], skin)
    return parts + lump((1.6 * r, 1.6 * r, 0.25), cloth(rng), (0, 0, 0.6 * h), 0, 3, 0.12, 9)


def pan(rng: Rng) -> list[Part]:
    r, h, skin = rng.uniform(0.08, 0.15), rng.uniform(0.04, 0.16), metal(rng)
    profile = [(0, 0), (r, 0), (r, h), (0.97 * r, h), (0.96 * r, 0.01), (0, 0.01)]
    handle = rod((r, 0, 0.85 * h), (r + 0.18, 0, h), 0.009, DARK)
    return turned(profile, skin, steps=26) + handle


def kettle(rng: Rng) -> list[Part]:
    skin = glaze(rng) if rng.random() < 0.5 else metal(rng)
    parts = turned([(0, 0), (0.08, 0), (0.085, 0.03), (0.055, 0.2), (0.02, 0.22), (0, 0.235)], skin)
    parts += rod((0.06, 0, 0.14), (0.11, 0, 0.2), 0.012, skin)
    parts += rod((-0.06, 0, 0.2), (-0.12, 0, 0.19), 0.01, DARK)
    return parts + rod((-0.12, 0, 0.19), (-0.1, 0, 0.06), 0.01, DARK)


def frame(rng: Rng) -> list[Part]:
    """A photograph in a stand."""
    w, h = rng.uniform(0.1, 0.25, 2)
    parts = box((w, 0.012, h), wood(rng), edge=0.003)
    parts += box((0.8 * w, 0.002, 0.8 * h), pick(rng, "print"), (0, 0.006, 0.1 * h))
    return moved(parts, tilt=0.15)


def tools(rng: Rng) -> list[Part]:
    """Pens, brushes or tools, in a cup or lying about."""
    parts = []
    if rng.random() < 0.5:
        cup = [(0, 0), (0.04, 0), (0.04, 0.1), (0.036, 0.1), (0.036, 0.01), (0, 0.01)]
        parts += turned(cup, glaze(rng))
        for _ in range(int(rng.integers(3, 10))):
            way = rng.uniform(-0.035, 0.035, 2)
            tip = (*way, rng.uniform(0.13, 0.2))
            parts += rod((*(-0.5 * way), 0.01), tip, 0.004, glaze(rng), 6)
        return parts
    for _ in range(int(rng.integers(2, 7))):
        a = rng.normal(0, 0.08, 2)
        b = a + rng.normal(0, 0.08, 2)
        parts += rod((*a, 0.01), (*b, 0.01), 0.008, glaze(rng), 6)
        parts += rod((*b, 0.01), (*(b + 0.7 * (b - a)), 0.008), 0.004, metal(rng), 6)
    return parts


def car(rng: Rng) -> list[Part]:
    """A toy car."""
    skin, s = glaze(rng), rng.uniform(0.08, 0.3)
    cabin, glass = (0.5 * s, 0.4 * s, 0.18 * s), ("pane", (0.1, 0.12, 0.14))
    parts = box((s, 0.45 * s, 0.2 * s), skin, (0, 0, 0.1 * s), edge=0.04 * s)
    parts += box(cabin, glass, (0, 0, 0.3 * s), edge=0.04 * s)
    circle = [(0.1 * s * np.cos(a), 0.1 * s * (1 - np.sin(a))) for a in np.arange(0, 6.28, 0.45)]
    for x in (-0.3, 0.3):
        parts += drawn(circle, 0.5 * s, DARK, (x * s, 0, 0))
    return parts


def cloth_over(rng: Rng) -> list[Part]:
    """A cloth or towel spread out, with folds."""
    w, d = rng.uniform(0.2, 0.6, 2)
    x, y = np.meshgrid(np.linspace(-w / 2, w / 2, 20), np.linspace(-d / 2, d / 2, 14))
    wave = np.sin(x * rng.uniform(8, 30) + y * rng.uniform(-20, 20))
    z = 0.006 + 0.005 * (1 + wave * np.sin(5 * y + 1))
    return moved(sheet(np.stack([x, y, z], -1), cloth(rng)), turn=rng.uniform(0, 3))


KITCHEN = (mug, bottle, bowl, plate, package, tin, pan, kettle, vase, pot, cloth_over, tools)
OFFICE = (mug, books, papers, laptop, monitor, keyboard, tools, lamp, package, pot, frame)
HOME = (books, vase, lamp, candle, pot, frame, bowl, bottle, mug, bear, papers, tin, package)
SHOP = (package, package, package, tin, tin, bottle)
FLOOR = (ball, blocks, bear, cushion, heap, bag, shoes, basket, carton, car, books, pot)
STORE = (carton, carton, package, tin, bottle, basket, tools, pan, bag, books)
TOYS = (ball, blocks, bear, car, books, cushion, package, pot)


def spread(
    rng: Rng,
    top: Top,
    makers: Sequence[Maker],
    share: float,
    at: Vector = (0, 0, 0),
    turn: float = 0.0,
) -> list[tuple[list[Part], np.ndarray, float]]:
    """Scatters objects without overlap until they cover about the fraction `share` of `top`.

    at, turn: position and rotation about z of the furniture that `top` belongs to.
    Returns (parts, position, rotation) for each object.
    """
    low, high = np.array(top.low), np.array(top.high)
    taken: list[tuple[np.ndarray, float]] = []
    out = []
    covered = misses = 0
    while covered < share * np.prod(high - low) and misses < 5:
        parts = makers[int(rng.integers(len(makers)))](rng)
        lowest, highest = extent(parts)
        radius = np.hypot(*np.maximum(np.abs(lowest[:2]), np.abs(highest[:2])))
        inner = min(radius, 0.5 * (highest - lowest)[:2].max() + 0.01)
        space = high - low - 2 * inner
        misses += 1
        if highest[2] > top.room or (space < 0).any():
            continue
        for spot in low + inner + space * rng.random((5, 2)):
            if all(np.hypot(*(spot - other)) > radius + reach for other, reach in taken):
                taken.append((spot, radius))
                covered += np.pi * inner**2
                where = at + upright(turn) @ [*spot, top.z]
                out.append((parts, where, turn + rng.normal(0, 0.35)))
                misses = 0
                break
    return out
