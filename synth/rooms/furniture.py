"""Furniture and fittings.

Each function that returns a Piece takes a random generator and a width. The Piece stands on z = 0,
with its back at y = 0 and its front facing +y.
"""

from itertools import product

import numpy as np

from synth.rooms.shapes import Part, Rng, Skin, box, hanging, lump, moved, rod, sheet, turned
from synth.rooms.surfaces import (
    BLACK,
    DARK,
    MIRROR,
    WHITE,
    cloth,
    glaze,
    hue,
    metal,
    pick,
    seat,
    wood,
)
from synth.rooms.things import Piece, Top, extent, pot


def legs(w: float, d: float, h: float, thick: float, skin: Skin) -> list[Part]:
    """Four legs of height `h` under a top of width `w` and depth `d`, with the back at y = 0."""
    parts = []
    for x, y in product((thick - w / 2, w / 2 - thick), (thick, d - thick)):
        parts += box((thick, thick, h), skin, (x, y, 0))
    return parts


def sofa(rng: Rng, w: float) -> Piece:
    skin, arm, low = seat(rng), rng.uniform(0.1, 0.22), rng.uniform(0.36, 0.44)
    high, d = rng.uniform(0.7, 0.95), rng.uniform(0.8, 0.95)
    count = max(1, round((w - 2 * arm) / 0.75))
    each = (w - 2 * arm) / count
    parts = box((w - 0.02, d - 0.03, low - 0.2), skin, (0, d / 2, 0.08), edge=0.03)
    parts += box((w, 0.2, high - 0.08), skin, (0, 0.1, 0.08), edge=0.06)
    parts += legs(w - 0.1, d - 0.1, 0.09, 0.04, metal(rng))
    cushion, back = (each - 0.01, d - 0.24, 0.18), (each - 0.02, 0.2, high - low + 0.05)
    for i in range(count):
        x = (i - (count - 1) / 2) * each
        parts += lump(cushion, skin, (x, d / 2 + 0.08, low - 0.15), 0, 7, 0, 8)
        parts += lump(back, skin, (x, 0.27, low - 0.02), 0, 5, 0, 8)
    for x in ((arm - w) / 2, (w - arm) / 2):
        parts += box((arm, d, low + 0.1), skin, (x, d / 2, 0.08), edge=0.45 * arm)
    for _ in range(int(rng.integers(0, 4))):
        at = (rng.uniform(-0.4, 0.4) * (w - 2 * arm), 0.42, low)
        parts += lump((0.42, 0.14, 0.4), cloth(rng), at, rng.normal(0, 0.3), 3.5, 0, 8)
    if rng.random() < 0.25:  # a blanket over it
        x = np.linspace(-0.3, 0.3, 8) + rng.uniform(-0.2, 0.2) * w
        x, t = np.meshgrid(x, np.linspace(0, 1, 14))
        over = (t - 0.4).clip(0)
        y, z = 0.2 + 0.55 * over, high + 0.03 - 0.6 * over + 0.01 * np.sin(25 * x)
        parts += sheet(np.stack([x, y + 0.12, z], -1), cloth(rng))
    return Piece(parts, [Top((-w / 2 + arm, 0.45), (w / 2 - arm, d), low + 0.03, 0.5)])


def shelf(rng: Rng, w: float) -> Piece:
    """Open shelves, with rows of books or free space for other objects."""
    skin, h, d = wood(rng), rng.uniform(0.8, 2.3), rng.uniform(0.24, 0.4)
    count = max(2, round(h / rng.uniform(0.28, 0.45)))
    step = (h - 0.06) / count
    parts = box((w, 0.01, h), skin, (0, 0.006, 0)) if rng.random() < 0.7 else []
    for x in (0.011 - w / 2, w / 2 - 0.011):
        parts += box((0.022, d, h), skin, (x, d / 2, 0), edge=0.002)
    tops = []
    for i in range(count + 1):
        z = 0.04 + i * step
        parts += box((w - 0.04, d - 0.01, 0.022), skin, (0, d / 2, z), edge=0.002)
        room = step - 0.03 if i < count else 0.6
        free, end = 0.03 - w / 2, 0.0
        if i < count and rng.random() < 0.55:
            end = rng.uniform(0.3, 1) * (w - 0.06)
            parts += row_of_books(rng, free, free + end, d, z + 0.022, room)
            free = 0.05 - w / 2 + end
        if end < w - 0.3:
            tops.append(Top((free, 0.04), (w / 2 - 0.03, d - 0.02), z + 0.022, room))
    return Piece(parts, tops)


