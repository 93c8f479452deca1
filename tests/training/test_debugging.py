"""A bug in the user's code is named by the user's line, and a debugger there can be quit."""

import ast
import re

import pytest
from edits import Edited, only
from repetitions import long_only, one_of, repetition
from runs import once, run

pytestmark = pytest.mark.expensive
slow = pytest.mark.slow
NUMPY_BUG = "__import__('numpy').stack([[1], [1, 2]])"
# A function of augment.py that each training sample passes, and the options for that
AUGMENTED = {
    "lbm": ("photometric", {"data.augment": "true"}),
    "stereo": ("cut_image", {}),
    "moge": ("training_sample", {}),
    "pi3": ("crop_image", {}),
}
DRAWN = {
    "lbm": "draw_batch",
    "stereo": "write_sample",
    "moge": "draw_predictions",
    "pi3": "draw_batch",
    "mvdiff": "draw_object",
}


@pytest.fixture
def copy(name, tmp_path, tmp_path_factory):
    return Edited(name, tmp_path, tmp_path_factory, whole=True)


def plant(path, function: str, line: str = NUMPY_BUG) -> int:
    """Make a line the first of a function, and return its number."""
    text = path.read_text()
    nodes = [it for it in ast.walk(ast.parse(text)) if isinstance(it, ast.FunctionDef)]
    first = next(it.body[0] for it in nodes if it.name == function)
    lines = text.splitlines(keepends=True)
    lines.insert(first.lineno - 1, " " * first.col_offset + line + "\n")
    path.write_text("".join(lines))
    return first.lineno


def assert_named(output: str, file: str, line: int, has_traceback: bool) -> None:
    if has_traceback:
        assert output.count(f'{file}", line {line},') == 1, output
    else:
        assert re.search(rf"{file}:{line}\b", output) and "Traceback" not in output, output


def asking(has_traceback: bool) -> dict[str, str]:
    return {"TRACEBACK": "1"} if has_traceback else {}


def typing(*commands: str) -> str:
    """A line that stops at pdb's prompt, where these commands are typed."""
    keys = "".join(f"{command}\n" for command in commands)
    return f"import io, pdb; pdb.sys.stdin = io.StringIO({keys!r}); pdb.set_trace()"


@only("pi3")
def test_quitting_the_debugger_in_the_data_set_quits(copy):
    plant(copy.project / "pi3" / "augment.py", "crop_image", typing("q"))
    output = copy.run("run", code=None)
    assert output.count("(Pdb)") == 1 and "bad sample" not in output and not copy.saved("run")


@pytest.mark.parametrize(
    ("name", "workers", "has_traceback"),
    [
        ("moge", 2, False),
        ("moge", 2, True),
        pytest.param("lbm", 0, True, marks=repetition),
        pytest.param("pi3", 0, False, marks=repetition),
        pytest.param("stereo", 2, True, marks=slow),
    ],
)
def test_a_bug_in_the_augmentation(copy, workers, has_traceback):
    function, options = AUGMENTED[copy.name]
    line = plant(copy.project / copy.name / "augment.py", function)
    copy.define("data._BRIEF_WAIT = 0")
    output = copy.run("run", options, {"workers": workers}, code=None, **asking(has_traceback))
    assert_named(output, "augment.py", line, has_traceback)


@only("pi3")
@pytest.mark.parametrize("workers", one_of([0, 1], 1))
def test_a_typing_error_that_only_some_samples_reach_ends_the_run(copy, workers):
    typo = "CALLS.append(1); len(CALLS) == 9 and misspelt"
    line = plant(copy.project / "pi3" / "augment.py", "crop_image", typo)
    with open(copy.project / "pi3" / "augment.py", "a") as file:
        file.write("CALLS = []\n")
    output = copy.run("run", {"workers": workers, "max_steps": 20}, code=2)
    assert re.search(rf"error: .*augment.py:{line}\b.*misspelt", output)
    assert copy.saved("run") and "bad sample" not in output


@pytest.mark.parametrize(
    ("name", "has_traceback"),
    [("pi3", False), ("pi3", True), ("lbm", False)]
    + long_only(("stereo", False), ("moge", False), ("mvdiff", False)),
)
def test_a_bug_in_drawing(copy, has_traceback):
    line = plant(copy.project / copy.name / "draw.py", DRAWN[copy.name])
    options = {"vis_every": 1, "max_steps": 2}
    validated = copy.system.validate if copy.name == "mvdiff" else {}  # it draws those objects
    output = copy.run("run", validated, options, **asking(has_traceback))
    assert_named(output, "draw.py", line, has_traceback)
    assert copy.saved("run") == [2]


@only("moge")
@pytest.mark.parametrize("has_traceback", one_of([False, True], False))
def test_a_bug_in_a_sample_of_the_validation(copy, has_traceback):
    line = plant(copy.project / "moge" / "augment.py", "evaluation_sample")
    options = {"validate_every": 1, "max_steps": 2}
    process = copy.start("run", copy.system.validate, options, **asking(has_traceback))
    assert not process.running(300)
    assert_named(process.output(), "augment.py", line, has_traceback)


@only("moge")
@pytest.mark.parametrize("has_traceback", one_of([False, True], False))
def test_a_bug_in_inference(copy, has_traceback, tmp_path_factory):
    short = {"max_steps": 1, "accumulation": 1}
    make = lambda folder: run(*copy.system.words(copy.data, folder, short))
    weights = once(tmp_path_factory, "one_step_moge", make)
    line = plant(copy.project / "moge" / "model.py", "infer")
    images = sorted(copy.data.glob(copy.system.images))[:2]
    words = ["moge/infer.py", *images, "--checkpoint", weights, "--out", "out"]
    output = run(*words, cwd=copy.project, code=None, **asking(has_traceback))
    assert_named(output, "model.py", line, has_traceback)
