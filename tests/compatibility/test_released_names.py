"""Programs written against a released version: its modules import, and its functions take the
arguments that they took. tests/released/signatures.py wrote the lists.
"""

import json
import sys
from importlib import import_module
from unittest import mock

import pytest
from runs import ROOT, script

HERE = ROOT / "tests" / "released"
sys.path.append(str(HERE))
from signatures import arguments, resolve

# Where a version changed the behaviour of those before it, which is back: see CHANGELOG.md
RESTORED = {
    "d59a467": ["common.zoo.lora:add_lora: batch_statistics=False is batch_statistics=True"]
}


def changes(before: list[str], today: list[str]) -> list[str]:
    """What keeps a call with the arguments of before from doing the same today."""
    if "*_" in before:  # a stand-in that ignored its arguments
        return []
    names = {argument.partition("=")[0]: argument for argument in today}
    faults = []
    for argument in before:
        now = names.get(argument.partition("=")[0])
        if argument != "*" and (now is None or ("=" in argument and now != argument)):
            faults.append(f"{argument} is {now or 'gone'}")
    if positional(today)[: len(positional(before))] != positional(before):
        faults.append("the order has changed")
    known = {argument.partition("=")[0] for argument in before}
    faults += [f"{name} is required" for name in today if name.isidentifier() and name not in known]
    return faults


def positional(signature: list[str]) -> list[str]:
    """The names of the arguments that may be given by position."""
    names = []
    for argument in signature:
        if argument.startswith("*"):
            break
        names.append(argument.partition("=")[0])
    return names


@pytest.mark.rule
@pytest.mark.parametrize(
    "version", [path.parent.name for path in sorted(HERE.glob("*/modules.txt"))]
)
def test_module_paths_import(version):
    lost = []
    for module in (HERE / version / "modules.txt").read_text().split():
        try:
            import_module(module)
        except ImportError as error:
            lost.append(f"{module}: {error}")
    assert lost == []


@pytest.mark.rule
@pytest.mark.parametrize("version", [path.parent.name for path in HERE.glob("*/signatures.json")])
def test_names_take_the_same_arguments(version):
    faults = []
    for name, before in json.loads((HERE / version / "signatures.json").read_text()).items():
        try:
            today = resolve(name)
        except (ImportError, AttributeError):
            faults.append(f"{name} is gone")
            continue
        if before is not None:
            faults += [f"{name}: {fault}" for fault in changes(before, arguments(today))]
    assert faults == RESTORED.get(version, [])


@pytest.mark.parametrize(
    ("module", "name", "home"),
    [
        ("common.forks", "aside", "common.run"),
        ("lbm.weights", "KubricDataset", "lbm.dataset"),
        ("stereo.weights", "Logger", "common.log"),
        ("mvdiff.weights", "Logger", "common.log"),
        ("mvdiff.weights", "data", "common"),
        ("mvdiff.build", "Logger", "common.log"),
        ("mvdiff.build", "data", "common"),
        ("mvdiff.settings", "Logger", "common.log"),
        ("mvdiff.settings", "MultiViewDataset", "mvdiff.dataset"),
    ],
)
def test_names_that_a_module_once_imported(module, name, home):
    assert getattr(import_module(module), name) is getattr(import_module(home), name)
    assert not hasattr(import_module(module), "never_there")


@pytest.mark.parametrize(
    ("module", "name", "user"),
    [
        ("moge.train", "protecting_losses", "moge.training.preserve"),
        ("moge.train", "open_teacher", "moge.training.preserve"),
        ("mvdiff.readers", "frame_object", "mvdiff.inference.inputs"),
        ("pi3.refine", "PIXEL_ERROR", "pi3.inference.bundle"),
        ("common.parts", "add_lora", "common.zoo.origins"),
        ("stereo.export", "load_model", "stereo.inference.network"),
    ],
)
def test_patches_through_the_paths_of_0_11(module, name, user):
    original = getattr(import_module(user), name)
    with mock.patch.object(import_module(module), name) as replacement:
        assert getattr(import_module(user), name) is replacement
    assert getattr(import_module(user), name) is original


def test_convert_still_takes_the_abbreviation_of_output(tmp_path):
    script("moge/tools/convert.py", "-i", "small", "--o", tmp_path / "model.pt")
    assert (tmp_path / "model.pt").is_file()


@pytest.mark.parametrize(
    ("today", "expected"),
    [
        (lambda a, b=1, c=2, *, d=3, e=4: 0, []),
        (lambda a=0, b=1, d=3: 0, []),
        (lambda a, b=2, *, d=3: 0, ["b=1 is b=2"]),
        (lambda a, b, *, d=3: 0, ["b=1 is b"]),
        (lambda a, b=1: 0, ["d=3 is gone"]),
        (lambda a, *, b=1, d=3: 0, ["the order has changed"]),
        (lambda a, b=1, *, c, d=3: 0, ["c is required"]),
    ],
)
def test_changes_are_found(today, expected):
    assert changes(["a", "b=1", "*", "d=3"], arguments(today)) == expected
