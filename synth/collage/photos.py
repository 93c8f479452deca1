"""Photographs used as surface textures in the collages of stereo and lbm."""

from pathlib import Path

import numpy as np
from numpy.random import Generator

from common.files.frames import list_photographs
from common.files.images import read_image

MARGIN = 0.1  # border in which no position is sampled, as a fraction of the width and height
REACH = 24  # radius in pixels of the patch in which detail is measured


def read_photos(folders: list[Path]) -> list[list[np.ndarray]]:
    """Returns each folder's images, (H, W, 3) uint8. Raises ValueError if a folder has none."""
    photos = []
    for folder in folders:
        paths = list_photographs(folder)
        if not paths:
            raise ValueError(f"{folder}: no images found: pass a folder that contains images")
        photos.append([read_image(path) for path in paths])
    return photos


def detailed_place(rng: Generator, photos: list[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Picks three random spots in `photos`. Returns (photo, (x, y)) of the most textured one."""
    places = []
    for _ in range(3):
        photo = photos[rng.integers(len(photos))]
        x, y = (rng.uniform(MARGIN, 1 - MARGIN, 2) * photo.shape[1::-1]).astype(int)
        around = photo[max(0, y - REACH) : y + REACH, max(0, x - REACH) : x + REACH]
        detail = np.abs(np.diff(around.astype(np.float32), axis=1)).mean()
        places.append((detail, photo, np.array([x, y])))
    return max(places, key=lambda place: place[0])[1:]
