"""The smallest trees of ScanNet and TartanAir, and what moge converts a tree to."""

import re
from pathlib import Path

import numpy as np
from open_scenes import exr_bytes
from runs import call
from stereo_trees import put, random_pair

from common.images import write_image
from moge.readers import read_index, read_instance
from moge.tools import data as moge_data
from stereo.codec import encode_pfm

IMAGE = random_pair(0, (24, 32))[0]
ONES = np.ones((24, 32), np.float32)


def write_files(root: Path, *names: str) -> None:
    """Writes images, and labels of 8 pixels or 2.048 metres."""
    labels = {".pfm": encode_pfm(8 * ONES), ".npy": 2.048 * ONES, ".png": np.uint16(2048 * ONES)}
    for name in names:
        if name.endswith(".exr"):
            put(root / name, exr_bytes({"Y": 8 * ONES}))
        elif re.search("disp|depth", name):
            put(root / name, labels[Path(name).suffix])
        else:
            write_image(root / name, IMAGE)


def tartanair(root: Path, flight: str) -> None:
    for i in ("000000", "000001"):
        write_files(root / flight, f"image_left/{i}_left.png", f"depth_left/{i}_left_depth.npy")
    np.savetxt(root / flight / "pose_left.txt", [[x, 0, 0, 0, 0, 0, 1] for x in (0, 0.1)])


def scannet(root: Path, scene: str) -> None:
    """A scene that ends in .sens is not exported."""
    if scene.endswith(".sens"):
        return put(root / scene.removesuffix(".sens") / Path(scene).name, b"0")
    for i in range(2):
        write_files(root / scene, f"color/{i}.jpg", f"depth/{i}.png")
        put(root / scene / f"pose/{i}.txt", f"1 0 0 {i / 10}\n0 1 0 0\n0 0 1 0\n0 0 0 1".encode())
    put(root / scene / "intrinsic/intrinsic_depth.txt", b"30 0 16 0\n0 30 12 0\n0 0 1 0\n0 0 0 1")


def convert(source: Path, out: Path, *options, code: int = 0) -> list[dict]:
    """Runs moge's convert, and returns the instances that it has written."""
    assert call(moge_data.main, "convert", source, out, *options) == code
    return [read_instance(out / name) for name in read_index(out)]
