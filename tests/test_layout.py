"""The house: which file may import which, and folders that work wherever they are put."""

import ast
import functools
import shutil
import subprocess
import sys

import pytest
from runs import QUICK_START, ROOT, run
from systems import NAMES, SYSTEMS, tiny_data

FOLDERS = ("lbm", "stereo", "moge", "pi3", "mvdiff")
# And nets/: they may be taken without `common`
LIFTED = ("plain.py", "model.py", "loss.py", "metrics.py")


@functools.cache
def imported(path) -> set[str]:
    """First names of all absolute imports of a file."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names |= {alias.name.split(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            names.add(node.module.split(".")[0])
    return names


def test_no_folder_imports_another():
    for name in FOLDERS:
        for path in (ROOT / name).rglob("*.py"):
            forbidden = {*FOLDERS, "synth", "bench", "tests"}
            if path.name in LIFTED or path.parent.name == "nets":
                forbidden.add("common")
            assert not imported(path) & forbidden, path
    for path in (ROOT / "common").rglob("*.py"):
        assert not imported(path) & {*FOLDERS, "synth", "bench", "tests"}, path


def test_imports_point_down():
    """Tools and scripts use data sets, weights and networks, and not the other way round."""
    upper = {"tools", "train", "eval", "infer", "export"}
    for name in FOLDERS:
        for file in ("dataset.py", "weights.py", "readers.py", "augment.py", *LIFTED):
            for node in ast.parse((ROOT / name / file).read_text()).body:
                if isinstance(node, ast.ImportFrom) and node.level == 1:
                    parts = (node.module or "").split(".")[:1]
                    names = parts if node.module else [alias.name for alias in node.names]
                    assert not upper & set(names), (name, file, names)


def test_all_folders_have_the_same_shape():
    for name in FOLDERS:
        files = {path.name for path in (ROOT / name).iterdir()}
        expected = (
            "README.md plain.py train.py eval.py infer.py model.py loss.py metrics.py dataset.py"
            " weights.py draw.py"
        )
        assert {*expected.split(), "nets", "tools", "configs"} <= files, name
        assert (ROOT / name / "tools" / "data.py").exists()
        if name != "mvdiff":
            assert "export.py" in files, name


def test_packages_for_export_are_optional():
    for name in (*FOLDERS, "common"):
        for path in (ROOT / name).rglob("*.py"):
            assert not imported(path) & {"onnx", "onnxscript", "onnxruntime"}, path


HEAD = """
if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[{depth}])
    __package__ = {package}
    __spec__ = spec_from_file_location(f"{{__package__}}.{name}", __file__)
"""


def test_scripts_have_the_same_head():
    for folder in FOLDERS:
        for path in (ROOT / folder).rglob("*.py"):
            text = path.read_text()
            if "    dist.run(" not in text:
                continue
            depth, package = 1, "Path(__file__).resolve().parent.name"
            if path.parent.name == "tools":
                depth, package = 2, 'f"{Path(__file__).resolve().parents[1].name}.tools"'
            assert HEAD.format(depth=depth, package=package, name=path.stem) in text, path


@pytest.mark.parametrize(
    "words",
    [
        "-m cProfile lbm/train.py",
        "-m cProfile -m lbm.train",
        "-m trace --listfuncs stereo/infer.py",
        "-m pdb -c continue -c quit moge/eval.py",
        "-m cProfile pi3/tools/data.py",
        "-m mvdiff.train",
    ],
)
def test_profilers_and_debuggers_start_scripts(words):
    """They set a __spec__ without a parent, or leave it to that of `builtins`."""
    output = run(*words.split(), "--help")
    assert "usage: " in output or "\nOptions (" in output
    assert "Error: " not in output


HELP = """
import runpy, sys

for script in sys.argv[1:]:
    sys.argv = [script, "--help"]
    try:
        runpy.run_path(script, run_name="__main__")
    except SystemExit as end:
        assert not end.code
print("imported:", *sys.modules)
"""


def test_scripts_start_without_what_takes_seconds_to_import():
    """In a process of its own: that of other tests has imported all of it."""
    scripts = [f"{name}/{script}.py" for name in FOLDERS for script in ("train", "infer")]
    command = [sys.executable, "-c", QUICK_START + HELP, *scripts]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE)
    imported = set(done.stdout.decode().rpartition("imported:")[2].split())
    assert done.returncode == 0 and "torch" in imported
    assert not imported & {"torch._dynamo", "torch.distributed.tensor", "triton", "sympy"}


def test_a_configuration_is_read_without_torch():
    code = "import sys, common.config; print({'torch', 'numpy', 'fsspec'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], cwd=ROOT) == b"set()\n"


PROJECT = """
import sys

before = list(sys.path)
from common import config
from experiments.{name}.weights import load_model
import experiments.{name}.train, experiments.common.images

assert config.MINE and sys.path == before
assert [name for name in sys.modules if name.startswith("common")] == ["common", "common.config"]
"""


@pytest.mark.parametrize("name", NAMES)
def test_a_folder_works_inside_another_project(name, tmp_path, tmp_path_factory):
    """Copied with `common` into a package of a project that has a `common` of its own: it is
    imported from there, and trains as a script.
    """
    for folder in (name, "common"):
        shutil.copytree(ROOT / folder, tmp_path / "experiments" / folder)
    (tmp_path / "common").mkdir()
    (tmp_path / "common" / "config.py").write_text("MINE = True\n")
    (tmp_path / "run.py").write_text(PROJECT.format(name=name))
    run("run.py", cwd=tmp_path)
    system = SYSTEMS[name]
    data = tiny_data(tmp_path_factory, name)
    script, option, config, *words = system.words(
        data, tmp_path / "run", system.one, {"max_steps": 1}
    )
    words = [f"experiments/{script}", option, f"experiments/{config}", *words]
    run(*words, cwd=tmp_path)
    assert (tmp_path / "run" / "checkpoint" / "00000001.pt").exists()
