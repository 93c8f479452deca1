"""Tiny sets in each trainer's layout, links between their scenes, and the scenes that are read."""

import json
import shutil
import zlib
from pathlib import Path

import numpy as np
import runs
from PIL import Image
from sources import write_source
from stereo_trees import put

from common.files.depth import write_depth
from common.files.disk import tell_once
from common.images import write_image
from lbm.readers import list_sequences
from moge.readers import read_index
from mvdiff.nets.camera import VIEWS
from mvdiff.readers import list_objects
from pi3.readers import find_reader
from stereo.readers import list_pairs

LISTING = ["lbm", "stereo", "pi3", "mvdiff"]  # moge reads the names from .index.txt


def write_scenes(system: str, root: Path, *names: str) -> None:
    """Writes scenes of one sample each, in the layout that the trainer reads."""
    for name in names:
        folder = root / name
        folder.mkdir(parents=True)
        image = np.random.default_rng(zlib.crc32(name.encode())).integers(0, 256, (32, 32, 3), "u1")
        label = np.full((32, 32), 2, np.float32)
        if system == "pi3":
            write_source(system, folder, 2)
        elif system == "stereo":
            write_image(folder / "left/rgb/0.png", image)
            write_image(folder / "right/rgb/0.png", np.roll(image, -2, 1))
            put(folder / "left/disparity/0.npy", label)
        elif system == "lbm":
            for frame in range(3):
                write_image(folder / f"frames/{frame:03d}.png", image)
            tracks = {"coords": np.full((2, 3, 2), 9.0), "visibility": np.zeros((2, 3), bool)}
            put(folder / f"{folder.name}.npy", tracks)
        elif system == "moge":
            write_image(folder / "0/image.jpg", image)
            write_depth(folder / "0/depth.png", label + np.arange(32) / 32)
            camera = [[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]]
            (folder / "0/meta.json").write_text(json.dumps({"intrinsics": camera}))
        else:
            alpha = np.pad(np.full((16, 16), 255, np.uint8), 8)
            normals = Image.new("RGB", (32, 32), (128, 128, 255))
            normals.putalpha(Image.fromarray(alpha))
            for view in VIEWS:
                Image.fromarray(np.dstack([image, alpha])).save(folder / f"rgb_000_{view}.png")
                normals.save(folder / f"normals_000_{view}.png")


def link(home: Path, links: dict[str, str]) -> None:
    """links: {link: target}, both relative to `home`."""
    for name, target in links.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).symlink_to(home / target)


def tool(system: str, *words, code: int = 0) -> str:
    tell_once.cache_clear()
    return runs.script(f"{system}/tools/data.py", *words, code=code)


def check(system: str, root: Path, code: int = 0) -> str:
    options = {"lbm": ["--data.frames", 3], "mvdiff": ["--resolution", 32]}.get(system, [])
    return tool(system, "check", root, "--out", root.with_name("check.png"), *options, code=code)


def index_moge(system: str, root: Path) -> None:
    if system == "moge" and not (root / "shards.json").exists():
        print(tool(system, "index", root))


def trained(system: str, root: Path) -> list[str]:
    """The scenes that train.py reads."""
    index_moge(system, root)
    if system == "pi3":
        return [folder.name for folder in find_reader(root).sequences]
    if system == "stereo":
        return [name.removesuffix("/0") for name in list_pairs(root, split="train").names()]
    read = {"lbm": list_sequences, "moge": read_index, "mvdiff": list_objects}[system]
    return [name.removesuffix("/0") for name in read(root)]


def pack_and_delete(system: str, root: Path) -> Path:
    index_moge(system, root)
    tool(system, "pack", root, root.with_name("pack"))
    shutil.rmtree(root)
    return root.with_name("pack")


def packed(system: str, root: Path) -> list[str]:
    return trained(system, pack_and_delete(system, root))


def write_split(root: Path, train: list[str], val: list[str]) -> None:
    for file, scenes in {".index.txt": train + val, ".train.txt": train, ".val.txt": val}.items():
        (root / file).write_text("".join(f"{scene}/0\n" for scene in sorted(scenes)))


def split_of(root: Path) -> list[list[str]]:
    return [read_index(root, file) for file in (".train.txt", ".val.txt")]