def row_of_books(rng: Rng, x: float, end: float, d: float, z: float, room: float) -> list[Part]:
    parts = []
    common = hue(rng) if rng.random() < 0.15 else None  # a set of one colour
    while x < end - 0.05:
        thick, h = rng.uniform(0.012, 0.05), min(room, 0.32) * rng.uniform(0.62, 0.95)
        deep = rng.uniform(0.6, 0.85) * d
        plain = "paint", common or hue(rng)
        skin = pick(rng, "pack") if rng.random() < 0.3 else plain
        parts += box((thick, deep, h), skin, (x + thick / 2, deep / 2 + 0.03, z))
        x += thick + 0.0015
        if rng.random() < 0.03:
            x += rng.uniform(0.03, 0.2)
    return parts


def cabinet(rng: Rng, w: float, h: float | None = None, d: float = 0.0) -> Piece:
    """A cabinet with doors or drawers: a chest of drawers, a sideboard or a wardrobe."""
    skin = wood(rng)
    h = h or float(rng.choice([0.45, 0.6, 0.75, 0.9, 1.2]))
    d = d or rng.uniform(0.38, 0.55)
    front = skin if rng.random() < 0.7 else wood(rng)
    foot = rng.uniform(0.04, 0.14)
    parts = box((w, d, h - foot), skin, (0, d / 2, foot), edge=0.004)
    parts += legs(w - 0.04, d - 0.04, foot, 0.04, skin)
    columns = max(1, round(w / rng.uniform(0.4, 0.7)))
    rows = int(rng.integers(2, 5)) if rng.random() < 0.5 and h < 1.3 else 1
    handle = metal(rng)
    long = rng.random() < 0.5
    wide, tall = w / columns, (h - foot - 0.03) / rows
    for i in range(columns):
        for j in range(rows):
            x, z = (i - (columns - 1) / 2) * wide, foot + 0.015 + j * tall
            parts += box((wide - 0.01, 0.02, tall - 0.008), front, (x, d + 0.01, z), edge=0.003)
            if rows > 1 or long:
                at = (x, d + 0.035, z + 0.8 * tall)
                parts += box((0.14, 0.02, 0.012), handle, at, edge=0.004)
            else:
                at = (x + 0.4 * wide * (-1) ** i, d + 0.03, z + 0.6 * tall)
                parts += lump([0.025] * 3, handle, at, cells=4)
    return Piece(parts, [Top((-w / 2, 0.02), (w / 2, d), h, 0.7)])


def wardrobe(rng: Rng, w: float) -> Piece:
    return cabinet(rng, w, rng.uniform(1.8, 2.2), rng.uniform(0.5, 0.62))


def table(rng: Rng, w: float, d: float = 0.0, h: float = 0.0) -> Piece:
    d, h = d or rng.uniform(0.6, 0.95), h or rng.uniform(0.71, 0.77)
    skin, thick = wood(rng), rng.uniform(0.02, 0.045)
    low = h - thick
    if rng.random() < 0.2:  # round, on one foot
        d = w = min(w, 1.2)
        parts = turned([(0, low), (w / 2, low), (w / 2, h), (0, h)], skin, (0, d / 2, 0), 36)
        foot = [(0.28, 0), (0.25, 0.03), (0.04, 0.06), (0.035, low)]
        parts += turned(foot, metal(rng), (0, d / 2, 0))
        return Piece(parts, [Top((-0.35 * w, 0.15 * d), (0.35 * w, 0.85 * d), h)])
    parts = box((w, d, thick), skin, (0, d / 2, low), edge=0.006)
    leg = rng.uniform(0.035, 0.07)
    parts += legs(w - 0.06, d - 0.06, low, leg, skin if rng.random() < 0.6 else metal(rng))
    parts += box((w - 0.14, d - 0.14, 0.07), skin, (0, d / 2, low - 0.07))
    return Piece(parts, [Top((-w / 2, 0), (w / 2, d), h)])


