"""The installed package, in an empty environment outside the repository, beside other packages that
are called `moge`, `pi3`, `lbm` and `common`. PyTorch and the like are those of the tests.
"""

import argparse
import json
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest
from package import environment, repository, use, wheel
from runs import ENV, ROOT, log_of, run

DATA = ROOT / "tests" / "released" / "data"
TRAINING = {
    "lbm": "data.root={data}/lbm/movi_f val.root=null data.frames=2 data.points=8"
    " model.input_size=[32,32] model.memory_size=2 data.min_points=2 model.top_k_regions=2"
    " model.num_neighbors=2 model.embed_dim=16",
    "stereo": "data.datasets.0.path={data}/stereo/train val.datasets=[] train_iters=1"
    " data.image_sizes=[[64,64]] model.hidden_dims=[16,16,16] model.volume_dim=8"
    " model.cnn_dims=[8,16,24,32] model.cnn_depths=[1,1,1,1] batch_size=1",
    "moge": "data.datasets.0.path={data}/moge val.datasets=[] data.image_sizes=[[42,28]]"
    " batch_size=1",
    "pi3": "data.scannet.root={data}/pi3 data.weights.scannet=1 data.weights.tartanair=0"
    " val.samples.tartanair=0 data.resolution=[42,28] data.image_num_range=[2,2] batch_size=2",
    "mvdiff": "data.root={data}/mvdiff data.resolution=32 val.objects=0 val.train_objects=0"
    " val.first=false batch_size=1",
}
INFERENCE = {
    "lbm": "{demo}/clip --grid 2 --max_frames 2",
    "stereo": "{demo}/left.jpg {demo}/right.jpg --iters 1 --scale 0.25",
    "moge": "{demo}/cup.jpg --resize 112",
    "pi3": "{demo}/walk --pixel_limit 10000",
    "mvdiff": "{demo}/object.png --steps 1",
}

EVALUATION = {
    "lbm": "--data {data}/clips/tapvid_davis.pkl --limit 1 --memory_size 2",
    "stereo": "--data {data}/stereo/train --limit 1 --iters 1",
    "moge": "--data {data}/moge --split .train.txt --limit 1",
    "pi3": "--data {data}/pi3 --kind scannet --split train --width 112",
    "mvdiff": "--data {data}/mvdiff --limit 1 --steps 1",
}
CLIPS = "--scenes 1 --size 64x64 --frames 2 --val_scenes 1 --val_frames 2 --val_points 4"


def check(
    python: Path, place: Path, trained: tuple, shown: tuple, scored: tuple = (), first: tuple = ()
) -> str:
    """Run the `first` commands, train some systems for a step, and use and evaluate the small
    weights of others. Returns the output.
    """
    demo = ROOT / "demo"
    data = shutil.copytree(DATA, place.with_name("data"))  # lists are written beside them
    commands = list(first)
    for name in trained:
        options = TRAINING[name].format(data=data).split()
        options += "max_steps=1 workers=0 vis_every=0 max_bad_fraction=1.0 amp=off".split()
        config = f"{name}/configs/tiny.yaml"  # as in the READMEs, though it is not in this folder
        run = f"workspace={place}/{name}"
        commands.append(["-m", f"trainers3d.{name}.train", "--config", config, run, *options])
    for name in shown:
        words = [word.format(demo=demo) for word in INFERENCE[name].split()]
        commands.append(["-m", f"trainers3d.{name}.infer", *words, "--out", f"{place}/{name}_out"])
    if scored:
        commands.append(["-m", "trainers3d.synth", "lbm", f"{data}/clips", *CLIPS.split()])
    for name in scored:
        words = EVALUATION[name].format(data=data).split()
        file = f"{place}/{name}.json"
        commands.append(["-m", f"trainers3d.{name}.eval", *words, "--out", file])
    output = use(python, place, commands)
    assert "Traceback" not in output
    for name in trained:
        assert (place / name / "checkpoint" / "00000001.pt").exists(), name
    for name in shown:
        assert any((place / f"{name}_out").iterdir()), name
    for name in scored:
        assert json.loads((place / f"{name}.json").read_text()), name
    return output


PYTHON = """
import moge, pi3, lbm, common
assert moge.OTHER and pi3.OTHER and lbm.OTHER and common.OTHER
from trainers3d.lbm.weights import load_model
assert load_model("small").memory_size
import trainers3d.common.config
import runpy, sys
sys.argv = ["infer", "--help"]
runpy.run_module("trainers3d.lbm.infer", run_name="__main__", alter_sys=True)  # as python -m does
"""
GENERATE = """
from pathlib import Path
from trainers3d.common import log, replay
options = "--scenes 1 --val_scenes 0 --size 32x32"
replay.folder_of("generated", Path("scenes"), log.Logger("."), "to try", "moge", options)
"""


