"""Scenes in the two open layouts for posed images with depth, of which pi3 and moge learn:

WAI          SCENE/scene_meta.json, which names all other files. map-anything converts 15 public
             sets to it
VGGT-Omega   SCENE/{image_names.json, cam_from_worlds.npy, intrinsics.npy, images, depths}
"""

import os
import pickletools
from functools import partial
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import cv2
import numpy as np

from ..errors import plural
from ..files import storage, tables
from ..files.cameras import pinhole, scale_camera
from ..files.depth import fit_depth, read_exr
from ..files.disk import blame, safe_join
from ..files.images import read_image, read_png16
from ..files.index import Listing
from ..files.storage import load_npy, until_changed
from ..verdict import note_left_out
from .frames import Frame, Reader, unsqueezed


class Scenes(Reader):
    """Scenes, each a folder with a `file` that names the others. `root` is one, or holds some, or
    data sets of them. scenes: file with the names of those to take, see `read_names`.
    """

    file: str

    def __init__(self, root: str | Path, scenes: str | Path | None, name: str):
        self.sought = f"scene with {self.file}"
        wanted = None if scenes is None else read_names(scenes)
        super().__init__(root, name, lambda folder: wanted is None or folder.name in wanted)
        if not self.sequences:
            unknown = f"{scenes}: matches none of the {len(self.found)} scenes in {root}"
            raise ValueError(self.left_out or unknown)

    def find(self) -> Listing:
        """The folders with such a file: root itself, or those in it, or those in these."""
        folders = [self.root]
        others = []  # which hold scenes, or may become one
        for _ in range(3):
            scenes = [folder for folder in folders if storage.is_file(folder / self.file)]
            beside = sorted(set(folders) - set(scenes))
            others += beside
            if scenes and beside:
                print(f"skipped {plural(len(beside), 'folder')} without {self.file}: {beside[0]}")
            if scenes:
                break
            folders = [folder / name for folder in folders for name in storage.list_folders(folder)]
        lines, watched = self.look_into(scenes, self.file)
        return lines, [*others, *watched]


# ------------------------------------------------------------------------------ WAI

DEPTHS = ("depth", "rendered_depth", "pred_depth/mvsanywhere")  # the first that a scene has
SURFACE = "pred_mask/moge2"  # a network's opinion on where there is a surface
# Outside of these masks the published training does not use depth.
MASKS = {"asev2": ["mask"], "dl3dv": [SURFACE, "depth_confidence/mvsanywhere"]}
for _name in ("blendedmvs", "megadepth", "aerialmegadepth", "mpsd", "spring", "tav2_wb"):
    MASKS[_name] = [SURFACE]
SURE = 0.25  # confidence above which depth is used


