"""Sequences of CO3D: its lists of cameras, and CATEGORY/SEQUENCE/{images,depths,masks}."""

import gzip
import io
import json
from pathlib import Path

import numpy as np
from tqdm import tqdm

from ..files import storage
from ..files.depth import read_depth
from ..files.disk import safe_join
from ..files.images import read_image
from ..files.index import Listing
from ..files.storage import list_files, list_folders
from .rgbd import Frame, Reader, line_of

SET_LIST = "set_lists/set_lists_fewview_dev.json"  # in the folder of a category: its splits


class CO3D(Reader):
    """Objects that a camera circles. The cameras are in the published lists
    CATEGORY_{train,test}.jgz, else in CATEGORY/. Sequences with a lost one are left out, as in the
    evaluation protocol.
    """

    def __init__(self, root: str | Path, split: str = "train"):
        self.split = split
        super().__init__(root, f"co3d_{split}")

    def find(self) -> Listing:
        files = [self.root / name for name in list_files(self.root)]
        files = [file for file in files if file.name.endswith(f"_{self.split}.jgz")]
        if not files:
            found = [self.root / name for name in list_folders(self.root)]
            needed = ["frame_annotations.jgz", *([SET_LIST] if self.split != "train" else [])]
            found = [each for each in found if all(storage.is_file(each / name) for name in needed)]
            files = [folder / "frame_annotations.jgz" for folder in found]
        if not files:
            names = f"CATEGORY_{self.split}.jgz or CATEGORY/frame_annotations.jgz"
            raise FileNotFoundError(f"{self.root}: no CO3Dv2 annotations {names} in it")
        lines = []
        for file in tqdm(files, f"{self.root}: cameras", unit="category", delay=1):
            lines += co3d_lines(file, self.split)
        return lines, [self.root, *files, *(file.parent / SET_LIST for file in files)]

    def numbers(self, item: int) -> list[int]:
        return list(range(len(self.usable(item))))

    def frame(self, item: int, number: int) -> Frame:
        file, *camera = self.usable(item)[number]
        folder = self.sequences[item]
        image = read_image(folder / "images" / file, oriented=False)
        depth = co3d_depth(read_depth(folder / "depths" / f"{file}.geometric.png"))
        if len(camera) == 2:  # world to camera and intrinsics, in OpenCV's axes and pixels
            pose, intrinsics = np.linalg.inv([*camera[0][:3], [0, 0, 0, 1]]), np.array(camera[1])
            intrinsics[:2, 2] -= 0.5  # PyTorch3D counts from the corner of the first pixel
        else:
            R, T, focal, principal, scale = camera
            pose, intrinsics = co3d_camera(R, T, focal, principal, image.shape[1::-1])
            depth *= scale
        return Frame(image, depth, intrinsics, pose)


def co3d_camera(
    R: list, T: list, focal: list, principal: list, size: tuple[int, ...]
) -> tuple[np.ndarray, np.ndarray]:
    """(pose, intrinsics) of a PyTorch3D camera: row vectors, x to the left, y up, and coordinates
    in which the shorter side of the image goes from -1 to 1.
    """
    world_to_camera = np.eye(4)
    world_to_camera[:3, :3] = (np.asarray(R) * [-1, -1, 1]).T
    world_to_camera[:3, 3] = np.asarray(T) * [-1, -1, 1]
    scale = min(size) / 2
    intrinsics = np.diag([focal[0] * scale, focal[1] * scale, 1])
    intrinsics[:2, 2] = np.array(size) / 2 - np.asarray(principal) * scale - 0.5
    return np.linalg.inv(world_to_camera), intrinsics


def co3d_depth(pixels: np.ndarray) -> np.ndarray:
    """Depth (H, W) float32 of the 16 bits of each pixel, which are a float16 number."""
    depth = pixels.astype("<u2").view("<f2").astype(np.float32)
    return np.where(np.isfinite(depth), depth, np.float32(0))


def co3d_lines(annotations: Path, split: str = "train") -> list[str]:
    """The sequences of an annotation file, see `line_of`, their frames being as of `co3d_frame`."""
    lines = []
    with storage.blame(annotations, "broken CO3D annotations, download them again"):
        packed = storage.read_bytes(annotations)
        limit = 200 * len(packed) + 2**20  # real ones grow about tenfold
        sequences = json.loads(gzip.GzipFile(fileobj=io.BytesIO(packed)).read(limit))
        if isinstance(sequences, list):  # as downloaded
            sequences = co3d_sequences(sequences, annotations.parent / SET_LIST, split)
        for frames in sequences.values():
            cameras = [co3d_frame(frame) for frame in frames]
            if all(len(camera) == 2 or sum(camera[1]) <= 1e5 for _, *camera in cameras):
                folder = safe_join("", frames[0]["filepath"]).parents[1]
                lines.append(line_of(Path(), folder, cameras))
    return lines


def co3d_sequences(annotations: list[dict], splits: Path, split: str) -> dict[str, list[dict]]:
    """{sequence: frames} of a frame_annotations.jgz; all of them where there are no `splits`."""
    wanted = None
    if storage.is_file(splits):
        wanted = {sequence for sequence, *_ in storage.read_json(splits)[split]}
    sequences = {}
    for frame in annotations:
        name = frame["sequence_name"]
        if wanted is not None and name not in wanted:
            continue
        view = frame["viewpoint"] | {"filepath": frame["image"]["path"]}
        form = view.get("intrinsics_format", "ndc_norm_image_bounds")
        if form == "ndc_norm_image_bounds":  # of version 1: each side goes from -1 to 1
            sides = np.array(frame["image"]["size"][::-1])
            for key in ("focal_length", "principal_point"):
                view[key] = view[key] * sides / sides.min()
        elif form != "ndc_isotropic":
            raise ValueError(f"intrinsics of the unknown form {form}")
        view["depth_scale"] = (frame.get("depth") or {}).get("scale_adjustment", 1.0)
        sequences.setdefault(name, []).append(view)
    return sequences


def co3d_frame(frame: dict) -> tuple:
    """(file, R, T, focal length, principal point, depth factor), or (file, extri, intri)."""
    shapes = {"R": (3, 3), "T": 3, "focal_length": 2, "principal_point": 2, "depth_scale": ()}
    if "extri" in frame:
        shapes = {"extri": (-1, 4), "intri": (3, 3)}
    camera = [np.reshape(frame.get(key, 1.0), shape) for key, shape in shapes.items()]
    return Path(frame["filepath"]).name, *(matrix.astype(float).tolist() for matrix in camera)
