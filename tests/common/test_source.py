"""A run records its launches and keeps their code."""

import platform
import shutil
import socket
import subprocess
import sys
import zipfile
from pathlib import Path
from unittest import mock

import pytest
import runs
import torch
import trivial
from runs import ROOT

import common
from common import scope, source
from common.user_data import UserSet

DATA = """
import labels
class Set:
    def __len__(self): return 1
    def __getitem__(self, i): return {}
"""


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Runs the trivial trainer, whose folder is `mine` with a loss.py: 8 steps."""
    monkeypatch.chdir(tmp_path)
    Path("mine/nets").mkdir(parents=True)
    shutil.copy(ROOT / "lbm" / "__init__.py", "mine")
    for name in ("loss.py", "nets/head.py"):
        Path("mine", name).write_text("WEIGHT = 1\n")
    Path("train.json").write_text("[3, 5, 4, 6]")
    usual = {"data.root": "train.json", "workspace": "run", "epochs": 2}

    def command(kill_after: int | None = None, **options) -> list[str]:
        """Returns the lines about changed code."""
        outcome = trivial.train(tmp_path, usual | options, kill_after=kill_after, real=["source"])
        assert not outcome.refusal
        return [line for line in outcome.output.splitlines() if line.startswith("code ")]

    return command


@pytest.fixture
def files_stay_open():
    """A user's file counts while the command that has opened it runs."""
    with scope.running(scope.Command(print)):
        yield


def edit(weight: int, name: str = "loss.py") -> None:
    Path("mine", name).write_text(f"WEIGHT = {weight}\n")


def archives(run: str = "run") -> list[Path]:
    return sorted(Path(run, "source").glob("*.zip"))


def kept(archive: Path) -> dict[str, bytes]:
    with zipfile.ZipFile(archive) as file:
        return {name: file.read(name) for name in file.namelist()}


def diff(first, second, code: int = 0) -> str:
    return runs.script("-m", "common.source", Path.cwd() / first, Path.cwd() / second, code=code)


def test_each_launch_begins_with_its_versions_and_command(train, monkeypatch):
    monkeypatch.setenv("MY_TOKEN", "a secret word")
    monkeypatch.setattr(sys, "argv", ["mine/train.py", "name=my run"])
    train(max_steps=2)
    train()
    lines = [line.split(" ", 2)[2] for line in Path("run/log.txt").read_text().splitlines()]
    assert lines[0].startswith(f"launch: trainers3d {common.__version__}, ")
    assert f"Python {platform.python_version()}, PyTorch {torch.__version__}, " in lines[0]
    assert "CUDA" in lines[0] and lines[0].endswith(f"host {socket.gethostname()}")
    assert lines[1] == "command: python mine/train.py 'name=my run'"
    assert lines.count(lines[0]) == 2
    files = [path for path in Path("run").rglob("*") if path.is_file()]
    assert not [path for path in files if b"a secret word" in path.read_bytes()]


