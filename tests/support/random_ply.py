"""Writes random PLY files in many layouts, and says what they hold, without the product's code."""

import struct
from pathlib import Path
from random import Random
from typing import NamedTuple

import numpy as np
from PIL import Image

LAYOUTS = {
    "form": ("ascii", "binary_little_endian", "binary_big_endian"),
    "polygons": ("triangles", "quads", "mixed"),
    "normals": (False, True),
    "colours": (None, "vertex", "face"),
    "colour_type": ("uchar", "fractions", "floats to 255"),
    "uv": (None, "vertex", "face"),
    "textures": (0, 1, 2),
}
TYPES = {"b": "char int8", "B": "uchar uint8", "h": "short int16", "H": "ushort uint16"}
TYPES |= {"i": "int int32", "I": "uint uint32", "f": "float float32", "d": "double float64"}
IMAGES = {
    "wall.png": np.arange(36, dtype=np.uint8).reshape(3, 4, 3) * 7,
    "old roof.png": 250 - np.arange(30, dtype=np.uint8).reshape(5, 2, 3) * 8,
}


class Sample(NamedTuple):
    """A file's content, and what each of its triangles must have."""

    content: bytes
    corners: np.ndarray  # (F, 3, 3)
    normals: np.ndarray  # (F, 3, 3)
    colours: np.ndarray  # (F, 3, 3)
    uv: np.ndarray  # (F, 3, 2)
    textures: list[np.ndarray]  # F of (h, w, 3)


def write_images(folder: Path) -> None:
    for name, pixels in IMAGES.items():
        Image.fromarray(pixels).save(folder / name)


def random_ply(seed: int, **fixed) -> Sample:
    """A tilted, flat sheet of 2 x 2 uneven cells. fixed: choices of LAYOUTS; others are random."""
    rng = Random(seed)
    layout = {key: rng.choice(values) for key, values in LAYOUTS.items()} | fixed
    draw = lambda low, high, *shape: np.reshape(
        [rng.randint(low, high) for _ in range(np.prod(shape))], shape
    )
    axes = np.array([[3, 1, rng.randint(-3, 3)], [-1, 2, rng.randint(-3, 3)]])
    order = rng.sample(range(9), 9)
    flat = np.array([divmod(it, 3) for it in order]) * 10 + draw(-1, 1, 9, 2)
    points = flat @ axes + draw(-50, 50, 3)
    polygons = []
    for cell in (0, 1, 3, 4):
        a, b, c, d = (order.index(cell + step) for step in (0, 3, 4, 1))
        is_quad = {"triangles": False, "quads": True, "mixed": cell % 2}[layout["polygons"]]
        polygons += [[a, b, c, d]] if is_quad else [[a, b, c], [c, d, a]]
    rng.shuffle(polygons)

    vertex, face = {}, {}  # {property: (struct codes, a value for each row)}

    def add(element, names, code, table):
        element |= {name: (code, it) for name, it in zip(names.split(), table.T, strict=True)}

    code = rng.choice("fdhi")
    points = points / {"f": 8, "d": 7}[code] if code in "fd" else points
    add(vertex, "x y z", code, points)
    add(vertex, "quality", rng.choice("bHd"), draw(0, 99, 9, 1))
    add(face, "flags", rng.choice("Bi"), draw(0, 99, len(polygons), 1))
    name = rng.choice(["vertex_indices", "vertex_index"])
    face[name] = rng.choice("BHi") + rng.choice("BhiI"), polygons
    normals = np.tile(np.cross(*axes), (9, 1))
    if layout["normals"]:
        normals = normals + draw(-20, 20, 9, 3) / 8
        add(vertex, "nx ny nz", rng.choice("fd"), normals)
    if layout["colours"]:
        element, count = (vertex, 9) if layout["colours"] == "vertex" else (face, len(polygons))
        levels = draw(0, 255, count, 3)
        code = "B" if layout["colour_type"] == "uchar" else rng.choice("fd")
        names = rng.choice(["red green blue", "diffuse_red diffuse_green diffuse_blue"])
        add(element, names, code, levels / 255 if layout["colour_type"] == "fractions" else levels)
    if layout["uv"] == "vertex":
        uv = draw(1, 63, 9, 2) / 64
        add(vertex, rng.choice(["s t", "u v", "texture_u texture_v"]), rng.choice("fd"), uv)
        wedges = [uv[polygon] for polygon in polygons]
    elif layout["uv"] == "face":
        wedges = [draw(1, 63, len(polygon), 2) / 64 for polygon in polygons]
        face["texcoord"] = "B" + rng.choice("fd"), [it.ravel() for it in wedges]
    images = rng.sample(list(IMAGES), layout["textures"])
    numbers = [place % max(len(images), 1) for place in range(len(polygons))]
    if len(images) > 1:
        face["texnumber"] = rng.choice("Bi"), numbers

    triangles = []
    for place, polygon in enumerate(polygons):
        for fan in ([0, 1, 2], [0, 2, 3])[: len(polygon) - 2]:
            index = np.array(polygon)[fan]
            look = np.full((3, 3), 0.7), np.zeros((3, 2)), np.ones((1, 1, 3))
            if images and layout["uv"]:  # a texture replaces the colours
                look = np.ones((3, 3)), wedges[place][fan], IMAGES[images[numbers[place]]] / 255
            elif layout["colours"]:
                rows = index if layout["colours"] == "vertex" else [place] * 3
                look = levels[rows] / 255, *look[1:]
            unit = normals[index] / np.linalg.norm(normals[index], axis=1, keepdims=True)
            triangles.append((points[index], unit, *look))
    *arrays, textures = zip(*triangles, strict=True)
    content = _encode(rng, layout["form"], images, {"vertex": vertex, "face": face})
    return Sample(content, *map(np.array, arrays), list(textures))


def _encode(rng: Random, form: str, images: list[str], elements: dict[str, dict]) -> bytes:
    """The file, with each element's properties in a random order."""
    header = ["ply", f"format {form} 1.0", "comment made by a test"]
    header += [f"comment TextureFile {name}" for name in images]
    body = b""
    for element, properties in elements.items():
        names = rng.sample(list(properties), len(properties))
        count = len(properties[names[0]][1])
        header.append(f"element {element} {count}")
        for name in names:
            types = [rng.choice(TYPES[code].split()) for code in properties[name][0]]
            header.append(" ".join(["property", *["list"] * (len(types) - 1), *types, name]))
        for row in range(count):
            codes, values = "", []
            for code, column in map(properties.get, names):
                cell = np.ravel(column[row]).tolist()
                codes += code[:-1] + code[-1] * len(cell)
                values += [len(cell), *cell] if code[1:] else cell
            if form == "ascii":
                body += " ".join(map(str, values)).encode() + b"\n"
            else:
                body += struct.pack((">" if "big" in form else "<") + codes, *values)
    return "\n".join([*header, "end_header\n"]).encode() + body