def low_table(rng: Rng, w: float) -> Piece:
    return table(rng, w, rng.uniform(0.45, 0.7), rng.uniform(0.35, 0.48))


def desk(rng: Rng, w: float) -> Piece:
    made = table(rng, max(w, 1.0), 0.7, 0.74)
    if w > 1.1:
        drawers = cabinet(rng, 0.4, 0.6, 0.55)
        made.parts += moved(drawers.parts, (w / 2 - 0.3, 0.05, 0))
    return made


def chair(rng: Rng, _w: float = 0.45) -> Piece:
    """A chair with its backrest at y = 0."""
    skin, cover = wood(rng), seat(rng)
    w, h = rng.uniform(0.4, 0.5), rng.uniform(0.8, 1.0)
    if rng.random() < 0.25:  # an office chair
        parts = lump((0.5, 0.5, 0.1), cover, (0, 0.28, 0.42), 0, 5, 0, 8)
        parts += lump((0.46, 0.1, 0.55), cover, (0, 0.04, 0.55), 0, 5, 0, 8)
        parts += rod((0, 0.28, 0.08), (0, 0.28, 0.45), 0.03, metal(rng))
        for angle in np.arange(5) * 2 * np.pi / 5:
            tip = (0.3 * np.cos(angle), 0.28 + 0.3 * np.sin(angle), 0.06)
            parts += rod((0, 0.28, 0.1), tip, 0.018, DARK)
            parts += lump((0.05, 0.05, 0.06), DARK, (*tip[:2], 0), cells=4)
        return Piece(parts, [Top((-0.2, 0.1), (0.2, 0.48), 0.52, 0.5)])
    parts = box((w, w, 0.03), skin, (0, w / 2, 0.43), edge=0.008)
    if rng.random() < 0.5:
        parts += lump((w - 0.02, w - 0.02, 0.05), cover, (0, w / 2, 0.45), 0, 6, 0, 6)
    thick = rng.uniform(0.022, 0.04)
    parts += legs(w, w, 0.43, thick, skin)
    for x in (thick - w / 2, w / 2 - thick):
        parts += box((thick, thick, h - 0.43), skin, (x, thick, 0.43))
    for i in range(int(rng.integers(1, 4))):
        parts += box((w - thick, 0.015, 0.07), skin, (0, thick, h - 0.08 - 0.12 * i), edge=0.006)
    return Piece(parts, [Top((-w / 2, 0.1), (w / 2, w), 0.48, 0.4)])


def armchair(rng: Rng, _w: float) -> Piece:
    return sofa(rng, rng.uniform(0.8, 0.95))


def stool(rng: Rng, _w: float) -> Piece:
    h, r, skin = rng.uniform(0.4, 0.75), rng.uniform(0.15, 0.2), wood(rng)
    parts = turned([(0, h - 0.04), (r, h - 0.04), (r, h), (0, h)], skin, (0, r, 0), 24)
    for angle in np.arange(4) * np.pi / 2 + 0.8:
        way = np.array([np.cos(angle), np.sin(angle)])
        parts += rod((*(r * way + [0, r]), 0), (*(0.7 * r * way + [0, r]), h - 0.03), 0.014, skin)
    return Piece(parts, [Top((-0.7 * r, 0.3 * r), (0.7 * r, 1.7 * r), h)])


def bed(rng: Rng, w: float) -> Piece:
    frame, white = wood(rng), ("fabric", WHITE)
    high = rng.uniform(0.25, 0.4)
    parts = box((w, 2.05, high), frame, (0, 1.04, 0.04), edge=0.01)
    end = (w + 0.04, 0.05, rng.uniform(0.7, 1.2))
    parts += box(end, seat(rng) if rng.random() < 0.5 else frame, edge=0.02)
    parts += lump((w - 0.02, 1.97, 0.24), white, (0, 1.04, high), 0, 9, 0, 8)
    if rng.random() < 0.75:  # a made bed
        parts += lump((w + 0.05, 1.5, 0.24), cloth(rng), (0, 1.34, high + 0.06), 0, 8, 0.01, 12)
    else:
        parts += lump((w, 1.2, 0.3), cloth(rng), (0.1, 1.4, high + 0.12), 0.15, 3, 0.15, 20)
    for x in (-0.36, 0.36) if w > 1.3 else (0.0,):
        cover, size = white if rng.random() < 0.5 else cloth(rng), (0.65, 0.42, 0.16)
        parts += lump(size, cover, (x, 0.36, high + 0.2), rng.normal(0, 0.15), 3.2, 0, 10)
    return Piece(parts, [Top((-w / 2 + 0.1, 0.9), (w / 2 - 0.1, 1.9), high + 0.31, 0.5)])


