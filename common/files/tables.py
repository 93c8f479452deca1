"""Text files with numbers and names, as people, spreadsheets and other programs write them.

A file has one separator, one decimal sign and one header, and quotes as in CSV. Empty cells stay;
empty lines, comments after a # and a title do not count.
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from . import storage
from .disk import tell_once

THOUSANDS = re.compile(r"[-+]?[1-9]\d?\d?(,\d{3})+(\.\d*)?")  # 1,320.5
NUMBER = re.compile(r"[-+]?(\d+[.,]?\d*|[.,]\d+)(e[-+]?\d+)?|[-+]?(nan|inf)", re.IGNORECASE)
COMMENT = re.compile(r"(^|\s)#(?!N/A|[A-Z/0]+[!?]).*")  # not the errors of spreadsheets
UNIT = re.compile(r"\W*(px|pixels?|[cmk]?m|[mun]?s|deg|rad|frames?)?\W*", re.IGNORECASE)
TITLES = {"name", "names", "pair", "pairs", "file", "path", "image", "scene"}  # in a list of names

Rows = dict[int, list[str]]  # cells by the number of the line


def read_table(path: str | Path, columns: int, names: Sequence[str] = ()) -> np.ndarray:
    """The columns whose titles match these patterns, else the first with numbers, (N, columns)."""
    titles, rows = read_cells(path)
    named = [[i for i, title in enumerate(titles) if re.fullmatch(name, title)] for name in names]
    places = [found[0] for found in named if found]
    if not names or len(places) < len(names):
        numeric = np.mean([list(map(is_number, cells)) for cells in rows.values()], 0) >= 0.5
        if titles:
            numeric &= np.array(titles) != ""  # these are pandas' numbers of the rows
        places = np.flatnonzero(numeric)[:columns]
        if any(found and place not in found for place, found in zip(places, named, strict=False)):
            known = f"its columns are {', '.join(titles)}"
            raise ValueError(f"{path}: {known}: call those to read {', '.join(names)}")
    numbers = []
    for line, cells in rows.items():
        row = [cells[place] for place in places]
        if len(row) < columns or not all(map(is_number, row)):
            raise ValueError(f"{path}, line {line}: {row} is not {columns} numbers")
        numbers.append([float(cell) for cell in row])
    return np.array(numbers)


def read_cells(path: str | Path) -> tuple[list[str], Rows]:
    """The titles of a table's columns, in small letters without units, or none; and its rows."""
    text = storage.read_text(path)
    rows = split(text, ";\t ,")
    numeric = [cells for cells in rows.values() if any(map(is_number, cells))]
    if not numeric:
        raise ValueError(f"{path}: no line with numbers")
    while not any(cells[-1] for cells in numeric):  # lines may end with a separator
        for cells in rows.values():
            cells[-1:] = filter(None, cells[-1:])
    width = Counter(map(len, numeric)).most_common(1)[0][0]
    comment = re.match(r"(?:\s*#.*\n)*\s*#(.*)", text)  # the last one above the table
    titles = re.split(r"[\s,;]+", re.sub(r"\[.*?\]", "", comment[1]).strip()) if comment else []
    titles = titles if len(titles) == width else []
    for line, cells in list(rows.items()):
        count = sum(map(is_number, cells))
        if count and (titles or len(cells) in (count, width)):
            break
        are_units = titles and all(map(UNIT.fullmatch, cells))
        if count == 0 and len(cells) in (width - 1, width) and not are_units:
            titles = [""] * (width - len(cells)) + cells  # pandas and R: none for the rows' names
        del rows[line]
    for line, cells in rows.items():
        if len(cells) != width:
            raise ValueError(f"{path}, line {line}: {len(cells)} cells, the others have {width}")
    return [re.sub(r"\[.*|\(.*|[\W_]", "", title).lower() for title in titles], rows


def read_names(path: str | Path) -> list[str]:
    """The names in a text file: its first column, or that below one of TITLES."""
    text = storage.read_text(path)
    column = 0
    names: list[str] = []
    for cells in cells_of(text.split("\n"), max(";\t,", key=text.count)).values():
        titles = [place for place, cell in enumerate(cells) if cell.lower() in TITLES]
        if titles and len(names) < 2:  # there may be a title above
            column = titles[0]
            names = []
        elif column < len(cells) and cells[column]:
            names.append(cells[column])
    return names


def fields_of(text: str) -> list[tuple[str, list[float]]]:
    """The names in a text, each with the numbers after or below it: `fx: 585.5`, `fx 585,5`,
    `K = [585.5, 0, ...`, or a header above one row. Numbers without a name come first, under "".
    """
    lines = words_of(text)
    kinds = [set(map(is_number, words)) for words in lines]
    if kinds == [{False}, {True}] and len(lines[0]) == len(lines[1]):  # a header and a row
        lines = list(zip(*lines, strict=True))
    fields: list[tuple[str, list[float]]] = [("", [])]
    for words in lines:
        before = "0"
        for word in words:
            if is_number(word):
                fields[-1][1].append(float(word))
            elif is_number(before):
                fields.append((word, []))
            else:  # a name of several words
                fields[-1] = (f"{fields[-1][0]} {word}", [])
            before = word
    return fields


