"""FILE.py:NAME: opening a user's data set, reading its items, and its mistakes."""

import pickle
import random
import sys
import time
from pathlib import Path
from textwrap import dedent

import h5py
import numpy as np
import pytest
import torch
from PIL import Image
from repetitions import one_of

from common import data, scope, settings
from common.errors import message_for
from common.items import Item, Mistake
from common.run_data import with_all_keys
from common.user_code import source_files
from common.user_data import UserSet, is_class

HEAD = "import os, random\nimport numpy as np\nimport torch\n"
RGB = np.random.default_rng(0).integers(0, 256, (6, 8, 3), np.uint8)


def opened(folder: Path, text: str, name: str = "Set") -> UserSet:
    folder.mkdir(exist_ok=True)
    (folder / "mine.py").write_text(HEAD + dedent(text))
    return UserSet(f"{folder / 'mine.py'}:{name}")


@pytest.fixture
def command():
    with scope.running(scope.Command(print)):
        yield


def with_item(body: str, count: int = 4) -> str:
    methods = f"    def __len__(self): return {count}\n    def __getitem__(self, i): {body}\n"
    return f"class Set:\n{methods}"


def item_of(**values) -> Item:
    return Item({key: Item.loaded(value) for key, value in values.items()}, "mine.py:Set[2]")


class Values:
    """What a loader reads of a set."""

    def __init__(self, source):
        self.source = source

    def __getitem__(self, index):
        return self.source.item(index).further()[1]


def loaded(source, workers):
    batches = list(data.loader(Values(source), [[i] for i in range(len(source))], workers))
    return {key: [batch[key][0].tolist() for batch in batches] for key in batches[0]}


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


def test_a_forgotten_name_and_a_missing_file(tmp_path):
    with pytest.raises(ValueError, match=r"add the name .* mine\.py:MyDataset"):
        UserSet("mine.py")
    with pytest.raises(FileNotFoundError, match="no such file"):
        UserSet(f"{tmp_path}/gone.py:Set")


def test_an_unreadable_item_is_left_to_the_training_but_a_mistake_is_not(tmp_path):
    source = opened(tmp_path, with_item("return {'x': [1 / i] * (3 if i == 3 else 2)}"))
    assert source.probe(lambda i: source.item(i).array("x", ("N",), float)[0]) == [1, 0.5, 1 / 3]
    with pytest.raises(Mistake, match=r"Set\[3\]: 'x' has shape \(3,\), expected \(2\)"):
        source.probe(lambda i: source.item(i).array("x", (2,), float))


@pytest.mark.expensive
@pytest.mark.usefixtures("command")
def test_files_import_their_own_neighbours(tmp_path):
    before = list(sys.path)
    sources = []
    for number, line in enumerate(["import near", "import near", "from . import near"]):
        folder = tmp_path / str(number)
        folder.mkdir()
        (folder / "near.py").write_text(f"VALUE = {number}")
        (folder / f"late{number}.py").write_text("VALUE = 10")
        body = f"import late{number} as late; return {{'x': near.VALUE + late.VALUE}}"
        sources.append(opened(folder, f"{line}\n{with_item(body)}"))
    assert [source.item(0).value("x") for source in sources] == [10, 11, 12]
    assert sys.path == before
    kept = {path.name for path in source_files() if path.parent == tmp_path / "2"}
    assert kept == {"mine.py", "near.py", "late2.py"}
    assert loaded(sources[0], workers=1)["x"] == [10] * 4


@pytest.mark.parametrize(
    ("name", "line", "packages"),
    [
        ("p1/data/rooms", "from ..tools import X", {"p1": "", "p1/data": ""}),
        ("p2/data/rooms", "from ..tools import X", {}),
        ("p3/rooms", "from p3.tools import X", {}),
        ("p4/p4", "from p4.tools import X", {}),
        ("p5/rooms", "from . import X", {"p5": "X = 7\nfrom .rooms import Set"}),
        ("p6/rooms", "from .tools import X", {"p6": "import not_installed"}),
        ("common/rooms", "from .tools import X", {"common": ""}),
    ],
)
def test_a_file_imports_as_in_its_project(tmp_path, monkeypatch, capsys, name, line, packages):
    monkeypatch.chdir(tmp_path)
    file = Path(f"{name}.py")
    file.parent.mkdir(parents=True)
    file.write_text(f"{line}\nprint('executed')\nSet = [dict(x=X)]")
    Path(file.parts[0], "tools.py").write_text("X = 7")
    for folder, text in packages.items():
        Path(folder, "__init__.py").write_text(text)
    assert UserSet(f"{file}:Set").item(0).value("x") == 7
    assert capsys.readouterr().out.count("executed") == 1


