"""common/user_data.py: opening FILE.py:NAME, reading its items, and its mistakes."""

import pickle
import time
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from repetitions import one_of
from user_classes import loaded, opened, with_item

from common.errors import message_for
from common.items import Mistake
from common.user_data import UserSet, is_class


def test_which_paths_name_a_class(tmp_path):
    assert is_class("my_data.py:Images") and is_class(Path("C:/x/my.py:Images"))
    assert is_class("my_data.py")  # so that the error can ask for the name
    (tmp_path / "odd.py").mkdir()
    folders = ["data/own", "s3://bucket/set", "run:100", "a.py/frames", tmp_path / "odd.py", None]
    assert not any(map(is_class, folders))


@pytest.mark.parametrize("name", ["Set", "instance", "function", "part", "as_list"])
def test_every_kind_of_name(tmp_path, name):
    text = with_item("return {'i': i}") + "instance = Set()\ndef function(): return Set()\n"
    text += "import functools\npart = functools.partial(Set)\n"
    text += "as_list = [{'i': i} for i in range(4)]\n"
    source = opened(tmp_path, text, name)
    assert list(source.names) == ["0", "1", "2", "3"] and source.item(3).value("i") == 3
    assert pickle.loads(pickle.dumps(source)).item(2).value("i") == 2


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("class Other: pass", "the file has no 'Set': it defines Other"),
        ("class Set(torch.utils.data.IterableDataset): __iter__ = 0", "is an iterable data set"),
        ("def Set():\n    yield {}", "is an iterable data set"),
        ("def Set(): return 3", "returns an int, expected a map-style data set"),
        ("def Set(): return {'train': []}", "with the keys 'train'"),
        ("def Set(): return []", "has length 0"),
        ("def Set(root): pass", "missing 1 required positional argument: 'root'"),
        ("def Set(root, n=1): pass", "`def my_set(): return Set(root=...)`"),
        ("from common import mine", "`common` is this repository's package"),
        ("import not_installed", "mine.py:4: ModuleNotFoundError"),
        ("def Set(:", "mine.py:4: SyntaxError"),
        ("raise SystemExit(2)", "mine.py:4: SystemExit"),
        (with_item("return np.load('gone.npy')"), "Set[0]: {}:6: FileNotFoundError"),
        (with_item("return 1, 2"), "Set[0] is a tuple, expected a dict"),
    ],
)
def test_a_mistake_gets_one_line(tmp_path, text, said):
    with pytest.raises(ValueError) as caught:
        source = opened(tmp_path, text)
        source.probe(source.item)
    line = message_for(caught.value)
    said = said.format(tmp_path / "mine.py")
    assert "mine.py:Set" in line and said in line and "\n" not in line


def test_a_forgotten_name_arguments_and_a_missing_file(tmp_path):
    with pytest.raises(ValueError, match=r"mine\.py:MyDataset"):
        UserSet("mine.py")
    with pytest.raises(ValueError, match=r"def my_set\(\): return Set\('a/b'\)"):
        opened(tmp_path, "def Set(root): return [{}]", "Set('a/b')")
    with pytest.raises(FileNotFoundError, match=r"gone\.py"):
        UserSet(f"{tmp_path}/gone.py:Set")


def test_an_unreadable_item_is_left_to_the_training_but_a_mistake_is_not(tmp_path):
    source = opened(tmp_path, with_item("return {'x': [1 / i] * (3 if i == 3 else 2)}"))
    assert source.probe(lambda i: source.item(i).array("x", ("N",), float)[0]) == [1, 0.5, 1 / 3]
    with pytest.raises(Mistake, match=r"Set\[3\]: 'x' has shape \(3,\), expected \(2\)"):
        source.probe(lambda i: source.item(i).array("x", (2,), float))


@pytest.mark.expensive
@pytest.mark.parametrize("form", one_of(["None", "'numpy'"], "None"))
def test_hugging_face_datasets(tmp_path, form):
    import datasets

    pixels = np.random.default_rng(0).integers(0, 256, (6, 8, 3), np.uint8)
    images = [Image.fromarray(pixels + np.uint8(i)) for i in range(4)]
    columns = {"image": images, "depth": [np.full((6, 8), i + 1.0) for i in range(4)]}
    datasets.Dataset.from_dict(columns).save_to_disk(tmp_path / "set")
    load = f"datasets.load_from_disk({str(tmp_path / 'set')!r}).with_format({form})"
    source = opened(tmp_path, f"import datasets\ndef Set(): return {load}")
    item = source.item(1)
    assert np.array_equal(item.image("image"), pixels + np.uint8(1))
    assert np.array_equal(item.array("depth", ("H", "W"), np.float32), np.full((6, 8), 2))
    assert loaded(source, 2) == loaded(source, 0)


def test_only_the_chosen_frames_are_read(tmp_path):
    frames = with_item("assert i in (1, 7); return {'n': i}", 50).replace("Set", "Frames")
    source = opened(tmp_path, frames + with_item("return Frames()"))
    assert source.frame_count(2) == 50
    assert [frame.value("n") for frame in source.frames(2, [7, 1, 7])] == [7, 1, 7]
    with pytest.raises(ValueError, match=r"Set\[2\]: .*mine.py:6: AssertionError"):
        source.frames(2, [3])


def test_opening_takes_no_time_for_each_item(tmp_path):
    start = time.process_time()
    source = opened(tmp_path, with_item("return {'i': i}", 10**9))
    assert source.probe(lambda i: source.item(i).value("i"))[-1] == 10**9 - 1
    assert source.names[-1] == "999999999" and time.process_time() - start < 5
