"""Splits text into cells, words and numbers, with any separator, decimal mark and quoting."""

import csv
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from . import storage
from .disk import tell_once

THOUSANDS = re.compile(r"[-+]?[1-9]\d?\d?(,\d{3})+(\.\d*)?")  # 1,320.5
DOTTED = re.compile(r"[-+]?[1-9]\d?\d?(\.\d{3})+(,\d*)?")  # 1.320,5
NUMBER = re.compile(r"[-+]?(\d+[.,]?\d*|[.,]\d+)(e[-+]?\d+)?|[-+]?(nan|inf)", re.IGNORECASE)
COMMENT = re.compile(r"(^|\s)#(?!N/A|[A-Z/0]+[!?]).*")  # except spreadsheet errors such as #N/A
UNIT = re.compile(r"\W*(px|pixels?|[cmk]?m|[mun]?s|deg|rad|frames?)?\W*", re.IGNORECASE)
_FORMULA = re.compile(r"'*\s*[-+=@]")  # the start of a spreadsheet formula, escaped or not

Rows = dict[int, list[str]]  # {line number: cells}


def fields_of(text: str) -> list[tuple[str, list[float]]]:
    """Parses `text` into a list of (label, numbers), such as ("fx", [585.5]).

    Accepts `fx: 585.5`, `fx 585,5` (a decimal comma), `K = [585.5, 0, ...]`, or a header line above
    one row of numbers. The first entry has the label "" and holds any numbers before all labels.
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
    """Returns the numbers in a text file.

    counts: the expected lengths of the result. Numbers on lines that also contain words are left
    out if that turns an unexpected length into an expected one.
    """
    text = storage.read_text(path)
    with suppress(ValueError):  # 3x faster, and most files hold only numbers
        return np.array(text.split(), float)
    lines = words_of(text)
    every = [float(word) for words in lines for word in words if is_number(word)]
    plain = [float(word) for words in lines for word in words if all(map(is_number, words))]
    return np.array(plain if len(every) not in counts and len(plain) in counts else every)


def words_of(text: str) -> list[list[str]]:
    """Returns the words on each line of plain text, YAML or JSON, without the punctuation."""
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
    """Splits `text` into cells, using whichever of `separators` yields the most numbers.

    Numbers are rewritten with a decimal point and without thousands separators.
    """
    lines = text.replace("−", "-").split("\n")  # the Unicode minus sign
    sample = list(filter(str.strip, lines))[:50]
    separator = max(separators, key=lambda separator: count_numbers(cells_of(sample, separator)))
    rows = cells_of(lines, separator)
    numbers = numbers_in(rows)
    if '"' in text and not numbers:  # each line was pasted into one cell
        return split(text.replace('"', " "), separators)
    if separator != "," and has_dots_for_thousands(rows):
        for cells in rows.values():
            cells[:] = [cell.replace(".", "") if DOTTED.fullmatch(cell) else cell for cell in cells]
        numbers = numbers_in(rows)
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


def count_numbers(rows: Rows) -> int:
    """Counts the numeric cells.

    Returns 0 if a cell in the middle of a row is just "," or ";". That means the text was split at
    the whitespace around its real separator.
    """
    if any(cell in (",", ";") for cells in rows.values() for cell in cells[1:-1]):
        return 0
    cells = [cell for cells in rows.values() for cell in cells]
    return sum(bool(NUMBER.fullmatch(cell) or DOTTED.fullmatch(cell)) for cell in cells)


def has_dots_for_thousands(rows: Rows) -> bool:
    """Whether numbers are written as in 1.320,5, with a decimal comma and dots for thousands.

    True if some comma must be a decimal mark, and every dot can be a thousands separator.
    """
    cells = [cell for cells in rows.values() for cell in cells]
    numbers = [cell for cell in cells if NUMBER.fullmatch(cell) or DOTTED.fullmatch(cell)]
    commas = [number for number in numbers if re.search(r",\d", number)]
    dots = [number for number in numbers if "." in number]
    return not all(map(THOUSANDS.fullmatch, commas)) and all(map(DOTTED.fullmatch, dots))


def cells_of(lines: list[str], separator: str) -> Rows:
    """Splits `lines` into cells, skipping comments and empty lines."""
    lines = [COMMENT.sub("", line) for line in lines]
    lines = [line if line.strip(",; \t") else "" for line in lines]  # empty rows of a spreadsheet
    if separator == " ":
        lines = [" ".join(line.split()) for line in lines]
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
    rows = ((reader.line_num, [cell.strip() for cell in cells]) for cells in reader)
    return {line: cells for line, cells in rows if any(cells)}


def escaped(text: str) -> str:
    """Prefixes `text` with an apostrophe if a spreadsheet would run the CSV cell as a formula."""
    return f"'{text}" if _FORMULA.match(text) else text


def unescaped(cell: str) -> str:
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell


def numbers_in(rows: Rows) -> list[str]:
    return [cell for cells in rows.values() for cell in cells if NUMBER.fullmatch(cell)]


def matrix_of(numbers: np.ndarray, fits: Callable, name: str) -> np.ndarray:
    """Reshapes 9, 12 or 16 numbers into a matrix.

    The order is row-major, unless only the column-major matrix satisfies `fits`.
    """
    rows = 4 if len(numbers) == 16 else 3
    matrix, turned = numbers.reshape(rows, -1), numbers.reshape(-1, rows).T
    if fits(matrix) or not fits(turned):
        return matrix
    tell_once(f"{name} are read in column-major order")
    return turned