def plant(rng: Rng, _w: float) -> Piece:
    parts, scale = pot(rng), rng.uniform(1.2, 2.5)
    for part in parts:
        part.points = part.points * scale
    return Piece(moved(parts, (0, -extent(parts)[0][1], 0)))


def floor_lamp(rng: Rng, _w: float) -> Piece:
    h, skin = rng.uniform(1.3, 1.8), metal(rng)
    parts = turned([(0, 0), (0.14, 0), (0.14, 0.02), (0.012, 0.03), (0.012, h)], skin, (0, 0.2, 0))
    colour = (1.6, 1.05, 0.6) if rng.random() < 0.5 else (0.02, 0.02, 0.016)
    parts += turned([(0.2, h - 0.15), (0.14, h + 0.15)], ("shade", colour), (0, 0.2, 0))
    return Piece(parts)


def kitchen(rng: Rng, w: float) -> Piece:
    """A row of cupboards with a worktop, a sink, a stove, cupboards above."""
    front = wood(rng) if rng.random() < 0.5 else ("gloss", hue(rng))
    count = max(1, round(w / 0.6))
    each, handle, black = w / count, metal(rng), ("gloss", BLACK)
    parts = box((w, 0.56, 0.78), front, (0, 0.28, 0.1)) + box((w, 0.5, 0.1), DARK, (0, 0.25, 0))
    stone = str(rng.choice(["stone", "wood", "concrete"])), rng.uniform(0.1, 0.6) * np.ones(3)
    parts += box((w, 0.62, 0.035), stone, (0, 0.31, 0.88), edge=0.004)
    stove = int(rng.integers(count))
    hung = rng.random() < 0.7
    for i in range(count):
        x = (i - (count - 1) / 2) * each
        if i == stove:
            parts += box((each - 0.01, 0.02, 0.6), black, (x, 0.57, 0.2))
            parts += box((0.8 * each, 0.02, 0.015), handle, (x, 0.6, 0.74), edge=0.004)
            parts += box((each - 0.06, 0.5, 0.004), black, (x, 0.31, 0.915))
            for j in range(4):
                knob = (x + (j - 1.5) * 0.1, 0.59, 0.83)
                parts += lump((0.03, 0.02, 0.03), handle, knob, cells=3)
        else:
            parts += box((each - 0.006, 0.02, 0.76), front, (x, 0.57, 0.11), edge=0.002)
            parts += box((0.15, 0.02, 0.012), handle, (x, 0.595, 0.8), edge=0.004)
        if hung and i != stove:
            parts += box((each, 0.32, 0.7), front, (x, 0.16, 1.45))
            parts += box((each - 0.006, 0.02, 0.69), front, (x, 0.33, 1.455), edge=0.002)
            parts += box((0.012, 0.02, 0.12), handle, (x + 0.4 * each, 0.35, 1.5), edge=0.004)
    if count > 2:
        x, sink = ((stove + 2) % count - (count - 1) / 2) * each, ("chrome", (0.5, 0.5, 0.5))
        parts += box((0.45, 0.38, 0.006), sink, (x, 0.33, 0.914), edge=0.002)
        parts += rod((x, 0.1, 0.91), (x, 0.1, 1.15), 0.012, handle)
        parts += rod((x, 0.1, 1.15), (x, 0.28, 1.12), 0.01, handle)
    room = 0.5 if hung else 1.0
    left = Top((-w / 2, 0.05), ((stove - count / 2) * each, 0.6), 0.915, room)
    right = Top(((stove + 1 - count / 2) * each, 0.05), (w / 2, 0.6), 0.915, room)
    return Piece(parts, [left, right])


