"""Layout of check.png: a legend, then each sample's name above its captioned images."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ..draw import at_height, colorize, text_width, write

_FONT = 0.5
_TITLE_FONT = 0.6
_LINE = 22  # pixels, the height of a line of text
_BAR = 120  # pixels, the width of a colour bar


class Scale(NamedTuple):
    """A legend entry with a colour bar of `colorize`, from blue (low) to red (high)."""

    title: str
    low: str
    high: str
    remark: str = ""


def captioned(images: Sequence[tuple[str, np.ndarray]], height: int) -> np.ndarray:
    """Scales the images to `height` and places them side by side, each below its caption.

    images: (caption, image (H, W, 3) uint8). A caption may have several lines and is never cut off.
    """
    lines = max(caption.count("\n") for caption, _ in images) + 1
    cells = []
    for caption, image in images:
        above = [_text(line) for line in caption.split("\n")]
        above += [_text("")] * (lines - len(above))
        cells.append(stacked([*above, at_height(image, height)]))
    return side_by_side(cells, 4)


def named(name: str, *rows: np.ndarray) -> np.ndarray:
    """Stacks a sample's `rows` below the title `name`. A long name is truncated at the start."""
    room = max(400, *(row.shape[1] for row in rows))
    while text_width(name, _TITLE_FONT) > room:
        name = "..." + name[4:]
    title = _text(name, _TITLE_FONT, room)
    shaded = (0.88 * title).astype(np.uint8)
    return stacked([shaded, *rows])


def sheet(samples: Sequence[np.ndarray], columns: int, legend: Sequence[str | Scale]) -> np.ndarray:
    """Arranges the `samples` (images from `named`) in a grid below the `legend`."""
    lines = [_text(line) if isinstance(line, str) else _scale(line) for line in legend]
    rows = [side_by_side(samples[at : at + columns], 20) for at in range(0, len(samples), columns)]
    return stacked([stacked(lines), *rows], 12)


def stacked(images: Sequence[np.ndarray], gap: int = 0) -> np.ndarray:
    """Images of any size below one another, left-aligned on white."""
    height = sum(len(image) + gap for image in images) - gap
    result = np.full((height, max(image.shape[1] for image in images), 3), 255, np.uint8)
    top = 0
    for image in images:
        result[top : top + len(image), : image.shape[1]] = image
        top += len(image) + gap
    return result


def side_by_side(images: Sequence[np.ndarray], gap: int) -> np.ndarray:
    """Images of any size from left to right, top-aligned on white."""
    return stacked([image.swapaxes(0, 1) for image in images], gap).swapaxes(0, 1)


def _text(text: str, size: float = _FONT, width: int = 0) -> np.ndarray:
    strip = np.full((_LINE, max(width, text_width(text, size) + 6), 3), 255, np.uint8)
    write(strip, text, (2, _LINE - 6), size)
    return strip


def _scale(scale: Scale) -> np.ndarray:
    bar = np.full((_LINE, _BAR, 3), 255, np.uint8)
    bar[4:-4] = colorize(np.linspace(0, 1, _BAR)[None], 0, 1)
    parts = [_text(f"{scale.title}: {scale.low}"), bar, _text(scale.high), _text(scale.remark)]
    return side_by_side(parts, 4)
