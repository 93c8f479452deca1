"""Faults that only a real card showed. test_pretended_gpu.py runs these tests on the pretended one,
which imitates what it can of them.
"""

import gc
from importlib import import_module
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from gpu_programs import infer
from tiny_lbm import clip, small
from torch import nn
from torch.testing import assert_close

from common import data, dist, optim, scope
from common.compiling import can_compile
from common.errors import message_for
from common.gpu import keeping_switches
from common.memory import free_memory
from lbm.speed import capture_step
from moge.nets.dinov2 import DINOv2

pytestmark = pytest.mark.gpu
CUDA = torch.device("cuda")


@pytest.fixture(autouse=True)
def as_in_a_command():
    with keeping_switches(), scope.running(scope.Command(as_in_a_command)):
        dist.local_device()
        yield


# ------------------------------------------------------------------------------ backward passes


def test_graphs_keep_the_float32_parts_of_the_backward_pass():
    """The gradient of the correlation is float32, and with this loss scale beyond fp16's range."""
    batch = {name: value.cuda() for name, value in clip(b=1, t=2).items()}
    gradients = []
    for graphs in (False, True):
        torch.manual_seed(0)
        model = small(num_layers=2, dropout=0.0, random_memory_mask_drop=0.0, msda="torch")
        model.cuda().train()
        if graphs:
            capture_step(model, 1, 2, batch["queries"].shape[1], torch.float16)
        with torch.autocast("cuda", torch.float16):
            out = model(batch["video"], batch["queries"], batch["tracks"])
        (2**14 * out["log_prob"].sum()).backward()
        gradients.append(model.transformer.layers[-1].corr_conv.weight.grad)
    assert gradients[0].isfinite().all()
    assert_close(gradients[1], gradients[0], rtol=1e-3, atol=0)


def test_compiled_backward_passes_keep_their_float32_parts():
    def region(x, weight):
        with torch.autocast("cuda", enabled=False):
            return x @ weight

    assert can_compile(print)
    x = torch.full((4, 4), 300.0, device=CUDA)
    weight = torch.ones(4, 4, device=CUDA, requires_grad=True)
    with torch.autocast("cuda", torch.float16):
        out = torch.compile(region)(x, weight)
    (300 * out).sum().backward()
    assert weight.grad.eq(4 * 300 * 300).all()  # fp16 ends at 65,504


# ------------------------------------------------------------------------------ inference


@pytest.mark.parametrize("system", ["lbm", "stereo", "moge", "pi3", "mvdiff"])
def test_the_default_precision_is_close_to_float32(system):
    """Of the included small model, on the demo's photographs."""
    model = import_module(f"{system}.weights").load_model("small", device="cuda")
    exact = infer(system, model, dtype=None).astype(float)
    errors = {}
    for dtype in (torch.float16, torch.bfloat16):
        errors[dtype] = np.abs(infer(system, model, dtype=dtype) - exact).mean()
    print(system, {dtype: f"{it / np.abs(exact).mean():.1e}" for dtype, it in errors.items()})
    assert dist.inference_dtype("on", CUDA) == torch.float16
    if system == "moge":  # under bf16 its decoder runs in float32, so the two are about as close
        assert errors[torch.float16] < 1e-3 * np.abs(exact).mean()
    else:
        assert errors[torch.float16] < errors[torch.bfloat16]


def test_moges_infer_refuses_an_overflow():
    model = import_module("moge.weights").load_model("small", "cuda")
    model.backbone.patch_embed.proj.weight.data *= 1e7  # the next norm undoes it
    image = np.random.default_rng(0).integers(0, 256, (42, 56, 3), np.uint8)
    with pytest.raises(ValueError, match="use_fp16=False"):
        model.infer(image, num_tokens=12)
    assert np.isfinite(model.infer(image, num_tokens=12, use_fp16=False)["intrinsics"]).all()


# ------------------------------------------------------------------------------ data workers


def load(read) -> list[dict]:
    return list(data.loader(data.Guarded(read), [[0, 1], [2, 3]], workers=1))


