"""Every head of a network is trained or named, and new ones go on old weights."""

import shutil
from importlib import import_module

import numpy as np
import pytest
import torch
from repetitions import long_only
from runs import ROOT, call, checkpoint, log_of, metrics, script
from short_runs import Tiny
from systems import NAMES
from test_moge_train import V2
from torch import nn

from common.files.images import write_png16
from common.images import write_image
from moge import metrics as moge_metrics
from moge import train
from moge.nets.geometry import depth_to_points
from moge.training.loss_table import losses_for
from moge.weights import build

OWN = """--config moge/configs/own.yaml --data.image_sizes [[56,42]] --data.check false --workers 0
    --max_steps 1 --accumulation 1 --log_every 1 --val.drawn 0"""


@pytest.fixture
def tiny(tmp_path, tmp_path_factory):
    return Tiny(tmp_path, tmp_path_factory)


@pytest.fixture(scope="module")
def rgbd(tmp_path_factory):
    """Converted images of a slope, 2 to 3 m away, and a MoGe-2 with all heads."""
    folder = tmp_path_factory.mktemp("rgbd")
    (folder / "in" / "depth").mkdir(parents=True)
    rng = np.random.default_rng(0)
    for number in range(3):
        write_image(folder / f"in/color/{number}.jpg", rng.integers(0, 255, (48, 64, 3), np.uint8))
        depth = np.tile(np.linspace(2000, 3000, 64), (48, 1)).astype(np.uint16)
        write_png16(folder / f"in/depth/{number}.png", depth)
    (folder / "in" / "intrinsics.txt").write_text("60 60 31.5 23.5")
    script("moge/tools/data.py", "convert", folder / "in", folder / "own", "--val", 1)
    torch.manual_seed(0)
    torch.save({"model_config": V2, "model": build(V2).state_dict()}, folder / "model.pt")
    return folder


def fine_tune(rgbd, workspace, *more, code=0):
    words = ["--data.datasets.0.path", rgbd / "own", "--init", rgbd / "model.pt"]
    words += ["--loss.sfm.patch_16.params.num_patches", 8, "--workspace", workspace]
    words += [f"loss.sfm.{term}.params.align_resolution=6" for term in ("global", "patch_4")]
    return script("moge/train.py", *OWN.split(), *words, *more, code=code)


@pytest.mark.expensive
def test_fine_tuning_moge_2_trains_metres_and_normals(rgbd, tmp_path):
    output = fine_tune(rgbd, tmp_path)
    assert "own: metric depth" in output and "no gradient" not in output
    row = metrics(tmp_path)[1]
    assert row["loss/metric_scale"] > 0 and row["loss/normal_map"] > 0
    assert row["loss/mask"] > 0 and row["loss/preserve_normal"] == 0
    assert "loss/mask_l2" not in row
    assert "metric AbsRel (%)" in output
    assert "normal error (deg)" in output


@pytest.mark.expensive
def test_depth_without_a_unit_preserves_the_scale_and_says_so(rgbd, tmp_path):
    output = fine_tune(rgbd, tmp_path, "--data.datasets.0.depth_unit", 0)
    assert "own: no depth_unit" in output and "distilling metric_scale" in output
    assert "loss/preserve_metric_scale" in metrics(tmp_path)[1]
    assert "metric AbsRel" not in output


def test_the_losses_follow_the_heads_and_keep_what_was_typed():
    def table(section, *words):
        with torch.device("meta"):
            return losses_for(build(section), train.parse(list(words)))

    without = {key: value for key, value in V2.items() if key != "normal_head"}
    assert "normal_map" not in table(without).sfm and "metric_scale" in table(without).sfm
    typed = table(V2, "loss.sfm.normal_map.weight=0", "loss.sfm.global.weight=2")
    assert typed.sfm.normal_map == {"function": "normal_map_loss", "weight": 0}
    assert typed.sfm["global"].weight == 2 and typed.good_real["global"].weight == 1
    of_file = table(V2, "--config", f"{ROOT}/moge/configs/base.yaml")
    assert {label: list(row) for label, row in of_file.items()} == {"synthetic": ["global", "mask"]}


def test_the_error_of_normals_is_their_angle():
    K = torch.tensor([[1.0, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])
    mask = torch.ones(32, 32, dtype=torch.bool)
    mask[:8] = False
    wall = {"points": depth_to_points(torch.where(mask, 2.0, 9.0), K), "depth_mask": mask}
    tilted = torch.tensor([0.5, 0, -(0.75**0.5)]).expand(32, 32, 3)
    assert moge_metrics.normal_errors(tilted, wall)["mae"] == pytest.approx(30, abs=0.01)


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_an_ordinary_run_names_no_head(name, tiny):
    assert "no gradient" not in log_of(tiny.first(name))


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_a_head_without_a_loss_is_named_unless_it_is_frozen(name, tiny, monkeypatch):
    trainer = import_module(f"{name}.train")

    def with_heads(*arguments, build_model=trainer.build_model):
        model = build_model(*arguments)
        model.spare_head = nn.Linear(1, 1)
        model.frozen_head = nn.Linear(1, 1).requires_grad_(False)
        return model

    monkeypatch.setattr(trainer, "build_model", with_heads)
    assert call(trainer.main, *tiny.words(name)[1:]) == 0
    (warning,) = [line for line in log_of(tiny.workspace).splitlines() if "no gradient" in line]
    assert "spare_head" in warning and "frozen_head" not in warning


NEW = {
    "lbm": "transformer.vis_head",
    "stereo": "classifier",
    "moge": "head.projects",
    "pi3": "camera_head",
    "mvdiff": "conv_out",
}


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["moge", *long_only("lbm", "pi3", "stereo", "mvdiff")])
def test_init_allow_names_what_is_new_or_left_over(name, tiny, tmp_path):
    """The error's own advice makes the run start, from all other weights."""
    old = shutil.copytree(tiny.first(name), tmp_path / "old")
    saved = checkpoint(old, 1)
    new = NEW[name]
    kept = {key: value for key, value in saved["model"].items() if not key.startswith(f"{new}.")}
    saved["model"] = kept | {"old_head.0.weight": torch.ones(1)}
    file = old / "checkpoint" / "changed.pt"
    torch.save(saved, file)
    words = tiny.words(name, {"init": file}, {"from_scratch": False} if name == "mvdiff" else {})
    advice = script(*words, code=2).split()[-1]
    assert advice == f"init_allow={new},old_head"
    assert "old_head.0.weight is unexpected" in script(*words, advice)
    key = next(key for key, value in kept.items() if value.ndim > 1)
    trained = checkpoint(tiny.workspace, 1)["model"]
    torch.testing.assert_close(trained[key], kept[key], atol=5e-3, rtol=0)