def read_numbers(path: str | Path, counts: Sequence[int]) -> np.ndarray:
    """All numbers of a file; those of lines without words, where only they have such a count."""
    text = storage.read_text(path)
    with suppress(ValueError):  # most files have nothing else: a third of the time
        return np.array(text.split(), float)
    lines = words_of(text)
    every = [float(word) for words in lines for word in words if is_number(word)]
    plain = [float(word) for words in lines for word in words if all(map(is_number, words))]
    return np.array(plain if len(every) not in counts and len(plain) in counts else every)


def words_of(text: str) -> list[list[str]]:
    """The words of each line of text, YAML or JSON, without the signs between them."""
    text = re.sub(r'!!\S+|"?\b(rows|cols|dt)"? *: *\w+|"?\bdata"? *:', " ", text)
    text = re.sub(r"[\[\](){};=:]|,+(?=[\s\"a-z])|^\s*- ", " ", text, flags=re.M | re.I)
    text = text.replace("null", "nan")
    return [" ".join(cells).split() for cells in split(text, " ,").values()]


def is_number(cell: str) -> bool:
    try:
        float(cell)
    except ValueError:
        return False
    return True


def split(text: str, separators: str) -> Rows:
    """The cells of a text, by the separator that gives the most numbers, with decimal points."""
    lines = text.replace("−", "-").split("\n")  # as typeset
    sample = list(filter(str.strip, lines))[:50]
    separator = max(separators, key=lambda separator: len(numbers_in(cells_of(sample, separator))))
    rows = cells_of(lines, separator)
    numbers = numbers_in(rows)
    if '"' in text and not numbers:  # each line was pasted into one cell
        return split(text.replace('"', " "), separators)
    commas = [number for number in numbers if "," in number]
    in_thousands = separator == "," and all(map(THOUSANDS.fullmatch, commas))
    is_decimal = not in_thousands and not any("." in number for number in numbers)
    for cells in rows.values():
        for place, cell in enumerate(cells):
            if is_decimal and NUMBER.fullmatch(cell):
                cells[place] = cell.replace(",", ".")
            elif THOUSANDS.fullmatch(cell):
                cells[place] = cell.replace(",", "")
    return rows


def cells_of(lines: list[str], separator: str) -> Rows:
    """The cells of the lines that hold any."""
    lines = [COMMENT.sub("", line) for line in lines]
    if separator == " ":
        lines = [" ".join(line.split()) for line in lines]
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
    rows = ((reader.line_num, [cell.strip() for cell in cells]) for cells in reader)
    return {line: cells for line, cells in rows if any(cells)}


def numbers_in(rows: Rows) -> list[str]:
    return [cell for cells in rows.values() for cell in cells if NUMBER.fullmatch(cell)]


# ------------------------------------------------------------------------------ matrices


def read_pose(path: str | Path) -> np.ndarray:
    """A pose (4, 4) float64 of 3 x 4 or 4 x 4 finite numbers."""
    numbers = read_numbers(path, (12, 16))
    if len(numbers) not in (12, 16):
        raise ValueError(f"{path}: {len(numbers)} numbers, but a pose has 3 x 4 or 4 x 4")
    if not np.isfinite(numbers).all():
        raise ValueError(f"{path}: the pose is not finite")
    pose = matrix_of(numbers, is_pose, f"{Path(path).parent}: poses")
    return np.vstack([pose[:3], [0, 0, 0, 1]])


def with_pose(folder: Path, frames: dict[str, Any]) -> tuple[list, list[str]]:
    """The frames {name: ...} with a finite pose in pose/NAME.txt, and the others' faults."""
    usable, faults = [], []
    for name, frame in frames.items():
        try:
            read_pose(folder / "pose" / f"{name}.txt")
            usable.append(frame)
        except (OSError, ValueError) as error:
            faults.append(str(error))
    return usable, faults


def is_pose(matrix: np.ndarray) -> bool:
    """Whether (3 or 4, 4) numbers are a rotation, perhaps scaled, and a translation."""
    square = matrix[:3, :3] @ matrix[:3, :3].T
    size = np.trace(square) / 3
    return np.abs(square - size * np.eye(3)).max() < 0.01 * size and not matrix[3:, :3].any()