class WAI(Scenes):
    """The WAI layout. depth: name of the modality; None: the first of DEPTHS. masks: modalities
    outside of which there is no depth; None: see MASKS. half_pixel: pixel centres are at halves,
    not at whole numbers as in the official code. Frames without a pose or depth are left out, and
    scenes with fewer than `fewest` others.
    """

    file = "scene_meta.json"
    fewest = 1

    def __init__(
        self,
        root: str | Path,
        scenes: str | Path | None = None,
        depth: str | None = None,
        masks: list[str] | None = None,
        half_pixel: bool = False,
    ):
        self.depths = [depth] if depth else DEPTHS
        self.masks = masks
        self.half_pixel = half_pixel
        super().__init__(root, scenes, f"wai_{depth or 'depth'}".replace("/", "_"))

    def frames_in(self, folder: Path) -> tuple[list[int], list[str]]:
        meta = read_wai(folder)
        with blame(folder / self.file):
            frames = meta["frames"]
            key = next(filter(None, (frame_key(meta, name) for name in self.depths)), None)
            posed = [i for i, frame in enumerate(frames) if "transform_matrix" in frame]
            usable = [i for i in posed if frames[i].get(key)]
            if usable:  # a distorted set is found out before training
                wai_intrinsics(meta | frames[usable[0]], self.half_pixel)
        missing = len(frames) - len(usable)
        return usable, [f"{folder / self.file}: a frame has no pose or no depth"] * missing

    def dataset(self, item: int) -> str:
        """The data set that a scene is from, such as blendedmvs."""
        return str(read_wai(self.sequences[item]).get("dataset_name"))

    def is_metric(self, item: int) -> bool:
        """Whether lengths are in metres, not in a unit of the scene's own."""
        return read_wai(self.sequences[item]).get("scale_type") == "metric"

    def _files(self, item: int, number: int) -> tuple[Path, Path, list[Path], list[Path]]:
        """A frame's image, depth, masks and sky masks."""
        folder = self.sequences[item]
        meta = read_wai(folder)

        def paths(*names: str) -> list[Path]:
            """The files of these modalities that the frame has."""
            keys = [frame_key(meta, name) for name in names]
            return [inside(folder, frame[key]) for key in keys if key in frame]

        with blame(folder / self.file):
            frame = meta["frames"][number]
            file = inside(folder, frame.get("image") or frame["file_path"])
            masks = MASKS.get(self.dataset(item), ()) if self.masks is None else self.masks
            if SURFACE in masks and not frame_key(meta, SURFACE):
                fault = f"{self.dataset(item)} has no {SURFACE}, so its sky may count as a surface"
                storage.tell_once(f"WARNING: {fault}: run map-anything's moge stage")
            for name in self.masks or ():
                key = frame_key(meta, name)
                if key not in frame and (key or name != SURFACE):
                    raise ValueError(f"a frame has no mask {name}: name one of frame_modalities")
            return file, paths(*self.depths)[0], paths(*masks), paths("skymask")

    def inputs(self, item: int, number: int) -> list[Path]:
        image, depth, masks, skies = self._files(item, number)
        return [image, depth, *masks, *skies, self.sequences[item] / self.file]

    def frame(self, item: int, number: int) -> Frame:
        file, depth_file, mask_files, sky_files = self._files(item, number)
        meta = read_wai(self.sequences[item])
        with blame(self.sequences[item] / self.file):
            camera = meta | meta["frames"][number]  # the frame's own values go first, key by key
            K = wai_intrinsics(camera, self.half_pixel)
            pose = np.array(camera["transform_matrix"], np.float64).reshape(4, 4)
        depth = read_exr(depth_file)
        image = read_image(file, oriented=False)
        if _is_for_turned(camera, image, depth):
            image = read_image(file)
        height, width = image.shape[:2]
        size = (camera.get("w", width), camera.get("h", height))
        if size != (width, height):
            raise ValueError(f"{file}: size {(width, height)}, but its camera has {size}")
        for mask in mask_files:
            _apply_mask(depth, mask)
        sky = None
        for mask in sky_files:
            sky = read_mask(mask, depth.shape)
            depth[sky] = 0
        if depth.shape != (height, width) and depth.shape[0] <= height and depth.shape[1] <= width:
            image, K = resize(image, K, unsqueezed(depth.shape[::-1], (width, height)))
            depth = fit_depth(depth, image.shape)
            sky = None if sky is None else fit_depth(sky, image.shape)
            file = None
        return Frame(image, depth, K, pose, sky=sky, file=file)


def _is_for_turned(camera: dict, image: np.ndarray, depth: np.ndarray) -> bool:
    """Whether a frame's labels do not fit the stored pixels, and so may assume EXIF's rotation."""
    if "w" in camera and "h" in camera:
        return image.shape[:2] != (camera["h"], camera["w"])
    return (image.shape[0] > image.shape[1]) != (depth.shape[0] > depth.shape[1])


@partial(until_changed, files=lambda folder: [folder / "scene_meta.json"], size=4)
def read_wai(folder: Path) -> dict:
    """The content of a scene_meta.json."""
    path = folder / "scene_meta.json"
    meta = storage.read_json(path)
    with blame(path):
        convention = meta["camera_convention"]
        if convention != "opencv":
            raise ValueError(f"camera_convention is {convention!r}, but only opencv is supported")
    return meta


