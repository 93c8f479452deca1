"""The command at the end of a run works, wherever the code is."""

import shlex
import shutil

import pytest
from repetitions import long_only
from runs import ROOT, run, script
from systems import SYSTEMS, tiny_data
from test_package import INFERENCE, environment, use, wheel

pytestmark = pytest.mark.expensive

INPUTS = {"lbm": "VIDEO", "stereo": "LEFT RIGHT", "pi3": "IMAGES"}


def training(name: str, workspace, tmp_path_factory) -> list:
    system = SYSTEMS[name]
    data = tiny_data(tmp_path_factory, name)
    return system.words(data, workspace, system.one, {"max_steps": 1})


def printed_command(name: str, output: str) -> list[str]:
    """The words after `python`, with the input filled in."""
    (line,) = [line for line in output.splitlines() if line.startswith("Next:    python ")]
    inputs = INFERENCE[name].format(demo=shlex.quote(str(ROOT / "demo")))
    return shlex.split(line.replace(f" {INPUTS.get(name, 'IMAGE')} ", f" {inputs} "))[2:]


@pytest.mark.parametrize("name", ["lbm", "moge", "pi3", *long_only("stereo", "mvdiff")])
def test_the_command_runs(name, tmp_path, tmp_path_factory):
    workspace = tmp_path / "my run"
    output = script(*training(name, workspace, tmp_path_factory))
    assert output.splitlines()[-2].startswith(f"Weights: {workspace}/checkpoint/")
    assert "\r" not in output
    words = printed_command(name, output)
    assert words[0] == f"{name}/infer.py"
    assert f"weights: {workspace}" in script(*words)
    assert list((workspace / "results").rglob("*.png")) or list(workspace.glob("results/*.jpg"))


def test_two_ranks_in_a_copied_folder_print_it_once(tmp_path, tmp_path_factory):
    for folder, name in (("moge", "depth"), ("common", "common")):
        shutil.copytree(ROOT / folder, tmp_path / "third party" / name)
    _, option, config, *words = training("moge", "run", tmp_path_factory)
    words = ["third party/depth/train.py", option, ROOT / config, *words]
    words = printed_command("moge", run(*words, ranks=2, cwd=tmp_path))
    assert words[0] == "third party/depth/infer.py"
    run(*words, cwd=tmp_path)
    assert (tmp_path / "run" / "results" / "cup" / "depth.npy").exists()


@pytest.mark.slow
def test_the_installed_package_prints_its_own_command(tmp_path, tmp_path_factory):
    python = environment(tmp_path / "env", wheel(tmp_path))
    _, *words = map(str, training("moge", tmp_path / "run", tmp_path_factory))
    output = use(python, tmp_path / "place", [["-m", "trainers3d.moge.train", *words]])
    words = printed_command("moge", output)
    assert words[:2] == ["-m", "trainers3d.moge.infer"]
    use(python, tmp_path / "elsewhere", [words])
    assert (tmp_path / "run" / "results" / "cup" / "depth.npy").exists()
