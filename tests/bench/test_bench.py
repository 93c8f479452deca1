"""bench/bench.py: steps of the published recipes on the GPU's code path, without a GPU."""

import json
import math
import re

import pytest
import torch
from run_phases import SMALL
from runs import run

from bench.imagined_gpu import SHARES
from bench.recipes import RECIPES, read_config
from moge.loss import total_loss
from moge.nets import alignment
from moge.nets.geometry import depth_to_points
from synth import world
from synth.scene import render

# {recipe: (options that leave few operators, what a step may then hold in GiB)}
TINY_LOSS = {
    "global": {
        "function": "affine_invariant_global_loss",
        "weight": 1,
        "params": {"align_resolution": 32},
    },
    "patch_64": {
        "function": "affine_invariant_local_loss",
        "weight": 1,
        "params": {
            "level": 64,
            "align_resolution": 4,
            "num_patches": 4096,
            "anchor_sampling": "uniform",
        },
    },
    "normal": {"function": "normal_loss", "weight": 1},
    "mask_l2": {"function": "mask_l2_loss", "weight": 1},
}
TINY = {
    "lbm": ("data.frames=2 model.num_layers=2", 1.7),
    "stereo": (
        "train_iters=1 ema=false model.vit_size=null model.cnn_depths=[1,1,1,1]"
        " model.n_gru_layers=2 checkpointing=false",
        20,
    ),
    "moge-v1": (
        "accumulation=1 model.encoder=dinov2_vits14 model.encoder_options.depth=1"
        " model.intermediate_layers=1 model.num_res_blocks=1 loss.synthetic="
        + json.dumps(TINY_LOSS, separators=(",", ":")),
        2.2,
    ),
    "pi3-highres": ("model.enc_depth=1 model.dec_depth=2 model.head_depth=1 parallel=fsdp", 11),
    "mvdiff-joint": (
        "batch_size=1 accumulation=1 model.layers_per_block=1 model.block_out_channels=[32,32]"
        " warmup_steps=null",
        2.0,
    ),
}

# The same of the recipes in small, and as published
SHORT = {
    "lbm": 1.8, "stereo": 10, "moge-v1": 3.1, "moge-v2": 5.7, "pi3-lowres": 9, "pi3-highres": 15,
    "pi3-conf": 8, "mvdiff-image": 15, "mvdiff-joint": 7.5,
}  # fmt: skip
FULL = {
    "lbm": 14.4, "stereo": 12, "moge-v1": 11, "moge-v2": 12, "pi3-lowres": 24, "pi3-highres": 36,
    "pi3-conf": 24, "mvdiff-image": 31, "mvdiff-joint": 26,
}  # fmt: skip

MOST = {"lbm": (29000, 0), "moge-v1": (7700, 16), "stereo": (24000, 0)}  # launches and waits

# {where and how the host may wait for the device in a training step: why}
WAITS = {
    "moge/nets/alignment.py candidates: nonzero": "only points with a weight can be anchors",
    "moge/nets/alignment.py survivors: nonzero": "few anchors are left to be solved exactly",
    "pi3/nets/geometry.py nearest_rotation: _linalg_svd": "PyTorch checks that it has converged",
}


@pytest.mark.expensive
def test_tiny_steps(tmp_path):
    """Each system as one of eight processes."""
    words = [word for recipe, (options, _) in TINY.items() for word in (recipe, *options.split())]
    rows = steps(tmp_path, *words, "--ranks", 8)
    assert [row["recipe"] for row in rows] == list(TINY)
    for row in rows:
        check(row, TINY[row["recipe"]][1])
        if row["recipe"] == "pi3-highres":
            assert row["wait_count"] == 1


@pytest.mark.slow
def test_short_steps(tmp_path):
    """Every recipe as one of eight processes."""
    words = [word for recipe in RECIPES for word in (recipe, *SMALL[recipe].split())]
    for row in steps(tmp_path, *words, "--ranks", 8):
        check(row, SHORT[row["recipe"]])


@pytest.mark.slow
@pytest.mark.parametrize("recipe", RECIPES)
def test_published_steps(recipe, tmp_path):
    for row in steps(tmp_path, recipe):
        check(row, FULL[recipe])
        launches, waits = MOST.get(recipe, (math.inf, 16))
        assert row["kernels"] <= launches and row["wait_count"] <= waits


def steps(folder, *words) -> list[dict]:
    """Figures of steps on an imagined GPU. An error of device, dtype or operator ends them."""
    words = [*words, "--out", folder / "figures.json"]
    output = run("bench/bench.py", *words, timeout=800)
    assert "simulated H100" in output
    return json.loads((folder / "figures.json").read_text())["rows"]


def check(row: dict, memory: float) -> None:
    """No wait for the device but those known, and no more memory than there was."""
    waits = {re.sub(r":\d+ ", " ", wait) for wait in row["waits"]}
    assert waits <= set(WAITS), row["waits"]
    assert memory / 2 < row["peak_gib"] < memory, row


@pytest.mark.slow
def test_the_shares_of_anchors_are_those_of_a_real_alignment(monkeypatch):
    """Fake tensors cannot tell how many anchors are left, so the planner is told."""
    rng = world.rng_of(3, 0, 30)
    path = world.random_path(rng)
    scene = world.make_scene(rng, path, moving=0, open_air=0)
    view = render(scene, world.make_camera((790, 790), math.radians(53), path.pose(0)))
    depth = torch.tensor(view["depth"]).float()[None]
    K = torch.tensor([[[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]]])
    torch.manual_seed(0)
    waves = lambda n: torch.nn.functional.interpolate(torch.randn(1, 1, n, n), 790, mode="bicubic")
    error = sum(waves(n)[0] * (4 / n) ** 0.7 for n in (4, 16, 64, 256))
    out = {"points": depth_to_points(depth * (0.05 * error).exp(), K)}
    shares, candidates = [], alignment.candidates

    def counted(points, target, weight, *options):
        fits, problem, anchor = candidates(points, target, weight, *options)
        usable = (weight > 0).sum().item()
        shares.append([usable / weight.numel(), len(problem) / usable])
        return fits, problem, anchor

    monkeypatch.setattr(alignment, "candidates", counted)
    monkeypatch.setattr(alignment, "ROUNDS", alignment.GPU_ROUNDS)
    terms = read_config("moge", []).loss.synthetic
    table = {"synthetic": {name: term for name, term in terms.items() if "params" in term}}
    total_loss(out, {"depth": depth, "intrinsics": K, "label_type": ["synthetic"]}, table)
    assert len(shares) == 4
    assert torch.tensor(shares).mean(0).tolist() == pytest.approx([*SHARES.values()], rel=0.3)
