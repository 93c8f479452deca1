"""Identifies the source images of a clip, for both original clips and prepared copies."""

from collections.abc import Iterable, Iterator
from pathlib import Path

from common.files import storage
from common.files.frames import list_frames
from common.overlap import Image, load_ids

ARRAYS = ("frames.npy", "frames.jpg.npz")  # the prepared frames: lossless, and as JPEGs


def first_images(root: Path, names: Iterable[str]) -> Iterator[Image | None]:
    """Yields the path of each named clip's first frame, or its stored image ID if it is prepared.

    Earlier versions of `prepare` stored no IDs. For such clips, yields None if the original frames
    are gone.
    """
    stored_id = load_ids(root)
    for name in names:
        if stored_id(name) and any(storage.is_file(root / name / array) for array in ARRAYS):
            yield stored_id(name)
        else:
            yield first_frame(root / name)


def first_frame(folder: Path) -> Path | None:
    return next(iter(list_frames(folder / "frames", (".png",))), None)
