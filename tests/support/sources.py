"""A source for each system's `convert`, and the set that is made of it."""

import re
import zlib
from collections import defaultdict
from importlib import import_module
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import pytest
import runs
from repetitions import one_of

from common import verdict
from common.files import storage
from common.files.outputs import InTheWay
from common.images import write_image
from lbm.readers import load_pickle
from lbm.tools import _clips
from moge.tools import _lists
from pi3.tools import data as pi3_tool

SPLITTING = ["lbm", "stereo", "moge", "pi3"]
ALL = [*SPLITTING, "mvdiff"]
OPTIONS = {"lbm": ["--frames", 2, "--stride", 1], "mvdiff": ["--resolution", 8]}


def with_systems(systems, *kept):
    """Parametrize by `system`. `make test` runs only the kept ones; by default, all."""
    return pytest.mark.parametrize("system", one_of(systems, *kept or systems))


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


def samples_in(folder: Path) -> list[dict[str, bytes]]:
    """The files of each frame, pair, clip or object; and lbm's whole videos."""
    samples = defaultdict(dict)
    for path in sorted(folder.glob("[!.]*/**/*.*")):
        name = path.relative_to(folder).as_posix()
        if found := re.fullmatch(r"(.*?)(?:color|depth|pose|(?:left|right)/\w+)/(\d+)\..*", name):
            samples[found.groups()][name] = path.read_bytes()
        elif path.suffix != ".txt" and path.name != "scene.json" and "/." not in name:
            samples[str(path.parent).removesuffix("/frames")][name] = path.read_bytes()
    for path in folder.glob("tapvid_*.pkl"):
        for name, video in load_pickle(path).items():
            parts = ("video", "points", "occluded")
            samples[path, name] = {f"{name}:{part}": video[part].tobytes() for part in parts}
    return list(samples.values())


def files_in(folder: Path, *but: str) -> dict[str, bytes]:
    """All files but the records in .written/, of which only the mark of unfinished work counts."""
    paths = {str(it.relative_to(folder)): it for it in folder.rglob("*") if it.is_file()}
    names = [it for it in paths if ".written/" not in it or it.endswith("/unfinished")]
    return {name: paths[name].read_bytes() for name in names if not name.startswith(but)}


class Project:
    """The folders in/ and out/ of one system."""

    def __init__(self, system: str, home: Path, capsys) -> None:
        self.system, self.source, self.out = system, home / "in", home / "out"
        self.capsys = capsys
        self.val_frames = 4  # of a recording, where --val counts frames

    def add(self, *names: str, count: int = 4) -> None:
        for name in names:
            write_source(self.system, self.source / name, count)

    def rename(self, old: str, new: str) -> None:
        """Both are relative to in/."""
        (self.source / old).rename(self.source / new)

    def relabel(self, *names: str, label: float = 3.0) -> None:
        for name in names:
            relabel(self.system, self.source / name, label)

    def cut(self, frames: range, *names: str) -> None:
        """Leave only these frames in the sources. A turntable has two photographs for each."""
        for name in names:
            for path in (self.source / name).rglob(4 * "[0-9]" + ".*"):
                if int(path.stem) // (2 if self.system == "mvdiff" else 1) not in frames:
                    path.unlink()
            if self.system == "lbm":
                self.relabel(name, label=2.0)

    def tool(self, *words) -> int:
        """The exit code of tools/data.py. A refusal is raised."""
        return runs.call(import_module(f"{self.system}.tools.data").main, *words)

    def words(self, *options, val: int = 1) -> list:
        """The command line of `convert`. val: in recordings."""
        words = ["convert", self.source, self.out, *OPTIONS.get(self.system, []), *options]
        if self.system != "mvdiff":
            words += ["--val", val * (self.val_frames if self.system in ("stereo", "moge") else 1)]
        return words

    def convert(self, *options, val: int = 1) -> str:
        """The output. Exit code 1 raises an AssertionError."""
        self.capsys.readouterr()
        assert self.tool(*self.words(*options, val=val)) == 0
        return self.capsys.readouterr().out

    def assert_refused(self, named: str, *options, val: int = 1, error=InTheWay) -> None:
        """`convert` names this pattern, and leaves the set usable and as it was."""
        before = self.samples(), samples_in(self.out)
        with pytest.raises(error, match=named):
            self.convert(*options, val=val)
        assert (self.samples(), samples_in(self.out)) == before and not refusal(self.out)

    def interrupt_after(self, owner, name: str, *options, val: int = 1) -> None:
        """Press Ctrl-C when `convert` has called this function for the first time."""
        real = getattr(owner, name)

        def stopping(*arguments):
            real(*arguments)
            raise KeyboardInterrupt

        with mock.patch.object(owner, name, stopping), pytest.raises(KeyboardInterrupt):
            self.convert(*options, val=val)

    def forget_sources(self) -> None:
        """Makes the set one of 0.12, which kept no record of them."""
        (self.out / ".written/sources.jsonl").unlink()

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

    def set_aside(self) -> list[dict[str, bytes]]:
        return [it for folder in self.out.glob(".set_aside/*") for it in samples_in(folder)]

    def lost(self, before: list[dict[str, bytes]]) -> list[str]:
        """The files of these samples that are neither in the set nor set aside."""
        samples = samples_in(self.out) + self.set_aside()
        now = {decoded(*file) for sample in samples for file in sample.items()}
        return [file[0] for it in before for file in it.items() if decoded(*file) not in now]


def decoded(name: str, content: bytes) -> tuple:
    """A file, and a PNG by its pixels: versions of OpenCV compress them differently."""
    if not (name.endswith(".png") and content):
        return name, content
    image = cv2.imdecode(np.frombuffer(content, np.uint8), cv2.IMREAD_UNCHANGED)
    return (name, content) if image is None else (name, image.shape, image.tobytes())


def skip_label_checks(monkeypatch) -> None:
    """Noise and blank images say nothing about their labels, so the two are not compared."""
    monkeypatch.setattr(verdict, "sample", lambda *_, **__: {})
    monkeypatch.setattr(verdict, "guard", lambda *_: verdict.Finding(""))
    monkeypatch.setattr(pi3_tool, "examine_each", lambda *_: [verdict.Finding("")])


@pytest.fixture
def project(system, tmp_path, capsys, monkeypatch) -> Project:
    skip_label_checks(monkeypatch)
    return Project(system, tmp_path, capsys)


def refusal(root: Path) -> str:
    """Why a set cannot be opened, or ""."""
    try:
        storage.open_root(root)
    except ValueError as error:
        return str(error)
    return ""
