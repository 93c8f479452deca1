"""Public data sets with depth to the MoGe format, for `data.py convert`: WAI, VGGT-Omega,
TartanAir, ScanNet and CO3D. Their files are read in common/files/.
"""

from collections.abc import Container
from contextlib import suppress
from inspect import signature
from pathlib import Path

import numpy as np

from common.files.cameras import normalised
from common.files.faults import noting
from common.files.outputs import Item, Outputs
from common.files.storage import read_json
from common.runtime.bars import progress_bar
from common.sets.co3d import CO3D
from common.sets.proof import Proof
from common.sets.rgbd import Reader
from common.sets.scannet import ScanNet
from common.sets.scenes import WAI, VGGTOmega
from common.sets.tartanair import TartanAir

from ..readers import write_instance
from ._proof import confirmed, prove
from ._sequences import sequence_item
from .folders import convert_folder, jpeg_of


def open_scenes(source: Path, given: dict) -> tuple[Reader | None, Container[str]]:
    """The reader of a folder's layout, None for a plain one, and the options that it takes."""
    for layout in (WAI, VGGTOmega, TartanAir, ScanNet, CO3D):
        known = signature(layout).parameters
        options = {name: given[name] for name in known if name in given}
        if layout is VGGTOmega and "masks" in given:
            options["masks"] = next(iter(given["masks"]), None)  # one folder
        with suppress(FileNotFoundError):
            return layout(source, **options), known
    return None, signature(convert_folder).parameters


def convert_scenes(
    reader: Reader, out: Path, stride: int, problems: list[str], overwrite: bool = False
) -> list[str]:
    """Write every `stride`-th frame as out/SEQUENCE/NUMBER. Returns the names; lists `problems`."""
    outputs = Outputs(out, "convert", (), overwrite, "folder")  # no layout has its file names
    outputs.check(_item(reader, item, out, stride) for item in range(len(reader)))
    names = []
    unknown = False
    failed: list[str] = []
    proof = Proof("frames")
    for item in range(len(reader)):
        new, left_out = [], []
        with noting(failed):
            with outputs.converting(_item(reader, item, out, stride), left_out) as folder:
                numbers = reader.numbers(item)[::stride]
                for number in progress_bar(numbers, reader.name(item), unit="frame"):
                    name = f"{reader.name(item)}/{number:06d}"
                    with noting(left_out, name), proof.counting():
                        depth, K = _write_frame(reader, item, number, folder / name)
                        prove(proof, reader.root, folder / name, depth, K, not new)
                        unknown |= bool(np.isnan(depth).any())
                        new.append(name)
                if left_out and not new:  # earlier results give way only to new ones
                    raise ValueError(left_out[0])
            names += new
            problems += left_out
    problems += failed
    if reader.left_out:
        print(reader.left_out)
    if not names:
        raise ValueError(failed[0] if failed else f"{reader.root}: no frame could be read")
    proof.report()
    keys = f"path: {out}"
    if all(in_metres(reader, item) for item in range(len(reader))):
        keys += ", depth_unit: 1"
    if unknown:
        keys += ", finite_depth_mask: only_known"  # it must not teach the mask
    print(f"for data.datasets: {{{keys}}} and a label_type, as in configs/public.yaml")
    return names


def _item(reader: Reader, item: int, out: Path, stride: int) -> Item:
    def is_own(instance: Path) -> bool:
        """By the keys that only `_write_frame` writes, and by the image."""
        if list(read_json(instance / "meta.json")) != ["metric", "intrinsics"]:
            return False
        frame = reader.read(item, int(instance.name))
        return (instance / "image.jpg").read_bytes() == jpeg_of(frame.file, frame.image)

    frames = [f"{number:06d}" for number in reader.numbers(item)[::stride]]
    return sequence_item(out, reader.name(item), frames, reader.sequences[item], is_own)


def _write_frame(
    reader: Reader, item: int, number: int, folder: Path
) -> tuple[np.ndarray, np.ndarray]:
    """Write a frame as an instance. Returns its depth and its normalised intrinsics."""
    frame = reader.read(item, number)
    stored = reader.depth(np.asarray(frame.depth))
    if not stored.any():
        raise ValueError("no depth")
    depth = np.where(stored > 0, stored, np.nan).astype(np.float32)
    depth[stored >= reader.sky_depth] = np.inf
    if frame.sky is not None:
        depth[frame.sky] = np.inf
    K = normalised(frame.intrinsics, depth.shape)
    jpeg = jpeg_of(frame.file, frame.image)
    write_instance(folder, jpeg, depth, K, metric=in_metres(reader, item), **confirmed(K))
    return depth, K


def in_metres(reader: Reader, item: int) -> bool:
    if isinstance(reader, WAI):
        return reader.is_metric(item)
    return isinstance(reader, TartanAir | ScanNet)
