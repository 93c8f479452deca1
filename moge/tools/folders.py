"""RGB-D frames in plain folders to the MoGe format, for `data.py convert`."""

import math
from contextlib import AbstractContextManager, ExitStack, suppress
from pathlib import Path
from typing import Any

import cv2
import numpy as np
from PIL import Image
from tqdm import tqdm

from common.files.depth import (
    STRETCHED,
    check_scale,
    is_known,
    is_stretched,
    read_stored,
    some_stored,
    unit,
    without_marks,
)
from common.files.faults import noting
from common.files.frames import in_order
from common.files.outputs import Item, Outputs
from common.files.storage import list_folders, read_json, tell_once
from common.files.tables import Camera, normalised
from common.sets.consistency import other_size, usual_unit
from common.sets.folders import DEPTH, camera_of, list_pairs, part_of, read_frame
from common.sets.rgbd import is_metric

from .. import agreement
from ..draw import unproject
from ..readers import write_instance
from ._sequences import sequence_item


def convert_folders(
    source: Path,
    out: Path,
    stride: int,
    problems: list[str],
    overwrite: bool = False,
    sequences: list[str] | None = None,
    **options: Any,
) -> list[str]:
    """Write the frames of a folder, or of each folder in it, as out/FOLDER/NAME. Returns their
    names. problems: gets a line for each frame or folder left out. sequences: gets each FOLDER that
    is this source's, also if it fails now. options: see `convert_folder`.
    """
    names: list[str] = []
    faults: list[str] = []
    unit = "in metres: depth_unit 1"
    found = {}
    folders = [source, *in_order(source / name for name in list_folders(source))]
    for folder in folders:
        with noting(faults):
            found[folder] = find_frames(folder)[::stride]
    items = {folder: _item(folder, frames, out) for folder, frames in found.items() if frames}
    inputs = (file for frames in found.values() for _, *files in frames for file in files)
    outputs = Outputs(out, "convert", inputs, overwrite, "folder")
    outputs.check(items.values())
    for folder, item in items.items():
        new, failed, left_out = [], [], []
        with noting(failed):
            writing = outputs.converting(item, left_out)
            new = convert_folder(folder, found[folder], out, left_out, writing=writing, **options)
            names += new
            if not is_metric(folder):
                unit = "is right up to scale: no depth_unit"
        failed = failed or left_out
        if not new:
            failed[0] = outputs.with_earlier(item, failed[0])
        faults += failed
    if faults and not names:
        raise ValueError(faults[0])
    problems += faults
    if sequences is not None:
        sequences += [it.resolve().name for it in folders if it in items or _was_converted(it, out)]
    if not names:
        raise ValueError(
            f"{source}: neither color/NAME.jpg (or rgb/, images/) nor NAME.rgb.jpg in it or its "
            "folders; convert COLMAP projects and phone captures with pi3/tools/data.py first"
        )
    print(f"depth {unit}")
    return names


def _item(folder: Path, frames: list[tuple[str, Path, Path]], out: Path) -> Item:
    def is_own(instance: Path) -> bool:
        return read_json(instance / "meta.json").get("source") == _source_of(folder)

    names = [name for name, _, _ in frames]
    return sequence_item(out, folder.resolve().name, names, folder, is_own)


def _was_converted(folder: Path, out: Path) -> bool:
    """Whether `out` has instances of this folder, and not of another of the same name."""
    with suppress(OSError, ValueError):
        return bool(list(_item(folder, [], out).unrecorded()))
    return False


def _source_of(folder: Path) -> str:
    return "/".join(folder.resolve().parts[-2:])


def find_frames(folder: Path) -> list[tuple[str, Path, Path]]:
    """(name, image, depth) of a folder's frames. Counts images without depth."""
    pairs = list_pairs(folder)
    frames = [(image.stem.removesuffix(".rgb"), image, depth) for image, depth in pairs if depth]
    if not frames and part_of(folder, DEPTH) is None and not (folder / "color").is_dir():
        return []  # images of another kind of project
    missing = [image.name for image, depth in pairs if not depth]
    if missing and not frames:
        names = "call them alike, or give both the same number"
        raise ValueError(f"{folder}: no depth map for {missing[0]}, nor for any other: {names}")
    if missing:
        print(f"{folder}: {len(missing)} images without a depth map left out, first {missing[0]}")
    return frames


