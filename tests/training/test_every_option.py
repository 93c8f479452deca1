"""A typed option changes the trained weights, or the run says that it has no effect."""

import hashlib
import importlib
import json
import re
import shutil
from fnmatch import fnmatchcase

import pytest
from runs import checkpoint, generated, script
from systems import NAMES

from common.resume.record import training_options

COMMON = "init=small val=null steps=2 workers=0 data.check=false data.replay=0"
SHORT = {
    "lbm": "batch_size=1 data.frames=2 data.points=16 model.input_size=[64,64]",
    "stereo": "batch_size=1 train_iters=2 data.image_sizes=[[64,64]]",
    "moge": "batch_size=1 data.image_sizes=[[56,42]]",
    "pi3": "batch_size=3 data.resolution=[42,28] data.image_num_range=[2,2]",
    "mvdiff": "batch_size=1 val.objects=0 data.resolution=32 noise.drop_rate=0.3",
}
SCENES = {
    "lbm": "--scenes 2 --val_scenes 0 --frames 6 --size 96x96",
    "stereo": "--scenes 2 --val_scenes 0",
    "moge": "--scenes 2 --val_scenes 0 --size 84x112",
    "pi3": "--scenes 2 --val_scenes 0 --frames 3 --size 48x64 --fov 60 70",
    "mvdiff": "--scenes 2 --size 32x32",
}
# Options that are not tried, by the reason
NOT_TRIED = {
    "they describe the network or its initial weights": "model* init* parts from_scratch allow_ra*"
    " resnet18 *_checkpoint *_weights *vggt* sky.ckpt",
    "they select files, or say how these are stored": "data.root data.datasets data.exclude"
    " data.weights data.*.* data.*_list data.max_objects data.cache data.replay* data.crop debug",
    "they matter on a GPU or with several ranks": "amp allow_tf32 bf16_gradients deterministic"
    " cuda_graphs parallel",
    "they are not meant to change the result": "validation num_vis_images max_steps_per_run"
    " auto_resume ckpt_interval keep_features",
    "they name code, whose other options would have to change too": "*.function *.include"
    " *.exclude lr_scheduler.type loss.invalid data.pred_type",
    "they only matter for crops with too few labels": "data.min_points data.min_valid",
    "they need other shapes or late points, as in test_whole_frame.py": "data.whole_frame"
    " data.match_aspect data.late_points",
    "with `steps`, it only sets how often pi3 validates and saves": "iters_per_epoch",
    "the test turns it on and off itself": "lora",
}
# For the others, a switch is flipped and a number is halved
VALUES = {
    "steps": 300, "batch_size": 4, "accumulation": 2, "total_batch_size": 6, "seed": 5,
    "grad_clip": 1e-6, "clip_loss": 1e-6, "*weight_decay": 0.9, "betas": [0.5, 0.9], "eps": 1e-3,
    "ema_decay": 0.01, "warmup_steps": 1, "lr_scheduler": "constant", "*lr_lambda": "1/3",
    "optimizer.type": "SGD", "bn": "train", "trained_stages": 1, "amp_dtype": "bf16",
    "train_visibility": False, "lora_layers": ["*1*"], "trainable_modules": ["joint_mid"],
    "preserve": ["mask"], "low_resolution_training_steps": 5, "conf_target": "exp",
    "conf_init": "point_decoder", "prediction_type": "epsilon", "data.frames": 3,
    "data.max_stride": 5, "data.image_sizes": [[96, 64]], "data.area_range": [4000, 5000],
    "data.pixel_count_range": [4000, 5000], "data.aspect_ratio_range": [1.0, 1.2],
    "data.image_augmentation": [], "data.stereo_augmentation": True, "data.jitter": "raft",
    "*flip_probability": 1.0, "data.max_disparity": 8, "data.clamp_max_depth": 1.1,
    "data.fov_range_absolute": [10, 20], "data.fov_range_relative": [0.2, 0.3], "data.roll": 20,
    "data.interpolation": "cubic", "data.samples": 1, "data.image_num_range": [3, 3],
    "data.num_resolution": 2, "data.resolution": [56, 28], "data.condition_view": "back",
    "data.background": "black", "data.clip_resize": "tensor_noaa", "noise.offset": 0.1,
    "noise.perturbation": 0.1, "noise.timestep_sharing": "row", "noise.cond_latent": "sample",
    "noise.drop_rate": 0.0, "noise.drop_rule": "both", "noise.drop_type": "drop_independent",
    "loss.snr_gamma": 0.01, "loss.snr_rule": "paper",
}  # fmt: skip
# Options that need more than the smallest run to show
WITH = {"scale_lr": ["batch_size=2"], "data.clip_resize": ["data.resolution=64"]}
REFUSED = {"stereo data.area_range", "pi3 preserve"}
REFUSED_WITH_LORA = {"moge freeze_encoder", "mvdiff trainable_modules"}


