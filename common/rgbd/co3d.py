"""Reader for CO3D: its camera annotations and CATEGORY/SEQUENCE/{images,depths,masks}."""

import gzip
import io
import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from .. import watch
from ..bars import progress_bar
from ..files import storage
from ..files.depth import read_depth
from ..files.disk import safe_join
from ..files.images import read_image
from ..files.index import Listing
from ..files.storage import list_files, list_folders
from .frames import Frame, Reader, line_of

_FRAMES = "frame_annotations.jgz"  # the cameras, in each category's folder
SET_LIST = "set_lists/set_lists_fewview_dev.json"  # the splits, in each category's folder
QUALITY = 0.5  # the published lists include sequences whose viewpoint quality is above this
BROKEN = "broken CO3D annotations, download them again"


class CO3D(Reader):
    """CO3D sequences, in each of which the camera circles an object.

    Cameras are read from the published lists CATEGORY_{train,test}.jgz. If there are none, they are
    read from the raw annotations in CATEGORY/. Sequences with a diverged camera pose are skipped,
    as in the evaluation protocol.
    curated: select frames from the raw annotations as the published lists do (`curated_frames`).
    """

    def __init__(self, root: str | Path, split: str = "train", curated: bool = False):
        self.split = split
        self.curated = curated
        super().__init__(root, f"co3d_{split}_curated" if curated else f"co3d_{split}")

    def published_lists(self) -> list[Path]:
        names = list_files(self.root)
        return [self.root / name for name in names if name.endswith(f"_{self.split}.jgz")]

    def find(self) -> Listing:
        files = self.published_lists()
        watched = files
        if not files:
            found = [self.root / name for name in list_folders(self.root)]
            watched = [each / name for each in found for name in (_FRAMES, SET_LIST)]
            needed = [_FRAMES, *([SET_LIST] if self.split != "train" else [])]
            found = [each for each in found if all(storage.is_file(each / name) for name in needed)]
            files = [folder / _FRAMES for folder in found]
        if not files:
            names = f"CATEGORY_{self.split}.jgz or CATEGORY/frame_annotations.jgz"
            if self.split != "train":
                names += f" with {SET_LIST}, which the single-sequence subset lacks"
            raise FileNotFoundError(f"{self.root}: CO3Dv2 annotations not found ({names})")
        return self._lines(files), [self.root, *watched]

    def _lines(self, files: list[Path]) -> Iterator[str]:
        """Yields the index lines one category at a time, because the whole list is nearly 2 GB."""
        bar = progress_bar(files, f"{self.root}: cameras", unit="file", delay=1)
        for done, file in enumerate(bar):
            watch.note(f"listing {self.root}: {done} of {len(files)} categories")
            yield from co3d_lines(file, self.split, self.curated)

    def numbers(self, item: int) -> list[int]:
        return list(range(len(self.usable(item))))

    def inputs(self, item: int, number: int) -> list[Path]:
        folder = self.sequences[item]
        file = self.usable(item)[number][0]
        return [folder / "images" / file, folder / "depths" / f"{file}.geometric.png"]

    def view(self, item: int, number: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Image, intrinsics and pose of a frame."""
        _, *camera = self.usable(item)[number]
        image = read_image(self.inputs(item, number)[0], oriented=False)
        if len(camera) == 2:  # world to camera and intrinsics, in OpenCV's axes and pixels
            pose, intrinsics = np.linalg.inv([*camera[0][:3], [0, 0, 0, 1]]), np.array(camera[1])
            intrinsics[:2, 2] -= 0.5  # PyTorch3D's origin is the corner of the first pixel
        else:
            R, T, focal, principal, _ = camera
            pose, intrinsics = co3d_camera(R, T, focal, principal, image.shape[1::-1])
        return image, intrinsics, pose

    def frame(self, item: int, number: int) -> Frame:
        image, intrinsics, pose = self.view(item, number)
        _, *camera = self.usable(item)[number]
        depth = co3d_depth(read_depth(self.inputs(item, number)[1]))
        if len(camera) > 2:  # a PyTorch3D camera, whose last entry is the depth scale
            depth *= camera[-1]
        return Frame(image, depth, intrinsics, pose)


def co3d_camera(
    R: list, T: list, focal: list, principal: list, size: tuple[int, ...]
) -> tuple[np.ndarray, np.ndarray]:
    """Converts a PyTorch3D camera to (camera-to-world pose, intrinsics) in OpenCV's convention.

    PyTorch3D uses row vectors, x to the left, y up, and coordinates in which the shorter side of
    the image spans -1 to 1. size: the image's (width, height).
    """
    world_to_camera = np.eye(4)
    world_to_camera[:3, :3] = (np.asarray(R) * [-1, -1, 1]).T
    world_to_camera[:3, 3] = np.asarray(T) * [-1, -1, 1]
    scale = min(size) / 2
    intrinsics = np.diag([focal[0] * scale, focal[1] * scale, 1])
    intrinsics[:2, 2] = np.array(size) / 2 - np.asarray(principal) * scale - 0.5
    return np.linalg.inv(world_to_camera), intrinsics


def co3d_depth(pixels: np.ndarray) -> np.ndarray:
    """Reinterprets each 16-bit pixel as a float16 and returns the depth (H, W) as float32."""
    depth = pixels.astype("<u2").view("<f2").astype(np.float32)
    return np.where(np.isfinite(depth), depth, np.float32(0))


def read_jgz(path: Path) -> Any:
    """The content of a file of annotations, which is gzipped JSON."""
    with storage.blame(path, BROKEN):
        packed = storage.read_bytes(path)
        limit = 200 * len(packed) + 2**20  # real files decompress to about ten times their size
        return json.loads(gzip.GzipFile(fileobj=io.BytesIO(packed)).read(limit))


def co3d_lines(annotations: Path, split: str = "train", curated: bool = False) -> list[str]:
    """Returns one line of the data set's cached index for each sequence in an annotation file.

    A line holds the sequence's folder, and each frame's file name and camera (see `co3d_frame`).
    """
    lines = []
    sequences = read_jgz(annotations)
    with storage.blame(annotations, BROKEN):
        if isinstance(sequences, list):  # the raw download, not a published list
            if curated:
                sequences = curated_frames(sequences, annotations.parent, split)
            sequences = co3d_sequences(sequences, annotations.parent / SET_LIST, split)
        for frames in sequences.values():
            cameras = [co3d_frame(frame) for frame in frames]
            if all(len(camera) == 2 or sum(camera[1]) <= 1e5 for _, *camera in cameras):
                folder = safe_join("", frames[0]["filepath"]).parents[1]
                lines.append(line_of(Path(), folder, cameras))
    return lines


def curated_frames(annotations: list[dict], category: Path, split: str) -> list[dict]:
    """Returns the frames that the category's set list (SET_LIST) names for `split`, in its order.

    Keeps only sequences whose viewpoint quality score is above QUALITY.
    """
    good = set()
    for sequence in read_jgz(category / "sequence_annotations.jgz"):
        if (sequence["viewpoint_quality_score"] or 0) > QUALITY:
            good.add(sequence["sequence_name"])
    frames = {(frame["sequence_name"], frame["frame_number"]): frame for frame in annotations}
    listed = storage.read_json(category / SET_LIST)[split]
    return [frames[name, number] for name, number, _ in listed if name in good]


def co3d_sequences(annotations: list[dict], splits: Path, split: str) -> dict[str, list[dict]]:
    """Groups the frames of a frame_annotations.jgz into {sequence: frames}.

    Keeps only the sequences of `split`, or all of them if the file `splits` does not exist.
    """
    wanted = None
    with suppress(FileNotFoundError):  # after any other error, test sequences would be trained on
        wanted = {sequence for sequence, *_ in storage.read_json(splits)[split]}
    sequences = {}
    for frame in annotations:
        name = frame["sequence_name"]
        if wanted is not None and name not in wanted:
            continue
        view = frame["viewpoint"] | {"filepath": frame["image"]["path"]}
        form = view.get("intrinsics_format", "ndc_norm_image_bounds")
        if form == "ndc_norm_image_bounds":  # CO3D version 1: both sides span -1 to 1
            sides = np.array(frame["image"]["size"][::-1])
            for key in ("focal_length", "principal_point"):
                view[key] = view[key] * sides / sides.min()
        elif form != "ndc_isotropic":
            raise ValueError(f"unknown intrinsics format {form}")
        view["depth_scale"] = (frame.get("depth") or {}).get("scale_adjustment", 1.0)
        sequences.setdefault(name, []).append(view)
    return sequences


def co3d_frame(frame: dict) -> tuple:
    """Extracts the file name and the camera from a frame's annotation.

    Returns (file, R, T, focal length, principal point, depth factor) for a PyTorch3D camera, or
    (file, extrinsics, intrinsics) if the annotation has the keys "extri" and "intri".
    """
    shapes = {"R": (3, 3), "T": 3, "focal_length": 2, "principal_point": 2, "depth_scale": ()}
    if "extri" in frame:
        shapes = {"extri": (-1, 4), "intri": (3, 3)}
    camera = [np.reshape(frame.get(key, 1.0), shape) for key, shape in shapes.items()]
    return Path(frame["filepath"]).name, *(matrix.astype(float).tolist() for matrix in camera)