def convert_folder(
    folder: Path,
    frames: list[tuple[str, Path, Path]],
    out: Path,
    faults: list[str],
    intrinsics: Path | None = None,
    camera_size: tuple[int, int] | None = None,
    depth_scale: float | None = None,
    distance: bool = False,
    half_pixel: bool = False,
    border: int = 0,
    max_depth: float = math.inf,
    camera: str | None = None,
    writing: AbstractContextManager | None = None,
) -> list[str]:
    """Write a folder's frames, with the options of the command line. Returns their names.
    writing: entered before the first file is written, when a frame has passed all checks. It may
    yield a folder to use instead of `out`.
    """
    source = _source_of(folder)
    target = out / folder.resolve().name
    lens = camera_of(folder, frames[0][0], intrinsics, False, frames[0][1], camera)
    depths = [depth for _, _, depth in frames]
    scale = units_of(folder, depths, lens, depth_scale, max_depth)
    names, nearest, farthest = [], [], []
    with ExitStack() as stack:
        for name, image, depth in tqdm(frames, folder.name, unit="frame"):
            try:
                lens = camera_of(folder, name, intrinsics, half_pixel, image, camera)
                lens = lens._replace(size=camera_size or lens.size)
                pixels, stored, K = read_frame(image, depth, lens)
                check_centre(folder, K, pixels.shape, lens.size is not None)
            except (OSError, ValueError) as error:
                faults.append(str(error))
                continue
            metres = np.where(is_known(stored), stored / scale, np.nan).astype(np.float32)
            inner = metres[border : len(metres) - border, border : metres.shape[1] - border]
            metres = np.pad(inner, border, constant_values=np.nan)
            metres[metres > max_depth] = np.nan
            K = normalised(K, pixels.shape)
            if distance:
                metres = to_z(metres, K)
            if writing and not names:
                out = stack.enter_context(writing) or out
            names.append(f"{target.name}/{name}")
            jpeg = jpeg_of(None if lens.distortion.any() else image, pixels)
            meta = {"source": source, "metric": is_metric(folder)}
            write_instance(out / names[-1], jpeg, metres, K, **meta)
            nearest.append(np.nanmin(metres, initial=np.inf))
            farthest.append(np.nanmax(metres, initial=0))
    if names:
        print(f"{folder}: depth in {unit(scale)}: {min(nearest):.2f} to {max(farthest):.2f} m")
    return names


def check_centre(folder: Path, K: np.ndarray, shape: tuple[int, ...], has_size: bool) -> None:
    """ValueError where K must be for images of another size. has_size: the camera names its own."""
    height, width = shape[:2]
    x, y = normalised(K, shape)[:2, 2]
    factor = None if has_size else other_size(normalised(K, shape))
    other = (round((factor or 1) * width), round((factor or 1) * height))
    if factor and 0.6 < factor < 1.4:  # a crop on two sides moves the principal point as far
        guess = f"the images are cropped, or the intrinsics are for {other[0]} x {other[1]}"
        tell_once(f"WARNING: {folder}: {guess} (see --camera_size)")
    elif factor:
        raise ValueError(
            f"{folder}: the intrinsics are for images of another size, {other[0]} x {other[1]} and"
            f" not {width} x {height}: if so, --camera_size {other[0]} {other[1]}"
        )
    if not (0.2 < x < 0.8 and 0.2 < y < 0.8):
        place = f"({K[0, 2]:.0f}, {K[1, 2]:.0f}) in images of {width} x {height}"
        reason = "the intrinsics are for images of another size"
        raise ValueError(f"{folder}: the principal point is at {place}: {reason}")


def units_of(
    folder: Path, depths: list[Path], camera: Camera, given: float | None, max_depth: float
) -> float:
    """Units of depth in a metre: as given, as the camera's file says, or else 1000 for whole
    numbers and 1 for others. ValueError where the depth cannot have this unit.
    """
    said = camera.depth_scale
    if said and given and abs(math.log(said / given)) > 0.01:
        wrong = f"{said:g} units a metre and --depth_scale {given:g}: correct the wrong one"
        raise ValueError(f"{folder}/camera.json says {wrong}")
    stored = some_stored(depths) or [read_stored(depths[0])]  # its error says why
    if not given and all(map(is_stretched, stored)):
        reason = f"{STRETCHED}; --depth_scale confirms that they have one"
        raise ValueError(f"{folder}: depth covers the whole range of its type: {reason}")
    maps = [without_marks(values) for values in stored]
    whole = maps[0].dtype.kind in "ui"
    scale = given or said or (1000.0 if whole else 1.0)
    check_scale(scale)
    units = [number for number in map(agreement.kinect_units, maps if whole else []) if number]
    if units and not given and abs(math.log(np.median(units) / scale)) > 0.2:
        usual = usual_unit(np.median(units), 0.2)
        raise ValueError(
            f"{folder}: the steps between depths are those of a Kinect with {np.median(units):.0f} "
            f"units a metre, not {scale:g}: --depth_scale {usual}"
        )
    values = np.concatenate([codes[(codes > 0) & (codes <= max_depth * scale)] for codes in maps])
    low, high = agreement.METRES
    if given:  # an endoscope, a drone
        low, high = low / 100, 4 * high if whole else math.inf
    hint = agreement.other_units(values, scale) if values.size else ""
    if values.size and not low < np.median(values) / scale < high:
        raise ValueError(f"{folder}: {hint}")
    if hint and not (given or said):
        print(f"{folder}: {hint}")
    return scale


def to_z(distance: np.ndarray, K: np.ndarray) -> np.ndarray:
    """Depth along z (H, W) of distances from a camera with these normalised intrinsics."""
    rays = unproject(np.ones_like(distance), K)
    return (distance / np.linalg.norm(rays, axis=-1)).astype(np.float32)


def jpeg_of(path: Path | None, pixels: np.ndarray) -> bytes:
    """The bytes of a file that is a JPEG which no viewer turns, else a fine JPEG of its pixels."""
    if path and path.suffix.lower() in (".jpg", ".jpeg"):
        with Image.open(path) as image:
            if image.getexif().get(0x112, 1) == 1:
                return path.read_bytes()
    quality = [cv2.IMWRITE_JPEG_QUALITY, 97]
    return cv2.imencode(".jpg", pixels[..., ::-1], quality)[1].tobytes()