def frame_key(meta: dict, name: str) -> str | None:
    """The key of a modality, such as depth or pred_mask/moge2; of a group alone, its last one's."""
    group, _, member = name.partition("/")
    entry = meta.get("frame_modalities", {}).get(group)
    if entry and "frame_key" not in entry:
        entry = entry.get(member or list(entry)[-1])
    return entry["frame_key"] if entry else None


def wai_intrinsics(camera: dict, half_pixel: bool) -> np.ndarray:
    """(3, 3), pixel centres at whole numbers. Cameras with a distortion are refused."""
    model = camera.get("camera_model", "PINHOLE")
    if model != "PINHOLE" or any(map(camera.get, ("k1", "k2", "k3", "k4", "p1", "p2"))):
        remedy = "run map-anything's undistort stage first"
        raise ValueError(f"camera model {model} has distortion: {remedy}")
    K = pinhole(*(camera[key] for key in ("fl_x", "fl_y", "cx", "cy")))
    if not np.isfinite(K).all() or min(K[0, 0], K[1, 1]) <= 0:
        raise ValueError(f"bad camera: fl_x {K[0, 0]}, fl_y {K[1, 1]}, cx {K[0, 2]}, cy {K[1, 2]}")
    K[:2, 2] -= 0.5 if half_pixel else 0
    return K


# ------------------------------------------------------------------------------ VGGT-Omega


class OmegaScene(NamedTuple):
    """The cameras of a scene in the VGGT-Omega layout, N of them."""

    names: list[str]  # of the images
    poses: np.ndarray  # (N, 4, 4) camera-to-world
    intrinsics: np.ndarray  # (N, 3, 3), pixel centres at whole numbers


class VGGTOmega(Scenes):
    """VGGT-Omega's training layout. masks: a folder in each scene, 0 where depth is not valid."""

    file = "image_names.json"

    def __init__(
        self, root: str | Path, scenes: str | Path | None = None, masks: str | None = None
    ):
        self.masks = masks
        _scene_of_frame.cache_clear()  # type: ignore[attr-defined]
        super().__init__(root, scenes, "vggt_omega")

    def frames_in(self, folder: Path) -> tuple[list[int], list[str]]:
        return list(range(len(read_omega(folder).names))), []

    def inputs(self, item: int, number: int) -> list[Path]:
        folder = self.sequences[item]
        name = _scene_of_frame(folder).names[number]
        stem = Path(name).stem
        files = [folder / "images" / name, folder / "depths" / f"{stem}.exr"]
        files += [safe_join(folder, self.masks) / f"{stem}.png"] if self.masks else []
        return [*files, folder / "intrinsics.npy", folder / "intrinsics" / f"{stem}.npy"]

    def frame(self, item: int, number: int) -> Frame:
        scene = _scene_of_frame(self.sequences[item])
        path, depth_file, mask, *_ = self.inputs(item, number)
        image = read_image(path)
        depth = read_exr(depth_file)
        if self.masks:
            _apply_mask(depth, mask)
        return Frame(image, depth, scene.intrinsics[number], scene.poses[number], file=path)


def _omega_files(folder: Path) -> list[Path]:
    files = [folder / "image_names.json"]
    for kind in ("cam_from_worlds", "intrinsics"):  # in one file, or in one for each frame
        files.append(folder / f"{kind}.npy")
        files += [folder / kind / name for name in storage.list_files(folder / kind)]
    return files


@partial(until_changed, files=_omega_files, size=4)
def read_omega(folder: Path) -> OmegaScene:
    """The names and cameras of a scene."""
    path = folder / "image_names.json"
    names = storage.read_json(path)
    if not isinstance(names, list) or not names:
        raise ValueError(f"{path}: not a list of names")
    for name in names:
        if not isinstance(name, str) or not Path(name).suffix or name != os.path.basename(name):
            raise ValueError(f"{path}: {name!r} is not the name of an image")
    motions = read_cameras(folder, "cam_from_worlds", names, (3, 4))
    intrinsics = read_cameras(folder, "intrinsics", names, (3, 3))
    rotations = motions[:, :, :3]
    off = np.abs(rotations @ rotations.transpose(0, 2, 1) - np.eye(3)).max()
    if off > 0.01 or np.linalg.det(rotations).min() < 0:
        raise ValueError(f"{folder}: cam_from_worlds must contain only rotations and translations")
    focal = intrinsics[:, [0, 1], [0, 1]]
    if focal.min() <= 0 or intrinsics.min() < 0 or intrinsics[:, 0, 1].any():
        raise ValueError(f"{folder}: intrinsics need positive focal lengths and no skew")
    cam_from_world = np.tile(np.eye(4), (len(names), 1, 1))
    cam_from_world[:, :3] = motions
    intrinsics[:, :2, 2] -= 0.5
    return OmegaScene(names, np.linalg.inv(cam_from_world), intrinsics)


