"""pi3 on sequences with poses and no depth: the loss, the data check, and the manual's commands."""

import json
import re
import shutil

import numpy as np
import pytest
import torch
from pi3_walks import walk, write_colmap
from repetitions import repetition
from runs import generated, metrics, script, section
from test_pi3_loss import WEIGHTS, make_batch, prediction

from common import data
from common.images import write_image
from pi3 import agreement, colmap
from pi3.dataset import Mixture, unpack
from pi3.layouts.folder import RGBDFolder, from_opencv
from pi3.loss import total_loss
from pi3.model import Pi3X
from pi3.nets.geometry import make_poses, scale_poses
from pi3.readers import open_reader
from pi3.training import pi3x_conditions
from pi3.training import pi3x_loss as x_loss

pytestmark = pytest.mark.usefixtures("run_opencv_once")

PAGE = section("fine-tuning", "pi3 with poses and no depth")
FLIGHT = ("--scenes", "1", "--val_scenes", "0", "--frames", "8", "--size", "180x240")
SIZES = {"dim": 16, "depth": 2, "heads": 1}
SHORT = """init=small max_steps=1 workers=0 batch_size=4 data.replay=0 val.keep=off val.image_num=2
    data.image_num_range=[2,2] val.samples.folder=2 data.resolution=[56,42]
    log_every=1 vis_every=1"""


def without_depth(batch: dict, scenes=slice(None)) -> dict:
    mask = batch["mask"].clone()
    mask[scenes] = False
    batch = batch | {"has_depth": mask.flatten(1).any(1)}
    return batch | {"mask": mask, "local_points": batch["local_points"] * mask[..., None]}


def test_the_unit_of_the_poses_does_not_matter_beside_a_scene_with_depth():
    batch = make_batch()
    out = prediction(batch, 0.05)
    batch = without_depth(batch, 1)
    expected = total_loss(out, batch, WEIGHTS)
    for unit in (1e-3, 1e3):
        factors = torch.tensor([1, unit])
        truth = batch | {"poses": scale_poses(batch["poses"], factors)}
        other = out | {"camera_poses": scale_poses(out["camera_poses"], factors.sqrt())}
        torch.testing.assert_close(total_loss(other, truth, WEIGHTS), expected)


def test_translations_are_compared_in_units_of_the_spread():
    """Two cameras are 2 spreads apart. Along y instead of x, two of three numbers are 2 off."""
    batch = without_depth(make_batch(scenes=1, views=2))
    upright = torch.eye(3).expand(1, 2, 3, 3)
    cameras = lambda step: make_poses(upright, torch.tensor([[[0.0, 0, 0], step]]))
    out = {"local_points": torch.ones_like(batch["local_points"])}
    out["camera_poses"] = cameras([0, 0.1, 0])
    losses = total_loss(out, batch | {"poses": cameras([7, 0, 0])}, WEIGHTS)
    assert losses["translation"] == pytest.approx(2 / 3 * 0.1 * (2 - 0.05), rel=1e-5)
    assert losses["points"] == losses["normals"] == 0

    out["camera_poses"] = cameras([0, 0, 0]).requires_grad_()  # nor has a new network any spread
    on_a_tripod = total_loss(out, batch | {"poses": cameras([0, 0, 0])}, WEIGHTS)
    on_a_tripod["loss"].backward()
    assert on_a_tripod["translation"] == 0 and out["camera_poses"].grad.isfinite().all()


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


@repetition  # of test_few_labels.py: the manual's commands train
def test_the_commands_of_the_manual(posed, tmp_path):
    outputs = []
    for command in re.search(r"```bash\n(.*?)```", PAGE, re.S)[1].splitlines():
        command = re.sub(r"(?<=[ =])(?=data/|out/)", f"{tmp_path}/", command)
        _, name, *words = command.replace("my_poses", str(posed)).split()
        words += SHORT.split() if name == "pi3/train.py" else []
        outputs.append(script(name, *words))
    converted, checked, trained, scored = outputs
    assert "no depth (supervises only the cameras)" in converted and "0 problems" in checked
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
    assert "only its poses are evaluated" in output and "abs_rel" not in scores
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


@pytest.mark.expensive
def test_a_depth_folder_without_the_frames_is_still_a_fault(posed, tmp_path):
    folder = shutil.copytree(posed, tmp_path / "other")
    (folder / "depth").mkdir()
    assert "skipped 8 of 8 frames" in RGBDFolder(folder).left_out


@pytest.mark.expensive
def test_a_colmap_model_without_points_has_poses_alone(tmp_path, monkeypatch):
    write_colmap(tmp_path / "capture", walk(3), "bin")
    monkeypatch.setattr(colmap, "depths_of", lambda *_: np.zeros((0, 3)))
    read, frames = colmap.colmap(tmp_path / "capture")
    assert len(frames) == 3 and not any(read(image).depth.any() for image in frames.values())


@pytest.mark.expensive
def test_they_mix_with_depth_for_pi3x_too(posed, tmp_path_factory):
    readers = [
        RGBDFolder(posed),
        open_reader("tartanair", generated(tmp_path_factory, "pi3", *FLIGHT)),
    ]
    rng = np.random.default_rng(0)
    shares = {"plain": 0, "depths": 1, "rays": 1, "poses": 1}
    samples = [Mixture(readers).sample(reader, 0, 2, (28, 28), rng) for reader in readers]
    samples = [sample | pi3x_conditions.draw(rng, sample, shares) for sample in samples]
    assert [sample["uses"]["depths"] for sample in samples] == [[False, False], [True, True]]
    sizes = {f"{part}_{key}": n for part in ("enc", "dec", "head") for key, n in SIZES.items()}
    model = Pi3X(16, 1, (16, 16, 16), **sizes, point_out=16, camera_dim=16, pos_img_size=28)
    weights = dict.fromkeys([*WEIGHTS, "rays", "depth", "metric"], 1.0)
    weights |= {f"given_{name}": 1.0 for name in ("depth", "translation", "rotation")}
    for chosen in (samples, samples[:1]):
        batch = data.stack(chosen)
        batch = unpack(batch) | pi3x_conditions.given(batch) | {"sky": batch["depth"] < 0}
        losses = x_loss.total_loss(model(batch["images"], batch["conditions"]), batch, weights)
        losses["loss"].backward()
        assert all(
            value.grad.isfinite().all() for value in model.parameters() if value.grad is not None
        )
        assert (losses["metric"] > 0) == (losses["depth"] > 0) == (len(chosen) == 2)
