"""Commands follow the umask, leave read-only inputs alone, and name a mount that cannot append."""

import builtins
import errno
import io
import os
import re
import shutil
from importlib import import_module
from pathlib import Path

import pytest
import runs
import stereo_trees
import surface
from repetitions import one_of, repetition
from runs import ROOT
from sources import ALL, OPTIONS
from sources import project as project
from writing_commands import FOLDERS, OWN_RULE, RELEASED, SETS, SLOW_FOLDERS, files_in, label
from writing_commands import home as home

# Runs a script with umask 002 and without root's right to ignore the modes of files
AS_USER = """
import ctypes, os, runpy, sys
if os.getuid() == 0:
    header, none = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
    assert ctypes.CDLL(None).capset(header, none) == 0
os.umask(0o002)
del sys.argv[0]
try:
    runpy.run_module(sys.argv[0][:-3].replace("/", "."), run_name="__main__")
except SystemExit as end:
    if end.code != 1:  # the data check doubts such made-up data
        raise
"""
SMALL_FILE = "{in}/{system}.safetensors"
FILES_OUT = [
    *(f"{it}/tools/convert.py -i {SMALL_FILE} -o {{out}}/a.pt" for it in list(SETS)[:3]),
    f"pi3/tools/convert.py -i {SMALL_FILE} -o {{out}}/a.safetensors",
    "pi3/tools/convert.py -i {in}/run --lora_only -o {out}/a.safetensors",
    "mvdiff/tools/convert.py -i {in}/pipeline -o {out}",
    "lbm/tools/data.py check {data}/lbm/movi_f --data.frames 3 --out {out}/a.png",
    *(f"{it}/tools/data.py check {{data}}/{SETS[it]} --out {{out}}/a.png" for it in list(SETS)[1:]),
    *(f"synth/__main__.py {it} {{out}} --scenes 1" for it in SETS),
    *(f"{each} val.objects=0" for each in OWN_RULE if " cache " in each),
    f"moge/export.py --checkpoint {SMALL_FILE} --out {{out}}/a.onnx",
]


def write_protect(folder: Path) -> None:
    for path in [folder, *folder.rglob("*")]:
        path.chmod(0o555 if path.is_dir() else 0o444)


@pytest.fixture(scope="module")
def protected(home, tmp_path_factory) -> dict[str, Path]:
    """Read-only copies of in/ and data/, with weights and a run."""
    folder = tmp_path_factory.mktemp("protected")
    paths = {name: shutil.copytree(home / name, folder / name) for name in ("in", "data")}
    for system in SETS:
        shutil.copy(ROOT / system / "small.safetensors", folder / f"in/{system}.safetensors")
    shutil.unpack_archive(RELEASED / "5285555/pi3/stored.tar.xz", folder / "in", filter="data")
    runs.script("mvdiff/tools/convert.py", "-i", "small", "-o", folder / "in/pipeline")
    write_protect(folder)
    return paths


def assert_follows_umask(folder: Path) -> None:
    paths = list(folder.rglob("*"))
    modes = {it: it.stat().st_mode & 0o777 for it in paths}
    assert paths and [it for it in paths if modes[it] != (0o775 if it.is_dir() else 0o664)] == []


def slow_unless_weights(command: str):
    is_quick = re.search(r"/convert\.py|--colmap|data\.py (convert|pack)", command)
    if not is_quick:
        return pytest.param(command, marks=pytest.mark.slow)
    return pytest.param(command, marks=() if command.startswith("moge") else repetition)


