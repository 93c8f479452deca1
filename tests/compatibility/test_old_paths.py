"""Modules that have moved, as programs of earlier versions reach them."""

import pickle
import shutil
import subprocess
import sys
from importlib import import_module

import pytest
from runs import ROOT, run
from test_layout import FOLDERS, forwarders

from common.runtime.hidden_files import warn_of_hidden_files

# They were split among several modules of today, or are code that only earlier programs run
SPLIT = {
    "common": "commands finished forks former machine earlier.functions earlier.modules rgbd shards"
    " files.rgbd files.scene_view files.shards scoring.depth_edges",
    "lbm": "unpickle",
    "stereo": "blocks ema",
    "moge": "optimization",
    "pi3": "attention geometry options pi3x schedule tools.shots",
    "mvdiff": "build optim pictures unet",
}


def python(code: str, cwd=ROOT) -> subprocess.CompletedProcess:
    command = [sys.executable, "-c", code]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=True)


def test_an_old_path_is_the_module_of_today():
    copies = set()
    for name in forwarders():
        is_left_out = name.endswith(("__init__", "msda_triton"))  # which needs Triton
        if not is_left_out and "compat" in import_module(name).__file__[len(str(ROOT)) :]:
            copies.add(name)
    assert copies == {f"{top}.{name}" for top in SPLIT for name in SPLIT[top].split()}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("common.aside", "common.resume.backups"),
        ("common.sets.further", "common.sets.extra_keys"),
        ("common.files.hub", "common.zoo.hub"),
        ("lbm.backbone", "lbm.nets.backbone"),
        ("pi3.x.loss", "pi3.training.pi3x_loss"),
        ("mvdiff.mesh", "mvdiff.inference.mesh"),
        ("mvdiff.mesh._fit", "mvdiff.inference.mesh._fit"),
    ],
)
def test_old_and_new_path_are_one_module(old, new):
    assert import_module(old) is import_module(new)


def test_a_patch_by_an_old_path_takes_effect(monkeypatch):
    from pi3.training.preserve import preserved_heads
    from stereo.formats.codes import decode

    monkeypatch.setattr("pi3.preserve.preserved_heads", len)
    monkeypatch.setattr("stereo.codes.decode", len)
    assert import_module(preserved_heads.__module__).preserved_heads is len
    assert import_module(decode.__module__).decode is len


def test_a_pickle_with_an_old_path_loads():
    from common.scoring.history import Measure

    measure = Measure("epe", "error", "px")
    stored = pickle.dumps(measure, 0).replace(b"common.scoring.history", b"common.progress")
    assert b"common.progress" in stored and pickle.loads(stored) == measure


@pytest.mark.expensive
def test_a_moved_module_needs_no_import_of_its_own():
    """As when train.py imported it by this path."""
    code = "import common.config, lbm, pi3"
    code += "; print(common.hints.__name__, lbm.table.__name__, pi3.x.loss.__name__)"
    code += "; print(hasattr(common, 'typo'), hasattr(lbm, 'typo'))"
    names = "common.options.hints lbm.inference.csv_tracks pi3.training.pi3x_loss"
    assert python(code).stdout == f"{names}\nFalse False\n"


@pytest.mark.parametrize("words", ["-m common.hints", "-m lbm.table", "-m mvdiff.masks"])
def test_an_old_path_runs_as_a_module(words):
    assert run(*words.split()).strip() == ""


def test_files_that_hide_each_other_are_named(tmp_path):
    """A new version is copied over an old one, beside which the user had a file."""
    for folder in ("common", "lbm"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("*.pyc"))
    (tmp_path / "moge").mkdir()  # of the host project
    (tmp_path / "moge" / "geometry.py").touch()
    assert python("import common", tmp_path).stderr == ""

    for name in ("common/aside.py", "lbm/visibility.py", "lbm/inference.py", "lbm/mine.py"):
        (tmp_path / name).touch()
    stale, hidden = python("import common", tmp_path).stderr.splitlines()
    assert stale.startswith("WARNING: common/aside.py, lbm/visibility.py: no longer used")
    assert hidden.startswith("WARNING: lbm/inference.py: cannot be imported")


@pytest.mark.parametrize(
    ("left", "named"),
    [
        ("mvdiff/mesh/__init__.py", "mvdiff/mesh"),
        ("pi3/x/loss.py", "pi3/x/loss.py"),
        ("common/sets/further.py", "common/sets/further.py"),
    ],
)
def test_files_left_behind_in_a_subfolder_are_named(tmp_path, capsys, left, named):
    for path in (ROOT / left.split("/")[0]).rglob("*.py"):
        (tmp_path / path.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path.relative_to(ROOT)).touch()
    (tmp_path / left).with_name("__pycache__").mkdir(parents=True)  # what `git pull` leaves
    warn_of_hidden_files(tmp_path)
    assert capsys.readouterr().err == ""

    (tmp_path / left).touch()
    warn_of_hidden_files(tmp_path)
    assert capsys.readouterr().err.startswith(f"WARNING: {named}: no longer used")


def test_no_released_module_has_the_name_of_a_subfolder():
    for name in forwarders():
        if name.split(".")[0] in (*FOLDERS, "common"):
            assert not (ROOT / name.replace(".", "/") / "__init__.py").exists(), name
