"""Streets, gardens and open land: houses, trees, cars, fences, rocks."""

import numpy as np

from synth.polygons import face_normals
from synth.rooms import furniture as f
from synth.rooms import things as t
from synth.rooms.light import Lamp, Setting, daylight, place
from synth.rooms.shapes import (
    Part,
    Rng,
    Skin,
    Vector,
    box,
    drawn,
    flakes,
    lump,
    moved,
    rod,
    sheet,
    turned,
)
from synth.rooms.surfaces import (
    CARS,
    DARK,
    GREENS,
    GROUNDS,
    WALLS,
    WHITE,
    WOODS,
    hue,
    one,
    pick,
    wood,
)
from synth.scene import Body

CONCRETE: Skin = "concrete", (0.5, 0.5, 0.48)


def house(rng: Rng, w: float, shop: bool | None = None) -> list[Part]:
    """A house of width `w`, with its front at y = 0 facing -y."""
    floors, each = int(rng.choice([1, 2, 2, 3, 4, 5])), rng.uniform(2.7, 3.3)
    d, h = rng.uniform(7, 11), floors * each + 0.3
    kinds = ["plaster", "plaster", "brick", "brick", "stonewall", "panel", "concrete"]
    kind, colour = str(rng.choice(kinds)), one(rng, WALLS)
    wall = kind, {"brick": (0.36, 0.15, 0.09), "concrete": (0.4, 0.4, 0.38)}.get(kind, colour)
    frame = ("paint", WHITE) if rng.random() < 0.6 else ("paint", one(rng, WOODS))
    parts = box((w, d, h), wall, (0, d / 2, 0))
    parts += box((w + 0.04, d, 0.5), ("stonewall", (0.3, 0.29, 0.27)), (0, d / 2 - 0.04, 0))
    if rng.random() < 0.75:  # a pitched roof, its ridge along the street
        tiles = ((0.35, 0.12, 0.07), (0.1, 0.1, 0.11), (0.22, 0.13, 0.08))
        tile, gutter = (str(rng.choice(["roof", "slate"])), one(rng, tiles)), ("metal", (0.3,) * 3)
        rise = rng.uniform(2, 4.5)
        profile = [(-d / 2 - 0.4, h - 0.1), (0, h + rise), (d / 2 + 0.4, h - 0.1)]
        parts += drawn(profile, w + 0.4, tile, (0, d / 2, 0), np.pi / 2)
        chimney = (rng.uniform(-0.4, 0.4) * w, d / 2, h)
        parts += box((0.6, 0.6, rise + 0.8), ("brick", (0.3, 0.13, 0.08)), chimney)
        parts += rod((-w / 2, -0.38, h - 0.05), (w / 2, -0.38, h - 0.05), 0.06, gutter)
        parts += rod((w / 2 - 0.1, -0.06, 0), (w / 2 - 0.1, -0.06, h), 0.045, gutter)
    else:
        parts += box((w + 0.1, d + 0.1, 0.4), CONCRETE, (0, d / 2, h))
    columns = max(1, int(w / rng.uniform(1.8, 2.8)))
    wide, tall = rng.uniform(0.8, 1.5), rng.uniform(1.2, 1.7)
    entry = int(rng.integers(columns))
    shop = rng.random() < 0.3 if shop is None else shop
    shutters = ("panel", hue(rng)) if rng.random() < 0.3 else None
    balcony = rng.random() < 0.25
    for i in range(columns):
        x = (i - (columns - 1) / 2) * w / columns
        for j in range(floors):
            z = j * each + 0.95
            if j == 0 and i == entry:
                step = ("concrete", (0.4, 0.4, 0.38))
                parts += box((1.15, 0.12, 2.25), frame, (x, 0, 0.1), edge=0.01)
                parts += box((0.95, 0.14, 2.1), wood(rng), (x, 0, 0.12), edge=0.01)
                parts += box((1.5, 0.9, 0.14), step, (x, -0.4, 0), edge=0.01)
            elif j == 0 and shop:
                parts += _shop_window(rng, x, w / columns - 0.15, frame)
            else:
                parts += _window(rng, (x, 0, z), (wide, tall), frame, shutters)
                if balcony and j > 0:
                    parts += _balcony(x, z - 0.95, wide + 1.0)
    if shop:
        parts += box((0.8 * w, 0.08, 0.5), ("paint", hue(rng)), (0, -0.05, each - 0.35))
        parts += box((0.3 * w, 0.01, 0.4), pick(rng, "pack"), (0, -0.095, each - 0.3))
        if rng.random() < 0.5:
            slope = [(-1.3, each - 0.95), (0, each - 0.4), (0, each - 0.43), (-1.3, each - 0.98)]
            awning = str(rng.choice(["stripes", "fabric"])), hue(rng)
            parts += drawn(slope, 0.9 * w, awning, turn=np.pi / 2)
    return parts


