"""stereo/train.py as a user runs it: the official flags, starts from weights, and mistakes."""

import json
import shutil
from pathlib import Path

import cv2
import golden
import numpy as np
import pytest
import runs
import torch
from boards import accumulated
from repetitions import one_of, repetition
from runs import ROOT, checkpoint, log_of, metrics, run, script
from short_runs import command as command
from short_runs import start
from short_runs import tiny as tiny
from stereo_pairs import pairs as pairs
from stereo_pairs import write_parts

from common import config

pytestmark = pytest.mark.usefixtures("run_opencv_once")

TINY = """stereo/train.py --config stereo/configs/tiny.yaml --model.hidden_dims [16,16,16]
    --model.volume_dim 8 --model.cnn_dims [16,24,32,40] --model.cnn_depths [1,1,1,1] --train_iters 1
    --val.iters 1 --val.datasets [] --data.image_sizes [[64,64]] --batch_size 1 --log_every 1
    --vis_every 0 --data.check false --workers 0"""


@pytest.fixture
def words_of(pairs, tmp_path):
    """Arguments of a small run into tmp_path / name."""

    def words(name: str, *more) -> tuple:
        places = ("--data.datasets.0.path", pairs / "train", "--workspace", tmp_path / name)
        return (*TINY.split(), *places, *more)

    return words


@pytest.fixture(scope="session")
def trained(pairs, tmp_path_factory):
    """The folder of a run of one step."""
    words = *TINY.split(), "--data.datasets.0.path", pairs / "train", "--max_steps", 1
    train_it = lambda folder: script(*words, "--workspace", folder)
    return runs.once(tmp_path_factory, "stereo_trained", train_it)


@pytest.mark.expensive
def test_the_official_flags_train_validate_and_draw_on_two_ranks(pairs, tmp_path):
    entry = {"name": "FSD", "label_type": "stereo", "weight": 1, "aspect_ratio_range": [0.5, 2]}
    (tmp_path / "theirs.json").write_text(json.dumps({"data": {"datasets": [entry]}}))
    theirs = f"""--config stereo/configs/stereo_v1.json --config {tmp_path}/theirs.json
        --workspace {tmp_path}/v1
        --checkpoint latest --batch_size_forward 1 --gradient_accumulation_steps 2
        --enable_gradient_checkpointing true --enable_mixed_precision true --enable_ema true
        --num_iterations 2 --save_every 2 --log_every 1 --vis_every 2 --num_vis_images 2
        --enable_mlflow true --seed 0 --data.check false"""
    # In 16 bits a CPU takes four times as long
    small = f"""--amp off --workers 1
        --model.vit_size null --model.max_disp 32 --model.hidden_dims [16,16,16]
        --model.volume_dim 8 --model.n_gru_layers 2 --model.cnn_dims [16,24,32,40]
        --model.cnn_depths [1,1,1,1] --train_iters 1 --valid_iters 1
        --data.datasets.0.path {pairs}/train --data.image_sizes [[64,64],[96,64]] --eval_every 2"""
    val = f"[{{name: val, path: {pairs}/val}}]"
    run("stereo/train.py", *theirs.split(), *small.split(), "--data.val_datasets", val, ranks=2)
    row = metrics(tmp_path / "v1")[2]
    assert {"loss/loss", "loss/disparity_l1", "loss/multi_scale"} <= row.keys()
    assert {"metric/epe", "metric/rmse", "metric/d1_kitti", "metric/init_epe"} <= row.keys()
    assert row["metric/first_epe"] == pytest.approx(row["metric/epe"])  # of one iteration
    assert {"val/epe", "val/bp2"} <= row.keys()
    assert row["train/lr"] == pytest.approx(1e-4 * 1 / 1000)  # the second step of their warm-up
    drawn = "gt/0000/info.json gt/0001/mask.png step_00000002/0001/pred_disparity_vis.png"
    for name in drawn.split():
        assert (tmp_path / "v1" / "vis" / name).exists(), name
    tags = accumulated(tmp_path / "v1" / "tb").Tags()
    assert {"loss/loss", "metric/epe", "time/step", "val/epe"} <= set(tags["scalars"])
    assert {"train/comparison", "vis/left_right_truth_prediction_error"} <= set(tags["images"])


