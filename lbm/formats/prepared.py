"""Which images a clip comes from, whether it is an original or a prepared copy."""

from collections.abc import Iterable, Iterator
from pathlib import Path

from common.files import storage
from common.files.frames import list_frames
from common.sets.image_ids import load_ids
from common.sets.sample_files import Image

ARRAYS = ("frames.npy", "frames.jpg.npz")  # the prepared frames: lossless, and as JPEGs


def first_images(root: Path, names: Iterable[str]) -> Iterator[Image | None]:
    """For each clip of a folder, the first frame that training reads: its file, or its stored ID if
    the clip is prepared. None for the copies of earlier versions that have no originals.
    """
    stored_id = load_ids(root)
    for name in names:
        if stored_id(name) and any(storage.is_file(root / name / array) for array in ARRAYS):
            yield stored_id(name)
        else:
            yield first_frame(root / name)


def first_frame(folder: Path) -> Path | None:
    return next(iter(list_frames(folder / "frames", (".png",))), None)