def fine_tuning(tmp_path: Path) -> list[str]:
    """The command of a run with replay and a reference."""
    data = shutil.copytree(DATA / "moge", tmp_path / "depths")
    for name in ("replay", "generated"):  # as if generated before: 232 scenes take a minute
        shutil.copytree(data, tmp_path / "run" / name)
        (tmp_path / "run" / name / "done").touch()
    shutil.copy(data / ".train.txt", tmp_path / "run/generated/.val.txt")
    words = f"--config moge/configs/own.yaml --init small data.datasets.0.path={data} max_steps=1"
    words += f" val.datasets.0.path={shutil.copytree(data, tmp_path / 'held_out')}"
    for path in tmp_path.glob("held_out/**/image.jpg"):  # copies would be refused
        path.write_bytes(path.read_bytes() + b"\0")
    words += " val.datasets.0.split=.train.txt val.images=1 data.check=false accumulation=1"
    words += f" workers=0 workspace={tmp_path}/run"
    return ["-m", "trainers3d.moge.train", *words.split()]


@pytest.mark.expensive
def test_a_wheel_works_beside_other_packages(tmp_path):
    """With its own synth. One process imports PyTorch for all."""
    python = environment(tmp_path / "env", wheel(tmp_path))
    pairs = shutil.copytree(DATA / "stereo" / "train", tmp_path / "pairs")
    first = [["-c", PYTHON]]
    first.append(["-m", "trainers3d.stereo.tools.data", "check", str(pairs)])
    first += [["-c", GENERATE], fine_tuning(tmp_path)]
    output = check(python, tmp_path / "place", ("lbm",), ("stereo",), first=tuple(first))
    assert "usage: python -m trainers3d.lbm.infer" in output
    assert "python -m trainers3d.lbm.infer clip.mp4" in output
    assert "lbm/infer.py" not in output

    assert "0 problems in 2 pairs" in output

    assert list((tmp_path / "place" / "scenes").rglob("image.jpg"))
    assert "generated scenes to mix in" in log_of(tmp_path / "run")
    assert "`synth` is missing" not in output
    scores = json.loads((tmp_path / "run" / "progress.json").read_text())["scores"]
    assert scores["0"]["reference"] and scores["1"]["reference"]
    assert "reference depth AbsRel (%)" in output


@pytest.mark.parametrize("arguments", ["", "add_help=False", "\n    add_help=False,\n"])
def test_a_parser_names_its_program(arguments, monkeypatch):
    """However its call is wrapped."""
    monkeypatch.setattr("setuptools.setup", lambda **_: None)
    installed = runpy.run_path(str(ROOT / "setup.py"))["installed"]
    text = installed(f"ArgumentParser({arguments})", "trainers3d.lbm.infer")
    parser = eval(text, {"ArgumentParser": argparse.ArgumentParser})
    assert parser.prog == "python -m trainers3d.lbm.infer"


@pytest.mark.parametrize("quote", "'\"")
def test_a_command_that_is_put_together_from_words_names_a_module(quote, monkeypatch):
    monkeypatch.setattr("setuptools.setup", lambda **_: None)
    installed = runpy.run_path(str(ROOT / "setup.py"))["installed"]
    words = "'python', 'pi3/tools/data.py', 'check'".replace("'", quote)
    text = installed(words, "trainers3d.pi3.tools.data")
    assert eval(text) == ("python", "-m", "trainers3d.pi3.tools.data", "check")


MISSING_DATA = """
import sys
sys.path.insert(0, ".")
from third_party.common.errors import Failure, tell
tell(Failure("data/tiny/lbm is missing"))
"""


def test_a_copied_folder_names_its_own_synth(tmp_path):
    ignore = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "common", tmp_path / "third_party/common", ignore=ignore)
    output = run("-c", MISSING_DATA, cwd=tmp_path)
    assert "generate it with: python -m third_party.synth lbm data/tiny/lbm" in output


# Python 3.15 takes a module's package from __spec__ alone, and not from __package__
NEXT_PYTHON = """
import builtins, importlib._bootstrap, runpy, sys
importlib._bootstrap._calc___package__ = lambda names: names["__spec__"].parent
builtins.__import__ = importlib._bootstrap.__import__
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


@pytest.mark.parametrize("script", ["lbm/infer.py", "lbm/tools/data.py"])
def test_scripts_name_their_package_as_python_3_15_wants(script):
    assert "usage: " in run("-c", NEXT_PYTHON, script, "--help")


@pytest.mark.rule
def test_every_script_does():
    for name in TRAINING:
        for path in (ROOT / name).rglob("*.py"):
            text = path.read_text()
            assert text.count("    __package__ = ") == text.count("    __spec__ = "), path


@pytest.mark.slow
@pytest.mark.parametrize("source", ["git", "wheel"])
def test_all_systems_work_from_the_package(source, tmp_path, fetch):
    """Long form: from a git URL, and from a wheel. Each also trains on two processes."""
    fetch("facebook/dinov2-small")  # for `base`
    place = wheel(tmp_path) if source == "wheel" else repository(tmp_path / "repository")
    python = environment(tmp_path / "env", place)
    check(python, tmp_path / "place", *map(tuple, (TRAINING, INFERENCE, EVALUATION)))

    words = "-m torch.distributed.run --standalone --nproc_per_node 2 -m trainers3d.moge.train"
    words += " --config moge/configs/tiny.yaml workspace=two max_steps=1 workers=0 vis_every=0 "
    words += TRAINING["moge"].format(data=tmp_path / "data")
    subprocess.run([python, *words.split()], cwd=tmp_path / "place", env=ENV, check=True)
    assert "; 2 processes" in log_of(tmp_path / "place" / "two")
    assert (tmp_path / "place" / "two" / "checkpoint" / "00000001.pt").exists()
