"""What mvdiff's tools/data.py leaves when it is interrupted or run again, and who reads that."""

import shutil

import pytest
from test_mvdiff_data import make, write_object

from mvdiff import dataset, train
from mvdiff.readers import list_objects
from mvdiff.tools import data as tools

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


def interrupt_at(monkeypatch, function: str, name: str) -> None:
    """Ctrl-C when a function of the tool gets to an object."""
    original = getattr(tools, function)

    def interrupted(path, *arguments):
        if path.stem == name:
            raise KeyboardInterrupt
        original(path, *arguments)

    monkeypatch.setattr(tools, function, interrupted)


def test_a_first_prepare_keeps_what_is_done(root, tmp_path, monkeypatch, capsys):
    with monkeypatch.context() as stopped, pytest.raises(KeyboardInterrupt):
        interrupt_at(stopped, "write_arrays", "ccc2")
        tools.prepare(make(root), tmp_path / "out")
    assert sorted(path.stem for path in (tmp_path / "out").glob("*.npy")) == NAMES[:2]
    assert "is incomplete" in capsys.readouterr().out
    assert tools.prepare(make(root), tmp_path / "out") == []
    assert list(list_objects(tmp_path / "out")) == NAMES

    interrupt_at(monkeypatch, "write_arrays", "ccc2")  # a finished set stays as it is
    with pytest.raises(KeyboardInterrupt):
        tools.prepare(make(root, resolution=16), tmp_path / "out")
    assert make(tmp_path / "out").read(0)["rgba"].shape == make(root).read(0)["rgba"].shape


def test_convert_keeps_what_is_done_and_says_how_far_it_got(photos, tmp_path, monkeypatch, capsys):
    interrupt_at(monkeypatch, "convert_object", "ccc2")
    with pytest.raises(KeyboardInterrupt):
        tools.convert(photos, tmp_path / "out", 16, False)
    assert list(list_objects(tmp_path / "out")) == NAMES[:2]
    assert "stopped after 2 of 3 objects" in capsys.readouterr().out


def test_a_rerun_with_a_damaged_object_holds_out_the_same_ones(photos, tmp_path):
    tools.convert(photos, tmp_path / "out", 16, False)
    (photos / "ccc2" / "0.png").write_bytes(b"")
    assert len(tools.convert(photos, tmp_path / "out", 16, False)) == 1
    cfg = train.parse([f"data.root={tmp_path / 'out'}", "val.objects=1"])
    assert [list(names) for names in dataset.split_objects(cfg)] == [NAMES[:2], NAMES[2:]]


def test_hidden_folders_are_no_data(root, tmp_path):
    for folder in (root, tmp_path / "out"):
        write_object(folder / ".written" / "0.new", "ddd3")
        write_object(folder / ".trash", "eee4", letters=0)
    write_object(root / "aaa", ".aaa5", letters=0)
    assert list(list_objects(root)) == NAMES
    assert tools.prepare(make(root), tmp_path / "out") == []
