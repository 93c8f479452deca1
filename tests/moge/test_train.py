"""train.py as a user runs it, on generated images."""

import json
import shutil
from contextlib import nullcontext
from unittest import mock

import golden
import numpy as np
import pytest
import torch
from boards import accumulated
from fine_tunings import fine_tune
from moge_runs import SHORT, TINY, V1, V2
from moge_runs import images as images
from repetitions import one_of, repetition
from runs import call, checkpoint, difference, log_of, metrics, run, script
from short_runs import TWO_STEPS
from short_runs import tiny as tiny

from common import optim
from common.files.images import write_png16
from common.images import read_image, write_image
from common.weights import read_weights
from moge import train
from moge.model import MoGeV2
from moge.training.sets import measures_of
from moge.training.validation import MEASURES
from moge.weights import build

OWN = """--config moge/configs/own.yaml --data.image_sizes [[56,42]] --data.check false --workers 0
    --max_steps 1 --accumulation 1 --log_every 1 --val.drawn 0"""


@repetition  # of the official command of stereo
def test_the_official_command_trains_on_two_ranks(images, tmp_path):
    theirs = f"""--config moge/configs/v1.json --workspace {tmp_path}/v1 --checkpoint latest
        --gradient_accumulation_steps 2 --batch_size_forward 2 --enable_gradient_checkpointing True
        --enable_mixed_precision True --enable_mlflow True --vis_every 1 --num_vis_images 2"""
    small = """--allow_random_backbone true --data.image_sizes [[56,42],[42,56]] --max_steps 1
        --workers 1 --log_every 1 --validate_every 1 --validate_images 1 --data.check false
        --loss.synthetic.global.params.align_resolution 16
        --loss.lidar.global.params.align_resolution 16
        --loss.synthetic.patch_4.params.align_resolution 8
        --loss.synthetic.patch_16.params.num_patches 16
        --loss.synthetic.patch_64.params.num_patches 64"""
    exact = {"name": "exact", "path": str(images), "label_type": "synthetic"}
    exact |= {"index": ".train.txt", "fov_range_relative": [0.5, 1.0]}
    sparse = {"name": "sparse", "path": str(images), "label_type": "lidar", "depth": "depth"}
    val = {"name": "val", "path": str(images), "split": ".val.txt", "width": 56, "height": 42}
    sections = ("--model", json.dumps(V1), "--data.datasets", json.dumps([exact, sparse]))
    sections += ("--data.val_datasets", json.dumps([val]))
    output = run("moge/train.py", *theirs.split(), *small.split(), *sections, ranks=2)
    assert output.count("step 1/1 ") == 1 and "each of 8 samples" in log_of(tmp_path / "v1")

    row = metrics(tmp_path / "v1")[1]
    assert {"loss/loss", "loss/global", "loss/patch_4", "loss/mask_l2"} <= row.keys()
    assert {"metric/global.delta", "train/grad_norm", "train/skipped"} <= row.keys()
    assert "loss/global.delta" not in row and "metric/global" not in row
    assert {"val/points_affine_invariant.rel", "val/fov_x.mae"} <= row.keys()
    assert row["train/lr"] == 1e-4 and row["train/lr_backbone"] == 0  # the encoder waits 1000 steps

    vis = tmp_path / "v1" / "vis"
    info = json.loads((vis / "gt/0001/info.json").read_text())
    assert info["label_type"] in ("synthetic", "lidar") and len(info["intrinsics"]) == 3
    for name in ("image.jpg", "depth_vis.png", "normal_vis.png", "mask.png"):
        assert (vis / "step_00000001" / "0001" / name).stat().st_size > 0, name
    truth = np.load(vis / "gt/0001/points.npy")
    assert truth.shape == np.load(vis / "step_00000001/0001/points.npy").shape
    assert truth.shape == read_image(vis / "gt/0001/normal.png").shape

    tags = accumulated(tmp_path / "v1" / "tb").Tags()
    assert {"loss/loss", "train/lr", "time/step", "val/fov_x.mae"} <= set(tags["scalars"])
    assert "train/comparison" in tags["images"]