@pytest.mark.expensive
@pytest.mark.parametrize("option", one_of(["checkpoint", "init"], "init"))
def test_a_run_starts_from_plain_weights_and_resumes_without_them(
    option, words_of, tmp_path, trained
):
    weights = checkpoint(trained, 1)["model"]
    published = tmp_path / "published.pth"
    torch.save({"state_dict": {f"module.{name}": w for name, w in weights.items()}}, published)
    words = words_of("run", f"--{option}", published, "--bn", "null", "--lr", 0, "--ema", "false")
    script(*words, "--max_steps", 1)
    published.unlink()
    script(*words, "--max_steps", 9, "--max_steps_per_run", 1)
    assert sorted(metrics(tmp_path / "run")) == [1, 2]
    # At a rate of 0, only batch statistics could have changed, and they are frozen
    assert runs.difference(checkpoint(tmp_path / "run", 2)["model"], weights) == []


# {options: what the error names}
WRONG = {
    "--data.datasets.0.path no/such/folder": "no/such/folder",
    "--data.datasets []": "data.datasets",
    "--data.image_sizes [[100,64]]": "100x64",
    "--data.area_range [9000,9999]": "data.image_sizes",
    "--optimizer.lr 1": "optimizer.params.0.lr",
    "--data.datasets.0.label_type depth": "label_type 'depth'",
    "--data.image_augmentation [blur]": "'blur'",
    "--loss.stereo.sequence.function l7": "loss.stereo.sequence: KeyError('l7')",
    "--loss.stereo.sequence.params.gama 1": "'gama'",
    "--lr_scheduler.type Magic": "lr_scheduler.type",
    "--lr_scheduler.params.lr_lambda __import__('os')": "not allowed",
    "--optimizer.type Magic": "optimizer.type",
    "--optimizer.params.0.params.include [nothing*]": "trainable parameter",
    "--model.max_disp 50": "max_disp 50",
    "--model.vit_size vits": "depth_anything_v2_vits.pth",
    "--model.vitsize vits": "'model.vit_size'",
    "--amp fp8": "amp must",
    "--bn freeze": "bn must",
    "--loss.stereo.sequence.params.gamma_mode adjust": "gamma_mode",
    '--val.datasets [{"path":"no/such/val"}]': "no/such/val",
    "--init no/such.pt": "no/such.pt",
    "--checkpoint no/such.pt": "--checkpoint no/such.pt",
    "--init TRAINED --model.corr_levels 4": "corr_levels=2",
    "--init PARTIAL": "is missing",
    "--init OTHER": "vit_checkpoint",
}


@repetition
def test_each_mistake_gives_one_line(words_of, tmp_path, trained):
    weights = checkpoint(trained, 1)["model"]
    partial = {name: value for name, value in weights.items() if not name.startswith("cnet")}
    torch.save({"model": partial}, tmp_path / "partial.pth")
    torch.save({"pretrained.cls_token": torch.zeros(1)}, tmp_path / "other.pth")
    names = {"PARTIAL": tmp_path / "partial.pth", "OTHER": tmp_path / "other.pth"}
    names["TRAINED"] = trained
    for options, named in WRONG.items():
        words = [names.get(word, word) for word in options.split()]
        with golden.uninitialised():
            output = script(*words_of("bad", "--max_steps", 1, *words), code=2)
        assert named in output.partition("error: ")[2] and "Traceback" not in output, options
    assert not (tmp_path / "bad" / "config.yaml").exists()


@repetition
def test_corrupt_images_are_replaced_and_counted(pairs, words_of, tmp_path):
    root = tmp_path / "train"
    shutil.copytree(pairs / "train", root)
    for path in root.glob("*/*/000[03].*"):
        path.unlink()
    image = root / "right" / "rgb" / "0002.jpg"
    image.write_bytes(image.read_bytes()[:100])
    words = f"--data.datasets.0.path {root} --max_steps 2 --max_bad_fraction 1 --validate_every 0"
    held_out = shutil.copytree(pairs / "val", tmp_path / "val")
    (held_out / "right/rgb/0001.jpg").write_bytes(b"")
    val = f"[{{name: val, path: {held_out}}}]"
    output = script(*words_of("run"), *words.split(), "--val.datasets", val, "--ema", "false")
    assert output.count("bad sample replaced") == 1 and str(image) in output
    assert output.count("skipped a validation pair") == 1
    last = metrics(tmp_path / "run")[2]
    assert last["train/bad_samples"] >= 1 and np.isfinite(last["val/epe"])


ONE_CYCLE = "lr_scheduler: {type: OneCycleLR, params: {max_lr: 2.0e-3, total_steps: 10}}"