def matrix_of(numbers: np.ndarray, fits: Callable, name: str) -> np.ndarray:
    """The matrix of 9, 12 or 16 numbers, row by row, or column by column where only that fits."""
    rows = 4 if len(numbers) == 16 else 3
    matrix, turned = numbers.reshape(rows, -1), numbers.reshape(-1, rows).T
    if fits(matrix) or not fits(turned):
        return matrix
    tell_once(f"{name} are written column by column")
    return turned


def pinhole(fx: float, fy: float, cx: float, cy: float) -> np.ndarray:
    """The matrix (3, 3) of a camera."""
    return np.array([[fx, 0, cx], [0, fy, cy], [0, 0, 1]], np.float64)


# From the centre of the first pixel, where K is 0, to the corner of the image
HALF = np.array([[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]])


def scale_camera(K: np.ndarray, old: Sequence[int], new: Sequence[int]) -> np.ndarray:
    """K (3, 3) of images of a (width, height), for the same images in another."""
    return np.diag([*np.divide(new, old), 1]) @ (K + HALF) - HALF


def normalised(K: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    """K (3, 3) in units of the width and height of images (H, W, ...)."""
    return (K + HALF) / [[shape[1]], [shape[0]], [1]]


class Camera(NamedTuple):
    K: np.ndarray  # (3, 3) in pixels
    distortion: np.ndarray  # (n,) coefficients of OpenCV: k1, k2, p1, p2, k3 ...
    size: tuple[int, int] | None = None  # width, height of the images that it is for
    depth_scale: float | None = None  # units of depth in a metre


# Other names of the same, in small letters and digits
NAMES = {"ppx": "cx", "ppy": "cy", "flx": "fx", "fly": "fy", "w": "width", "h": "height"}
NAMES |= {"imagewidth": "width", "imageheight": "height", "b": "baseline", "baselinem": "baseline"}
NAMES |= {"projectionmatrix": "p", "intrinsics": "k", "cameramatrix": "k"}
NAMES |= dict.fromkeys(("d", "coeffs", "distcoeffs", "distortioncoefficients"), "distortion")
NAMES |= dict.fromkeys(("srect02", "imagesize", "resolution"), "size")


def read_camera(path: str | Path) -> Camera:
    """The camera in a text or JSON file: by names, as fx fy cx cy (k1 k2 ...), or as a matrix."""
    counts = (4, 8, 9, 12, 16)
    values: dict[str, Sequence[float]] = {}
    for name, found in fields_of(storage.read_text(path))[1:]:
        key = re.sub(r"^.*\.|[\W_]", "", name.partition(" ")[0].lower())  # Camera.fx, fl_x
        if found:
            values.setdefault(NAMES.get(key, key), found)
    if "fx" in values:
        values = {"fy": values["fx"], "cx": [np.nan], "cy": [np.nan]} | values
        names = "fx fy cx cy k1 k2 p1 p2 k3 k4 k5 k6".split()
        numbers = np.array([values.get(name, [0])[0] for name in names])
    else:
        every = read_numbers(path, counts)
        numbers = np.array(next((v for v in values.values() if len(v) in counts), every))
    # Nine may also be fx, fy, cx, cy and five coefficients, as TUM lists them
    if "fx" in values or len(numbers) in (4, 8) or (len(numbers) == 9 and numbers[3] != 0):
        K, distortion = pinhole(*numbers[:4]), numbers[4:]
    elif len(numbers) in counts:
        has_centre = lambda K: K[:2, 2].any() and not K[2, :2].any()
        K, distortion = matrix_of(numbers, has_centre, f"{path}: the numbers")[:3, :3].copy(), []
    else:
        expected = "expected a camera matrix: 3 x 3, or fx fy cx cy"
        raise ValueError(f"{path}: {len(numbers)} numbers, {expected}")
    K[[0, 1], [0, 1]] = abs(K[[0, 1], [0, 1]])  # negative where y points up: the same camera
    if not (np.isfinite(K).all() and min(K[0, 0], K[1, 1]) >= 10):
        raise ValueError(f"{path}: no camera matrix in pixels: {K.tolist()}")
    if not K[:2, 2].any():
        usual = "the middle of the picture is the usual value, (width - 1) / 2 and (height - 1) / 2"
        raise ValueError(f"{path}: cx and cy are 0, the principal point was never set: {usual}")
    if not any(distortion):
        distortion = values.get("distortion", [0])
    width, height, scale = (values.get(key, [0])[0] for key in ("width", "height", "depthscale"))
    size = (int(width), int(height)) if width > 0 and height > 0 else None
    return Camera(K, np.array(distortion, float), size, float(scale) if scale > 0 else None)


def read_intrinsics(path: str | Path) -> np.ndarray:
    """K (3, 3) float64 of `read_camera`. ValueError where the pictures are distorted."""
    camera = read_camera(path)
    if camera.distortion.any():
        raise ValueError(f"{path}: a camera with distortion: undistort the pictures first")
    return camera.K
