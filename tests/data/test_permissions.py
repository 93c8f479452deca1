"""On a shared machine, unreadable data stops only a command that needs it, which says why."""

import errno
import os
from importlib import import_module
from itertools import product
from unittest import mock

import pytest
from large_sets import age
from linked_sets import LISTING, check, link, packed, split_of, tool, trained, write_scenes
from linked_sets import write_split
from permissions import denying
from sources import ALL
from sources import project as project

from common.files import index

for name in ALL:  # once, instead of in each child
    import_module(f"{name}.tools.data")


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
    words = project.words(val=0)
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