@pytest.mark.parametrize(
    "text, option, named",
    [
        (ONE_CYCLE, "--lr 1e-3", "optimizer.params.0.lr"),  # which tiny.yaml has too
        (ONE_CYCLE, "--encoder_lr 1e-5", "encoder_lr"),
        ("freeze_encoder: true", "--encoder_lr 1e-5", "encoder_lr"),
        ("ema: false", "--ema_decay 0.9", "ema_decay"),
        ("seed: 0", "--data.flip_probability 1", "data.flip_probability"),
        ("seed: 0", "--loss.stereo.sequence.params.gamma 0.5", "gamma"),
    ],
)
def test_a_typed_option_without_effect_is_refused(text, option, named, words_of, tmp_path):
    (tmp_path / "mine.yaml").write_text(text)
    words = words_of("run", "--config", tmp_path / "mine.yaml", "--max_steps", 1, *option.split())
    assert named in script(*words, code=2).splitlines()[-1]
    assert not (tmp_path / "run").exists()


@pytest.mark.expensive
def test_the_rates_act_and_the_average_follows_a_short_run(words_of, tmp_path):
    words = "--lr 2e-3 --encoder_lr 2e-5 --max_steps 3 --save_every 1"
    script(*words_of("run", *words.split()))
    row = metrics(tmp_path / "run")[3]
    rates = [row["train/lr"], row["train/lr_feature.stem"]]
    assert rates == pytest.approx([2e-3 * 3 / 20, 2e-5 * 3 / 20])
    parts = (1, ""), (3, ""), (3, "ema")
    first, last, average = (
        checkpoint(tmp_path / "run", *part)["model"]["proj_cmb.weight"] for part in parts
    )
    assert 0.5 < (average - first).norm() / (last - first).norm() < 1


# ------------------------------------------------------------------------------ fine-tuning

TUNE = """stereo/train.py --config stereo/configs/own.yaml --init small --val null --val.keep off
    --data.check false --data.image_sizes [[64,64]] --workers 0 --steps 2 --log_every 1"""


@pytest.mark.expensive
def test_labels_beyond_the_range_of_the_weights_need_a_decision(tmp_path: Path):
    data = write_parts(tmp_path / "data", "", largest=180)
    words = *TUNE.split(), "--data", data, "--data.replay", 0, "--workspace", tmp_path / "run"
    assert "data.max_disparity" in script(*words, code=2).splitlines()[-1]
    assert not (tmp_path / "run").exists()
    script(*words, "--data.max_disparity", 192, "--max_steps", 1)


@pytest.mark.expensive
@pytest.mark.parametrize("share", [0.05, 1.0])
def test_replay_is_weighed_apart_from_sparse_labels(share: float, tmp_path: Path):
    data = write_parts(tmp_path / "data", "", share=share)
    replay = write_parts(tmp_path / "replay", "")
    words = "--data", data, "--data.replay_from", replay, "--workspace", tmp_path / "run"
    for step in (1, 2):
        script(*TUNE.split(), *words, "--batch_size", 4, "--max_steps", step)
        row = metrics(tmp_path / "run")[step]
        assert (row.get("loss/replay.sequence", 0) > 0) == (share < 1)


@pytest.mark.expensive
def test_an_unused_aspect_ratio_of_a_data_set_is_refused_only_if_typed(command):
    typed = {"data.datasets.0.aspect_ratio_range": "[0.5,2]"}
    error = script(*command("stereo", typed), code=2).splitlines()[-1]
    assert "data.datasets.0.aspect_ratio_range" in error and "data.image_sizes" in error
    file = {"data": {"datasets": [{"name": "theirs", "aspect_ratio_range": [0.5, 2.0]}]}}
    assert start(command("stereo", {}, file)).cfg.data.datasets[0].name == "theirs"


@pytest.mark.expensive
@pytest.mark.parametrize("key", ["aspect_ratio_range", "aspect_ratios"])
def test_other_unknown_keys_of_a_data_set_are_refused(key, command):
    """Without fixed sizes, a range of aspect ratios would be expected to act."""
    options = {f"data.datasets.0.{key}": "[0.5,2]"}
    if key == "aspect_ratio_range":
        options |= {"data.image_sizes": "null", "data.area_range": "[4096,4096]"}
        options |= {"data.aspect_ratio_range": "[1,1]"}
    assert key in script(*command("stereo", options), code=2).splitlines()[-1]


def lines_with(text: str, word: str) -> list[str]:
    return [line for line in text.splitlines() if word in line]


