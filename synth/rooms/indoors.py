"""Rooms of all kinds: walls, windows, furniture, and the mess that people leave."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from synth.rooms import furniture as f
from synth.rooms import things as t
from synth.rooms.light import Lamp, Setting, daylight, place
from synth.rooms.outdoors import backdrop
from synth.rooms.shapes import Part, Rng, Skin, Vector, box, hanging, moved, rod, turned, upright
from synth.rooms.surfaces import (
    DARK,
    MIRROR,
    WALLS,
    WHITE,
    WOODS,
    cloth,
    hue,
    metal,
    one,
    pick,
    wood,
)
from synth.scene import Body

Furniture = Callable[[Rng, float], t.Piece]


@dataclass(frozen=True)
class Kind:
    """A room type, such as a kitchen: its furniture, small objects, and floor and wall materials.

    pieces: (builder function, min width, max width) for each kind of furniture along the walls.
    """

    pieces: Sequence[tuple[Furniture, float, float]]
    things: Sequence[t.Maker]
    middle: Sequence[Furniture]
    floors: Sequence[str] = ("planks", "planks", "parquet", "carpet", "tile")
    walls: Sequence[str] = ("plaster",) * 6 + ("wallpaper0", "wallpaper1", "wallpaper3", "brick")


# fmt: off
SEATS = ((f.sofa, 1.4, 2.4), (f.armchair, 1.0, 1.0))
STORAGE = ((f.shelf, 0.5, 1.6), (f.cabinet, 0.6, 1.8), (f.wardrobe, 0.9, 2.0))
SMALL = ((f.plant, 0.5, 0.6), (f.floor_lamp, 0.45, 0.45), (f.chair, 0.5, 0.5),
         (f.stool, 0.45, 0.45))
TILED = ("tile", "checker", "mosaic", "bigtile")
ROUGH = ("concrete", "concrete", "planks", "bigtile")
KINDS = {
    "living": Kind(
        (*SEATS, *SEATS, *STORAGE[:2], *SMALL, (f.television, 1.1, 1.8), (f.piano, 1.5, 1.5),
         (f.fireplace, 1.6, 1.6)),
        t.HOME, (f.low_table, f.low_table, f.sofa)),
    "bedroom": Kind(
        ((f.bed, 0.95, 1.9), (f.bed, 0.95, 1.9), *STORAGE, *SMALL, (f.desk, 1.0, 1.4)),
        t.HOME, (f.stool,)),
    "kitchen": Kind(
        ((f.kitchen, 1.8, 4.5), (f.kitchen, 1.2, 3.6), (f.fridge, 0.65, 0.65), (f.shelf, 0.5, 1.0),
         *SMALL[2:]),
        t.KITCHEN, (f.table, f.table, f.cabinet),
        ("tile", "checker", "planks", "bigtile"), ("plaster", "tile", "mosaic", "plaster")),
    "office": Kind(
        ((f.desk, 1.1, 1.8), (f.desk, 1.1, 1.8), *STORAGE[:2], *SMALL),
        t.OFFICE, (f.desk, f.table), ("carpet", "planks", "tile")),
    "dining": Kind(
        (*STORAGE[:2], *SMALL, (f.cabinet, 1, 2), (f.fireplace, 1.6, 1.6)), t.HOME, (f.table,)),
    "bath": Kind(
        ((f.basin, 0.8, 0.9), (f.toilet, 0.6, 0.7), (f.bath, 1.6, 1.8), (f.washer, 0.65, 0.65),
         (f.cabinet, 0.4, 0.8)),
        (t.bottle, t.basket, t.heap, t.package, t.pot, t.cloth_over), (f.stool,),
        TILED, ("tile", "mosaic", "tile", "plaster")),
    "nursery": Kind(
        (*STORAGE[:2], (f.bed, 0.9, 1.1), (f.desk, 1.0, 1.2), *SMALL[2:]),
        t.TOYS, (f.stool, f.low_table)),
    "shop": Kind(
        ((f.goods, 1.0, 2.4), (f.goods, 1.0, 2.4), (f.rack, 1.0, 2.0)),
        t.SHOP, (f.goods, f.rack), TILED, ("plaster",)),
    "store": Kind(
        ((f.rack, 0.9, 2.2), (f.shelf, 0.8, 1.6), (f.ladder, 0.6, 0.6), (f.washer, 0.65, 0.65)),
        t.STORE, (f.rack,), ROUGH, ("blocks", "concrete", "plaster", "brick")),
    "workshop": Kind(
        ((f.bench, 1.2, 2.4), (f.rack, 0.9, 2.0), (f.ladder, 0.6, 0.6), (f.cabinet, 0.6, 1.2)),
        t.STORE, (f.bench, f.table), ROUGH, ("blocks", "concrete", "brick", "panel")),
    "hall": Kind(
        ((f.cabinet, 0.5, 1.2), *SMALL, (f.wardrobe, 0.8, 1.4)),
        (t.shoes, t.bag, t.vase, t.heap, t.basket), (f.stool,)),
}
# fmt: on


class Inside:
    """A room being furnished. Tracks the objects placed so far and the floor area they occupy.

    The occupied area is a list of rectangles, each given by its (min, max) corners.
    mess: the amount of clutter, from 0 to 1.
    """

    def __init__(self, rng: Rng, kind: Kind, size: Vector, mess: float) -> None:
        self.rng, self.kind, self.mess = rng, kind, mess
        self.half = np.array(size) / 2
        self.bodies: list[Body] = []
        self.taken: list[tuple[np.ndarray, np.ndarray]] = []

    def take(self, parts: list[Part], at: np.ndarray, turn: float, gap: float = 0.03) -> bool:
        """Reserves floor space for `parts` at position `at`. Returns False if they do not fit."""
        low, high = t.extent(moved(parts, at, turn))
        low, high = low[:2] - gap, high[:2] + gap
        if (low < -self.half - 0.05).any() or (high > self.half + 0.05).any():
            return False
        if any((low < end).all() and (high > start).all() for start, end in self.taken):
            return False
        self.taken.append((low, high))
        return True

    def furnish(self, piece: t.Piece, at: np.ndarray, turn: float) -> None:
        """Adds a piece of furniture, and scatters small objects on its surfaces."""
        rng = self.rng
        self.bodies.append(place(piece.parts, at, turn))
        for top in piece.tops:
            if rng.random() < 0.85:
                share = self.mess * rng.uniform(0.2, 1)
                things = t.spread(rng, top, self.kind.things, share, at, turn)
                self.bodies += [place(*thing) for thing in things]

    def along_wall(self, long: float, start: np.ndarray, turn: float, hole: dict | None) -> None:
        """Adds furniture along a wall, from corner to corner, and wall decorations above it."""
        rng = self.rng
        right, towards = upright(turn).T[:2]
        pieces, hung = list(self.kind.pieces), []
        if hole:
            pieces.append((f.radiator, 0.6, 1.6))
        x = -long / 2 + rng.uniform(0.02, 0.5)
        has_door = False
        while x < long / 2 - 0.4:
            make, least, most = pieces[int(rng.integers(len(pieces)))]
            if not has_door and rng.random() < 0.12:
                make, least, most = f.door, 1.05, 1.05
            width = min(rng.uniform(least, most), long / 2 - x - 0.02)
            if width < least - 0.01:
                x += 0.25
                continue
            piece = make(rng, width)
            low, high = t.extent(piece.parts)
            middle = x - low[0]
            below = hole and abs(middle - hole["x"]) < (hole["w"] + high[0] - low[0]) / 2
            at = start + right * middle + towards * 0.03
            hides_window = below and hole and high[2] > hole["sill"] + 0.1
            if hides_window or not self.take(piece.parts, at, turn):
                x += 0.2
                continue
            has_door = has_door or make is f.door
            self.furnish(piece, at, turn)
            if high[2] < 1.35 and not below and rng.random() < 0.7:
                hung += on_wall(rng, middle, max(high[2] + 0.1, 1.25))
            x = middle + high[0] + rng.choice([0.02, 0.1, rng.uniform(0.1, 0.9)])
        for _ in range(int(rng.integers(0, 4)) if hole is None else 0):
            hung += on_wall(rng, rng.uniform(-0.42, 0.42) * long, rng.uniform(1.1, 1.5))
        if hung:
            self.bodies.append(place(hung, start, turn))

    def middle(self) -> None:
        """Adds a rug, free-standing furniture and floor clutter in the middle of the room."""
        rng, kind, size = self.rng, self.kind, 2 * self.half
        if min(size) > 2.6 and rng.random() < 0.5:
            skin = str(rng.choice(["rug0", "rug1", "rug2", "carpet", "stripes"])), hue(rng)
            rug = (*(rng.uniform(0.35, 0.7, 2) * size), 0.012)
            turn = rng.choice([0, rng.normal(0, 0.1)])
            self.bodies.append(place(box(rug, skin), turn=turn))
        for _ in range(int(rng.integers(1, 4))):
            make = kind.middle[int(rng.integers(len(kind.middle)))]
            piece = make(rng, rng.uniform(0.8, 1.8))
            turn = rng.integers(4) * np.pi / 2 + rng.choice([0, rng.normal(0, 0.15)])
            at = np.array([*(rng.uniform(-0.3, 0.3, 2) * size), 0.0])
            if self.take(piece.parts, at, turn, 0.45):
                self.furnish(piece, at, turn)
                if make in (f.table, f.desk):
                    self.chairs(piece, at, turn)
        # Things on the floor
        free = self.half - 0.2
        makers = (*t.FLOOR, *kind.things) if rng.random() < 0.5 else t.FLOOR
        for thing in t.spread(rng, t.Top(-free, free, 0.013), makers, 0.25 * self.mess**2):
            if self.take(*thing, gap=0.0):
                self.bodies.append(place(*thing))

    def chairs(self, piece: t.Piece, at: np.ndarray, turn: float) -> None:
        """Adds identical chairs around the table `piece`, some of them pushed back."""
        rng = self.rng
        low, high = t.extent(piece.parts)
        seed = int(rng.integers(1 << 30))
        for side in (-1, 1):
            for x in np.arange(low[0] + 0.35, high[0] - 0.2, 0.65):
                if rng.random() < 0.25:
                    continue
                chair = f.chair(np.random.default_rng(seed))
                # The chair faces the table
                y = (high if side > 0 else low)[1] + side * rng.uniform(0.15, 0.5)
                own = turn + (np.pi if side > 0 else 0) + rng.normal(0, 0.15)
                spot = at + upright(turn) @ [x, y, 0]
                if (np.abs(spot[:2]) < self.half - 0.25).all():
                    self.bodies.append(place(chair.parts, spot, own))


def window(rng: Rng, long: float, h: float, skin: Skin) -> tuple[list[Part], dict]:
    """Builds a wall with a window. Returns its parts and a dict that describes the opening.

    The keys are "x" (centre), "w" (width), and the heights "sill" and "top".
    """
    w = rng.uniform(0.8, max(min(2.8, long - 0.8), 0.9))
    sill = float(rng.choice([0.1, 0.75, 0.9, 1.1]))
    top = min(h - 0.12, sill + rng.uniform(1.0, 1.6) + (0.6 if sill < 0.5 else 0))
    x = rng.uniform(-0.5, 0.5) * (long - w - 0.4)
    frame = ("paint", WHITE) if rng.random() < 0.6 else wood(rng)
    tall, end = top - sill, long / 2 + 0.2
    parts = box((2 * end, 0.2, sill), skin, (0, -0.1, 0))
    parts += box((2 * end, 0.2, h - top), skin, (0, -0.1, top))
    for a, b in ((-end, x - w / 2), (x + w / 2, end)):
        parts += box((b - a, 0.2, tall), skin, ((a + b) / 2, -0.1, sill))
    columns, rows = int(rng.integers(1, 4)), int(rng.integers(1, 3))
    for i in range(columns + 1):
        at = (x + (i / columns - 0.5) * (w - 0.05), -0.12, sill)
        parts += box((0.05, 0.06, tall), frame, at, edge=0.004)
    for j in range(rows + 1):
        at = (x, -0.12, sill + j / rows * (tall - 0.05))
        parts += box((w, 0.055, 0.05), frame, at, edge=0.004)
    stone = ("stone", (0.6, 0.6, 0.58))
    parts += box((w + 0.1, 0.24, 0.03), stone, (x, 0.0, sill - 0.03), edge=0.004)
    return parts, {"x": x, "w": w, "sill": sill, "top": top}


def curtains(rng: Rng, hole: dict) -> list[Part]:
    """Open or drawn curtains, or a blind, for the window opening `hole`."""
    parts, x, w, top = [], hole["x"], hole["w"], hole["top"]
    kind = rng.random()
    if kind < 0.25:  # slats
        for z in np.arange(top - rng.uniform(0.2, 1) * (top - hole["sill"]), top, 0.045):
            parts += box((w, 0.035, 0.003), ("paint", WHITE), (x, 0.05, z))
        return parts
    skin = ("sheer", (0.8, 0.8, 0.78)) if kind < 0.45 else cloth(rng)
    low = 0.03 if hole["sill"] < 0.95 or rng.random() < 0.5 else hole["sill"] - 0.1
    along = np.linspace(0, w / 2 if kind < 0.45 else rng.uniform(0.15, 0.5) * w, 50)
    for side in (-1, 1):
        wave = 0.1 + 0.03 * np.sin(along * rng.uniform(35, 60))
        parts += hanging(x + side * (w / 2 + 0.12 - along), wave, (low, top + 0.12), skin)
    left, right = x - w / 2 - 0.25, x + w / 2 + 0.25
    return parts + rod((left, 0.1, top + 0.13), (right, 0.1, top + 0.13), 0.012, metal(rng))


def on_wall(rng: Rng, x: float, low: float) -> list[Part]:
    """A picture, a mirror, a clock, a small shelf or hooks above height `low`."""
    kind = rng.random()
    if kind < 0.08:
        clock = box((0.3, 0.03, 0.3), DARK, (x, 0.016, low + 0.2), edge=0.01)
        return clock + box((0.27, 0.002, 0.27), pick(rng, "dial"), (x, 0.032, low + 0.215))
    if kind < 0.18:
        w = rng.uniform(0.4, 1.0)
        parts = box((w, 0.2, 0.025), wood(rng), (x, 0.1, low + 0.1), edge=0.003)
        top = t.Top((x - w / 2, 0.02), (x + w / 2, 0.2), low + 0.125, 0.4)
        for thing in t.spread(rng, top, t.HOME, 0.5):
            parts += moved(*thing)
        return parts
    w, h = rng.uniform(0.2, 0.9), rng.uniform(0.2, 0.8)
    z = low + rng.uniform(0.05, 0.25)
    parts = box((w, 0.025, h), wood(rng), (x, 0.014, z), edge=0.003)
    margin = rng.uniform(0.02, 0.07)
    inner = (w - 2 * margin, 0.002, h - 2 * margin)
    shown = MIRROR if kind < 0.27 else pick(rng, "print")
    return parts + box(inner, shown, (x, 0.028, z + margin))


def _wall(
    rng: Rng, skin: Skin, long: float, h: float, has_window: bool
) -> tuple[list[Part], dict | None]:
    """Builds a wall along x, with its inner face at y = 0 facing +y.

    Returns its parts, and the window opening or None.
    """
    if has_window:
        parts, hole = window(rng, long, h, skin)
    else:
        parts, hole = box((long + 0.4, 0.2, h), skin, (0, -0.1, 0)), None
    if skin[0] not in ("tile", "mosaic", "concrete", "blocks"):
        parts += box((long, 0.014, rng.uniform(0.05, 0.14)), ("paint", WHITE), (0, 0.007, 0))
    if skin[0] in ("plaster", "wallpaper0") and rng.random() < 0.12:
        lower = ("panel", WHITE) if rng.random() < 0.5 else ("paint", hue(rng))
        if hole is None:
            parts += box((long, 0.01, 1.0), lower, (0, 0.005, 0))
    for _ in range(int(rng.integers(0, 3))):
        at = (rng.uniform(-0.45, 0.45) * long, 0.005, float(rng.choice([0.25, 1.1])))
        if hole is None:
            parts += box((0.08, 0.012, 0.08), ("plastic", WHITE), at, edge=0.003)
    return parts, hole


def ceiling_lamp(rng: Rng, x: float, y: float, h: float, on: bool) -> tuple[list[Part], Lamp]:
    colours = ((1.0, 0.72, 0.45), (1.0, 0.85, 0.68), (0.85, 0.93, 1.0))
    colour = np.array(colours[int(rng.integers(3))])
    glow = ("lamp", colour * (0.8 if on else 0.02))
    kind, low = rng.random(), h - 0.08
    if kind < 0.35:
        parts = turned([(0, low), (0.14, low), (0.2, low + 0.03), (0.2, h)], glow, (x, y, 0))
    elif kind < 0.6:
        parts = box((1.2, 0.16, 0.05), glow, (x, y, h - 0.06))
        parts += box((1.22, 0.2, 0.03), ("paint", WHITE), (x, y, h - 0.03))
    else:
        low = h - rng.uniform(0.3, 0.9)
        parts = rod((x, y, low), (x, y, h), 0.004, DARK)
        shade = ("paint", hue(rng)) if rng.random() < 0.6 else ("sheer", (0.7, 0.66, 0.6))
        parts += turned([(0.22, low - 0.12), (0.05, low + 0.05), (0, low + 0.06)], shade, (x, y, 0))
        parts += turned([(0, low - 0.09), (0.04, low - 0.05), (0, low)], glow, (x, y, 0), 10)
        low -= 0.13
    power = rng.uniform(25, 90) if on else 0.0
    return parts, Lamp("AREA", (x, y, low - 0.02), (0, 0, -1), power, colour, (0.3, 0.3))


def room(rng: Rng) -> Setting:
    """One furnished room."""
    name = str(rng.choice(list(KINDS)))
    kind = KINDS[name]
    w, d = rng.uniform(*{"bath": (2.0, 3.4), "hall": (1.7, 4.0)}.get(name, (2.6, 6.5)), 2)
    h, mess = rng.uniform(2.35, 3.1), rng.beta(1.6, 1.7)
    sky, lamps, weather = daylight(rng, 0.2)
    dark = weather in ("night", "dusk")
    inside = Inside(rng, kind, (w, d), mess)
    bodies = inside.bodies
    ground, colour = str(rng.choice(kind.floors)), one(rng, WOODS)
    if ground not in ("planks", "parquet"):
        colour = rng.uniform(0.15, 0.7) * np.array([1, 0.96, 0.9])
    bodies.append(place(box((w + 0.4, d + 0.4, 0.1), (ground, colour), (0, 0, -0.1))))
    bodies.append(place(_ceiling(rng, w, d, h)))
    count = 0 if name in ("shop", "store") else int(rng.integers(1, 3))
    windows = rng.permutation(4)[:count]
    usual = wall_skin(rng, kind)
    for side in range(4):
        long, off = ((w, d), (d, w))[side % 2]
        turn = side * np.pi / 2
        start = -upright(turn)[:, 1] * off / 2
        skin = usual if rng.random() < 0.8 else wall_skin(rng, kind)
        wall, hole = _wall(rng, skin, long, h, side in windows)
        if hole:
            if rng.random() < 0.75:
                wall += curtains(rng, hole)
            # Model the sky's light as a lamp in the window, which needs far fewer samples
            tall, middle = hole["top"] - hole["sill"], (hole["top"] + hole["sill"]) / 2
            at = start + upright(turn) @ [hole["x"], -0.03, middle]
            power = hole["w"] * tall * rng.uniform(15, 45) * (0.03 if dark else 1)
            towards, size = upright(turn) @ [0, 1, -0.2], (hole["w"], tall)
            lamps.append(Lamp("AREA", at, towards, power, (0.85, 0.93, 1.0), size))
        bodies.append(place(wall, start, turn))
        inside.along_wall(long, start, turn, hole)
    inside.middle()
    on = dark or not count or rng.random() < 0.5
    for _ in range(1 if w * d < 18 else 2):
        x, y = rng.uniform(-0.25, 0.25, 2) * [w, d]
        parts, lamp = ceiling_lamp(rng, x, y, h, on)
        bodies.append(place(parts))
        lamps.append(lamp)
    if count:
        bodies += backdrop(rng, max(w, d) / 2 + 0.5)
    low, high = (-w / 2 + 0.25, -d / 2 + 0.25, 0.5), (w / 2 - 0.25, d / 2 - 0.25, min(h - 0.3, 2.0))
    return Setting(bodies, lamps, sky, (low, high), ((-w / 2, -d / 2, 0.1), (w / 2, d / 2, 1.6)))


def wall_skin(rng: Rng, kind: Kind) -> Skin:
    """Returns a random wall material and colour. Brick, blocks and tiles are mostly unpainted."""
    finish, colour = str(rng.choice(kind.walls)), one(rng, WALLS)
    own = {"brick": (0.4, 0.17, 0.1), "blocks": (0.45, 0.44, 0.42)}
    own |= dict.fromkeys(("tile", "mosaic", "panel"), (0.7, 0.72, 0.7))
    return finish, own[finish] if finish in own and rng.random() < 0.6 else colour


def _ceiling(rng: Rng, w: float, d: float, h: float) -> list[Part]:
    skin = ("plaster", WHITE) if rng.random() < 0.85 else ("panel", one(rng, WOODS))
    parts = box((w + 0.4, d + 0.4, 0.1), skin, (0, 0, h))
    if rng.random() < 0.15:  # beams
        beam = wood(rng)
        for y in np.arange(0.4 - d / 2, d / 2, rng.uniform(0.5, 1.0)):
            parts += box((w, 0.12, 0.14), beam, (0, y, h - 0.14), edge=0.01)
    return parts