def test_a_name_passes_no_arguments(tmp_path):
    with pytest.raises(ValueError, match=r"def my_set\(\): return Set\('a/b'\)"):
        opened(tmp_path, "def Set(root): return [{}]", "Set('a/b')")


BUILDER = """
from concurrent.futures import ThreadPoolExecutor
from tqdm import tqdm
class Set:
    def __init__(self):
        self.builder, self.held, self.opener = os.getpid(), {}, None
    def __len__(self): return 2
    def __getitem__(self, i):
        if self.opener is None:
            self.opener, self.lazy = os.getpid(), {}
        assert self.lazy is None or self.opener == os.getpid()
        return dict(inherited=self.builder != os.getpid())
"""


@pytest.mark.parametrize(
    ("at_once", "at_first_read", "inherited"),
    [
        ("list(tqdm(open(__file__).readlines()))", "None", True),
        ("torch.ones(2).share_memory_()", "None", True),
        ("None", "open(__file__)", False),
        ("open(__file__)", "None", False),
        ("(pool := ThreadPoolExecutor(1), pool.submit(int))", "None", False),
    ],
)
def test_workers_share_a_set_unless_it_holds_handles(tmp_path, at_once, at_first_read, inherited):
    source = opened(tmp_path, BUILDER.format(at_once, at_first_read))
    source.probe(source.item)
    assert loaded(source, workers=1) == {"inherited": [inherited] * 2}


def test_the_overshoot_of_bicubic_resizing_is_clipped():
    image = RGB.astype(np.float32)
    image[0, 0] = -12, 100, 270
    assert item_of(image=image).image("image")[0, 0].tolist() == [0, 100, 255]
    with pytest.raises(Mistake, match="undo any normalisation"):
        item_of(image=(RGB / 255 - 0.45) / 0.22).image("image")


@pytest.mark.expensive
def test_random_numbers_depend_only_on_the_index(tmp_path):
    body = "return {'x': [random.random(), np.random.rand(), torch.rand(()).item(), ORDER[i]]}"
    source = opened(tmp_path, "ORDER = torch.randperm(99).tolist()\n" + with_item(body))
    state = random.getstate(), torch.get_rng_state()
    alone = loaded(source, workers=0)
    assert state[0] == random.getstate() and torch.equal(state[1], torch.get_rng_state())
    assert loaded(source, workers=2) == alone and len(np.unique(alone["x"])) == 16


HANDLES = """
import h5py
class Set:
    def __init__(self):
        self.pid = os.getpid()
        self.file = h5py.File({0!r})
        self.text = open({0!r} + ".txt", "rb", buffering=0)
    def __len__(self): return 8
    def __getitem__(self, i):
        assert self.pid == os.getpid()
        self.text.seek(i)
        return dict(self.file[str(i)]) | {{"letter": self.text.read(1)[0]}}
instance = Set()
"""


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(["Set", "instance"], "Set"))
def test_hdf5_is_opened_anew_in_every_worker(tmp_path, name, monkeypatch):
    path = str(tmp_path / "set.h5")
    with h5py.File(path, "w") as file:
        for i in range(8):
            file.create_dataset(f"{i}/x", data=np.full(3, i), compression="gzip")
    Path(f"{path}.txt").write_bytes(bytes(range(8)))
    source = opened(tmp_path, HANDLES.format(path), name)
    right = {"x": [[i] * 3 for i in range(8)], "letter": list(range(8))}
    assert loaded(source, 0) == loaded(source, 2) == right
    monkeypatch.setattr(data.system, "CAN_FORK", False)  # threads
    assert loaded(source, 2) == right


@pytest.mark.expensive
@pytest.mark.parametrize("form", one_of(["None", "'numpy'"], "None"))
def test_hugging_face_datasets(tmp_path, form):
    import datasets

    images = [Image.fromarray(RGB + np.uint8(i)) for i in range(4)]
    columns = {"image": images, "depth": [np.full((6, 8), i + 1.0) for i in range(4)]}
    datasets.Dataset.from_dict(columns).save_to_disk(tmp_path / "set")
    load = f"datasets.load_from_disk({str(tmp_path / 'set')!r}).with_format({form})"
    source = opened(tmp_path, f"import datasets\ndef Set(): return {load}")
    item = source.item(1)
    assert np.array_equal(item.image("image"), RGB + np.uint8(1))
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


@pytest.mark.parametrize(
    "image",
    [
        torch.from_numpy(RGB),
        RGB.astype(np.float64),
        RGB.tolist(),
        Image.fromarray(RGB),
        Image.fromarray(RGB).quantize(method=Image.Quantize.MEDIANCUT),
        np.dstack([RGB, RGB[..., :1]]),
    ],
)
def test_images_that_are_unambiguous(image):
    found = item_of(image=image).image("image")
    assert found.dtype == np.uint8 and np.array_equal(found, RGB)