def fridge(rng: Rng, _w: float) -> Piece:
    h = rng.uniform(1.4, 2.0)
    skin = ("gloss", WHITE) if rng.random() < 0.6 else ("metal", (0.5, 0.5, 0.5))
    parts = box((0.6, 0.6, h), skin, (0, 0.3, 0.02), edge=0.01)
    split = rng.uniform(0.35, 0.7) * h
    for z, tall in ((0.05, split - 0.06), (split, h - split)):
        parts += box((0.595, 0.05, tall), skin, (0, 0.63, z), edge=0.012)
        parts += box((0.02, 0.03, 0.3), metal(rng), (0.25, 0.67, z + 0.1), edge=0.006)
    for _ in range(int(rng.integers(0, 6))):  # notes held by magnets
        at = (rng.uniform(-0.25, 0.2), 0.657, rng.uniform(split + 0.05, h - 0.25))
        parts += box((0.08, 0.002, 0.11), pick(rng, "page"), at)
    return Piece(parts, [Top((-0.28, 0.05), (0.28, 0.55), h + 0.02, 0.4)])


def washer(rng: Rng, _w: float) -> Piece:
    parts = box((0.6, 0.58, 0.85), ("gloss", WHITE), (0, 0.3, 0), edge=0.01)
    for ring, y, skin in ((0.19, 0.6, ("metal", (0.6,) * 3)), (0.15, 0.612, ("pane", BLACK))):
        angle = np.linspace(0, 2 * np.pi, 25)[:-1]
        circle = np.stack([ring * np.cos(angle), 0 * angle + y, 0.42 + ring * np.sin(angle)], -1)
        middle = circle * [0, 1, 0] + [0, 0, 0.42]
        back = circle * [1, 0, 1] + [0, 0.58, 0]
        parts += sheet(np.stack([back, circle, middle]), skin, closed=True)
    parts += box((0.56, 0.004, 0.09), ("plastic", (0.5, 0.5, 0.52)), (0, 0.591, 0.74))
    return Piece(parts, [Top((-0.28, 0.03), (0.28, 0.55), 0.85, 0.5)])


def basin(rng: Rng, _w: float) -> Piece:
    """A washbasin with a mirror above."""
    white, shine = ("gloss", WHITE), metal(rng)
    bowl = [(0.04, 0.68), (0.22, 0.78), (0.26, 0.86), (0.245, 0.86), (0.18, 0.78), (0, 0.75)]
    parts = turned(bowl, white, (0, 0.27, 0), 28)
    if rng.random() < 0.5:
        parts += cabinet(rng, 0.6, 0.7, 0.44).parts
    else:
        parts += turned([(0.1, 0), (0.07, 0.3), (0.08, 0.7)], white, (0, 0.2, 0))
    parts += rod((0, 0.05, 0.84), (0, 0.05, 1.0), 0.014, shine)
    parts += rod((0, 0.05, 1.0), (0, 0.2, 0.97), 0.011, shine)
    w, h = rng.uniform(0.45, 0.9), rng.uniform(0.5, 0.9)
    parts += box((w + 0.04, 0.015, h + 0.04), wood(rng), (0, 0.01, 1.13))
    return Piece(parts + box((w, 0.004, h), MIRROR, (0, 0.021, 1.15)))


def toilet(rng: Rng, _w: float) -> Piece:
    white = "gloss", WHITE
    parts = lump((0.36, 0.5, 0.42), white, (0, 0.42, 0), 0, 3, 0, 9)
    parts += lump((0.38, 0.46, 0.05), ("plastic", WHITE), (0, 0.42, 0.39), 0, 4, 0, 8)
    return Piece(parts + box((0.38, 0.18, 0.38), white, (0, 0.1, 0.4), edge=0.03))


def bath(rng: Rng, w: float) -> Piece:
    w, white = max(w, 1.5), ("gloss", WHITE)
    parts = box((w, 0.02, 0.55), white, (0, 0.751, 0), edge=0.005)
    parts += box((w - 0.02, 0.72, 0.12), white, (0, 0.37, 0))
    for x in (0.05 - w / 2, w / 2 - 0.05):
        parts += box((0.1, 0.74, 0.43), white, (x, 0.37, 0.12), edge=0.02)
    for y in (0.04, 0.7):
        parts += box((w - 0.02, 0.08, 0.42), white, (0, y, 0.12), edge=0.02)
    if rng.random() < 0.5:  # water
        parts += box((w - 0.2, 0.6, 0.01), ("pane", (0.3, 0.45, 0.45)), (0, 0.37, 0.4))
    if rng.random() < 0.5:
        x = np.linspace(-w / 2, w / 2 * rng.uniform(-0.3, 1), 70)
        parts += hanging(x, 0.76 + 0.03 * np.sin(35 * x), (0.25, 2.0), cloth(rng))
    return Piece(parts)