@pytest.mark.parametrize(
    "command", [*map(slow_unless_weights, FOLDERS + SLOW_FOLDERS + FILES_OUT)], ids=label
)
def test_outputs_follow_the_umask_and_inputs_may_be_read_only(command, protected, tmp_path):
    paths = protected | {"out": tmp_path / "out", "other": tmp_path / "other"}
    words = command.format(system=command.partition("/")[0], **paths).split()
    runs.run("-c", AS_USER, *words, XDG_CACHE_HOME=str(tmp_path / "cache"))
    assert files_in(tmp_path / "out")
    for folder in (tmp_path / "out", *tmp_path.glob("cache/vision_data/*")):
        assert_follows_umask(folder)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "system", ["mvdiff", *(pytest.param(it, marks=pytest.mark.slow) for it in list(SETS)[:4])]
)
def test_a_run_follows_the_umask_and_resumes_from_read_only_inputs(system, protected, tmp_path):
    stored = shutil.copytree(RELEASED / "5285555" / system, tmp_path / "home")
    shutil.unpack_archive(stored / "stored.tar.xz", stored, filter="data")
    shutil.copytree(ROOT / "mvdiff/tiny", stored / "tiny")
    config = stored / "config.yaml"
    config.write_text(config.read_text().replace("mvdiff/tiny", str(stored / "tiny")))
    write_protect(stored)
    command = (stored / "command.txt").read_text().replace("/first", "/run")
    words = surface.filled(command, stored, protected["data"], tmp_path / "out/run")
    # Two of the stored commands validate on the training data, which a new run refuses
    words += {"moge": ["val.datasets=[]"], "pi3": ["val.on_training=true"]}.get(system, [])
    words += ["val.keep=off"] if system == "pi3" else []
    for more in (["max_steps=1"], ["max_steps=2"], ["max_steps=1", "checkpoint=none"]):
        runs.run("-c", AS_USER, *words, *more)
    assert_follows_umask(tmp_path / "out")


@pytest.mark.parametrize("name", ["model.safetensors", "model.pt", "checkpoint/latest.pt"])
def test_weights_without_read_permission_are_not_called_damaged(name, tmp_path):
    stereo_trees.put(tmp_path / name, b"weights")
    (tmp_path / name).chmod(0)
    words = "pi3/tools/convert.py", "-i", tmp_path / name, "-o", tmp_path / "a.safetensors"
    (line,) = runs.run("-c", AS_USER, *words, code=2).splitlines()
    assert "permission denied" in line.lower() and name in line and "damaged" not in line


@pytest.mark.expensive
def test_an_index_that_cannot_be_written_is_used_while_it_is_current(home, tmp_path):
    root = shutil.copytree(home / "data/stereo/train", tmp_path / "set")
    runs.script("stereo/tools/data.py", "index", root)
    write_protect(root)

    reader = "stereo/eval.py", "--checkpoint", "small", "--data", root, "--no_check"

    def lists_again(cache: str, *words) -> bool:
        runs.run("-c", AS_USER, *words, XDG_CACHE_HOME=str(tmp_path / cache))
        return any(tmp_path.glob(f"{cache}/**/*.txt"))

    assert not lists_again("current", *reader)
    assert lists_again("asked", "stereo/tools/data.py", "index", root)
    os.utime(root / "left/rgb", (1, 1))
    assert lists_again("changed", *reader)


def forbid_appending(monkeypatch, mount: Path) -> None:
    """As rclone's default mount: a file with content cannot be opened to append to it."""
    real = io.open

    def opening(path, mode="r", *arguments, **options):
        is_appending = str(path).startswith(f"{mount}/") and mode[0] == "a"
        if is_appending and os.path.exists(path) and os.path.getsize(path):
            raise OSError(errno.EPERM, os.strerror(errno.EPERM), str(path))
        return real(path, mode, *arguments, **options)

    for owner in (builtins, io, Path):
        monkeypatch.setattr(owner, "open", opening)


@pytest.mark.parametrize("system", one_of(ALL, "moge"))
def test_convert_refuses_a_mount_that_cannot_append(project, monkeypatch):
    project.add("a", "b")
    forbid_appending(monkeypatch, project.out)
    words = ["convert", project.source, project.out, *OPTIONS.get(project.system, [])]
    line = runs.script(f"{project.system}/tools/data.py", *words, code=2).splitlines()[-1]
    assert str(project.out) in line and "--vfs-cache-mode" in line
    assert not files_in(project.out)


@pytest.mark.parametrize("system", ["moge"])
def test_a_set_is_converted_elsewhere_and_packed_there(project, tmp_path, monkeypatch):
    project.add("a", "b")
    packed = tmp_path / "mount/packed"
    forbid_appending(monkeypatch, packed.parent)
    project.convert()
    assert runs.call(import_module("moge.tools.data").main, "pack", project.out, packed) == 0
    image = (project.out / "a/0000/image.jpg").read_bytes()
    assert any(image in content for content in files_in(packed).values())
