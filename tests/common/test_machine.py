"""The tests do not depend on the machine: its cores, its GPU, a cluster's shell, missing tools."""

import math
import os
import random
import runpy
import shutil
import subprocess
import sys

import machine
import pretended_gpu
import pytest
import torch
from runs import ROOT
from seeds import seeded

from bench.imagined_gpu import runtime_environment
from common import memory


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({"cpu.max": "150000 100000\n"}, 1.5),
        ({"cpu.max": "max 100000\n"}, math.inf),
        ({"cpu.cfs_quota_us": "400000\n", "cpu.cfs_period_us": "100000\n"}, 4),
        ({"cpu.cfs_quota_us": "-1\n", "cpu.cfs_period_us": "100000\n"}, math.inf),
        ({}, math.inf),
    ],
)
def test_the_quota_of_a_container(files, cores, tmp_path):
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert machine.quota(tmp_path) == cores


@pytest.mark.parametrize(
    ("cores", "allowed", "gigabytes", "count"),
    [
        (2, math.inf, 22, 2),
        (64, 4, 200, 4),
        (16, math.inf, 12, 3),
        (64, 64, 500, 8),
        (4, 0.3, 1, 1),
    ],
)
def test_processes_fit_cores_quota_and_memory(cores, allowed, gigabytes, count, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(cores))
    monkeypatch.setattr(machine, "quota", lambda _: allowed)
    monkeypatch.setattr(memory, "free_ram", lambda: gigabytes * 2**30)
    assert machine.processes() == count


def test_only_a_missing_tool_excuses_a_failure(monkeypatch, tmp_path):
    compiler = "ValueError: a GPU can only be simulated on Linux with a C compiler: install gcc"
    git = "Command '['git', 'ls-files']' returned non-zero exit status 128."
    monkeypatch.setattr(shutil, "which", lambda name: name)
    monkeypatch.setattr(machine, "ROOT", tmp_path)
    assert machine.missing_tool(compiler) == ""
    assert "clone" in machine.missing_tool(git)
    (tmp_path / ".git").mkdir()
    assert machine.missing_tool(git) == ""
    monkeypatch.setattr(shutil, "which", lambda name: None)
    assert "gcc" in machine.missing_tool(compiler)
    assert "needs git" in machine.missing_tool(git)
    assert machine.missing_tool("assert 1 == 2") == ""
    for libc, is_excused in (("glibc", False), ("musl", True)):
        monkeypatch.setattr(machine.platform, "libc_ver", lambda libc=libc: (libc, "1"))
        assert bool(machine.missing_tool("needs glibc")) == is_excused


@pytest.mark.slow
@pytest.mark.parametrize("in_ci", [False, True])
def test_without_git_a_test_is_named_and_left_out_except_in_ci(in_ci, tmp_path):
    test = "tests/project/test_laptops.py::test_git_has_no_symbolic_link"
    env = {name: value for name, value in os.environ.items() if name != "CI"}
    env |= {"PATH": str(tmp_path)} | ({"CI": "1"} if in_ci else {})
    command = [sys.executable, "-m", "pytest", test]
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert done.returncode == in_ci
    assert (f"SKIPPED {test}" in done.stdout) != in_ci


def test_the_cpu_build_of_pytorch_excuses_the_simulated_gpu(monkeypatch):
    monkeypatch.setattr(torch.version, "cuda", None)
    with pytest.raises(ValueError) as refusal:
        pretended_gpu.environment("h100")
    assert "CUDA build" in machine.missing_tool(str(refusal.value))


@pytest.mark.parametrize("name", ["LD_LIBRARY_PATH", "LD_PRELOAD"])
def test_the_simulated_gpu_keeps_the_libraries_of_a_clusters_python(name, monkeypatch):
    monkeypatch.setenv(name, "/modules/python")
    ours, theirs = runtime_environment()[name].split(":")
    assert "imagined_gpu" in ours and theirs == "/modules/python"


def test_outside_linux_one_line_says_so(monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(SystemExit, match="need Linux"):
        runpy.run_path(str(ROOT / "tests" / "conftest.py"))


def draw():
    return random.random(), torch.rand(()).item()


@pytest.fixture(scope="module")
def drawn_by_a_fixture():
    return draw()


@pytest.mark.parametrize("turn", [1, 2])
def test_random_numbers_do_not_depend_on_earlier_tests(turn, drawn_by_a_fixture, request):
    for name, drawn in ((request.node.nodeid, draw()), ("drawn_by_a_fixture", drawn_by_a_fixture)):
        with seeded(name):
            assert draw() == drawn
    assert not set(draw()) & set(drawn_by_a_fixture)


def test_no_test_sees_a_gpu_or_a_launcher():
    """The next test runs this one on a machine that has both."""
    assert not torch.cuda.is_available()
    assert not [name for name in os.environ if name.startswith(("SLURM_", "WORLD_SIZE"))]


def pytest_on_a_gpu_node(*words: str) -> str:
    """The output of pytest on the simulated GPU, in the shell of `srun --pty`."""
    env = os.environ | pretended_gpu.environment("h100")
    env |= {"SLURM_STEP_NUM_TASKS": "1", "SLURM_PTY_PORT": "40123", "WORLD_SIZE": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *words]
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.expensive
def test_a_gpu_is_hidden_from_the_tests_and_one_line_names_make_gpu():
    output = pytest_on_a_gpu_node(f"{__file__}::test_no_test_sees_a_gpu_or_a_launcher")
    assert "1 passed" in output and output.count("make gpu") == 1


@pytest.mark.expensive
def test_the_tests_of_make_gpu_still_get_the_gpu():
    output = pytest_on_a_gpu_node("-m", "gpu", "tests/moge/test_moge_alignment.py")
    assert " passed" in output and "make gpu" not in output