def _window(rng: Rng, at: Vector, size: Vector, frame: Skin, shutters: Skin | None) -> list[Part]:
    (x, _, z), (w, h) = at, size
    parts = box((w + 0.14, 0.08, h + 0.14), frame, (x, 0, z - 0.07))
    glass = ("lamp", (0.25, 0.16, 0.07)) if rng.random() < 0.04 else ("pane", (0.05, 0.06, 0.07))
    parts += box((w, 0.1, h), glass, at) + box((0.05, 0.12, h), frame, at)
    parts += box((w, 0.12, 0.04), frame, (x, 0, z + 0.65 * h))
    parts += box((w + 0.3, 0.28, 0.06), ("concrete", (0.5, 0.5, 0.47)), (x, 0, z - 0.12))
    if shutters:
        for side in (-1, 1):
            parts += box((w / 2, 0.05, h), shutters, (x + side * (0.75 * w + 0.08), -0.03, z))
    return parts


def _shop_window(rng: Rng, x: float, w: float, frame: Skin) -> list[Part]:
    parts = box((w, 0.08, 2.1), frame, (x, 0, 0.4))
    parts += box((w - 0.1, 0.1, 2.0), ("pane", (0.08, 0.09, 0.1)), (x, 0, 0.45))
    for _ in range(int(rng.integers(0, 4))):
        at = (x + rng.uniform(-0.35, 0.35) * w, -0.052, rng.uniform(0.6, 1.6))
        parts += box((0.4, 0.004, 0.5), pick(rng, "pack"), at)
    return parts


def _balcony(x: float, z: float, w: float) -> list[Part]:
    skin = "metal", (0.12, 0.12, 0.12)
    parts = box((w, 1.0, 0.12), CONCRETE, (x, -0.5, z))
    parts += box((w, 0.04, 0.04), skin, (x, -0.97, z + 1.05))
    for bar in np.arange(x - w / 2 + 0.03, x + w / 2, 0.13):
        parts += box((0.015, 0.015, 0.95), skin, (bar, -0.97, z + 0.12))
    return parts


def tree(rng: Rng, fine: float = 1.0) -> list[Part]:
    """A broad-leaved tree, a conifer or a bare tree. `fine` scales the number of leaves."""
    h, bark = rng.uniform(3.5, 9), ("bark", one(rng, ((0.16, 0.12, 0.08), (0.25, 0.23, 0.2))))
    thick, kind = 0.028 * h, rng.random()
    if kind < 0.25:  # a conifer, with needles in flat tiers
        parts = turned([(thick, 0), (0.4 * thick, 0.6 * h), (0.01, h)], bark, steps=8)
        count = int(8000 * fine)
        z, around = rng.beta(1, 1.5, count), rng.uniform(0, 6.3, count)
        reach = (1 - z) * 0.24 * h * rng.uniform(0.3, 1, count) ** 0.5
        height = 0.1 * h + 0.9 * h * (0.4 * z + 0.6 * np.round(z * 15) / 15) - 0.25 * reach
        centres = np.stack([reach * np.cos(around), reach * np.sin(around), height], -1)
        needles = ("leaf", one(rng, ((0.025, 0.06, 0.025), (0.05, 0.08, 0.05))))
        return parts + flakes(rng, centres, 0.045 * h / fine**0.5, needles)
    fork = rng.uniform(0.25, 0.45) * h
    parts = turned([(1.4 * thick, 0), (thick, 0.1 * h), (0.8 * thick, fork)], bark, steps=10)
    tips = []
    for _ in range(int(rng.integers(5, 11))):
        way = rng.normal(size=3) * [0.5, 0.5, 0.2] + [0, 0, 0.75]
        middle = np.array([0, 0, fork - 0.05]) + 0.3 * h * way
        parts += rod((0, 0, fork - 0.05), middle, 0.45 * thick, bark, 6)
        for _ in range(int(rng.integers(2, 5))):
            tip = middle + 0.2 * h * (way + 0.6 * rng.normal(size=3))
            parts += rod(middle, tip, 0.18 * thick, bark, 5)
            tips.append(tip)
            for _ in range(4 if kind > 0.88 else 0):
                twig = tip + 0.1 * h * (way + 0.9 * rng.normal(size=3))
                parts += rod(tip, twig, 0.06 * thick, bark, 4)
    if kind > 0.88:
        return parts
    count = int(6500 * fine)
    way = rng.normal(size=(count, 3))
    way /= np.linalg.norm(way, axis=1, keepdims=True)
    reach = rng.uniform(0.13, 0.2) * h * rng.uniform(0.4, 1, (count, 1))
    centres = np.array(tips)[rng.integers(len(tips), size=count)] + way * reach
    return parts + flakes(rng, centres, 0.034 * h / fine**0.5, ("leaf", one(rng, GREENS)))