def another(name: str, key: str, value, lora: int | None):
    if (name, key) == ("mvdiff", "data.resolution"):
        return 64
    if (name, key, lora) == ("lbm", "bn", None):
        return "frozen"
    for pattern, special in VALUES.items():
        if fnmatchcase(key, pattern):
            return special
    return not value if isinstance(value, bool | None) else type(value)(value / 2)


@pytest.mark.slow
@pytest.mark.parametrize("lora", [None, 2])
@pytest.mark.parametrize("name", NAMES)
def test_every_option_acts_or_is_reported(name, lora, tmp_path, tmp_path_factory):
    data = generated(tmp_path_factory, name, *SCENES[name].split())
    words = f"--config {name}/configs/own.yaml {COMMON} {SHORT[name]} lora={lora or 'null'}".split()
    (tmp_path / "short.yaml").write_text("accumulation: 1")  # typed, it excludes total_batch_size
    words += [f"config={tmp_path}/short.yaml"]
    words += [f"data={data}", f"workspace={tmp_path / 'run'}", "max_steps=2"]

    def train(*more: str) -> tuple[str, str]:
        output = script(f"{name}/train.py", *words, *more)
        digest = hashlib.sha256()
        for part in ("", "ema") if any(tmp_path.glob("run/*/*_ema.pt")) else ("",):
            for value in checkpoint(tmp_path / "run", 2, part)["model"].values():
                digest.update(value.numpy().tobytes())
        shutil.rmtree(tmp_path / "run")
        return digest.hexdigest(), output

    usual, _ = train()
    assert train()[0] == usual
    cfg = importlib.import_module(f"{name}.train").parse(words)
    options = training_options(cfg, " ".join(NOT_TRIED.values()).split())
    if name != "mvdiff":
        options = {"encoder_lr": 1e-5, "freeze_encoder": False, "weight_decay": 0} | options
    found = {"act": [], "are reported": [], "are refused": [], "are wrong": []}
    for key, value in options.items():
        word = f"{key}={json.dumps(another(name, key, value, lora))}"
        word = word if "[" in word else word.replace('"', "")
        if f"{name} {key}" in REFUSED | (REFUSED_WITH_LORA if lora else set()):
            assert key in script(f"{name}/train.py", *words, word, code=2).splitlines()[-1]
            found["are refused"].append(key)
            continue
        try:
            weights, output = train(*WITH.get(key, []), word)
        except AssertionError as error:  # report all of them at once
            found["are wrong"].append(f"{word}: {str(error).splitlines()[-1]}")
            shutil.rmtree(tmp_path / "run", ignore_errors=True)
            continue
        shown = "--lr" if key == "optimizer.params.0.lr" else re.escape(key)
        is_reported = bool(re.search(rf"WARNING: .*{shown}.* no effect because", output))
        before = train(*WITH[key])[0] if key in WITH else usual
        if is_reported == (weights == before):
            found["are reported" if is_reported else "act"].append(key)
        else:
            found["are wrong"].append(word)
    print(name, f"lora={lora}:", ", ".join(f"{len(keys)} {it}" for it, keys in found.items()))
    assert not found["are wrong"], "\n".join(found["are wrong"])
