"""Programs for the imagined GPU, which print JSON. imagined_runs.py starts them."""

import json
import math
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch
from run_phases import GB, stored_weights, validation_of
from torch import nn
from torch._prims_common import suggest_memory_format
from torch.distributed.fsdp import fully_shard

from bench.bench import _probe_step
from bench.imagined_gpu import Probe, imagined, imagined_ranks, to_gpu
from common.optim import make_ema
from mvdiff.nets.vae import AutoencoderKL
from stereo.inference.network import memory_of
from stereo.model import FoundationStereo, match
from stereo.weights import round_weights

empty = partial(torch.empty, device="cuda", dtype=torch.bfloat16)


# ------------------------------------------------------------------------------ beside a step


def network() -> nn.Module:
    """1 GB of weights."""
    return to_gpu(nn.Sequential(*(nn.Linear(4096, 8192, bias=False) for _ in range(8))))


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
        validation.run = lambda share: found.update(blend=probe.now)
        with stored_weights(model), probe:
            with validation._evaluating(Path("best.pt")):
                found["file"] = probe.now
            validation._blend()
    return {name: (size - before) / GB for name, size in found.items()}


def count_decoding() -> float:
    """GB for the views of a validation batch: 4 objects, 2 domains, 6 views of 256x256."""
    with imagined(), torch.no_grad():
        vae = to_gpu(AutoencoderKL())
        with Probe() as probe:
            vae.decode(torch.zeros(48, 4, 32, 32, device="cuda"))
    return probe.peak / GB


def memory() -> dict:
    steps = {beside: count_step(beside) for beside in ("nothing", "ema", "teacher", "frozen")}
    scoring = {"alone": count_scoring(1), "fsdp": count_scoring(2)}
    return {"step": steps, "decoding": count_decoding()} | scoring


class VolumeProbe(Probe):
    """Also sums the products of ungrouped 3-D convolutions: all, and those with channels last."""

    products = 0
    channels_last = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        out = super().__torch_dispatch__(function, types, args, kwargs)
        if function is torch.ops.aten.convolution.default:
            volume, weight, *_, is_transposed, _, groups = args
            if volume.dim() == 5 and groups == 1:
                products = (volume if is_transposed else out).numel() * math.prod(weight.shape[1:])
                self.products += products
                if torch.channels_last_3d in map(suggest_memory_format, (volume, weight)):
                    self.channels_last += products
        return out


def count_pair(size: tuple[int, int], dtype: torch.dtype, **options) -> dict:
    """Bytes beside the weights, and the share of 3-D convolution work that is channels-last."""
    model = to_gpu(round_weights(FoundationStereo(**options), dtype)).eval()
    with VolumeProbe() as probe:
        probe.hold([*model.parameters(), *model.buffers()])
        weights = probe.now
        image = empty(3, *size, dtype=torch.uint8)
        match(model, image, image, iters=1, dtype=None if dtype == torch.float32 else dtype)
    share = probe.channels_last / probe.products
    return {"bytes": probe.peak - weights, "estimate": memory_of(model, size), "share": share}


def stereo_inference() -> list[dict]:
    with imagined():
        large = count_pair((1536, 2048), torch.bfloat16, vit_size="vits", max_disp=416)
        options = {"vit_size": None, "max_disp": 32, "cnn_depths": (1, 1, 1, 1)}
        return [large, count_pair((480, 640), torch.float32, **options)]


def stereo_step() -> float:
    with imagined():
        model = to_gpu(FoundationStereo(vit_size="vits", checkpointing=True)).train()
        with Probe() as probe:
            probe.hold([*model.parameters(), *model.buffers()])
            weights = probe.now
            with torch.autocast("cuda", torch.bfloat16):
                out = model(*empty(2, 4, 3, 320, 736, dtype=torch.float32), iters=2)
            sum(x.abs().mean() for x in (out["init"], *out["preds"])).backward()
    return (probe.peak - weights) / 2**30


if __name__ == "__main__":
    torch.backends.cuda.enable_cudnn_sdp(False)  # as in all scripts
    print(json.dumps({name: globals()[name]() for name in sys.argv[1:]}))
