"""Scripts take the fast paths that affect the whole process, and library calls do not."""

import re

import pytest
from gpu_runs import EVALUATION, INFER
from runs import ROOT, run
from systems import NAMES, SYSTEMS, tiny_data

# Runs a script as Python would, or calls it. Then prints what the networks have done
WATCHED = """
import importlib, runpy, sys
import torch
from torch.nn.attention import SDPBackend

how, *sys.argv = sys.argv[1:]
name, _, file = sys.argv[0].partition("/")
attend = importlib.import_module(f"{name}.nets.attend")
seen = set()
graph = torch.cuda.graph
torch.cuda.graph = lambda *given, **options: seen.add("graphs") or graph(*given, **options)
# The small networks' attentions count as large, on any card, and get the kernel that always works
attend.suits_cudnn = lambda *_: True
torch.cuda.get_device_capability = lambda *_: (9, 0)
torch.backends.cuda.flash_sdp_enabled = lambda: True
kernels = attend.sdpa_kernel
attend.sdpa_kernel = lambda *_, **__: seen.add("cudnn") or kernels(SDPBackend.MATH)
if how == "script":
    importlib.import_module("common.dist")._is_the_program = lambda main: True
    runpy.run_path(sys.argv[0], run_name="__main__")
else:
    importlib.import_module(f"{name}.{file.removesuffix('.py')}").main()
print("seen:", *sorted(seen))
"""
MORE = {"lbm": "--max_frames 5", "mvdiff": "--steps 3"}  # calls enough for a graph
OFF = {"TRAINERS3D_CUDA_GRAPHS": "0", "TRAINERS3D_CUDNN_ATTENTION": "0"}
ON = dict.fromkeys(OFF, "1")


def seen(how: str, *words: object, **variables: str) -> set[str]:
    code = f"import sys; sys.path.insert(0, {str(ROOT)!r})\n{WATCHED}"
    output = run("-c", code, how, *words, gpu="h100", **variables)
    return set(re.search(r"seen:(.*)", output)[1].split())


def inference(name: str, tmp_path) -> list:
    words = [f"{name}/infer.py", *INFER[name].split(), *MORE.get(name, "").split()]
    if name == "stereo":  # a folder of pairs
        for side in ("left", "right"):
            (tmp_path / side).mkdir()
            for number in range(3):
                (tmp_path / side / f"{number}.jpg").symlink_to(ROOT / f"demo/{side}.jpg")
        words[1:3] = tmp_path / "left", tmp_path / "right"
    return [*words, "--checkpoint", "small", "--out", tmp_path / "out"]


def lbm_in_ci() -> list:
    marks = lambda name: pytest.mark.expensive if name == "lbm" else pytest.mark.slow
    return [pytest.param(name, marks=marks(name)) for name in NAMES]


@pytest.mark.parametrize("name", lbm_in_ci())
def test_infer_py_takes_its_fast_paths(name, tmp_path):
    expected = {"cudnn"} if name in ("moge", "pi3") else {"cudnn", "graphs"}
    assert seen("script", *inference(name, tmp_path)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_eval_py_and_train_py_take_theirs(name, tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, name)
    short = {"amp": "on", "max_steps": 1, "workers": 0}
    assert "cudnn" in seen("script", *SYSTEMS[name].words(data, tmp_path / "run", short))
    below, *options = EVALUATION[name].split()
    words = [f"{name}/eval.py", "--checkpoint", "small", "--data", data / below, *options]
    words += ["--amp", "on"]  # float32 has no fast attention
    paths = seen("script", *words, "--out", tmp_path / "scores.json")
    assert "cudnn" in paths and (name != "lbm" or "graphs" in paths)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "how, variables, expected",
    [("called", {}, set()), ("called", ON, {"cudnn", "graphs"}), ("script", OFF, set())],
    ids=["a program", "a program that asks", "a script in which they are turned off"],
)
def test_the_variables_decide(how, variables, expected, tmp_path):
    assert seen(how, *inference("lbm", tmp_path), **variables) == expected
