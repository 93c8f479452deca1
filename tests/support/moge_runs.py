"""Networks, images and options for very short runs of moge."""

import json
from pathlib import Path

import pytest
import tiny_moge
import torch
from runs import generated

from moge.weights import build

# With one level less than those of tiny_moge, and fewer tokens
RANGE = {"num_tokens_range": [12, 20]}
V1 = tiny_moge.V1 | {"dim_upsample": [32]} | RANGE
HEAD = {"dim_in": [32, 32], "dim_res_blocks": [32, 32], "num_res_blocks": 0}
HEAD["resamplers"] = "bilinear"
V2 = tiny_moge.V2 | RANGE
V2 |= {
    "encoder": V2["encoder"] | {"intermediate_layers": [0, 2]},
    "neck": {**HEAD, "dim_in": [34, 2], "dim_out": None, "num_res_blocks": [0, 1]},
    "points_head": {**HEAD, "dim_out": [None, 3]},
    "normal_head": {**HEAD, "dim_out": [None, 3]},
    "mask_head": {**HEAD, "dim_out": [None, 1]},
}
SHORT = """--data.image_sizes [[56,42]] --data.check false --batch_size 1 --log_every 1
    --vis_every 0 --val.datasets [] --steps 100"""
TINY = ["moge/train.py", "--config", "moge/configs/tiny.yaml", *SHORT.split()]
TINY += ["--model", json.dumps(V1)]


@pytest.fixture(scope="session")
def images(tmp_path_factory):
    options = ("--scenes", "6", "--val_scenes", "2", "--size", "64x80")
    return generated(tmp_path_factory, "moge", *options)


@pytest.fixture
def init(tmp_path) -> Path:
    """A MoGe-2 with all heads, whose mask calls everything valid. As for the official one, own.yaml
    has no section for it.
    """
    torch.manual_seed(0)
    state = build(V2).state_dict()
    state["mask_head.output_blocks.1.bias"] += 3
    torch.save({"model_config": V2, "model": state}, tmp_path / "model.pt")
    return tmp_path / "model.pt"