def bush(rng: Rng, w: float, d: float, h: float, fine: float = 1.0) -> list[Part]:
    """A bush or a clipped hedge: a dark core covered with leaves."""
    green = np.array(one(rng, GREENS[:4]))
    size, power = (0.86 * w, 0.86 * d, 0.92 * h), rng.uniform(2, 7)
    parts = lump(size, ("lawn", 0.5 * green), power=power, rough=0.04, cells=8)
    corners = parts[0].points[parts[0].triangles]
    area = np.linalg.norm(face_normals(corners), axis=1)
    count = int(min(9000, 900 * area.sum()) * fine)
    face = rng.choice(len(corners), count, p=area / area.sum())
    weight = rng.dirichlet([1, 1, 1], count)
    centres = np.einsum("nc,nck->nk", weight, corners[face]) + rng.normal(size=(count, 3)) * 0.03
    parts += flakes(rng, centres, 0.09 / fine**0.5, ("leaf", green))
    if rng.random() < 0.3:
        parts += flakes(rng, centres[::9] * 1.04, 0.07, ("leaf", hue(rng)))
    return parts


def grass(
    rng: Rng, low: np.ndarray, high: np.ndarray, count: int, tall: float = 0.08
) -> list[Part]:
    """Blades of grass in a rectangle."""
    centres = np.concatenate([rng.uniform(low, high, (count, 2)), np.zeros((count, 1))], 1)
    skin = ("leaf", one(rng, ((0.09, 0.15, 0.03), (0.13, 0.16, 0.05))))
    return flakes(rng, centres, tall, skin, upright=0.85)


