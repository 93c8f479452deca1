"""The command at the end of a run works, wherever the code is."""

import json
import shlex
import shutil

import pytest
from package import environment, use, wheel
from repetitions import long_only
from runs import ROOT, metrics, run, script
from systems import SYSTEMS, tiny_data

pytestmark = pytest.mark.expensive


def training(name: str, workspace, tmp_path_factory) -> list:
    system = SYSTEMS[name]
    data = tiny_data(tmp_path_factory, name)
    return system.words(data, workspace, system.one, system.validate, {"max_steps": 1})


def printed_command(output: str) -> list[str]:
    """The words after `python`."""
    (line,) = [line for line in output.splitlines() if line.startswith("Evaluate: python ")]
    return shlex.split(line)[2:]


def has_score(results, workspace) -> bool:
    """Whether eval.py's file has the score that has selected the run's best weights."""
    row = metrics(workspace)[1]
    (best,) = [value for tag, value in row.items() if tag.startswith("best/")]
    numbers = []
    json.loads(results.read_text(), parse_float=lambda text: numbers.append(float(text)))
    return pytest.approx(best, rel=1e-4) in numbers


@pytest.mark.parametrize("name", ["lbm", "moge", "pi3", *long_only("stereo", "mvdiff")])
def test_the_command_runs(name, tmp_path, tmp_path_factory):
    workspace = tmp_path / "my run"
    output = script(*training(name, workspace, tmp_path_factory))
    assert output.splitlines()[-2].startswith(f"Weights:  {workspace}/checkpoint/")
    assert "\r" not in output
    words = printed_command(output)
    assert words[0] == f"{name}/eval.py"
    script(*words, "--out", tmp_path / "scores.json")
    assert has_score(tmp_path / "scores.json", workspace)


def test_two_ranks_in_a_copied_folder_print_it_once(tmp_path, tmp_path_factory):
    for folder, name in (("moge", "depth"), ("common", "common")):
        shutil.copytree(ROOT / folder, tmp_path / "third party" / name)
    _, option, config, *words = training("moge", "run", tmp_path_factory)
    words = ["third party/depth/train.py", option, ROOT / config, *words]
    words = printed_command(run(*words, ranks=2, cwd=tmp_path))
    assert words[0] == "third party/depth/eval.py"
    run(*words, "--out", "scores.json", cwd=tmp_path)
    assert has_score(tmp_path / "scores.json", tmp_path / "run")


@pytest.mark.slow
def test_the_installed_package_prints_its_own_command(tmp_path, tmp_path_factory):
    python = environment(tmp_path / "env", wheel(tmp_path))
    _, *words = map(str, training("moge", tmp_path / "run", tmp_path_factory))
    output = use(python, tmp_path / "place", [["-m", "trainers3d.moge.train", *words]])
    words = printed_command(output)
    assert words[:2] == ["-m", "trainers3d.moge.eval"]
    use(python, tmp_path / "elsewhere", [[*words, "--out", str(tmp_path / "scores.json")]])
    assert has_score(tmp_path / "scores.json", tmp_path / "run")
