"""On a shared machine, an unreadable file stops only a command that needs it, which says why."""

import ctypes
import errno
import multiprocessing
import os
import shutil
import subprocess
from collections.abc import Callable
from importlib import import_module
from itertools import product
from pathlib import Path
from unittest import mock

import pytest
import runs
from boards import logged
from repetitions import long_only
from sources import ALL, OPTIONS
from sources import project as project
from systems import SYSTEMS, tiny_data
from test_links import LISTING, age, check, link, packed, split_of, tool, trained, write_scenes
from test_links import write_split

from common import hub, source
from common.files import index

for name in ALL:  # once, instead of in each child
    import_module(f"{name}.tools.data")


def denying(paths: list[Path], work: Callable, mode: int = 0):
    """Returns work() of a child process for which `paths` have this mode, even if it is root's."""
    receiver, sender = multiprocessing.Pipe(duplex=False)

    def child():
        version_3 = (ctypes.c_uint32 * 2)(0x20080522, 0)
        assert ctypes.CDLL(None).capset(version_3, (ctypes.c_uint32 * 6)()) == 0
        try:
            sender.send((work(), None))
        except Exception as error:
            sender.send((None, error))
            raise  # prints the traceback

    modes = {path: path.stat().st_mode for path in paths}
    for path in paths:
        path.chmod(mode)
    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    sender.close()
    try:
        result, error = receiver.recv()
    finally:
        process.join()
        for path, before in modes.items():
            path.chmod(before)
    if error:
        raise error
    return result


# ------------------------------------------------------------------------------ data sets


@pytest.mark.expensive
@pytest.mark.parametrize("system", ALL)
def test_lost_and_found_is_no_data(system, tmp_path):
    root = tmp_path / "set"
    write_scenes(system, root, "m", "n")
    (root / "lost+found").mkdir()

    def use():
        output = tool(system, "index", root) + check(system, root)
        output += tool(system, "pack", root, tmp_path / "pack")
        assert "lost+found" not in output
        return trained(system, root), trained(system, tmp_path / "pack")

    assert denying([root / "lost+found"], use) == 2 * (["m", "n"],)


@pytest.mark.parametrize(
    ("system", "private"), [*product(ALL, ["home"]), *product(["stereo", "moge", "pi3"], ["set/a"])]
)
def test_a_denied_scene_is_named_and_found_again(system, private, tmp_path, capfd):
    root = tmp_path / "set"
    write_scenes(system, tmp_path, "set/b", "home/a" if private == "home" else "set/a")
    link(tmp_path, {"set/a": "home/a"} if private == "home" else {})
    age(tmp_path)
    assert denying([tmp_path / private], lambda: trained(system, root)) == ["b"]
    output = capfd.readouterr().out
    assert str(root / "a") in output and "permission denied" in output.lower()
    assert trained(system, root) == ["a", "b"]


@pytest.mark.parametrize("system", ["lbm", "mvdiff"])
def test_check_names_a_denied_folder(system, tmp_path):
    """These two list their samples without looking into each."""
    root = tmp_path / "set"
    write_scenes(system, root, "a", "b")
    output = denying([root / "b"], lambda: check(system, root, code=1))
    assert str(root / "b") in output and "permission denied" in output.lower()


@pytest.mark.parametrize("system", ALL)
def test_a_denied_set_is_reported_as_such(system, tmp_path):
    root = tmp_path / "set"
    write_scenes(system, root, "a")
    output = denying([root], lambda: tool(system, "index", root, code=2))
    assert "permission denied" in output.lower()


@pytest.mark.parametrize("system", ["stereo", "lbm"])
def test_a_colleagues_private_index_is_not_needed(system, tmp_path):
    write_scenes(system, tmp_path, "a")
    tool(system, "index", tmp_path)
    files = list(tmp_path.glob(".index/*.txt"))
    assert files
    for private in ([tmp_path / ".index"], files):
        assert denying(private, lambda: trained(system, tmp_path)) == ["a"]


@pytest.mark.parametrize("private", ["set/a", "set/a/left/rgb/0.png", "home"])
def test_pack_leaves_out_nothing_that_is_denied(private, tmp_path):
    write_scenes("stereo", tmp_path, "set/a", "home/b")
    link(tmp_path, {"set/b": "home/b"})
    pack = lambda: tool("stereo", "pack", tmp_path / "set", tmp_path / "pack", code=2)
    assert "permission denied" in denying([tmp_path / private], pack).lower()
    assert packed("stereo", tmp_path / "set") == ["a", "b"]


@pytest.mark.parametrize("private", ["a", "v"])
def test_moge_keeps_the_split_of_denied_scenes(private, tmp_path):
    write_scenes("moge", tmp_path, "a", "b", "v")
    write_split(tmp_path, ["a", "b"], ["v"])
    denying([tmp_path / private], lambda: tool("moge", "index", tmp_path))
    assert split_of(tmp_path) == [["a/0", "b/0"], ["v/0"]]