def car(rng: Rng) -> list[Part]:
    """A car, an estate car or a van along x."""
    paint, glass = ("gloss", one(rng, CARS)), ("pane", (0.04, 0.05, 0.06))
    long, kind = rng.uniform(3.7, 4.8), rng.random()
    h = rng.uniform(1.4, 1.6) if kind < 0.8 else rng.uniform(1.9, 2.3)
    belt = 0.92 if kind < 0.8 else 1.1
    # Side profile (x, z): x runs from tail to nose, as a fraction of the car's length
    lower = [(-0.5, 0.3), (-0.5, 0.65), (-0.485, belt - 0.05), (-0.44, belt), (0.22, belt)]
    lower += [(0.4, belt - 0.1), (0.475, belt - 0.2), (0.5, 0.55), (0.495, 0.3)]
    if kind < 0.4:  # a saloon
        x, edge = (-0.36, -0.24, -0.18, 0.0, 0.05, 0.2), (0.03, 0.03)
    elif kind < 0.8:
        x, edge = (-0.47, -0.42, -0.38, 0.0, 0.05, 0.2), (0.05, 0.03)
    else:
        x, edge = (-0.49, -0.485, -0.46, 0.2, 0.25, 0.34), (0.06, 0.05)
    cabin = list(zip(x, (belt, h - edge[0], h, h, h - edge[1], belt), strict=True))
    scaled = lambda profile: [(x * long, z) for x, z in profile]
    parts = drawn(scaled(lower), 1.72, paint)
    parts += drawn(scaled([(0.97 * x, z) for x, z in lower[1:-1]]), 1.78, paint)
    parts += drawn(scaled(cabin), 1.5, glass)
    roof = [(x, z + 0.012) for x, z in cabin if z > h - 0.04]
    parts += drawn(scaled([*roof, (roof[-1][0], h - 0.05), (roof[0][0], h - 0.05)]), 1.46, paint)
    for x in (cabin[1][0] + 0.02, (cabin[0][0] + cabin[-1][0]) / 2, cabin[-2][0] - 0.02):
        parts += box((0.07, 1.52, h - belt), paint, (x * long, 0, belt - 0.02))
    angle = np.linspace(0, 2 * np.pi, 21)[:-1]
    rim = ("metal", (0.5,) * 3)
    wheel = ((0.4, 0.26, DARK), (0.33, 0.3, ("plastic", (0.015,) * 3)), (0.21, 0.32, rim))
    for x in (-0.31, 0.32):
        for y in (-0.78, 0.78):
            for r, wide, skin in wheel:
                circle = [(r * np.cos(a), 0.33 - r * np.sin(a)) for a in angle]
                parts += drawn(circle, wide, skin, (x * long, y, 0))
    front, rear = ("gloss", (0.75, 0.75, 0.75)), ("gloss", (0.35, 0.01, 0.01))
    for y in (-0.62, 0.62):
        parts += box((0.1, 0.36, 0.13), front, (0.462 * long, y, 0.6), edge=0.03)
        parts += box((0.08, 0.26, 0.16), rear, (-0.485 * long, y, 0.68), edge=0.02)
        parts += box((0.1, 0.16, 0.12), paint, (0.17 * long, 1.55 * y, belt), edge=0.03)
    for x in (-0.503, 0.503):
        parts += box((0.01, 0.5, 0.11), ("paint", WHITE), (x * long, 0, 0.45))
    return parts + box((0.98 * long, 1.74, 0.07), DARK, (0, 0, 0.26), edge=0.02)


def fence(rng: Rng, long: float) -> list[Part]:
    """A fence or a low wall along x."""
    h, kind = rng.uniform(0.7, 1.8), rng.random()
    if kind < 0.3:
        skin = str(rng.choice(["brick", "stonewall", "plaster"])), (0.4, 0.3, 0.24)
        top = box((long + 0.05, 0.32, 0.06), ("concrete", (0.45,) * 3), (0, 0, h))
        return box((long, 0.25, h), skin) + top
    skin = ("decking", one(rng, WOODS)) if kind < 0.75 else ("metal", (0.08, 0.09, 0.08))
    wide, gap = (0.1, rng.uniform(0.11, 0.2)) if kind < 0.75 else (0.02, 0.12)
    parts = []
    for z in (0.25 * h, 0.8 * h):
        parts += box((long, 0.04, 0.08), skin, (0, 0.04, z))
    for x in np.arange(-long / 2, long / 2, gap):
        parts += box((wide, 0.022, h * rng.uniform(0.98, 1.02)), skin, (x, 0, 0))
    return parts


def street_lamp(rng: Rng) -> list[Part]:
    h, skin = rng.uniform(3.5, 7), ("metal", (0.12, 0.14, 0.13))
    parts = turned([(0.1, 0), (0.09, 0.8), (0.05, 0.9), (0.04, h)], skin, steps=10)
    parts += rod((0, 0, h), (0, -1.0, h + 0.2), 0.035, skin)
    return parts + box((0.2, 0.5, 0.1), ("lamp", (0.5, 0.4, 0.25)), (0, -1.1, h + 0.12), edge=0.03)


def sign(rng: Rng) -> list[Part]:
    h = rng.uniform(1.9, 2.6)
    parts = rod((0, 0, 0), (0, 0, h + 0.3), 0.03, ("metal", (0.4,) * 3))
    return parts + box((0.5, 0.02, 0.5), pick(rng, "pack"), (0, -0.04, h - 0.2))


def bin_(rng: Rng) -> list[Part]:
    """A rubbish bin on wheels."""
    skin = "plastic", hue(rng)
    parts = drawn([(-0.24, 0.06), (-0.29, 1.0), (0.29, 1.0), (0.24, 0.06)], 0.6, skin)
    return parts + box((0.64, 0.68, 0.06), skin, (0, 0, 1.0), edge=0.02)