@pytest.fixture
def train_stereo(tiny, tmp_path):
    """With the losses of stereo_v1.json, and without a weight decay to move idle weights."""
    published = config.read(ROOT / "stereo" / "configs" / "stereo_v1.json")
    options = {"loss": json.dumps(published["loss"]), "train_iters": 3}
    options["optimizer.params.0.weight_decay"] = 0
    options["ema"] = False

    def train(name: str, **more) -> str:
        tiny.train("stereo", options, more, {"workspace": tmp_path / name})
        return log_of(tmp_path / name)

    return train


def initial_head(workspace, step: int) -> torch.Tensor:
    weights = checkpoint(workspace, step)["model"]
    return [it for name, it in weights.items() if name.startswith("classifier.") and it.ndim > 1][
        -1
    ]


def has_term(workspace, step: int) -> bool:
    return any("initial" in key for key in metrics(workspace)[step] if key.startswith("loss/"))


@pytest.mark.expensive
def test_a_new_stereo_run_gets_the_initial_term_and_keeps_it(train_stereo, tmp_path):
    (line,) = lines_with(train_stereo("new"), "loss.stereo.initial")
    assert "WARNING" not in line
    train_stereo("new", max_steps=2)
    assert has_term(tmp_path / "new", 1) and has_term(tmp_path / "new", 2)
    assert not initial_head(tmp_path / "new", 1).equal(initial_head(tmp_path / "new", 2))


@repetition
def test_a_fine_tuning_gets_the_initial_term_too(train_stereo, tmp_path):
    train_stereo("first")
    train_stereo("tuned", init=tmp_path / "first")
    assert has_term(tmp_path / "tuned", 1)
    assert not initial_head(tmp_path / "tuned", 1).equal(initial_head(tmp_path / "first", 1))


def stereo_from_small(tmp_path, disparities, *words: str, code: int = 0) -> str:
    """One step from `small`, which searches up to 64 px, on pairs with bands of disparities."""
    image = np.random.default_rng(0).integers(0, 255, (64, 96, 3), np.uint8)
    for part, values in disparities.items():
        truth = np.repeat(np.float32(values), 64 // len(values))[:, None].repeat(96, 1)
        for kind in ("left", "right", "disparity"):
            (tmp_path / part / kind).mkdir(parents=True, exist_ok=True)
        cv2.imwrite(str(tmp_path / part / "left/0.png"), image)
        cv2.imwrite(str(tmp_path / part / "right/0.png"), image)
        np.save(tmp_path / part / "disparity/0.npy", truth)
    command = "stereo/train.py --config stereo/configs/own.yaml init=small data.check=false"
    command += " data.replay=0 val.keep=off workers=0 batch_size=1 max_steps=1 val.iters=1"
    command += " data.image_sizes=[[96,64]] data.image_augmentation=[] train_iters=1"
    places = f"data={tmp_path}", f"workspace={tmp_path}/run"
    return script(*command.split(), *places, *words, code=code)


@pytest.mark.expensive
@pytest.mark.usefixtures("copies_allowed")
def test_a_run_trains_and_validates_on_the_range_of_its_weights(tmp_path):
    near = 7 * [8]
    output = stereo_from_small(tmp_path, {"train": [*near, 90], "val": [*near, 70]})
    warnings = [line for line in output.splitlines() if "WARNING" in line and "max_disp" in line]
    for line, part in zip(warnings, ("training", "validation"), strict=True):
        assert part in line and "12%" in line and "64 px" in line
    stereo_from_small(tmp_path / "other", {"train": [*near, 70], "val": [8]})
    losses = [metrics(it / "run")[1]["loss/loss"] for it in (tmp_path, tmp_path / "other")]
    assert losses[0] == pytest.approx(losses[1])


@pytest.mark.expensive
@pytest.mark.parametrize("part", ["train", "val"])
def test_a_run_refuses_to_lose_many_labels_to_the_range_of_its_weights(part, tmp_path):
    output = stereo_from_small(tmp_path, {"train": [8], "val": [8]} | {part: [8, 90]}, code=2)
    error = output.splitlines()[-1]
    assert "50%" in error and "data.max_disparity" in error and "step 1/" not in output


@pytest.mark.expensive
@pytest.mark.usefixtures("copies_allowed")
def test_a_run_stops_at_once_if_no_held_out_label_is_in_range(tmp_path):
    disparities = {"train": [8], "val": [70]}
    output = stereo_from_small(tmp_path, disparities, "data.max_disparity=64", code=2)
    assert "100% of the validation labels" in output
    assert "error: validation produced no metric" in output and "step 1/" not in output