def radiator(rng: Rng, w: float) -> Piece:
    white = "paint", WHITE
    parts = box((w, 0.03, 0.5), white, (0, 0.06, 0.12), edge=0.01)
    for x in np.arange(0.03 - w / 2, w / 2, 0.06):
        parts += box((0.035, 0.05, 0.48), white, (x, 0.08, 0.13), edge=0.01)
    return Piece(parts, [Top((-w / 2, 0.02), (w / 2, 0.12), 0.62, 0.4)])


def fireplace(rng: Rng, _w: float) -> Piece:
    finish = str(rng.choice(["brick", "stone", "stonewall", "plaster"]))
    skin, bark = (finish, rng.uniform(0.3, 0.7, 3) * [1, 0.85, 0.75]), ("bark", (0.2, 0.13, 0.08))
    parts = box((0.35, 0.4, 1.0), skin, (-0.5, 0.2, 0)) + box((0.35, 0.4, 1.0), skin, (0.5, 0.2, 0))
    parts += box((0.66, 0.4, 0.3), skin, (0, 0.2, 0.7))
    parts += box((0.66, 0.05, 0.7), ("rust", BLACK), (0, 0.03, 0))
    parts += box((1.5, 0.48, 0.06), wood(rng), (0, 0.24, 1.0), edge=0.005)
    for _ in range(4):
        left, right = rng.uniform(-0.2, 0.2, 2)
        parts += rod((left - 0.2, 0.15, 0.05), (right + 0.2, 0.3, 0.15), 0.04, bark)
    if rng.random() < 0.5:
        fire = ("lamp", (4.0, 1.3, 0.25))
        parts += lump((0.3, 0.12, 0.3), fire, (0, 0.2, 0.12), rough=0.3, cells=9)
    return Piece(parts, [Top((-0.7, 0.05), (0.7, 0.42), 1.06, 0.5)])


def piano(rng: Rng, _w: float) -> Piece:
    skin = "gloss", BLACK if rng.random() < 0.6 else (0.2, 0.08, 0.04)
    parts = box((1.45, 0.35, 1.2), skin, (0, 0.175, 0), edge=0.01)
    parts += box((1.45, 0.6, 0.1), skin, (0, 0.3, 0.6), edge=0.01)
    parts += box((1.3, 0.14, 0.02), ("plastic", WHITE), (0, 0.52, 0.7))
    for i in range(52):
        if i % 7 not in (2, 6):
            parts += box((0.012, 0.09, 0.012), DARK, (-0.625 + 0.025 * i, 0.49, 0.72))
    for side in (-1, 1):
        parts += box((0.07, 0.07, 0.6), skin, (side * 0.66, 0.55, 0))
    return Piece(parts, [Top((-0.7, 0.03), (0.7, 0.33), 1.2, 0.6)])


def television(rng: Rng, w: float) -> Piece:
    """A television on a low cabinet."""
    parts = cabinet(rng, max(w, 1.1), 0.45, 0.42).parts
    wide = rng.uniform(0.8, 1.3)
    tall = 0.57 * wide
    parts += box((0.4, 0.2, 0.02), DARK, (0, 0.2, 0.45))
    parts += box((0.08, 0.04, 0.1), DARK, (0, 0.18, 0.46))
    parts += box((wide, 0.05, tall), DARK, (0, 0.18, 0.54), edge=0.008)
    lit = pick(rng, "print") if rng.random() < 0.4 else ("pane", BLACK)
    return Piece(parts + box((wide - 0.03, 0.003, tall - 0.03), lit, (0, 0.207, 0.555)))