def test_the_commit_is_named_and_whether_it_was_modified(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    commit_of = source._commit
    name = ["-c", "user.name=a", "-c", "user.email=a@example.com"]
    git = lambda *words: subprocess.check_output(["git", *name, *words], cwd=tmp_path, text=True)
    assert commit_of(tmp_path) == "no git commit"
    git("init", "-q")
    assert commit_of(tmp_path) == "no git commit"
    (tmp_path / "loss.py").write_text("1")
    git("add", "loss.py")
    git("commit", "-qm", "Add a loss")
    commit = git("rev-parse", "HEAD")[:12]
    (tmp_path / "site-packages").mkdir()
    assert commit_of(tmp_path / "site-packages") == "no git commit"
    assert commit_of(tmp_path) == f"git commit {commit} (clean)"
    (tmp_path / "loss.py").write_text("2")
    assert commit_of(tmp_path) == f"git commit {commit} (modified)"
    monkeypatch.setenv("PATH", "")
    assert commit_of(tmp_path) == "no git commit"


def test_another_users_checkout_is_not_said_to_have_no_commit(root, monkeypatch):
    advice = b"fatal: detected dubious ownership\n\tgit config --global --add safe.directory code"
    error = subprocess.CalledProcessError(128, "git", stderr=advice)
    monkeypatch.setattr(subprocess, "check_output", mock.Mock(side_effect=error))
    assert "safe.directory" in source._commit(root)


@pytest.mark.expensive
@pytest.mark.usefixtures("files_stay_open")
def test_the_folder_common_and_the_data_files_are_kept_and_nothing_else(train):
    for name in ("mine/.venv/a.py", "mine/data/scene/b.py", "mine/weights.pt", "other.py"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()
    Path("my_data.py").write_text(DATA)
    Path("labels.py").write_text("CAT = 1\n")
    assert len(UserSet("my_data.py:Set")) == 1
    sys.modules.pop("labels")
    train(max_steps=2)
    (archive,) = archives()
    code = kept(archive)
    shared = {path.relative_to(ROOT).as_posix() for path in (ROOT / "common").rglob("*.py")}
    own = {f"mine/{name}.py" for name in ("__init__", "loss", "nets/head")}
    assert set(code) == shared | own | {"data/my_data.py", "data/labels.py"}
    assert code["common/log.py"] == (ROOT / "common" / "log.py").read_bytes()
    assert archive.stat().st_size < sum(map(len, code.values())) / 2

    Path("labels.py").write_text("CAT = 2\n")
    assert train() == ["code changed since step 2: data/labels.py"]


def test_a_script_elsewhere_is_kept_without_its_neighbours(tmp_path, monkeypatch):
    for name in ("fork.py", "unrelated.py"):
        (tmp_path / name).touch()
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(tmp_path / "fork.py"), False)
    code = source.of_training(ROOT / "lbm")
    assert {name.split("/")[0] for name in code} == {"fork.py", "lbm", "common"}
    assert "lbm/nets/backbone.py" in code


def test_only_the_files_that_run_are_in_use():
    import lbm.loss  # noqa: F401

    code = {"lbm/loss.py": b"", "lbm/my_notes.py": b"", "data/mine.py": b""}
    assert set(source.in_use(code)) == {"lbm/loss.py", "data/mine.py"}


@pytest.mark.expensive
@pytest.mark.usefixtures("files_stay_open")
def test_ignored_data_files_are_left_out_and_private_ones_stay_private(train):
    subprocess.run(["git", "init", "-q"], check=True)
    Path(".gitignore").write_text("labels.py\nmine/\n")
    Path("my_data.py").write_text(DATA)
    Path("my_data.py").chmod(0o600)
    Path("labels.py").write_text("CAT = 1\n")
    UserSet("my_data.py:Set")
    sys.modules.pop("labels")
    train(max_steps=4)
    train()
    train(checkpoint=4)  # which copies the archive
    for archive in (*archives(), archives("run/earlier_1")[0]):
        names = kept(archive).keys()
        assert {"data/my_data.py", "mine/loss.py"} <= names and "data/labels.py" not in names
        assert archive.stat().st_mode & 0o777 == 0o600


def test_data_files_of_the_same_name_are_both_kept(tmp_path):
    paths = [tmp_path / folder / "data.py" for folder in ("train", "val")]
    for path in paths:
        path.parent.mkdir()
        path.write_text(path.parent.name)
    assert source.of_data(paths) == {"data/data.py": b"train", "data/val/data.py": b"val"}


@pytest.mark.expensive
def test_changed_files_are_named_until_they_have_trained_a_step(train):
    assert train(max_steps=2) == train(max_steps=4) == [] and len(archives()) == 1
    edit(2)
    edit(2, "new.py")
    line = "code changed since step 4: mine/loss.py, mine/new.py"
    assert train(kill_after=1) == train(max_steps=6) == [line]
    assert train() == train() == [] and len(archives()) == 2

    assert len(source.launches_of(Path("run"))) == 6


@pytest.mark.expensive
def test_the_code_follows_its_run(train):
    train(max_steps=4)
    edit(2)
    train()
    assert train(checkpoint="run", workspace="next", epochs=3) == []
    assert train(checkpoint=4) == ["code changed since step 4: mine/loss.py"]
    assert archives("run/earlier_1") != [] and len(archives()) == 2

    Path("run/source/notes.zip").touch()
    edit(3)
    assert train(checkpoint="none") == []
    assert len(archives("run/earlier_2")) == len(archives()) == 2
    assert Path("run/source/notes.zip").exists() and len(source.launches_of(Path("run"))) == 1
    assert "-WEIGHT = 2\n+WEIGHT = 3\n" in diff("run/earlier_2", "run")


@pytest.mark.expensive
def test_a_run_resumes_whatever_has_become_of_its_record(train):
    train(max_steps=2)
    shutil.rmtree("run/source")  # as of a released version
    assert "run has no source" in diff("run", "run", code=2)
    edit(2)
    assert train(max_steps=4) == []
    archives()[0].write_bytes(b"damaged")
    with open("run/source/launches.jsonl", "a") as file:
        file.write('3\n{"first_st')
    edit(3)
    (line,) = train()
    assert line.startswith("code changed since step 4, in unknown files: ") and "damaged" in line
    assert runs.checkpoint(Path("run"), 8)["step"] == 8


def test_a_full_disk_costs_the_record_but_not_the_run(train, monkeypatch, capsys):
    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(source, "write_whole", full)
    train()
    assert "No space left" in capsys.readouterr().err
    assert "WARNING" not in Path("run/log.txt").read_text()  # such as of a disk that is not shared
    assert runs.checkpoint(Path("run"), 8)["step"] == 8


@pytest.mark.expensive
def test_the_command_of_the_manual_shows_the_difference(train):
    assert "python -m common.source workspace/" in runs.section("training", "Which code a run used")
    train(workspace="first")
    edit(2)
    train(workspace="second")
    expected = "--- a/mine/loss.py\n+++ b/mine/loss.py\n@@ -1 +1 @@\n-WEIGHT = 1\n+WEIGHT = 2\n"
    assert diff("first", "second") == expected
    assert diff(archives("second")[0], "second") == "the code is the same\n"
