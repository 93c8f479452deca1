"""A source for each system's `convert`, and the set that is made of it."""

import zlib
from importlib import import_module
from pathlib import Path

import cv2
import numpy as np
import pytest
import runs

from common import verdict
from common.files import storage
from common.images import write_image
from lbm.tools import _clips
from moge.tools import _lists
from pi3.tools import data as pi3_tool

SPLITTING = ["lbm", "stereo", "moge", "pi3"]
ALL = [*SPLITTING, "mvdiff"]
OPTIONS = {"lbm": ["--frames", 2, "--stride", 1], "mvdiff": ["--resolution", 8]}


def write_source(system: str, folder: Path, count: int = 4, label: float = 2.0) -> None:
    """A recording whose images depend on its folder's name. The label is the same everywhere."""
    rng = np.random.default_rng(zlib.crc32(folder.name.encode()))
    names = [f"{number:04d}" for number in range(2 * count if system == "mvdiff" else count)]
    for number, name in enumerate(names):
        image = rng.integers(0, 200, (24, 32, 3), np.uint8)
        if system == "mvdiff":
            alpha = np.pad(np.full((12, 16), 255, np.uint8), ((6, 6), (8, 8)))
            folder.mkdir(parents=True, exist_ok=True)
            cv2.imwrite(str(folder / f"{name}.png"), np.dstack([image, alpha]))
            continue
        for part in {"lbm": ["frames"], "stereo": ["left", "right"]}.get(system, ["color"]):
            write_image(folder / part / f"{name}.png", np.roll(image, -2 * (part == "right"), 1))
        if system in ("moge", "pi3"):
            (folder / "pose").mkdir(exist_ok=True)
            np.savetxt(folder / f"pose/{name}.txt", np.eye(4) + 0.01 * number * np.eye(4, k=3))
            (folder / "intrinsics.txt").write_text("30 30 15.5 11.5\n")
    relabel(system, folder, label)


def relabel(system: str, folder: Path, label: float) -> None:
    images = sorted(folder.glob("[fcl]*/*.png"))
    if system == "lbm":
        visible = np.ones((len(images), 2), bool)
        tracks = np.full((len(images), 2, 2), label)
        np.savez(
            folder / "tracks", frames=[it.name for it in images], tracks=tracks, visible=visible
        )
    elif system == "mvdiff":
        back = cv2.imread(str(folder / "0004.png"), cv2.IMREAD_UNCHANGED)
        back[8:16, 10:20, :3] = 60 * label
        cv2.imwrite(str(folder / "0004.png"), back)
    for image in images if system != "lbm" else []:
        part = folder / ("disparity" if system == "stereo" else "depth")
        part.mkdir(exist_ok=True)
        np.save(part / image.stem, np.full((24, 32), label, np.float32))


class Project:
    """The folders in/ and out/ of one system."""

    def __init__(self, system: str, home: Path, capsys) -> None:
        self.system, self.source, self.out = system, home / "in", home / "out"
        self.capsys = capsys
        self.val_frames = 4  # of a recording, where --val counts frames

    def add(self, *names: str, count: int = 4) -> None:
        for name in names:
            write_source(self.system, self.source / name, count)

    def convert(self, val: int = 1) -> str:
        """The output. val: in recordings."""
        words = ["convert", self.source, self.out, *OPTIONS.get(self.system, [])]
        if self.system != "mvdiff":
            words += ["--val", val * (self.val_frames if self.system in ("stereo", "moge") else 1)]
        self.capsys.readouterr()
        assert runs.call(import_module(f"{self.system}.tools.data").main, *words) in (0, None)
        return self.capsys.readouterr().out

    def held_out(self) -> list[str]:
        if self.system == "stereo":
            names = (self.out / "val/names.txt").read_text().split()[1::2]
            return sorted({name.partition("/")[0] for name in names})
        read = {"lbm": _clips.sides_in, "moge": _lists.sides_in, "pi3": pi3_tool._sides_in}
        return sorted(it for it, side in read[self.system](self.out).items() if side != "train")

    def samples(self) -> dict[str, tuple[int, bytes]]:
        """{file: (inode, content)}. A file that is converted again gets a new inode."""
        files = [path for path in self.out.rglob("*") if path.suffix in (".png", ".jpg", ".npy")]
        names = {path.relative_to(self.out).as_posix(): path for path in files}
        names = {name: path for name, path in names.items() if not name.startswith(".")}
        return {name: (path.stat().st_ino, path.read_bytes()) for name, path in names.items()}

    def contents(self) -> dict[str, bytes]:
        return {name: content for name, (_, content) in self.samples().items()}


@pytest.fixture
def project(system, tmp_path, capsys, monkeypatch) -> Project:
    """The images are noise, so they are not compared with the labels."""
    monkeypatch.setattr(verdict, "sample", lambda *_: {})
    monkeypatch.setattr(verdict, "guard", lambda *_: verdict.Finding(""))
    monkeypatch.setattr(pi3_tool, "examine_each", lambda *_: [verdict.Finding("")])
    return Project(system, tmp_path, capsys)


def refusal(root: Path) -> str:
    """Why a set cannot be opened, or ""."""
    try:
        storage.open_root(root)
    except ValueError as error:
        return str(error)
    return ""
