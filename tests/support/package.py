"""Builds the package, and uses it from an environment of its own."""

import json
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from runs import ENV, QUICK_START, ROOT

SITE = sysconfig.get_path("purelib")
# Runs commands in one process, which imports PyTorch once: [["-m", module, word ...], ...], and
# ["-c", code] as well
USER = """
import json, runpy, sys
for command in json.loads(sys.argv[1]):
    sys.argv = command[1:]
    try:
        if command[0] == "-c":
            exec(command[1], {})
        else:
            runpy.run_module(command[1], run_name="__main__", alter_sys=True)
    except SystemExit as end:
        assert not end.code, command
"""


def environment(folder: Path, source: str | Path) -> Path:
    """The python of a new environment with nothing but the package, and the tests' own packages
    behind it. source: a wheel, which is only unpacked, or what pip installs.
    """
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    python = folder / "bin" / "python"
    site = next(folder.glob("lib/*/site-packages"))
    (site / "tests.pth").write_text(SITE)
    for name in ("moge", "pi3", "lbm", "common"):  # as the official ones
        (site / name).mkdir()
        (site / name / "__init__.py").write_text("OTHER = True\n")
    if str(source).endswith(".whl"):
        shutil.unpack_archive(source, site, "zip")
        return python
    options = "--no-deps --no-build-isolation --no-index --disable-pip-version-check -q".split()
    options.append("--no-compile")  # what is imported compiles itself
    pip = [sys.executable, "-m", "pip", "--python", python, "install", *options, source]
    subprocess.run(pip, check=True)
    return python


# As pip does it, but in one process instead of five, and without compression
BUILD = """
import sys
from setuptools import build_meta
build_meta.build_wheel(sys.argv[1], {"--build-option": ["--compression=stored"]})
"""


def wheel(folder: Path) -> Path:
    """The wheel of what git knows of the repository."""
    command = [sys.executable, "-c", BUILD, folder]
    subprocess.run(command, cwd=source_copy(folder / "source"), check=True, capture_output=True)
    return next(folder.glob("*.whl"))


def repository(folder: Path) -> str:
    """The address of a complete repository of the sources. The checkout itself may be shallow, and
    then git 2.39 answers pip's partial clone by starting processes without end.
    """
    git = ["git", "-C", source_copy(folder), "-c", "user.name=test", "-c", "user.email=test@test"]
    for words in ("init", "add --all --force", "commit --no-gpg-sign --no-verify -m sources"):
        subprocess.run([*git, *words.split()], check=True, capture_output=True)
    return f"git+{folder.as_uri()}"


def source_copy(folder: Path) -> Path:
    """What git knows of the repository: setuptools writes beside the sources."""
    listed = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
    names = subprocess.run(listed, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    for name in names.split("\0"):
        if (ROOT / name).is_file() and not name.startswith(("tests/", "docs/", "demo/")):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name)
    return folder


def use(python: Path, place: Path, commands: list[list[str]]) -> str:
    """Run commands in an empty folder; returns their output."""
    place.mkdir()
    done = subprocess.run(
        [python, "-c", QUICK_START + USER, json.dumps(commands)], cwd=place, env=ENV, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-4000:]
    return done.stdout