@pytest.mark.expensive
def test_version_2_trains_and_is_fine_tuned_without_a_head(images, tmp_path):
    """The published losses of MoGe-2 on metric data; `init` takes what fits and names the rest."""
    entry = {"name": "metric", "path": str(images), "label_type": "synthetic", "depth_unit": 1.0}
    words = ["moge/train.py", "--config", "moge/configs/v2.json", *SHORT.split(), "--max_steps", 1]
    words += ["--data.datasets", json.dumps([entry]), "--allow_random_backbone", "--workers", 0]
    words += ["--loss.synthetic.patch_16.params.num_patches", 16, "--accumulation", 1]
    words += ["--loss.synthetic.patch_64.params.num_patches", 64]
    words += ["--loss.synthetic.global.params.align_resolution", 16]
    words += ["--loss.synthetic.patch_4.params.align_resolution", 8]
    run(*words, "--model", json.dumps(V2), "--workspace", tmp_path / "a", ranks=2)
    row = metrics(tmp_path / "a")[1]
    assert {"loss/normal_map", "loss/mask", "loss/patch_64"} <= row.keys()
    assert row["loss/metric_scale"] > 0

    less = {key: value for key, value in V2.items() if key != "normal_head"}
    words += ["--model", json.dumps(less), "--workspace", tmp_path / "b", "--init", tmp_path / "a"]
    assert "normal_head" in script(*words, code=2).splitlines()[-1]
    words += ["--init_allow", "['normal_head.*']"]
    assert "'normal'" in script(*words, code=2).splitlines()[-1]  # which a loss needs
    words += ["--loss.synthetic.normal_map.function", "normal_loss"]
    assert "differs from the config's: normal_head" in script(*words)
    scores = f"""--data {images} --split .val.txt --limit 1 --depth_unit 1 --width 56 --height 42
        --segmentation --sharp --out {tmp_path}/scores.json"""
    script("moge/eval.py", "--checkpoint", tmp_path / "a", *scores.split())
    results = json.loads((tmp_path / "scores.json").read_text())["results"]
    names = {"depth_metric.rel", "points_metric.delta1", "boundary.radius1_f1", "fov_x.mae"}
    assert names <= results[images.name]["a"].keys()

    shutil.rmtree(tmp_path / "a")  # a run goes on without the weights that it started from
    never = "--max_steps 2 --log_every 0 --save_every 0 --validate_every 0"  # but at the end
    assert "resumed at step 1" in script(*words, *never.split())
    assert (tmp_path / "b" / "checkpoint" / "00000002.pt").exists()


# {options: what the error names}
MISTAKES = {
    "--data.datasets.0.path no/such/folder": "no/such/folder/.index.txt",
    "--data.datasets []": "no data set",
    "--data.datasets.0.wieght 2": "'weight'",
    "--data.datasets.0.label_type depth": "'depth'",
    "--data.image_augmentation [blur]": "image_augmentation 'blur'",
    "--num_iteration 3": "num_iteration",
    "--batch_size_forward many": "'batch_size'",
    "--loss.synthetic.global.function l7": "loss.synthetic.global",
    "--loss.synthetic.other.weight 2": "loss.synthetic.other",
    "--loss.synthetic.global.wight 2": "'wight'",
    "--loss.synthetic.global.params.level 2": "'level'",
    "--lr_scheduler.type Magic": "lr_scheduler.type",
    "--lr_scheduler.params.lr_lambda __import__('os')": "not allowed",
    "--optimizer.type Magic": "optimizer.type",
    "--optimizer.params.0.lr -1": "optimizer.params.0.lr is -1",
    '--optimizer.params [{"weight_decay":0}]': "optimizer.params.0.lr is None",
    "--optimizer.params.0.params.include [nothing*]": "trainable parameter",
    "--model.remap_output cube": "remap_output",
    "--model.dim_projection 3": "model.dim_projection",
    "--model.encoder null": "MoGe v1",
    "--model_version v2": "v2 was requested",
    "--enable_gradient_checkpointing some": "'some'",
    "--allow_random_backbone false": "--init",
    "--allow_random_backbone false --model.encoder dinov2_vitb14 --model.encoder_options null": (
        "https://huggingface.co/facebook/dinov2-base"
    ),
    "--backbone_weights no/such.pth": "no/such.pth",
    "--amp fp8": "amp must",
    "--checkpoint no/such.pt": "--checkpoint no/such.pt",
    "--checkpoint 77": "--checkpoint 77",
    "--init no/such.pt": "no/such.pt",
    "--init WEIGHTS --model.dim_proj 64": "head.projects.0.bias is (32,), not (64,)",
    '--val.datasets [{"path":"nowhere"}]': "nowhere/.index.txt",
    '--val.datasets [{"path":"x","splits":".val.txt"}]': "'splits'",
    '--val.datasets [{"split":".val.txt"}]': "needs a path",
}


