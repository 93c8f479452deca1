"""What mvdiff's tools/data.py leaves when it is interrupted or run again, and who reads that."""

import shutil

import pytest
from test_mvdiff_data import make, write_object

from mvdiff import train
from mvdiff.readers import Renderings, list_objects
from mvdiff.tools import data as tools
from mvdiff.training.split import split_objects

NAMES = ["aaa0", "bbb1", "ccc2"]


@pytest.fixture
def root(tmp_path):
    for name in NAMES:
        write_object(tmp_path / "renders", name, masks=False)
    return tmp_path / "renders"


@pytest.fixture
def photos(root, tmp_path):
    for name in NAMES:
        (tmp_path / "photos" / name).mkdir(parents=True)
        for number in range(8):
            photo = tmp_path / "photos" / name / f"{number}.png"
            shutil.copy(root / name[:3] / name / "rgb_000_front.png", photo)
    return tmp_path / "photos"


def interrupt_at(monkeypatch, owner, function: str, name: str) -> None:
    """Ctrl-C when a function gets to an object."""
    original = getattr(owner, function)

    def interrupted(*arguments):
        if any(str(argument).endswith(name) for argument in arguments):
            raise KeyboardInterrupt
        return original(*arguments)

    monkeypatch.setattr(owner, function, interrupted)


def test_a_prepared_set_appears_whole_or_not_at_all(root, tmp_path, monkeypatch):
    with monkeypatch.context() as stopped, pytest.raises(KeyboardInterrupt):
        interrupt_at(stopped, Renderings, "as_prepared", "ccc2")
        tools.prepare(make(root), tmp_path / "out")
    assert not (tmp_path / "out").exists()
    assert tools.prepare(make(root), tmp_path / "out") == []
    assert list(list_objects(tmp_path / "out")) == NAMES

    interrupt_at(monkeypatch, Renderings, "as_prepared", "ccc2")  # a finished set stays as it is
    with pytest.raises(KeyboardInterrupt):
        tools.prepare(make(root, resolution=16), tmp_path / "out")
    assert make(tmp_path / "out").read(0)["rgba"].shape == make(root).read(0)["rgba"].shape


def test_convert_keeps_what_is_done_and_says_how_far_it_got(photos, tmp_path, monkeypatch, capsys):
    with monkeypatch.context() as stopped, pytest.raises(KeyboardInterrupt):
        interrupt_at(stopped, tools, "convert_object", "ccc2")
        tools.convert(photos, tmp_path / "out", 16, False)
    assert "stopped after 2 of 3 objects" in capsys.readouterr().out
    with pytest.raises(ValueError, match="unfinished"):
        list_objects(tmp_path / "out")
    interrupt_at(monkeypatch, tools, "convert_object", "aaa0")  # which is done
    assert tools.convert(photos, tmp_path / "out", 16, False) == []
    assert list(list_objects(tmp_path / "out")) == NAMES


def test_a_rerun_with_a_damaged_object_holds_out_the_same_ones(photos, tmp_path):
    tools.convert(photos, tmp_path / "out", 16, False)
    (photos / "ccc2" / "0.png").write_bytes(b"")
    assert len(tools.convert(photos, tmp_path / "out", 16, False)) == 1
    cfg = train.parse([f"data.root={tmp_path / 'out'}", "val.objects=1"])
    assert [list(names) for names in split_objects(cfg)] == [NAMES[:2], NAMES[2:]]


def test_hidden_folders_are_no_data(root, tmp_path):
    for folder in (root, tmp_path / "out"):
        write_object(folder / ".written" / "0.new", "ddd3")
        write_object(folder / ".trash", "eee4", letters=0)
    write_object(root / "aaa", ".aaa5", letters=0)
    assert list(list_objects(root)) == NAMES
    assert tools.prepare(make(root), tmp_path / "out") == []