def test_grey_images_videos_and_maps():
    item = item_of(image=RGB[..., 0], depth=torch.ones(1, 6, 8), video=[Image.fromarray(RGB)] * 2)
    assert np.array_equal(item.image("image"), RGB[..., [0, 0, 0]])
    assert item.array("depth", ("H", "W"), np.float32).shape == (6, 8)
    assert item.image("video", ("T",)).shape == (2, 6, 8, 3)


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"image": None}, "'image' is missing (it has depth), expected (H, W, 3) in 0..255"),
        ({"image": RGB.transpose(2, 0, 1)}, "'image' is channels-first, (3, 6, 8)"),
        ({"image": RGB / 255}, "'image' has values in 0..0.976"),
        ({"image": RGB - 128.0}, "'image' has values in -"),
        ({"image": "a.jpg"}, "'image' is a str"),
        ({"depth": np.ones((8, 6))}, "(8, 6), expected (H, W) = (6, 8) as in 'image'"),
        ({"flow": np.ones((2, 6, 8))}, "'flow' is channels-first, (2, 6, 8), expected (H, W"),
        ({"normal": 1}, "'normal' is a reserved batch key"),
    ],
)
def test_arrays_that_are_wrong(changed, said):
    item = item_of(**{"image": RGB, "depth": np.ones((6, 8))} | changed)
    with pytest.raises(Mistake) as caught:
        item.image("image")
        item.array("depth", ("H", "W"), np.float32)
        item.further(["normal"], [("H", "W")])
    assert str(caught.value).startswith("mine.py:Set[2]: ") and said in str(caught.value)


def test_further_keys_reach_the_batch():
    samples = []
    for count in (1, 2):
        values = {"part": np.ones((1, 6, 8), np.int16), "boxes": np.ones((count, 4))}
        item = item_of(image=RGB, **values, caption="a cat", weight=0.5, name="cat.png")
        item.image("image")
        following, others = item.further(follow=[("H", "W")])
        assert list(following) == ["part"] and item.path == "mine.py:Set[2] (cat.png)"
        samples.append(following | others)
    batch = data.to_device(data.stack(samples), torch.device("meta"))
    assert batch["part"].shape == (2, 6, 8) and batch["part"].dtype == torch.int16
    assert [(len(boxes), boxes.is_meta) for boxes in batch["boxes"]] == [(1, True), (2, True)]
    assert batch["caption"] == ["a cat"] * 2 and batch["weight"].shape == (2,)


def test_tensors_stay_in_lists_and_no_key_is_dropped():
    plain = {"x": torch.ones(2)}
    more = plain | {"part": np.ones(2, np.uint8), "text": "a"}
    for samples, has in ([plain, more], [False, True]), ([more, plain], [True, False]):
        batch = data.stack(samples)
        assert torch.stack(batch["x"]).shape == (2, 2) and batch["has_part"].tolist() == has
        assert batch["part"].dtype == torch.uint8 and batch["part"][:, 0].tolist() == has
        assert batch["text"] == ["a" if flag else None for flag in has]


def test_every_sample_of_a_mixture_has_all_keys(tmp_path):
    body = "return {'x': np.ones((6, 8)), 'part': np.ones((6, 8, 2), np.uint8)}"
    source = opened(tmp_path, with_item(body))

    def read(index):
        if index == 9:  # of a folder
            return {"x": np.ones((3, 5))}
        item = source.item(index)
        return {"x": item.array("x", ("H", "W"), float)} | item.further(follow=[("H", "W")])[0]

    source.probe(read)
    lines = []
    sizes_of = lambda sample: dict(zip("HW", sample["x"].shape, strict=True))
    assert with_all_keys(read, [source, source], sizes_of, lines.append) is read
    mixed = with_all_keys(read, [source, "a folder"], sizes_of, lines.append)
    assert mixed(0)["has_part"] and mixed(0)["part"].all() and not mixed(9)["has_part"]
    assert np.array_equal(mixed(9)["part"], np.zeros((3, 5, 2))) and len(lines) == 1
    assert "'part' of" in lines[0] and "has_part" in lines[0]


def test_settings_come_from_the_option_then_the_weights():
    sources = {"iters": 32, "refine": False, "scale": 1.0}, {"iters": 8, "refine": True}
    given = {"iters": None, "refine": False}
    assert settings.choose(*sources, given) == {"iters": 8, "refine": False, "scale": 1.0}
    line = "settings: iters 8 (from the weights); refine off (option); scale 1 (default)"
    assert settings.describe(*sources, given) == line
