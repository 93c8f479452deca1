"""What trains where LoRA, freezing and the initial weights meet."""

import json

import pytest
import torch
from repetitions import one_of, repetition
from runs import checkpoint, script
from safetensors.torch import save_file
from short_runs import Tiny
from systems import MOGE
from test_moge_fine_tuning import V2

from common.weights import read_weights
from lbm.weights import INPUT_LAYER
from mvdiff.weights import SMALL
from pi3.weights import load_model


@pytest.fixture
def tiny(tmp_path, tmp_path_factory):
    return Tiny(tmp_path, tmp_path_factory)


@pytest.fixture
def train(tiny, tmp_path):
    def command(name: str, *words: str, run: str = "run", code: int = 0) -> str:
        options = {"workspace": tmp_path / run, "vis_every": 0}
        return script(*tiny.words(name, options), *words, code=code)

    return command


def trained(run, step: int = 1) -> list[str]:
    groups = checkpoint(run, step, "optimizer")["optimizers"][0]["param_groups"]
    return [name for group in groups for name in group["param_names"]]


LAST_BLOCK = MOGE | {"encoder_options": MOGE["encoder_options"] | {"trained_blocks": 1}}


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, option, frozen",
    [
        ("pi3", "--freeze_encoder", "encoder."),
        pytest.param("stereo", "--freeze_encoder", "feature.stages.", marks=repetition),
        ("moge", f"model={json.dumps(LAST_BLOCK)}", "backbone.blocks.0."),
    ],
    ids=["pi3", "stereo", "moge"],
)
def test_lora_leaves_frozen_parts_frozen(name, option, frozen, train, tmp_path):
    for step in (1, 2):
        train(name, "lora=2", f"max_steps={step}", option)
        names = trained(tmp_path / "run", step)
        assert names and not [it for it in names if it.startswith(frozen)]


@pytest.mark.parametrize(
    "name, words, remedy",
    [
        ("moge", ["lora=2", "freeze_encoder=true"], "set only one of them"),
        ("moge", [f"model={json.dumps(V2)}", "checkpointing=features"], "checkpointing=false"),
        (
            "pi3",
            "lora=2 lora_layers=encoder* freeze_encoder=true keep_features=true".split()
            + ["data.augment=false"],
            "from lora_layers",
        ),
    ],
)
def test_an_encoder_that_must_not_train(name, words, remedy, train):
    assert remedy in train(name, *words, code=2)


@pytest.mark.expensive
def test_lora_from_plain_weights_and_a_rate_without_parameters(train, tiny, tmp_path):
    torch.save({"model": checkpoint(tiny.first("moge"), 1)["model"]}, tmp_path / "plain.pt")
    words = ["lora=2", f"checkpoint={tmp_path}/plain.pt", "encoder_lr=0.001"]
    assert "lr has no effect" in train("moge", *words, "lr=0.01", run="next", code=2)
    train("moge", *words, run="next")
    assert all(".lora_" in name for name in trained(tmp_path / "next"))


@pytest.mark.expensive
def test_a_confidence_head_in_the_weights_freezes_nothing(train, tmp_path):
    train("pi3", "model.train_conf=true", "conf_freeze=false", "sky.ckpt=null")
    for step in (1, 2):
        train("pi3", f"init={tmp_path}/run", "sky.ckpt=null", f"max_steps={step}", run="next")
        assert any(name.startswith("decoder.") for name in trained(tmp_path / "next", step))


@pytest.mark.expensive
def test_lora_trains_a_new_head_and_its_file_holds_it(train, tiny, tmp_path):
    first = tiny.first("pi3")
    words = f"init={first} lora=2 model.train_conf=true conf_freeze=false sky.ckpt=null"
    for step in (1, 2):
        train("pi3", *words.split(), f"max_steps={step}", run="next")
        whole = [name for name in trained(tmp_path / "next", step) if ".lora_" not in name]
        assert {name.partition(".")[0] for name in whole} == {"conf_decoder", "conf_head"}
    factors, merged = tmp_path / "lora.safetensors", tmp_path / "merged.safetensors"
    script("pi3/tools/convert.py", "-i", tmp_path / "next", "-o", factors, "--lora_only")
    script("pi3/tools/convert.py", "-i", first, "--lora", factors, "-o", merged)
    states = (load_model(name).state_dict() for name in (merged, tmp_path / "next"))
    torch.testing.assert_close(*states, rtol=1e-4, atol=1e-5)
    with pytest.raises(ValueError, match="contains only a LoRA adapter"):
        read_weights(factors)


@pytest.mark.expensive
def test_lora_trains_the_image_input_that_mvdiff_adds(train, tmp_path):
    weights, about = read_weights(SMALL)
    weights["conv_in.weight"] = weights["conv_in.weight"][:, :12].contiguous()
    save_file(weights, tmp_path / "unet.safetensors", {"config": json.dumps(about["config"])})
    words = f"parts.unet={tmp_path}/unet.safetensors from_scratch=false model.block_out_channels=[]"
    train("mvdiff", *words.split(), "lora=2", "warmup_steps=0", "noise.drop_rate=0")
    assert checkpoint(tmp_path / "run", 1)["model"]["conv_in.weight"][:, 12:].any()


RGBD = """
import numpy as np

def Clips():
    video = np.random.default_rng(0).integers(0, 255, (4, 64, 64, 4), np.uint8)
    tracks = np.full((4, 2, 2), 30, np.float32)
    return [{"video": video, "tracks": tracks, "visible": np.ones((4, 2), bool)}]
"""


@pytest.mark.expensive
@pytest.mark.parametrize("option", one_of(["lora=2", "trained_stages=0"], "lora=2"))
def test_a_fourth_channel_trains_in_a_frozen_backbone(option, train, tiny, tmp_path):
    (tmp_path / "rgbd.py").write_text(RGBD)
    first = tiny.first("lbm")
    words = f"init={first} model.in_channels=4 data.root={tmp_path}/rgbd.py:Clips {option}"
    kernel = 0
    for step in (1, 2):
        train("lbm", *words.split(), f"max_steps={step}", run="next")
        before, kernel = kernel, checkpoint(tmp_path / "next", step)["model"][INPUT_LAYER][:, 3]
        assert (kernel != before).any()