@pytest.mark.expensive
def test_each_mistake_gives_one_line(images, tmp_path):
    torch.save({"config": V1, "model": build(V1).state_dict()}, tmp_path / "v1.pt")
    words = [*TINY, "--data.datasets.0.path", images, "--workspace", tmp_path / "run"]
    for options, named in MISTAKES.items():
        mistake = options.replace("WEIGHTS", str(tmp_path / "v1.pt")).split()
        with golden.uninitialised():
            output = script(*words, "--max_steps", 1, "--workers", 0, *mistake, code=2)
        assert named in output.splitlines()[-1], options
    assert not (tmp_path / "run/config.yaml").exists()


@pytest.mark.expensive
def test_the_average_of_a_short_run_follows_its_weights(images, tmp_path):
    words = [*TINY, "--data", images, "--workspace", tmp_path, "--workers", 0, "--steps", 8]
    script(*words, "--save_every", 1, "--keep_last", 0)
    name = "head.projects.0.weight"
    first, last = (checkpoint(tmp_path, step)["model"][name] for step in (1, 8))
    assert (read_weights(tmp_path)[0][name] - first).norm() > 0.5 * (last - first).norm()


# ------------------------------------------------------------------------------ heads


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


def fine_tune_moge_2(rgbd, workspace, *more):
    words = ["--data.datasets.0.path", rgbd / "own", "--init", rgbd / "model.pt"]
    words += ["--loss.sfm.patch_16.params.num_patches", 8, "--workspace", workspace]
    words += [f"loss.sfm.{term}.params.align_resolution=6" for term in ("global", "patch_4")]
    return script("moge/train.py", *OWN.split(), *words, *more)


@pytest.mark.expensive
def test_fine_tuning_moge_2_trains_metres_and_normals(rgbd, tmp_path):
    output = fine_tune_moge_2(rgbd, tmp_path)
    assert "own: metric depth" in output and "no gradient" not in output
    row = metrics(tmp_path)[1]
    assert row["loss/metric_scale"] > 0 and row["loss/normal_map"] > 0
    assert row["loss/mask"] > 0 and row["loss/preserve_normal"] == 0
    assert "loss/mask_l2" not in row
    assert "metric AbsRel (%)" in output
    assert "normal error (deg)" in output


@pytest.mark.expensive
def test_depth_without_a_unit_preserves_the_scale_and_says_so(rgbd, tmp_path):
    output = fine_tune_moge_2(rgbd, tmp_path, "--data.datasets.0.depth_unit", 0)
    assert "own: no depth_unit" in output and "distilling metric_scale" in output
    assert "loss/preserve_metric_scale" in metrics(tmp_path)[1]
    assert "metric AbsRel" not in output


