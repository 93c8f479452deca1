"""Checks that tests/gpu runs inside a process with the pretended GPU.

python tests/pretended_gpu.py tests/support/gpu_programs.py FUNCTION ARGUMENTS
"""

import copy
import os
import sys
from functools import partial
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT))

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close

from common.images import read_image
from stereo.nets.shared_norm import share_batch_norms


def refuses_what_a_gpu_refuses() -> None:
    x = torch.ones(3, device="cuda")
    with pytest.raises(TypeError, match="can't convert cuda:0"):
        x.numpy()
    with pytest.raises(RuntimeError, match="same device"):
        x + torch.ones(3)
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(3)[x > 0]
    with pytest.raises(RuntimeError, match="same device"):
        torch.zeros(()).add_(x.sum())
    with pytest.raises(RuntimeError, match="'cuda' device type for generator"):
        torch.rand(3, device="cuda", generator=torch.Generator())
    with pytest.raises(RuntimeError, match="one dtype"):
        x[None].half() @ x[:, None]
    with pytest.raises(RuntimeError, match="CUDA error"):  # a kernel that is not replaced
        torch.cuda._sleep(1)
    assert (x + torch.tensor(1.0))[torch.tensor([0, 1])].tolist() == [2, 2]


def has_its_own_autocast_and_generator(has_bf16: str) -> None:
    assert str(torch.cuda.is_bf16_supported(including_emulation=False)) == has_bf16
    x = torch.ones(2, 2, device="cuda")
    with torch.autocast("cuda", torch.float16):
        assert (x @ x).dtype == torch.float16
        assert (x @ x).softmax(0).dtype == torch.float32  # on a CPU it stays in 16 bits
    on_cpu = torch.get_rng_state()
    on_gpu = torch.cuda.get_rng_state()
    first = torch.rand(4, device="cuda")
    assert not first.equal(torch.rand(4, device="cuda"))
    torch.cuda.set_rng_state(on_gpu)
    assert first.equal(torch.rand(4, device="cuda")) and on_cpu.equal(torch.get_rng_state())


def shares_batch_norms() -> None:
    """Needs two ranks, which get batches of two sizes."""
    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    x = torch.randn(5, 3, 2, 4)
    factors = torch.randn(5, 3, 2, 4)
    whole = nn.Sequential(nn.BatchNorm2d(3), nn.RMSNorm(4, eps=1e-3))
    for parameter in whole.parameters():
        nn.init.normal_(parameter)
    shared = share_batch_norms(copy.deepcopy(whole).cuda())
    mine = slice(torch.distributed.get_rank(), None, 2)
    part = x[mine].cuda().requires_grad_()
    expected = whole(x.requires_grad_())
    found = shared(part)
    (expected * factors).sum().backward()
    (found * factors[mine].cuda()).sum().backward()
    same = partial(assert_close, check_device=False, rtol=1e-4, atol=1e-4)
    same(found, expected[mine])
    same(part.grad, x.grad[mine])
    same(shared.state_dict(), whole.state_dict())
    for ours, theirs in zip(shared.parameters(), whole.parameters(), strict=True):
        torch.distributed.all_reduce(ours.grad)
        same(ours.grad, theirs.grad)
    same(shared.eval()(part), whole.eval()(x)[mine])
    torch.distributed.destroy_process_group()


def sets_the_backend() -> None:
    """Prints the log's line for `allow_tf32` at its default, off and on."""
    from common import dist
    from pi3.train import parse

    os.environ.pop("CUBLAS_WORKSPACE_CONFIG", None)
    torch.backends.cudnn.allow_tf32 = True  # PyTorch's default
    device = dist.start()
    assert not torch.backends.cuda.matmul.allow_tf32 and not torch.backends.cudnn.allow_tf32
    for words in ([], ["allow_tf32=false"], ["allow_tf32=true"]):
        print(dist.set_backend(parse(words), device))
    assert "CUBLAS_WORKSPACE_CONFIG" not in os.environ
    dist.set_backend(parse(["amp=off", "deterministic=true"]), device)
    assert not torch.backends.cuda.matmul.allow_tf32 and not torch.backends.cudnn.allow_tf32
    assert os.environ["CUBLAS_WORKSPACE_CONFIG"] == ":4096:8"


def small_image(name: str) -> np.ndarray:
    return read_image(ROOT / "demo" / name)[::4, ::4].copy()