@pytest.mark.parametrize("system", ALL)
def test_convert_keeps_the_samples_of_a_denied_source(system, project):
    project.add("a", "b")
    project.convert(val=0)
    before = project.contents()
    words = ["convert", project.source, project.out, *OPTIONS.get(system, [])]
    output = denying([project.source / "a"], lambda: tool(system, *words, code=mock.ANY))
    assert "permission denied" in output.lower() and "source missing" not in output
    assert project.contents() == before


@pytest.mark.parametrize("system", ["lbm", "moge", "pi3", "mvdiff"])  # stereo takes one source
def test_a_colleagues_private_source_is_not_missing(project, tmp_path):
    project.add("a")
    project.convert(val=0)
    before = project.contents()
    private, project.source = project.source, tmp_path / "mine"
    project.add("b")
    assert "source missing" not in denying([private], lambda: project.convert(val=0))
    assert project.contents().items() > before.items()


@pytest.mark.parametrize("system", LISTING)
def test_a_home_at_its_quota_names_the_variable(system, tmp_path, monkeypatch):
    write_scenes(system, tmp_path, "a")
    error = OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
    monkeypatch.setattr(index, "write_whole", mock.Mock(side_effect=error))
    with pytest.raises(OSError, match="XDG_CACHE_HOME"):
        trained(system, tmp_path)


# ------------------------------------------------------------------------------ runs


@pytest.fixture
def train(system, tmp_path, tmp_path_factory) -> Callable[..., str]:
    data = tiny_data(tmp_path_factory, system)

    def launch(workspace: str, steps: int, code: int = 0, **options) -> str:
        options |= {"max_steps": steps, "workers": 0, "save_every": 1, "vis_every": 0}
        words = SYSTEMS[system].words(data, tmp_path / workspace, SYSTEMS[system].one, options)
        return runs.script(*words, code=code)

    return launch


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["lbm", "mvdiff", *long_only("stereo")])
def test_a_run_resumes_with_private_initial_weights_and_linked_checkpoints(system, train, tmp_path):
    if system == "mvdiff":
        shutil.copytree(runs.ROOT / "mvdiff/tiny", tmp_path / "home/first")
    else:
        train("home/first", 1)
    init = {SYSTEMS[system].init or "init": tmp_path / "home/first"}
    (tmp_path / "scratch/files").mkdir(parents=True)
    link(tmp_path, {"run/checkpoint": "scratch/files"})
    train("run", 1, **init)

    def resume():
        with mock.patch.object(source, "describe_change", return_value=None) as compare:
            train("run", 2, **init)
        return compare.call_args.args[1]

    assert denying([tmp_path / "home"], resume) == tmp_path / "run"  # where the code is sought
    assert (tmp_path / "scratch/files/00000002.pt").exists()
    assert not list(tmp_path.glob("run/earlier_*"))


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
def test_a_private_archive_does_not_stop_a_rollback(train, tmp_path):
    train("run", 3)
    (archive,) = tmp_path.glob("run/source/*.zip")
    denying([archive], lambda: train("run", 2, checkpoint=1))
    assert all(path.stat().st_size for path in tmp_path.rglob("*.zip"))
    assert [step for step, _ in logged(tmp_path / "run", "loss/loss")] == [1, 2]
    change = denying([archive], lambda: source.describe_change({}, tmp_path / "run", 1))
    assert "permission denied" in change and "damaged" not in change


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
def test_a_colleagues_workspace_is_not_blamed_on_the_disk(train, tmp_path):
    train("run", 1)
    paths = [tmp_path / "run", *tmp_path.glob("run/*")]
    output = denying(paths, lambda: train("run", 2, code=2), mode=0o555)
    assert "write access" in output and "another disk" not in output


def test_another_users_checkout_is_not_said_to_have_no_commit(root, monkeypatch):
    advice = b"fatal: detected dubious ownership\n\tgit config --global --add safe.directory code"
    error = subprocess.CalledProcessError(128, "git", stderr=advice)
    monkeypatch.setattr(subprocess, "check_output", mock.Mock(side_effect=error))
    assert "safe.directory" in source._commit(root)


# ------------------------------------------------------------------------------ model caches


def test_a_denied_download_uses_the_cache_or_gives_the_reason(tmp_path, monkeypatch):
    error = PermissionError(errno.EACCES, os.strerror(errno.EACCES), "token")
    file = tmp_path / "model.safetensors"
    cached = mock.Mock(return_value=str(file))
    monkeypatch.setattr("huggingface_hub.hf_hub_download", mock.Mock(side_effect=error))
    monkeypatch.setattr("huggingface_hub.try_to_load_from_cache", cached)
    assert hub.download("owner/model", [file.name]) == file
    cached.return_value = None
    with pytest.raises(OSError, match=r"owner/model.*Permission denied"):
        hub.download("owner/model", [file.name])
