"""Sequences with poses and no depth: pi3/epipolar.py checks them, and the manual's commands run."""

import json
import re
import shutil

import numpy as np
import pytest
from runs import generated, metrics, script, section

from common.images import write_image
from pi3 import agreement
from pi3.layouts.folder import RGBDFolder, from_opencv
from pi3.readers import open_reader

pytestmark = pytest.mark.usefixtures("run_opencv_once")
PAGE = section("fine-tuning", "Train pi3 on poses without depth")
FLIGHT = ("--scenes", "1", "--val_scenes", "0", "--frames", "8", "--size", "180x240")
SHORT = """init=small max_steps=1 workers=0 batch_size=4 data.replay=0 val.keep=off val.image_num=2
    data.image_num_range=[2,2] val.samples.folder=2 data.resolution=[56,42]
    log_every=1 vis_every=1"""


@pytest.fixture(scope="module")
def posed(tmp_path_factory):
    """A generated flight as color/, pose/ and intrinsics.txt, with poses in centimetres."""
    reader = open_reader("tartanair", generated(tmp_path_factory, "pi3", *FLIGHT))
    folder = tmp_path_factory.mktemp("posed") / "my_poses"
    (folder / "pose").mkdir(parents=True)
    for number in reader.numbers(0):
        frame = reader.read(0, number)
        write_image(folder / "color" / f"{number}.png", frame.image)
        frame.pose[:3, 3] *= 100
        np.savetxt(folder / "pose" / f"{number}.txt", frame.pose)
    np.savetxt(folder / "intrinsics.txt", frame.intrinsics)
    return folder


@pytest.mark.expensive
def test_the_commands_of_the_manual(posed, tmp_path):
    outputs = []
    for command in re.search(r"```bash\n(.*?)```", PAGE, re.S)[1].splitlines():
        command = re.sub(r"(?<=[ =])(?=data/|out/)", f"{tmp_path}/", command)
        _, name, *words = command.replace("my_poses", str(posed)).split()
        words += SHORT.split() if name == "pi3/train.py" else []
        outputs.append(script(name, *words))
    converted, checked, trained, scored = outputs
    assert "no depth" in converted and "0 problems" in checked
    assert not list((tmp_path / "data").rglob("depth"))
    assert "1 of 1 sequences have no depth" in trained and "epipolar inliers" in trained
    row = metrics(tmp_path / "out" / "poses")[1]
    assert row["loss/translation"] > 0 and row["loss/rotation"] > 0 and row["loss/points"] == 0
    assert "median rotation error" in trained and "point error" not in trained
    assert (tmp_path / "out" / "poses" / "checkpoint" / "best.pt").exists()
    assert "pose AUC@30 (%)" in scored

    words = ["--data", posed, "--pictures", tmp_path, "--out", tmp_path / "scores.json"]
    output = script("pi3/eval.py", "--checkpoint", "small", "--width", 56, *words)
    scores = json.loads((tmp_path / "scores.json").read_text())["all"]
    assert "no depth" in output and "abs_rel" not in scores
    assert scores["ate"] > 0 and (tmp_path / "my_poses_map.png").exists()


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("form", "setting"),
    [
        (("world_to_camera", "opencv"), "poses=world_to_camera"),
        (("camera_to_world", "opengl"), "axes=opengl"),
    ],
)
def test_poses_of_another_convention_are_found(form, setting, posed, tmp_path):
    folder = shutil.copytree(posed, tmp_path / "other")
    for path in (folder / "pose").iterdir():
        np.savetxt(path, from_opencv(np.loadtxt(path), *form))
    assert agreement.examine(RGBDFolder(folder), 0).setting == f"data.folder.{setting}"
    assert agreement.examine(RGBDFolder(folder, poses=form[0], axes=form[1]), 0).fit > 0.9