def infer(system: str, model, **precision) -> np.ndarray:
    """The main result of a network's `infer` on images of the demo. precision: {} or a `dtype`."""
    dtype = precision.get("dtype")
    if system == "stereo":
        return model.infer(small_image("left.jpg"), small_image("right.jpg"), iters=2, **precision)
    if system == "moge":
        options = {"num_tokens": 50, "apply_mask": False, "use_fp16": not precision}
        return model.infer(small_image("cup.jpg"), **options, **precision)["depth"]
    if system == "mvdiff":
        return model.infer(ROOT / "demo" / "object.png", steps=1, guidance=1, **precision)["normal"]
    with torch.autocast("cuda", dtype, enabled=dtype is not None):
        if system == "pi3":
            return model.infer([small_image(f"shelf/color/0{i}.jpg") for i in (0, 1)])["points"]
        frames = sorted((ROOT / "demo" / "clip").iterdir())[:3]
        return model.infer(map(read_image, frames), 3)["tracks"]


def infers_as_on_a_cpu(system: str) -> None:
    """First in inference mode, as what is set up then must also work outside of it."""
    load_model = import_module(f"{system}.weights").load_model
    torch.backends.cudnn.deterministic = True  # or two calls of stereo differ by rounding
    model = load_model("small", "cuda")
    for network in model if system == "mvdiff" else [model]:
        assert all(parameter.is_cuda for parameter in network.parameters())
    with torch.inference_mode():
        found = infer(system, model)
    np.testing.assert_array_equal(infer(system, model), found)
    assert_near(found, infer(system, load_model("small")))


def assert_near(found: np.ndarray, expected: np.ndarray) -> None:
    """As far as 16 bits allow, and but for the few values that hang on a threshold."""
    assert found.shape == expected.shape and found.dtype == expected.dtype
    known = np.isfinite(expected)
    both = known & np.isfinite(found)
    assert both.sum() >= 0.9 * known.sum()
    error = np.abs(found[both].astype(float) - expected[both])
    assert np.median(error) <= 0.05 * np.abs(expected[both]).mean()


def lbm_trains_in_any_loop(kernel: str) -> None:
    """The network alone, whose first pass selects the kernel: its gradients are the CPU's."""
    from lbm.model import LBM
    from lbm.nets.deform_attn import best_kernel

    torch.manual_seed(0)
    sizes = {"embed_dim": 16, "num_layers": 2, "num_heads": 1, "top_k_regions": 1}
    model = LBM(input_size=(32, 32), num_neighbors=2, memory_size=2, **sizes).eval()
    video = 255 * torch.rand(1, 2, 3, 32, 32)
    tracks = 32 * torch.rand(1, 2, 1, 2)
    queries = F.pad(tracks[:, 0], (1, 0))

    def gradient(device: str) -> torch.Tensor:
        network = copy.deepcopy(model).to(device)
        out = network(video.to(device), queries.to(device), tracks.to(device))
        out["log_prob"].sum().backward()
        gradients = [it.grad.flatten() for it in network.parameters() if it.grad is not None]
        return torch.cat(gradients).cpu()

    found = gradient("cuda")
    assert best_kernel(torch.device("cuda", 0)) == kernel
    expected = gradient("cpu")
    assert (found - expected).norm() < 0.01 * expected.norm()


def lbm_refuses_graphs_that_cannot_work() -> None:
    from lbm.model import LBM
    from lbm.speed import capture_step

    for device, options, message in (
        ("cpu", {}, "needs a GPU"),
        ("cuda", {"checkpointing": True}, "are mutually exclusive"),
    ):
        model = LBM(input_size=(32, 32), embed_dim=16, **options).to(device)
        with pytest.raises(ValueError, match=message):
            capture_step(model, 1, 2, 1, None)


def times_a_step_with_graphs() -> None:
    """As bench/bench.py does."""
    from bench.bench import measure, read_config

    words = ["--config", "lbm/configs/tiny.yaml", "compile=off", "cuda_graphs=true"]
    words += ["batch_size=1", "data.frames=2", "model.num_layers=2"]
    assert measure("lbm", read_config("lbm", words))["step_s"] > 0


if __name__ == "__main__":
    torch.backends.cudnn.allow_tf32 = False  # on a real card, float32 would have three digits
    globals()[sys.argv[1]](*sys.argv[2:])
