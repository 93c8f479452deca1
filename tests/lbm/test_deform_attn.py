"""lbm/nets/deform_attn.py and its kernels: PyTorch's, Triton's and mmcv's sample alike."""

import sys
import types
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import runs
import torch
import torch.nn.functional as F
from tiny_lbm import assert_same, check_infinite_places, reading, values_and_gradients
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils.checkpoint import checkpoint

from lbm.nets import deform_attn
from lbm.nets.deform_attn import best_kernel, describe_kernel, sample, why_not


def by_grid_sample(value, places, weights, shapes):
    """The textbook form: grid_sample for each level, all samples at once."""
    b, _, heads, d = value.shape
    queries = places.shape[1]
    out = 0
    for i, level in enumerate(value.split([h * w for h, w in shapes], 1)):
        maps = level.permute(0, 2, 3, 1).reshape(b * heads, d, *shapes[i])
        grid = (2 * places[:, :, :, i] - 1).transpose(1, 2).flatten(0, 1)  # (B * heads, Q, K, 2)
        samples = F.grid_sample(maps, grid, align_corners=False).view(b, heads, d, queries, -1)
        out = out + torch.einsum("bhdqk,bqhk->bqhd", samples, weights[:, :, :, i])
    return out


def assert_like_grid_sample(*given):
    ours, textbook = (values_and_gradients(f, *given) for f in (sample, by_grid_sample))
    assert_same(ours, textbook, 1e-5)


def test_sampling_equals_grid_sample():
    assert_like_grid_sample(*reading())


def test_gradient_at_the_centres_of_cells():
    """Where a new layer reads: there the slope of a share is that of the cells to the right."""
    value, places, weights, shapes = reading()
    sizes = torch.tensor(shapes).flip(-1)[:, None]  # (levels, 1, 2)
    places = ((places * sizes).floor() + 0.5) / sizes
    places[..., 0, :, :] = 0.25 + 0.5 * torch.randint(0, 2, places[..., 0, :, :].shape)  # exact
    shapes = ((4, 2), (2, 2))
    value = value[:, : sum(h * w for h, w in shapes)]
    assert_like_grid_sample(value, places, weights, shapes)


def test_places_that_are_not_finite_read_nothing():
    check_infinite_places("torch")


TRITON = """
import os, sys, torch
os.environ["TRITON_INTERPRET"] = "1"  # triton reads it when it is imported, which it may be already
for name in list(sys.modules):
    if name.startswith("triton") and not name.startswith("triton._C"):
        del sys.modules[name]
from functools import partial
from tiny_lbm import assert_same, check_infinite_places, reading, sample, values_and_gradients
for dtype, tol, size in ((torch.float32, 1e-5, 2), (torch.float16, 2e-3, 1)):
    value, places, weights, shapes = reading(dtype=dtype, queries=size, heads=size)
    both = [partial(sample, kernel=kernel) for kernel in ("torch", "triton")]
    plain, ours = (values_and_gradients(f, value, places, weights, shapes) for f in both)
    assert_same(ours, plain, tol)
check_infinite_places("triton", queries=4, heads=1)
print("same")
"""


@pytest.mark.expensive
def test_triton_kernels_in_the_interpreter(root):
    output = runs.run("-c", TRITON, PYTHONPATH=f"{root}:{root}/tests/support")
    assert output.splitlines()[-1] == "same", output


FOUR = [(kernel, capability, 4) for kernel in ("_forward", "_backward") for capability in (80, 90)]
FOUR = [pytest.param(*values, marks=pytest.mark.slow) for values in FOUR]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "kernel, capability, levels", [("_forward", 80, 1), ("_backward", 90, 1), *FOUR]
)
def test_triton_kernels_compile_for_gpus(kernel, capability, levels):
    """Ahead of time, for an A100 and an H100, at the published sizes, whose four levels are written
    out one after the other; no GPU is needed.
    """
    import triton
    from triton.backends.compiler import GPUTarget
    from triton.compiler import ASTSource

    from lbm.nets import msda_triton

    function = getattr(msda_triton, kernel)
    sizes = {"H": 4, "L": levels, "K": 9, "D": 64, "KP": 16, "DP": 64}
    types = dict.fromkeys(sizes, "constexpr") | {"Q": "i32", "S": "i32", "levels": "*i32"}
    types |= dict.fromkeys(("value", "out", "grad"), "*bf16")
    signature = {name: types.get(name, "*fp32") for name in function.arg_names}
    source = ASTSource(function, signature, sizes)
    target = GPUTarget("cuda", capability, 32)
    compiled = triton.compile(source, target=target, options={"num_warps": 2})
    assert len(compiled.asm["cubin"]) > 1000


@pytest.mark.gpu
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_kernels_on_the_gpu(dtype):
    """Every kernel that works here, at the published size, against plain PyTorch."""
    shapes = ((96, 128), (48, 64), (24, 32), (12, 16))
    given = reading("cuda", dtype, queries=288, heads=4, channels=64, shapes=shapes)
    want = values_and_gradients(partial(sample, kernel="torch"), *given)
    assert not why_not("triton", torch.device("cuda"))
    for kernel in ("triton", "mmcv"):
        if not why_not(kernel, torch.device("cuda")):
            got = values_and_gradients(partial(sample, kernel=kernel), *given)
            assert_same(got, want, 1e-4 if dtype == torch.float32 else 1e-2)