def rack(rng: Rng, w: float) -> Piece:
    """Empty shelving for a shop or store room."""
    h, d, skin = rng.uniform(1.5, 2.3), rng.uniform(0.35, 0.6), metal(rng)
    count = int(rng.integers(4, 7))
    board = skin if rng.random() < 0.6 else wood(rng)
    parts, tops = legs(w, d, h, 0.035, skin), []
    if rng.random() < 0.7:
        parts += box((w, 0.01, h), ("paint", hue(rng)), (0, 0.005, 0))
    room = (h - 0.1) / (count - 1) - 0.05
    for i in range(count):
        z = 0.08 + i * (h - 0.1) / (count - 1)
        parts += box((w, d, 0.03), board, (0, d / 2, z), edge=0.003)
        if rng.random() < 0.7:
            parts += box((w, 0.004, 0.035), glaze(rng), (0, d + 0.004, z - 0.003))  # prices
        tops.append(Top((0.02 - w / 2, 0.05), (w / 2 - 0.02, d), z + 0.03, room))
    return Piece(parts, tops)


def goods(rng: Rng, w: float) -> Piece:
    """A shop's shelves with rows of the same packages."""
    made = rack(rng, w)
    for top in made.tops:
        x, end, d = top.low[0], top.high[0], top.high[1]
        while x < end - 0.12:
            size = rng.uniform([0.05, 0.04, 0.08], [0.18, 0.1, 0.34])
            size[2] = h = min(size[2], 0.95 * top.room)
            skin, colour = pick(rng, "pack"), hue(rng)
            is_box, r = rng.random() < 0.7, 0.45 * size[0]
            bottle = [(0, 0), (r, 0), (r, 0.7 * h), (0.3 * r, 0.85 * h), (0.3 * r, h), (0, h)]
            for _ in range(int(rng.integers(2, 7))):
                if x + size[0] > end:
                    break
                if rng.random() < 0.93:
                    at = (x + size[0] / 2, d - size[1] / 2 - rng.uniform(0, 0.03), top.z)
                    if is_box:
                        made.parts += box(size, skin, at, rng.normal(0, 0.04))
                    else:
                        made.parts += turned(bottle, ("gloss", colour), at, 12)
                x += size[0] + 0.004
            x += rng.uniform(0, 0.04)
    made.tops = made.tops[-1:]
    return made


def door(rng: Rng, _w: float) -> Piece:
    skin = ("paint", WHITE) if rng.random() < 0.5 else wood(rng)
    parts = box((1.02, 0.04, 2.1), skin, (0, 0.02, 0), edge=0.004)
    parts += box((0.86, 0.02, 2.02), skin, (0, 0.045, 0), edge=0.002)
    for z, tall in ((0.15, 0.75), (1.1, 0.8)):
        parts += box((0.6, 0.012, tall), skin, (0, 0.06, z), edge=0.005)
    shine = metal(rng)
    parts += rod((-0.35, 0.05, 1.02), (-0.35, 0.11, 1.02), 0.01, shine)
    return Piece(parts + rod((-0.35, 0.11, 1.02), (-0.23, 0.11, 1.02), 0.009, shine))


def bench(rng: Rng, w: float) -> Piece:
    """A work bench with a vice and boards above."""
    made = table(rng, w, 0.65, 0.88)
    made.parts += box((w, 0.02, 0.8), ("card", (0.35, 0.22, 0.12)), (0, 0.01, 1.05))
    for _ in range(int(rng.integers(4, 14))):
        x, z = rng.uniform(0.1 - w / 2, w / 2 - 0.1), rng.uniform(1.25, 1.75)
        low = z - rng.uniform(0.08, 0.16)
        made.parts += rod((x, 0.04, z), (x, 0.04, low), 0.012, glaze(rng), 6)
        made.parts += rod((x, 0.04, z - 0.1), (x, 0.04, z - 0.25), 0.006, metal(rng), 6)
    return made


def ladder(rng: Rng, _w: float) -> Piece:
    h, skin = rng.uniform(1.4, 2.2), metal(rng)
    parts = []
    for side in (-0.2, 0.2):
        parts += rod((side, 0.45, 0), (0.85 * side, 0.05, h), 0.018, skin)
    for t in np.arange(0.12, 0.98, 0.13):
        parts += box((0.4, 0.06, 0.02), skin, (0, 0.45 - 0.4 * t, t * h))
    return Piece(parts)