def test_a_worker_leaves_inherited_garbage_alone():
    def read(key, attempt=0):
        gc.collect()  # as happens by itself in a worker that runs for long
        return {"x": np.float32(key), "collected": np.int64(len(collected))}

    class Garbage:
        def __del__(self):
            collected.append(True)

    collected = []
    garbage = Garbage()
    garbage.parts = garbage, torch.ones(4).pin_memory().to(CUDA, non_blocking=True)
    garbage.event = torch.cuda.Event()
    garbage.event.record()
    gc.collect()  # moves it to the oldest generation, which the parent seldom collects
    del garbage
    batches = load(read)
    assert [it["x"].tolist() for it in batches] == [[0, 1], [2, 3]]
    assert not any(it["collected"].any() for it in batches)


def test_expanded_tensors_pass_the_thread_that_pins_memory():
    wide = torch.ones(1).expand(8)
    batch, _ = load(lambda key, attempt=0: {"x": wide, "nested": {"y": [wide]}})
    for tensor in (batch["x"][0], batch["nested"][1]["y"][0]):
        assert tensor.is_contiguous() and tensor.tolist() == [1] * 8


# ------------------------------------------------------------------------------ deterministic


def be_deterministic() -> None:
    dist.set_backend(SimpleNamespace(amp="bf16", allow_tf32=None, deterministic=True), CUDA)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32], ids=str)
def test_deterministic_repeats_the_gradient_of_attention(dtype):
    be_deterministic()
    q, k, v, grad = torch.randn(4, 1, 4, 2048, 64, device=CUDA, dtype=dtype)
    q = q.clone().requires_grad_()
    gradient = lambda: torch.autograd.grad(F.scaled_dot_product_attention(q, k, v), q, grad)[0]
    first = gradient()
    assert all(first.equal(gradient()) for _ in range(3))


def test_deterministic_names_an_operation_that_cannot_be():
    be_deterministic()
    maps = torch.rand(1, 1, 4, 4, device=CUDA, requires_grad=True)
    out = F.grid_sample(maps, torch.zeros(1, 2, 2, 2, device=CUDA), align_corners=False)
    with pytest.raises(RuntimeError) as raised:
        out.sum().backward()
    line = message_for(raised.value)
    assert "grid_sampler_2d_backward" in line and "--deterministic false" in line


@pytest.mark.parametrize("offset, antialias", [(0.1, False), (0.0, True)])
@pytest.mark.parametrize("size", [(9, 12), (2, 3), (1, 5)], ids=str)
def test_the_position_embedding_is_the_cpus_and_deterministic(offset, antialias, size):
    be_deterministic()
    options = {"interpolate_offset": offset, "interpolate_antialias": antialias}
    encoder = DINOv2(70, embed_dim=8, depth=1, num_heads=1, **options)
    results = []
    for device in ("cpu", "cuda"):
        with torch.autocast("cuda", torch.bfloat16):
            out = encoder.to(device).interpolate_pos_embed(*size)
        results.append([out, *torch.autograd.grad(out.square().sum(), encoder.pos_embed)])
    assert_close(results[1], results[0], check_device=False)


# ------------------------------------------------------------------------------ optimizers

TYPES = "Adadelta Adafactor Adagrad Adam Adamax AdamW ASGD NAdam RAdam RMSprop Rprop SGD".split()


@pytest.mark.parametrize("name", TYPES)
def test_every_optimizer_steps_and_skips_as_in_train_py(name):
    layer = nn.Conv2d(4, 4, 1).cuda()
    optimizer = optim.build_optimizer(layer, {"type": name, "params": [{"lr": 0.1}]})
    for is_bad in (True, False, True, False):
        before = layer.weight.detach().clone()
        optimizer.zero_grad()
        loss = layer(torch.randn(2, 4, 3, 3, device=CUDA)).square().sum()
        (loss * (torch.nan if is_bad else 1)).backward()
        if optimizer.defaults.get("fused"):
            optimizer.found_inf = torch.tensor(float(is_bad), device=CUDA)
            optimizer.step()
        elif not is_bad:
            optimizer.step()
        assert layer.weight.isfinite().all() and before.equal(layer.weight) == is_bad


# ------------------------------------------------------------------------------ memory


def test_free_memory_respects_a_memory_fraction():
    total = torch.cuda.mem_get_info()[1]
    torch.cuda.set_per_process_memory_fraction(0.01)
    try:
        assert free_memory("cuda") == pytest.approx(0.01 * total - torch.cuda.memory_allocated())
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