def test_kernel_of_a_cpu():
    cpu = torch.device("cpu")
    assert best_kernel(cpu) == "torch"
    assert "mmcv" in why_not("mmcv", cpu) and not why_not("torch", cpu)


@pytest.mark.parametrize(
    "broken, kernel, line",
    [
        ((), "mmcv", "mmcv"),
        (("mmcv",), "triton", "triton; not mmcv (no)"),
        (("mmcv", "triton"), "torch", "torch, the slowest; not mmcv (no); not triton (no)"),
    ],
)
def test_mmcv_comes_first_then_triton(broken, kernel, line, monkeypatch, recwarn):
    gpu = torch.device("cuda")
    monkeypatch.setattr(deform_attn, "why_not", lambda name, _: "no" if name in broken else "")
    assert deform_attn._best_kernel.__wrapped__(gpu) == kernel
    assert describe_kernel("auto", gpu) == f"attention kernel: {line}"
    warned = [str(warning.message) for warning in recwarn]
    assert warned == ([f"attention kernel: {line}"] if kernel == "torch" else [])


def test_a_kernel_can_be_tried_in_any_mode_of_autograd():
    """The first forward pass does it, wherever that runs."""
    trial = partial(why_not.__wrapped__, "torch", torch.device("cpu"))
    for mode in (torch.no_grad, torch.inference_mode):
        with mode():
            assert trial() == ""
    reasons = []

    def layer(x):
        reasons.append(trial())
        return x.square()

    x = torch.tensor(3.0, requires_grad=True)
    checkpoint(layer, x, use_reentrant=False).backward()
    assert reasons == ["", ""] and x.grad == 6


def test_without_mmcv_one_line_says_what_to_do(monkeypatch):
    monkeypatch.setitem(sys.modules, "mmcv", None)
    monkeypatch.delitem(sys.modules, "lbm.nets.msda_mmcv", raising=False)
    with pytest.raises(ValueError, match=r"mmcv .* msda: auto"):
        sample(*reading(), kernel="mmcv")


def test_mmcv_is_called_as_it_wants_to_be(monkeypatch, request):
    """By a stand-in for its CUDA functions; and with shapes alone, as torch.compile calls it."""

    def places_first(value, shapes, starts, places, weights):
        assert all(x.is_contiguous() and x.dtype == torch.float32 for x in (value, places, weights))
        assert torch.equal(starts, torch.tensor([0, 30])) and shapes.tolist() == [[5, 6], [2, 3]]
        return value, places, weights, tuple(map(tuple, shapes.tolist()))

    def forward(*given, im2col_step):
        assert len(given[0]) % im2col_step == 0
        return sample(*places_first(*given), "torch").flatten(2)

    def backward(*given, im2col_step):
        *given, grad, to_value, to_places, to_weights = given
        assert grad.shape == (2, 5, 12)
        *inputs, shapes = places_first(*given)

        def differentiate():
            leaves = [value.clone().requires_grad_() for value in inputs]
            out = sample(*leaves, shapes, "torch").flatten(2)
            return torch.autograd.grad((out * grad).sum(), leaves)

        with ThreadPoolExecutor(1) as other:  # in this one there is no autograd within an operator
            found = other.submit(differentiate).result()
        for into, value in zip((to_value, to_places, to_weights), found, strict=True):
            into += value

    mmcv = types.ModuleType("mmcv")
    functions = {"ms_deform_attn_forward": forward, "ms_deform_attn_backward": backward}
    mmcv._ext = types.SimpleNamespace(**functions)
    monkeypatch.setitem(sys.modules, "mmcv", mmcv)
    request.addfinalizer(partial(sys.modules.pop, "lbm.nets.msda_mmcv"))  # it holds the stand-in
    read = partial(sample, kernel="mmcv")
    given = reading()
    want = values_and_gradients(sample, *given)
    assert_same(values_and_gradients(read, *given), want, 1e-6)
    with FakeTensorMode(allow_non_fake_inputs=True):
        shapes = [x.shape for x in values_and_gradients(read, *given)]
    assert shapes == [x.shape for x in want]


@pytest.mark.parametrize("fault", ["zeros", "error"])
def test_a_named_kernel_that_does_not_work_is_refused(fault, monkeypatch):
    def broken(value, places, weights, shapes):
        if fault == "error":
            raise RuntimeError("implementation for device not found")
        return 0 * deform_attn.sample_torch(value, places, weights, shapes)

    monkeypatch.setitem(
        sys.modules, "lbm.nets.msda_mmcv", types.SimpleNamespace(sample_mmcv=broken)
    )
    monkeypatch.setattr(deform_attn, "why_not", why_not.__wrapped__)
    layer = deform_attn.DeformableAttention(16, 2, 2, ((2, 2),), 0.0, "mmcv")
    with pytest.raises(ValueError, match=r"msda mmcv .* msda: auto"):
        layer(torch.ones(1, 1, 16), torch.ones(1, 1, 2), torch.ones(1, 4, 16))
    with pytest.raises(ValueError, match="msda mmcv"):
        describe_kernel("mmcv", torch.device("cpu"))
