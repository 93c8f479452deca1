"""What a run keeps on the GPU beside a step. One process counts it all, on the imagined GPU."""

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from run_phases import GB, ROOT, stored_weights, validation_of
from torch import nn
from torch.distributed.fsdp import fully_shard

from bench.bench import _probe_step
from bench.imagined_gpu import Probe, imagined, imagined_ranks, runtime_environment, to_gpu
from common.optim import make_ema
from mvdiff.nets.vae import AutoencoderKL

pytestmark = pytest.mark.expensive
LAYERS = 8


def network() -> nn.Module:
    """1 GB of weights."""
    return to_gpu(nn.Sequential(*(nn.Linear(4096, 8192, bias=False) for _ in range(LAYERS))))


def count_step(beside: str) -> float:
    """GB of a step with 2 GB of activations, beside a network that it does not run."""
    with imagined():
        model = network()
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        state = SimpleNamespace(model=model, optimizer=optimizer, ema=None, teacher=None)
        if beside in ("ema", "teacher"):
            setattr(state, beside, make_ema(model))
        frozen = network() if beside == "frozen" else None
        step = lambda frozen: torch.empty(2 * GB, dtype=torch.uint8, device="cuda")
        return _probe_step(partial(step, frozen=frozen), state, Probe()).peak / GB


def count_scoring(ranks: int) -> dict[str, float]:
    """GB that a rank needs beside its weights."""
    with imagined_ranks(ranks), imagined():
        model = network()
        if ranks > 1:
            fully_shard(model)
        validation = validation_of(model)
        probe = Probe()
        probe.hold(model.parameters())
        before = probe.now
        found = {}
        validation.run_blend = lambda share: found.update(blend=probe.now)
        with stored_weights(model), probe:
            with validation._evaluating(Path("best.pt")):
                found["file"] = probe.now
            validation.blend(1)
    return {name: (size - before) / GB for name, size in found.items()}


def count_decoding() -> float:
    """GB for the views of a validation batch: 4 objects, 2 domains, 6 views of 256x256."""
    with imagined(), torch.no_grad():
        vae = to_gpu(AutoencoderKL())
        with Probe() as probe:
            vae.decode(torch.zeros(48, 4, 32, 32, device="cuda"))
    return probe.peak / GB


@pytest.fixture(scope="module")
def counted() -> dict:
    env = os.environ | runtime_environment() | {"PYTHONPATH": str(ROOT)}
    output = subprocess.check_output([sys.executable, __file__], cwd=ROOT, env=env)
    return json.loads(output.splitlines()[-1])


@pytest.mark.parametrize("beside", ["ema", "teacher", "frozen"])
def test_the_planner_counts_the_networks_beside_the_trained_one(beside, counted):
    assert counted["step"][beside] - counted["step"]["nothing"] == pytest.approx(1)


@pytest.mark.parametrize("scored", ["file", "blend"])
@pytest.mark.parametrize("parallel", ["alone", "fsdp"])
def test_scoring_other_weights_keeps_no_copy_on_the_gpu(parallel, scored, counted):
    assert counted[parallel][scored] == 0


def test_mvdiff_decodes_a_validation_batch_in_little_memory(counted):
    assert 1 < counted["decoding"] < 2


if __name__ == "__main__":
    steps = {beside: count_step(beside) for beside in ("nothing", "ema", "teacher", "frozen")}
    scoring = {"alone": count_scoring(1), "fsdp": count_scoring(2)}
    print(json.dumps({"step": steps, "decoding": count_decoding()} | scoring))