def rock(rng: Rng, size: float) -> list[Part]:
    grey = rng.uniform(0.12, 0.45) * np.array([1, 0.95, 0.87])
    shape = size * rng.uniform([0.7, 0.7, 0.4], [1.3, 1.3, 1.0])
    skin = "stonewall" if rng.random() < 0.2 else "concrete", grey
    turn, power = rng.uniform(0, 6), rng.uniform(2, 5)
    return lump(shape, skin, (0, 0, -0.15 * size), turn, power, 0.14, 10)


def shed(rng: Rng) -> list[Part]:
    w, h, skin = rng.uniform(1.8, 3.2), rng.uniform(1.8, 2.3), ("decking", one(rng, WOODS))
    roof, slate = [(-1.4, h - 0.05), (0, h + 0.7), (1.4, h - 0.05)], ("slate", (0.12,) * 3)
    parts = box((w, 2.2, h), skin, (0, 1.1, 0))
    parts += drawn(roof, w + 0.3, slate, (0, 1.1, 0), np.pi / 2)
    return parts + moved(f.door(rng, 1).parts, (0, 0, 0), np.pi)


def horizon(rng: Rng, away: float) -> list[Body]:
    """A ring of woods, hills or houses that hides the edge of the ground."""
    bodies, kind = [], rng.random()
    green = np.array(one(rng, GREENS))
    for around in np.arange(0, 2 * np.pi, 0.16):
        reach = away * rng.uniform(0.9, 1.5)
        at = np.array([reach * np.cos(around), reach * np.sin(around), -0.5])
        wide = 0.3 * reach
        if kind < 0.3 and rng.random() < 0.7:
            bodies.append(place(house(rng, wide), at, around - np.pi / 2))
        elif kind < 0.8:
            size = (wide, wide, rng.uniform(5, 13))
            skin = "woods", tuple(green * rng.uniform(0.6, 1.2))
            bodies.append(place(lump(size, skin, power=2.5, rough=0.2, cells=9), at))
            bodies.append(place(tree(rng, 0.3), 0.85 * at))
        else:
            size = (3 * wide, 3 * wide, rng.uniform(8, 30))
            bodies.append(place(lump(size, ("soil", tuple(green)), rough=0.1, cells=8), 1.6 * at))
    return bodies


def backdrop(rng: Rng, near: float) -> list[Body]:
    """The outdoor scenery seen through a room's windows."""
    level = -rng.choice([0.2, 0.4, 3.0, 6.0])
    ground = str(rng.choice(["lawn", "paving", "asphalt"]))
    colour = (0.09, 0.14, 0.03) if ground == "lawn" else (0.2, 0.2, 0.2)
    bodies = [place(box((120, 120, 0.1), (ground, colour), (0, 0, level - 0.1)))]
    for around in np.arange(4) * np.pi / 2 + rng.uniform(-0.4, 0.4):
        away = near + rng.uniform(5, 18)
        at = (away * np.cos(around), away * np.sin(around), level)
        if rng.random() < 0.55:
            bodies.append(place(house(rng, rng.uniform(8, 14)), at, around + np.pi * 1.5))
        else:
            bodies.append(place(tree(rng, 0.35), at))
    return bodies


