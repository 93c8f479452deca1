"""Every command with which the manual runs stereo, in small form, one after the other."""

import shutil

import numpy as np
import pytest
from manual_runs import in_one_process, run_manual, zip_up
from repetitions import repetition
from runs import ROOT, generated, manual_commands
from stereo_trees import forms, put

from common.images import write_image
from stereo.codec import encode_pfm
from stereo.readers import list_pairs, read_truth, read_views

README = ROOT / "stereo" / "README.md"
SMALL = """--model.vit_size null --model.max_disp 32 --model.hidden_dims [16,16,16]
    --model.volume_dim 8 --model.n_gru_layers 2 --model.cnn_dims [16,24,32,40]
    --model.cnn_depths [1,1,1,1] --data.image_sizes [[64,64]] --accumulation 1 --train_iters 1
    --max_steps 1 --workers 0 --batch_size 1 --vis_every 0 --val.iters 1 --val.drawn 1
    --data.replay 0 --total_batch_size null"""
PAPER = ("sceneflow", "sintel", "crestereo", "fallingthings", "instereo2k/train", "vkitti2")


@pytest.fixture
def place(tmp_path, tmp_path_factory):
    """A folder with all that the commands name, small: data, a pair, a calibration."""
    options = ("--scenes", "4", "--val_scenes", "2", "--size", "96x128")
    pairs = generated(tmp_path_factory, "stereo", *options)
    shutil.copytree(pairs / "val", tmp_path / "data/fsd")
    for pair in list_pairs(pairs / "val"):
        views, truth = read_views(pair), read_truth(pair)
        own = tmp_path / "my_pairs" / pair.name
        images = tmp_path / "data-H/MiddEval3/trainingH" / pair.name
        for name, side, image in zip(("im0", "im1"), ("left", "right"), views, strict=True):
            write_image(images / f"{name}.png", image)
            write_image(own / f"{side}.png", image)
            write_image(tmp_path / f"{side}.png", image)
        np.save(own / "disp_left.npy", truth)
        labels = tmp_path / "GT0-H/MiddEval3/trainingH" / pair.name
        put(labels / "disp0GT.pfm", encode_pfm(np.where(truth > 0, truth, np.inf)))
        put(labels / "mask0nocc.png", np.where(truth > 3, 255, 128).astype(np.uint8))
    for part in ("data-H", "GT0-H"):
        zip_up(tmp_path / part, tmp_path / f"MiddEval3-{part}.zip")
    layouts = forms(*views, truth.clip(8))
    for name in PAPER:
        for path, content in layouts[name.removesuffix("/train")][1].items():
            put(tmp_path / "data" / name / path, content)
    for part in ("frames_finalpass", "disparity"):
        folder = tmp_path / "data/sceneflow" / part
        shutil.copytree(folder / "TRAIN", folder / "TEST")
    (tmp_path / "my_data.yaml").write_text(README.read_text().split("```yaml\n")[1].split("```")[0])
    (tmp_path / "K.txt").write_text("100 0 63.5 0 100 47.5 0 0 1\n0.1\n")
    return tmp_path


def small_training(text: str) -> list:
    extra = SMALL.split()
    is_first = text.endswith("tiny.yaml accumulation=2")
    if "own.yaml" not in text:  # once is enough
        extra += ["--data.check", "false", "--val.datasets", "[]"]
    if not is_first and "enable_ema" not in text:  # other commands read the first's average
        extra += ["--ema", "false"]
    if "mixed_precision" not in text:  # as many processors are slow in bf16
        extra += ["--amp", "off"]
    if "v1.json" in text:
        extra += ["--data.datasets.0.path", "data/fsd"]
    return extra


def small_form(text: str) -> tuple[str, list]:
    text = text.replace("model_best_bp2.pth", "workspace/stereo_tiny")
    if "data.py textures" in text:
        return text, ["--pairs", "2"]
    if "data.py convert" in text:
        return text, ["--val", "1"]
    if "-m synth" in text:
        return text, "--scenes 2 --val_scenes 2 --size 64x96".split()
    if "stereo/train.py" in text:
        return in_one_process(text), small_training(text)  # see test_stereo_train
    if "eval.py" in text or "infer.py" in text:
        return text, ["--iters", "1", *(["--scale", "0.5"] if "demo/" in text else [])]
    return text, []


@repetition  # of test_readme_lbm.py, with another trainer
def test_every_command_runs(place):
    run_manual("stereo", manual_commands("stereo"), place, small_form)
    assert (place / "disparity" / "0001.pfm").exists() and (place / "cloud" / "left.ply").exists()
    assert (place / "out/stereo_check.png").exists() and (place / "scores.json").exists()
    own = place / "data/stereo_own"
    assert [len(list_pairs(own / part)) for part in ("train", "val")] == [1, 1]
    assert (place / "data/fsd_packed" / "shards.json").exists()
    for name in ("stereo_sceneflow", "stereo_scratch"):
        assert (place / "workspace" / name / "checkpoint" / "00000001.pt").exists(), name