@pytest.mark.parametrize(
    ("trained", "first"),
    [
        ("neck", "depth_scale_invariant.rel"),
        ("points_head", "depth_scale_invariant.rel"),
        ("scale_head", "depth_metric.rel"),
        ("normal_head", "normal.mae"),
        ("mask_head", None),
    ],
)
def test_the_best_weights_are_chosen_by_the_score_of_the_head_that_trains(trained, first):
    parts = ("encoder", "neck", "points_head", "scale_head", "normal_head", "mask_head")
    model = torch.nn.ModuleDict({part: torch.nn.Linear(1, 1) for part in parts})
    model.version = "v2"
    groups = [{"params": {"include": [f"{trained}.*"]}, "lr": 1e-3}, {"lr": 0}]
    optimizer = optim.build_optimizer(model, {"type": "AdamW", "params": groups})
    found = measures_of(model, [optimizer])
    assert [measure.name for measure in found[:1]] == ([first] if first else [])
    assert {it.name for it in found} == ({it.name for it in MEASURES} if first else set())


@pytest.mark.expensive
def test_a_new_head_that_alone_learns_selects_the_best_weights(tmp_path, tmp_path_factory):
    """Only the scale head learns, so the score that usually selects them cannot improve."""
    torch.manual_seed(0)
    section = V2 | {"scale_head": None}
    init, workspace = tmp_path / "init.pt", tmp_path / "run"
    torch.save({"model": MoGeV2(**section).state_dict(), "config": section}, init)
    groups = [{"params": {"include": ["scale_head.*"]}, "lr": 0.01}, {"params": {}, "lr": 0.0}]
    loss = {"global": {"function": "affine_invariant_global_loss", "weight": 1}}
    loss["global"]["params"] = {"align_resolution": 4}
    loss["metric_scale"] = {"function": "metric_scale_loss", "weight": 1}
    words = "--init_allow scale_head --data.datasets.0.depth_unit 1 --val.first true --steps 2"
    words = [*words.split(), "--model.scale_head", json.dumps(V2["scale_head"])]
    words += ["--optimizer.params", json.dumps(groups), "--loss", json.dumps({"sfm": loss})]
    words += ["--preserve", "[]"]
    fine_tune(tmp_path_factory, "moge", workspace, *words, init=init)
    fine_tune(tmp_path_factory, "moge", workspace, *words, "--max_steps", 2, init=init)  # resumes

    scores = json.loads((workspace / "progress.json").read_text())["scores"]
    errors = {int(step): it["own"]["depth_metric.rel"] for step, it in scores.items()}
    assert len(set(errors.values())) == 3
    assert metrics(workspace)[2]["best/depth_metric.rel"] == min(errors.values())
    assert read_weights(workspace)[1]["step"] == min(errors, key=errors.get)
    first, last = (
        read_weights(it)[0] for it in (workspace / "checkpoint/start.pt", f"{workspace}:2")
    )
    assert {place.split(".")[1] for place in difference(first, last)} == {"scale_head"}


@pytest.mark.expensive
@pytest.mark.parametrize(
    "start", one_of(["init", "resume", "scratch", "lora", "part"], "init", "part")
)
def test_skipping_the_random_initialisation_changes_no_result(start, tiny, tmp_path):
    first = tiny.first("moge")
    options = {
        "init": {"init": first, "seed": 5},
        "resume": TWO_STEPS | {"max_steps": 2},
        "scratch": {},
        "lora": {"init": first, "lora": 2, "seed": 5},
        "part": {"init": tmp_path / "part.pt", "init_allow": "[head]", "seed": 5},
    }[start]
    weights, about = read_weights(first)
    encoder = {name: value for name, value in weights.items() if not name.startswith("head.")}
    torch.save({"model": encoder, "config": about["config"]}, tmp_path / "part.pt")
    ends = []
    for name, context in {"skipped": train.NoRandomInit, "drawn": nullcontext}.items():
        if start == "resume":
            shutil.copytree(first, tmp_path / name)
        words = tiny.words("moge", options, {"workspace": tmp_path / name})
        with mock.patch.object(train, "NoRandomInit", side_effect=context) as skip:
            assert call(train.main, *words[1:]) == 0
        assert skip.called == (start in ("init", "resume"))
        ends.append(checkpoint(tmp_path / name, options.get("max_steps", 1))["model"])
    assert not difference(*ends)
