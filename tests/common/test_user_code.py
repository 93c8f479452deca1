"""common/user_code.py: a user's file imports as in its project, and loader workers inherit its data
set or build their own, with the same items.
"""

import random
import sys
from pathlib import Path
from unittest import mock

import h5py
import numpy as np
import pytest
import torch
from repetitions import one_of
from user_classes import loaded, opened, with_item

from common import data, dist, scope
from common.user_code import source_files
from common.user_data import RepeatCheck, UserSet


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


@pytest.fixture
def command():
    with scope.running(scope.Command(print)):
        yield


def test_a_command_builds_a_class_once_and_the_next_one_again(tmp_path):
    text = f"def Set():\n    with open({str(tmp_path / 'notes')!r}, 'a') as file:\n"
    (tmp_path / "mine.py").write_text(
        f"{text}        return [{{}}] * (file.tell() + file.write('x'))"
    )
    for count in (1, 2):
        with scope.running(scope.Command(print, is_training=True)):
            assert [len(UserSet(f"{tmp_path}/mine.py:Set")) for _ in range(2)] == [count, count]


# ------------------------------------------------------------------------------ workers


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


FILE = """
from random import uniform
from numpy.random import rand

at_top = np.random.default_rng()
seeded_at_top = np.random.default_rng(0)

class Transform:
    pass

class Set:
    held = None
    def __init__(self):
        self.split = np.random.default_rng(0)
        self.made = MADE
    def lazily(self, make):
        self.held = self.held or make()
        return self.held
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return {"x": float(DRAW), "transform": Transform()}
"""
OPENS = " + 0 * self.lazily(lambda: open(__file__)).fileno()"
both_ways = pytest.mark.parametrize("opens", ["", OPENS], ids=["inherited", "built again"])


def probed(folder, draw: str, made: str = "None") -> UserSet:
    """draw: the value of an item. made: what the constructor keeps in `self.made`."""
    source = opened(folder, FILE.replace("DRAW", draw).replace("MADE", made))
    source.probe(source.item)
    return source


def draws_of_workers(source: UserSet, count: int = 8) -> list[float]:
    check = RepeatCheck(source, mock.Mock())

    def read(key, attempt):
        check.check_worker()
        return source.item(key).further()[1]

    batches = list(data.loader(data.Guarded(read), [[i] for i in range(count)], 2))
    assert {type(batch["transform"][0]).__name__ for batch in batches} == {"Transform"}
    return [batch["x"].item() for batch in batches]


@pytest.mark.expensive
@both_ways
def test_workers_draw_different_numbers_and_return_objects_of_the_files_classes(opens, tmp_path):
    source = probed(tmp_path, f"uniform(0, 1) + rand() + torch.rand(()){opens}")
    found = draws_of_workers(source, 4)
    assert len(set(found)) == 4 and found == [source.item(i).value("x") for i in range(4)]


@pytest.mark.expensive
def test_random_numbers_depend_only_on_the_index(tmp_path):
    body = "return {'x': [random.random(), np.random.rand(), torch.rand(()).item(), ORDER[i]]}"
    source = opened(tmp_path, "ORDER = torch.randperm(99).tolist()\n" + with_item(body))
    state = random.getstate(), torch.get_rng_state()
    alone = loaded(source, workers=0)
    assert state[0] == random.getstate() and torch.equal(state[1], torch.get_rng_state())
    assert loaded(source, workers=2) == alone and len(np.unique(alone["x"])) == 16


SPLITS = {
    "unseeded, inherited": ("self.made[index]", "at_top.permutation(8)"),
    "seeded, at the first read": (
        "self.lazily(lambda: (open(__file__), self.split.permutation(8)))[1][index]",
        "None",
    ),
    "seeded by the file": ("self.made[0][index]", "seeded_at_top.permutation(8), open(__file__)"),
}


@pytest.mark.expensive
@pytest.mark.parametrize("case", SPLITS)
def test_workers_have_the_split_of_the_main_process(case, tmp_path):
    source = probed(tmp_path, *SPLITS[case])
    expected = [source.item(i).value("x") for i in range(8)]
    assert draws_of_workers(source) == expected and sorted(expected) == list(range(8))
    if case.startswith("seeded"):
        assert expected == np.random.default_rng(0).permutation(8).tolist()


@pytest.mark.expensive
def test_an_unseeded_split_is_refused_if_each_worker_would_draw_its_own(tmp_path):
    source = probed(tmp_path, f"self.made[index]{OPENS}", "at_top.random(8)")
    with pytest.raises(dist.Failure, match=r"mine\.py:Set\[0\]"):
        draws_of_workers(source)


@pytest.mark.expensive
@both_ways
def test_workers_leave_the_temporary_files_of_the_main_process(opens, tmp_path):
    unpacked = f"__import__('tempfile').TemporaryDirectory(dir={str(tmp_path)!r})"
    source = probed(tmp_path, f"os.path.isdir(self.made.name){opens}", unpacked)
    assert draws_of_workers(source, 2) == [1, 1]
    assert source.item(0).value("x") == 1
