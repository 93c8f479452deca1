"""Programs for the imagined GPU, which print JSON. imagined_runs.py starts them."""

import json
import sys
import traceback
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
import torch.nn.functional as F
from run_phases import GB, stored_weights, validation_of
from torch import nn
from torch.distributed.fsdp import fully_shard

from bench.bench import _probe_step
from bench.estimate import narrow_kernels, seconds_by_line
from bench.imagined_gpu import GPUS, Probe, imagined, imagined_ranks, to_gpu
from common.optim import make_ema
from mvdiff.nets.vae import AutoencoderKL
from stereo.inference.network import memory_of
from stereo.model import FoundationStereo, match
from stereo.weights import load_model, round_weights

PHOTO = (4000, 6000)
empty = partial(torch.empty, device="cuda", dtype=torch.bfloat16)


def observed(function, *args, **options) -> dict:
    """What a function launches, or the error that it ends with."""
    with Probe(launches=True) as probe:
        try:
            function(*args, **options)
        except RuntimeError:
            return {"error": traceback.format_exc()}
    return {
        "calls": [call.name for call, _ in probe.calls],
        "blocks": [launch.blocks for call, _ in probe.calls for launch in call.launches],
        "narrow": list(narrow_kernels(probe)),
        "seconds": sum(seconds_by_line(probe).values()),
        "flops": sum(flops for _, flops, _ in probe.work),
    }


def operators() -> dict:
    found = {}
    with imagined():
        large = empty(4, 64, 512, 512)
        last = empty(4, 64, 512, 512, memory_format=torch.channels_last)
        found["addition"] = observed(torch.add, large, 1)
        found["group norm"] = observed(F.group_norm, large, 1)
        found["small group norm"] = observed(F.group_norm, empty(4, 64, 64, 64), 1)
        found["moments"] = observed(torch.var_mean, large, (1, 2, 3))
        weight = empty(64, 64, 1, 1)
        found["channels first"] = observed(F.conv2d, large, weight)
        found["channels last"] = observed(F.conv2d, last, weight)
        found["bias"] = observed(F.conv2d, last, weight, empty(64))
        maps = empty(2, 8, 16, 16, requires_grad=True)
        filters = empty(8, 1, 3, 3, requires_grad=True)
        out = F.conv2d(maps, filters, padding=1, groups=8)
        found["depthwise"] = observed(torch.autograd.grad, out, (maps, filters), out.detach())
        for count in (65535, 65536):
            tokens = empty(count, 4, 8, 8)
            found[f"attention {count}"] = observed(F.scaled_dot_product_attention, *[tokens] * 3)
        scores, labels = empty(1024, 12288), empty(1024, dtype=torch.int64)
        found["lookup"] = observed(F.nll_loss, scores, labels, reduction="none")
        photo = empty(1, 3, *PHOTO, dtype=torch.float32)
        found["resize"] = observed(F.interpolate, photo, (40, 60), mode="bicubic", antialias=True)
    return found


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


def count_pair(size: tuple[int, int], dtype: torch.dtype, **options) -> dict:
    """Bytes beside the weights, and the share of 3-D convolution work that is channels-last."""
    model = to_gpu(round_weights(FoundationStereo(**options), dtype)).eval()
    with Probe(launches=True) as probe:
        probe.hold([*model.parameters(), *model.buffers()])
        weights = probe.now
        image = empty(3, *size, dtype=torch.uint8)
        match(model, image, image, iters=1, dtype=None if dtype == torch.float32 else dtype)
    calls = [call for call, _ in probe.calls if call.cudnn and len(call.inputs[0].shape) == 5]
    last = [call for call in calls if call.cudnn != torch.contiguous_format]
    share = sum(call.flops for call in last) / sum(call.flops for call in calls)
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


# ------------------------------------------------------------------------------ 24 megapixels


def lbm() -> dict:
    from lbm.model import LBM

    with imagined(), torch.autocast("cuda", torch.bfloat16):
        video = empty(1, 2, 3, *PHOTO, dtype=torch.uint8)
        queries = torch.zeros(1, 256, 3, device="cuda")
        return {"published": observed(to_gpu(LBM()).eval().inference, video, queries)}


def stereo() -> dict:
    """At the largest scale that the largest card allows."""
    from stereo.inference.network import fitting_scale

    found = {}
    base = load_model("base")
    free = GPUS["h200"].memory * 2**30
    with imagined(), mock.patch("stereo.inference.network.free_memory", lambda _: free):
        image = empty(3, *PHOTO, dtype=torch.uint8)
        for name, model in {"base": base, "published": FoundationStereo()}.items():
            options = {"iters": 1, "scale": fitting_scale(model, PHOTO), "dtype": torch.bfloat16}
            found[name] = observed(to_gpu(model).infer, image, image, **options)
    return found


def moge() -> dict:
    from common import config
    from moge.weights import build, load_model

    models = {"small": load_model("small")}
    with imagined():
        for name in ("v1", "v2"):
            models[name] = build(config.read(f"moge/configs/{name}.json")["model"])
        image = empty(3, *PHOTO, dtype=torch.uint8)
        one = torch.ones(1, device="cuda")  # the search for the focal length would need values
        with mock.patch("moge.model.recover_focal_shift", return_value=(one, one)):
            return {name: observed(to_gpu(model).infer, image) for name, model in models.items()}


def pi3() -> dict:
    from pi3.model import Pi3

    with imagined(), torch.no_grad(), torch.autocast("cuda", torch.bfloat16):
        model = to_gpu(Pi3(enc_depth=1, dec_depth=2, head_depth=1)).eval()
        _, batch = model.views_of([np.zeros((*PHOTO, 3), np.uint8)] * 2)
        return {"published": observed(model, batch)}


if __name__ == "__main__":
    torch.backends.cuda.enable_cudnn_sdp(False)  # as in all scripts
    print(json.dumps({name: globals()[name]() for name in sys.argv[1:]}))
