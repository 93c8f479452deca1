"""The sizes of the tiny networks that tests export, and what the tests of exports share."""

import gc
from importlib import import_module

import cv2
import numpy as np
import pytest
import torch

MOGE_ENCODER = {"embed_dim": 16, "depth": 1, "num_heads": 2, "img_size": 56}
MOGE_HEAD = {"dim_res_blocks": [32, 32], "num_res_blocks": [0, 1], "resamplers": "bilinear"}
MOGE_V1 = {
    "encoder": "dinov2_vits14",
    "encoder_options": MOGE_ENCODER,
    "intermediate_layers": 1,
    "dim_proj": 32,
    "dim_upsample": [32],
    "num_tokens_range": [12, 30],
}

MOGE_V2 = {
    "encoder": {
        "backbone": "dinov2_vits14",
        "encoder_options": MOGE_ENCODER,
        "intermediate_layers": 1,
        "dim_out": 32,
    },
    "neck": {**MOGE_HEAD, "dim_in": [34, 2], "dim_out": None},
    "points_head": {**MOGE_HEAD, "dim_in": [32, 32], "dim_out": [None, 3]},
    "mask_head": {**MOGE_HEAD, "dim_in": [32, 32], "dim_out": [None, 1]},
    "normal_head": {**MOGE_HEAD, "dim_in": [32, 32], "dim_out": [None, 3]},
    "scale_head": {"dims": [16, 16, 1]},
    "num_tokens_range": [12, 30],
}

PI3 = {
    "enc_dim": 24,
    "enc_depth": 1,
    "enc_heads": 2,
    "dec_dim": 24,
    "dec_depth": 2,
    "dec_heads": 2,
    "head_dim": 16,
    "head_depth": 1,
    "head_heads": 2,
    "point_out": 16,
    "camera_dim": 16,
    "pos_img_size": 56,
}

STEREO = {
    "vit_size": None,
    "max_disp": 32,
    "hidden_dims": (16, 16, 16),
    "n_gru_layers": 2,
    "volume_dim": 8,
    "cnn_dims": (16, 24, 32, 40),
    "cnn_depths": (1, 1, 1, 1),
}


def picture(height: int, width: int, seed: int = 0) -> np.ndarray:
    """A smooth image (height, width, 3) uint8."""
    noise = np.random.default_rng(seed).integers(0, 256, (6, 8, 3), np.uint8)
    return cv2.resize(noise, (width, height), interpolation=cv2.INTER_CUBIC)


def list_files(folder) -> list:
    """Relative paths, but for TensorBoard's, whose names are times."""
    files = [path.relative_to(folder) for path in folder.rglob("*.*")]
    return sorted(file for file in files if file.parts[0] != "tb")


@pytest.fixture(autouse=True)
def quick_export(monkeypatch):
    """Looking for garbage takes a third of a conversion's time; noting which line made each
    operator, and caching shapes that never come again, a twelfth each.
    """
    monkeypatch.setattr(torch.fx.config, "do_not_emit_stack_traces", True)
    gc.disable()
    with import_module("torch._dynamo").config.patch(fake_tensor_cache_enabled=False):
        yield
    gc.enable()