def street(rng: Rng) -> Setting:
    """Two rows of houses along a road."""
    sky, lamps, weather = daylight(rng)
    road, bodies = rng.uniform(2.6, 4.5), []
    is_paved = rng.random() < 0.2
    surface = ("setts", (0.25, 0.24, 0.23)) if is_paved else ("asphalt", (0.13, 0.13, 0.135))
    bodies.append(place(box((240, 2 * road, 0.1), surface, (0, 0, -0.1))))
    if not is_paved and rng.random() < 0.6:
        for x in np.arange(-40, 40, 6.0):
            bodies.append(place(box((3, 0.12, 0.004), ("paint", (0.6, 0.6, 0.58)), (x, 0, 0))))
    city = rng.random() < 0.4
    for side in (1, -1):
        turn = 0.0 if side > 0 else np.pi
        put = lambda parts, x, y, z=0.0, own=0.0, side=side, turn=turn: bodies.append(
            place(parts, np.array([x, y, z]) * [side, side, 1], turn + own)
        )
        walk = road + rng.uniform(1.4, 3.0)
        lawn = 0.0 if city else rng.uniform(1.5, 7)
        put(box((240, 0.16, 0.13), ("concrete", (0.42,) * 3)), 0, road + 0.08)
        put(box((240, walk - road, 0.11), ("paving", (0.36, 0.35, 0.33))), 0, (road + walk) / 2)
        put(box((240, 60, 0.09), ("lawn", (0.08, 0.13, 0.03))), 0, walk + 30)
        if lawn:
            put(grass(rng, np.array([-14, walk]), np.array([14, walk + lawn]), 9000), 0, 0, 0.08)
        x = -45.0
        while x < 45:
            w = rng.uniform(6, 15)
            put(house(rng, w, None if city else False), x + w / 2, walk + lawn, 0.05)
            x += w + (0 if city else rng.choice([0.0, rng.uniform(1, 8)]))
        for x in np.arange(-30, 30, rng.uniform(4, 9)):
            x = x + rng.uniform(-2, 2)
            kind = rng.random()
            y = walk + rng.uniform(0.5, max(lawn - 0.6, 0.6))
            if lawn and kind < 0.35:
                put(tree(rng, 0.8 if abs(x) < 15 else 0.4), x, y, 0.08)
            elif lawn and kind < 0.55:
                put(bush(rng, *rng.uniform([0.8, 0.6, 0.5], [3, 1.2, 1.6])), x, y, 0.05)
            elif lawn and kind < 0.7:
                put(fence(rng, rng.uniform(2, 6)), x, walk + 0.2, 0.05)
            elif kind < 0.8:
                put(street_lamp(rng), x, road + 0.5, 0.1)
            elif kind < 0.87:
                put(sign(rng), x, road + 0.4, 0.1)
            elif kind < 0.95:
                put(bin_(rng), x, walk - 0.45, 0.1, rng.uniform(0, 6))
            else:
                put(f.stool(rng, 1).parts, x, walk - 0.6, 0.1)
            if rng.random() < 0.4:
                put(car(rng), x, road - 1.05, 0, rng.choice([0, np.pi]) + rng.normal(0, 0.02))
    for x in np.arange(-18, 19, 12) if weather in ("night", "dusk") else ():
        at, colour = np.array([x, road * rng.choice([-1, 1]), 5.5]), (1.0, 0.75, 0.45)
        lamps.append(Lamp("AREA", at, (0, 0, -1), 350.0, colour, (0.3, 0.3)))
    eyes = (-10, -road - 2.5, 0.7), (10, road + 2.5, 2.2)
    return Setting(bodies, lamps, sky, eyes, ((-25, -10, 0.3), (25, 10, 3.0)), 0.8)


def garden(rng: Rng) -> Setting:
    """A garden, a yard or a park: lawn, paths, bushes, flowers, furniture."""
    sky, lamps, _ = daylight(rng, 0.03)
    half = rng.uniform(5, 11)
    lawn = ("lawn", one(rng, ((0.08, 0.13, 0.03), (0.13, 0.15, 0.04))))
    bodies = [place(box((160, 160, 0.1), lawn, (0, 0, -0.1)))]
    spot = rng.uniform(-3, 3, 2)
    bodies.append(place(grass(rng, spot - 3.5, spot + 3.5, 16000, rng.uniform(0.05, 0.15))))
    paving = str(rng.choice(["paving", "gravel", "decking", "setts", "soil"]))
    grey = rng.uniform(0.15, 0.45) * np.array([1, 0.93, 0.84])
    size = (rng.uniform(2, 5), rng.uniform(2, 5), 0.03)
    terrace = np.array([*rng.uniform(-3, 3, 2), 0])
    bodies.append(place(box(size, (paving, grey)), terrace, rng.uniform(0, 1)))
    if rng.random() < 0.8:
        bodies.append(place(house(rng, rng.uniform(9, 15), False), (0, half, 0)))
    for around in range(1, 4):
        turn = around * np.pi / 2
        at = half * np.array([-np.sin(turn), np.cos(turn), 0])
        if rng.random() < 0.5:
            bodies.append(place(fence(rng, 2 * half), at, turn))
        elif rng.random() < 0.6:
            bodies.append(place(bush(rng, 2 * half, 1.0, rng.uniform(1, 2.2), 1.0), at, turn))
    for _ in range(int(rng.integers(4, 15))):
        at = np.array([*rng.uniform(-half, half, 2), 0])
        kind = rng.random()
        if kind < 0.25:
            parts = tree(rng)
        elif kind < 0.6:
            parts = bush(rng, *rng.uniform([0.4, 0.4, 0.3], [1.8, 1.5, 1.7]))
        elif kind < 0.75:
            parts = rock(rng, rng.uniform(0.2, 1.0))
        elif kind < 0.8:
            parts = shed(rng)
        elif kind < 0.9:
            parts = f.plant(rng, 1).parts
        else:
            parts = bin_(rng)
        bodies.append(place(parts, at, rng.uniform(0, 6)))
    table = f.table(rng, rng.uniform(0.9, 1.8))
    turn = rng.uniform(0, 6)
    bodies.append(place(table.parts, terrace, turn))
    laid = t.spread(rng, table.tops[0], t.KITCHEN, 0.3, terrace, turn)
    bodies += [place(*thing) for thing in laid]
    for _ in range(int(rng.integers(1, 5))):
        around = rng.uniform(0, 6.3)
        at = terrace + [1.4 * np.cos(around), 1.4 * np.sin(around), 0.02]
        bodies.append(place(f.chair(rng).parts, at, around + np.pi / 2))
    free, small = t.Top((-4, -4), (4, 4), 0.02), (*t.FLOOR, t.basket, t.pot)
    left = t.spread(rng, free, small, rng.uniform(0, 0.04))
    bodies += [place(*thing) for thing in left] + horizon(rng, half + 25)
    eyes = (1 - half, 1 - half, 0.5), (half - 1, half - 2, 2.0)
    return Setting(bodies, lamps, sky, eyes, ((-4, -4, 0.0), (4, 4, 1.2)), 0.6)


