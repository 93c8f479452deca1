"""The images of validation samples: one sheet for each validation, and three side by side."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ..draw import GAP, sample_sheet
from .report import label


def chosen(count: int, drawn: int) -> list[int]:
    """Picks `drawn` of the `count` samples to visualize, and returns their indices.

    The choice is random but fixed: a larger `drawn` only appends indices.
    """
    return np.random.default_rng(0).permutation(count)[:drawn].tolist()


@dataclass(frozen=True)
class Sheet:
    """The layout of a validation's image, which has a row for each sample."""

    columns: Sequence[str]  # the captions of a sample's images
    given: int = 2  # so many of the first columns do not depend on the weights
    height: int = 160  # of a row
    error_limit: str = ""  # see `sample_sheet`

    def draw(self, rows: list[tuple[str, list[np.ndarray]]], step: float) -> np.ndarray:
        """rows: the name and the images of each sample."""
        captions = [*self.columns[: self.given]]
        captions += [f"{name}\n{label(step)}" for name in self.columns[self.given :]]
        share = self.given / len(captions) or 1.0  # `join` crops the sheet after these columns
        return sample_sheet(rows, captions, self.height, self.error_limit, share)

    def join(self, sheets: Sequence[np.ndarray]) -> np.ndarray:
        """Puts sheets side by side, with the given columns only once."""
        if len({sheet.shape[1] for sheet in sheets}) > 1:
            raise ValueError("the validations' images have different columns")
        height = min(map(len, sheets))  # `val.drawn` may have changed, but the first rows match
        start = (sheets[0].shape[1] + GAP) * self.given // len(self.columns)
        parts = [sheets[0][:height]]
        for sheet in sheets[1:]:
            parts += [np.full((height, GAP, 3), 255, np.uint8), sheet[:height, start:]]
        return np.concatenate(parts, 1)
