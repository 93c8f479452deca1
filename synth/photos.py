"""Photographs as textures: projected through an object along one axis, with mirrored tiling."""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np

from common.files.disk import checksum
from common.files.frames import list_photographs
from synth.texture import Material

SHARE = 0.8  # fraction of the materials that are replaced by photographs


@cache
def find_photos(folder: Path | None) -> list[Path]:
    """Lists the images in `folder`, or returns [] for None. Raises SystemExit if it has none."""
    photos = list_photographs(folder) if folder and folder.is_dir() else []
    if folder and not photos:
        raise SystemExit(f"--photos takes a folder with images; {folder} has none")
    return photos


def photo_settings(photos: Sequence[Path]) -> dict:
    """Returns the photographs' names and a hash of their contents, to store with the data set."""
    settings: dict = {"photos": [file.name for file in photos]}
    if photos:
        contents = [(file.stat().st_size, checksum(file)) for file in photos]
        settings["photo_digest"] = hashlib.sha256(repr(contents).encode()).hexdigest()[:16]
    return settings


def show_photos(
    materials: list[Material], photos: Sequence[Path], rng: np.random.Generator
) -> None:
    """Replaces a random fraction SHARE of `materials` by photographs, in place."""
    for i in np.flatnonzero(rng.random(len(materials)) < SHARE):
        way = rng.choice([-1, 1], 3) * rng.uniform(0.6, 1.4, 3)  # oblique to walls and floors
        side = np.cross(way, [0, 0, 1])
        frame = np.stack([side, np.cross(way, side), way], 1)
        frame = (frame / np.linalg.norm(frame, axis=0)).astype(np.float32)
        size = materials[i].size * rng.uniform(1.5, 4)
        shift = rng.uniform(0, 2, 3).astype(np.float32)
        photo = photos[int(rng.integers(len(photos)))]
        changes = {"kind": "photo", "size": size, "rotation": frame, "shift": shift}
        materials[i] = replace(materials[i], **changes, photo=photo)
