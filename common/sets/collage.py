"""Photographs, out of which stereo's and lbm's collages cut their surfaces."""

from pathlib import Path

import numpy as np
from numpy.random import Generator

from ..files.images import read_image
from ..files.photographs import list_photographs

MARGIN = 0.1  # of a photograph's width and height, where no place is chosen
REACH = 24  # pixels around a place whose detail counts


def read_photos(folders: list[Path]) -> list[list[np.ndarray]]:
    """The pictures of each folder, (H, W, 3) uint8. ValueError names a folder without any."""
    photos = []
    for folder in folders:
        paths = list_photographs(folder)
        if not paths:
            raise ValueError(f"{folder}: no images found: pass a folder that contains images")
        photos.append([read_image(path) for path in paths])
    return photos


def detailed_place(rng: Generator, photos: list[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """A photograph and a place (x, y) in it, the richest in detail of three."""
    places = []
    for _ in range(3):
        photo = photos[rng.integers(len(photos))]
        x, y = (rng.uniform(MARGIN, 1 - MARGIN, 2) * photo.shape[1::-1]).astype(int)
        around = photo[max(0, y - REACH) : y + REACH, max(0, x - REACH) : x + REACH]
        detail = np.abs(np.diff(around.astype(np.float32), axis=1)).mean()
        places.append((detail, photo, np.array([x, y])))
    return max(places, key=lambda place: place[0])[1:]