def land(rng: Rng) -> Setting:
    """Hills with rocks and trees, perhaps with snow or sand."""
    sky, lamps, _ = daylight(rng, 0.03)
    # The terrain grid is finer near the centre, where the cameras are
    line = np.sinh(np.linspace(-3.2, 3.2, 130)) / np.sinh(3.2) * 90.0
    x, y = np.meshgrid(line, line)
    waves = [(rng.normal(size=2), rng.uniform(0, 6.3)) for _ in range(18)]
    rough = rng.uniform(0.3, 1.6)

    def wavy(x: np.ndarray, y: np.ndarray) -> np.ndarray:
        total = 0.012 * rough * np.hypot(x, y) ** 1.4
        for i, (way, phase) in enumerate(waves):
            scale = 0.05 * 1.35**i
            total = total + rough * 0.09 / scale * np.sin(scale * (way[0] * x + way[1] * y) + phase)
        return total

    height = lambda x, y: wavy(x, y) - wavy(np.zeros(1), np.zeros(1))
    ground = lambda x, y: float(height(np.array([x]), np.array([y]))[0])
    skin = GROUNDS[int(rng.integers(len(GROUNDS)))]
    bodies = [place(sheet(np.stack([x, y, height(x, y)], -1), skin))]
    for _ in range(int(rng.integers(10, 50))):
        away, around = rng.uniform(1.5, 8) ** 1.7, rng.uniform(0, 6.3)
        x, y = away * np.cos(around), away * np.sin(around)
        kind = rng.random()
        if kind < 0.45:
            parts = rock(rng, rng.uniform(0.1, 0.25) * away**0.7)
        elif kind < 0.75 and away > 4:
            parts = tree(rng, 0.7 if away < 12 else 0.3)
        elif kind < 0.95:
            parts = bush(rng, *rng.uniform([0.4, 0.4, 0.3], [1.6, 1.5, 1.2]), fine=0.6)
        else:
            end, bark = (rng.uniform(1, 4), 0, 0.3), ("bark", (0.2, 0.15, 0.1))
            parts = rod((0, 0, 0.2), end, 0.18, bark, 12)
        bodies.append(place(parts, (x, y, ground(x, y) - 0.05), rng.uniform(0, 6)))
    if skin[0] == "lawn":
        blades = grass(rng, np.array([-4, -4]), np.array([4, 4]), 16000, 0.16)
        foot = blades[0].points.reshape(-1, 4, 3)
        foot[..., 2] += height(foot[:, 0, 0], foot[:, 0, 1])[:, None]
        bodies.append(place(blades))
    top = ground(0, 0) + 0.8
    eyes = (-2, -2, top), (2, 2, top + 1.5)
    return Setting(bodies, lamps, sky, eyes, ((-9, -9, 0), (9, 9, 1.5)), 0.6)