# Cameras may be in a file for each frame. Reading one frame checks only their folders, not them all
_OMEGA = "image_names.json cam_from_worlds.npy cam_from_worlds intrinsics.npy intrinsics".split()
_scene_of_frame = until_changed(read_omega, lambda folder: [folder / it for it in _OMEGA], size=4)


def read_cameras(folder: Path, kind: str, names: list[str], shape: tuple[int, int]) -> np.ndarray:
    """Finite matrices (N, *shape) float64 of all frames, from one file or from one for each."""
    path = folder / f"{kind}.npy"
    if storage.is_file(path):
        matrices = load_npy(path)
    else:
        path = folder / kind
        matrices = np.stack([load_npy(path / f"{Path(name).stem}.npy") for name in names])
    if matrices.shape != (len(names), *shape) or matrices.dtype.kind != "f":
        found = f"{matrices.dtype} of shape {matrices.shape}"
        raise ValueError(f"{path}: unexpected {found} for {plural(len(names), 'frame')}")
    if not np.isfinite(matrices).all():
        raise ValueError(f"{path}: not all numbers are finite")
    return matrices.astype(np.float64)


# ------------------------------------------------------------------------------ files


def read_names(path: str | Path) -> set[str]:
    """Names of scenes: a text file with one a line, or a .npy of map-anything. That is a pickle,
    which is not unpickled: its strings are taken, a few of which name no scene.
    """
    if Path(path).suffix == ".npy":
        return set(load_npy(path, strings_of_pickle).ravel().tolist())
    return set(tables.read_names(path))


def strings_of_pickle(path: str | Path, file) -> np.ndarray:
    with blame(path, "not a readable list of names"):
        values = [value for _, value, _ in pickletools.genops(file.read())]
    return np.array([value for value in values if isinstance(value, str)], object)


def inside(folder: Path, name: str) -> Path:
    """The path of a scene's file. Some converters put the folders above the scene in front."""
    parts = PurePosixPath(name).parts
    if folder.name in parts:
        files, folders = storage.list_kinds(folder)
        if parts[0] not in files + folders:
            parts = parts[parts.index(folder.name) + 1 :]
    if ".." in PurePosixPath(name).parts or not parts or parts[0] == "/":
        raise ValueError(f"path {name!r} is outside the scene folder")
    return safe_join(folder, str(PurePosixPath(*parts)))


def resize(
    image: np.ndarray, K: np.ndarray, size: tuple[int, int]
) -> tuple[np.ndarray, np.ndarray]:
    """An image (H, W, 3) and its intrinsics, brought to a smaller (width, height)."""
    K = scale_camera(K, image.shape[1::-1], size)
    return cv2.resize(image, size, interpolation=cv2.INTER_AREA), K


def _apply_mask(depth: np.ndarray, path: Path) -> None:
    """Make depth (H, W) unknown outside of a mask, in place."""
    valid = read_mask(path, depth.shape)
    note_left_out("outside the data set's masks, see --masks", depth > 0, valid)
    depth[~valid] = 0


def read_mask(path: Path, shape: tuple[int, int]) -> np.ndarray:
    """Where a mask is set, or a confidence in an EXR file is high, as bool of this shape (H, W)."""
    if path.suffix == ".exr":
        mask = read_exr(path) > SURE
    else:
        pixels = read_png16(path)[0]
        mask = pixels > 0 if pixels.ndim == 2 else pixels.any(2)
    return cv2.resize(mask.astype(np.uint8), shape[::-1], interpolation=cv2.INTER_NEAREST) > 0
