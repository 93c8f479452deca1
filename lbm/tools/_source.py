"""A source of `data.py convert`: its tracks.npz, and its frames, which are decoded on demand."""

import io
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path

import cv2
import numpy as np
from tqdm import tqdm

from common.bars import progress_bar
from common.errors import plural
from common.files import storage
from common.files.images import read_image

from ..readers import read_flags, read_npz, refuse_key_frames, with_places


class Frames:
    """A lazy stand-in for a (T, H, W, 3) uint8 array that supports only slicing and iteration."""

    def __init__(self, paths: list[Path], size: tuple[int, ...]) -> None:
        self.paths = paths
        self.shape = (len(paths), *size, 3)

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, part: slice) -> "Frames":
        return Frames(self.paths[part], self.shape[1:3])

    def __iter__(self) -> Iterator[np.ndarray]:
        return map(read_image, self.paths)

    def png(self, number: int) -> bytes:
        return png_of(read_image(self.paths[number]))


def png_of(image: np.ndarray) -> bytes:
    """Returns the PNG bytes that `write_image` would write for `image`."""
    return cv2.imencode(".png", cv2.cvtColor(image, cv2.COLOR_RGB2BGR))[1].tobytes()


def check_frames(folder: Path, video: Frames) -> None:
    """Decodes each image of the source `folder`, so that a bad video fails before it is written."""
    bar = progress_bar(video, f"read {folder.name}", len(video), unit="frame", leave=False)
    sizes = {image.shape[:2] for image in bar}
    if len(sizes) != 1:
        raise ValueError(f"{folder / 'frames'}: the images differ in size: {sorted(sizes)}")


def open_source(
    folder: Path, say: Callable[[str], None] = tqdm.write
) -> tuple[Frames, np.ndarray, np.ndarray, np.ndarray]:
    """Your own clip (lbm/README.md): its frames, which stay on disk, tracks (T, N, 2) float32, with
    pixel centres at halves wherever the file has them, visible and known (T, N) bool.

    say: prints remarks on the labels.
    """
    path = folder / "tracks.npz"
    content = read_npz(path)
    if not {"frames", "tracks", "visible"} <= content.keys():
        raise ValueError(f"{path}: expected frames, tracks and visible, not {', '.join(content)}")
    names, tracks = content["frames"], content["tracks"]
    visible, known = read_flags(path, content["visible"])
    if "known" in content:
        known = content["known"].astype(bool)
    elif {"queries", "uncertainty"} <= content.keys():  # of infer.py: unknown before the query
        known = np.isfinite(content["uncertainty"])
    found = {"frames": names, "tracks": tracks, "visible": visible, "known": known}
    shapes = [value.shape for value in found.values()]
    if shapes != [visible.shape[:1], (*visible.shape, 2), visible.shape, visible.shape]:
        fault = ", ".join(f"{key} {value.shape}" for key, value in found.items())
        raise ValueError(f"{path}: {fault}; expected (T,), (T, N, 2), (T, N), (T, N)")
    if not len(names):
        raise ValueError(f"{path}: it lists no frames")
    images = [folder / "frames" / str(name) for name in names]
    video = Frames(images, read_image(images[0]).shape[:2])
    tracks = np.where(np.abs(tracks) <= np.finfo(np.float32).max, tracks, np.nan)
    visible = visible & known
    marked = visible.sum()
    missing = (tracks == 0).all(-1) & visible  # as pose programs write what they have not found
    if tracks[0][visible[0]].any() and 2 * missing.sum() < marked:
        tracks = np.where(missing[..., None], np.nan, tracks)
    visible, known = with_places(tracks, visible, known)
    if visible.sum() < marked:
        count = marked - visible.sum()
        say(f"{path}: ignoring {plural(count, 'visible point')} at (0, 0) or NaN")
    if "known" not in content:
        refuse_key_frames(path, tracks, visible, known)
    tracks = np.where(np.isfinite(tracks), tracks, 0).astype(np.float32)
    tracks += np.float32(0.5 - _pixel_center(path, content, say))
    return video, tracks, visible, known


def _pixel_center(path: Path, content: dict[str, np.ndarray], say: Callable[[str], None]) -> float:
    """The x and y that the centre of the first pixel has in a tracks.npz: 0 or 0.5."""
    if "pixel_center" in content:
        center = content["pixel_center"].tolist()
        if center not in (0, 0.5):
            raise ValueError(f"{path}: pixel_center is {center}, expected 0 or 0.5")
        return center
    if {"queries", "uncertainty", "fps"} <= content.keys() or _is_earlier_label(path, content):
        origin = "recognised as written by an earlier infer.py, with pixel centres at +0.5"
        say(f"{path}: {origin}; if that is wrong, add pixel_center=0 to the file")
        return 0.5
    return 0.0


def _is_earlier_label(path: Path, content: dict[str, np.ndarray]) -> bool:
    """Whether a file is exactly as `infer.py --labels` wrote it before it stored pixel_center."""
    if list(content) != ["frames", "tracks", "visible", "known"]:
        return False
    names, tracks, visible, known = content.values()
    if (tracks.dtype, visible.dtype, known.dtype) != (np.float32, bool, bool):
        return False
    if names.tolist() != [f"{number:06d}.jpg" for number in range(len(names))]:
        return False
    with zipfile.ZipFile(io.BytesIO(storage.read_bytes(path))) as file:
        is_compressed = file.infolist()[0].compress_type == zipfile.ZIP_DEFLATED
    # A point is NaN until its query, is visible there, and has a position from then on
    started = np.logical_or.accumulate(visible)
    has_position = np.isfinite(tracks).all(-1)
    return is_compressed and np.array_equal(has_position, started) and not known[~started].any()
