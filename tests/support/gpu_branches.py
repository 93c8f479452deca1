"""Checks of the networks' GPU branches, which run inside a process with the pretended GPU.

python tests/pretended_gpu.py tests/support/gpu_branches.py FUNCTION ARGUMENTS
"""

import copy
import sys
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT))

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd import forward_ad
from torch.testing import assert_close
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from moge.model import MoGeV1, MoGeV2
from moge.nets.alignment import bound_between
from moge.nets.group_norm import GroupNorm
from mvdiff.model import UNet
from mvdiff.nets.blocks import Upsample
from mvdiff.nets.vae import AutoencoderKL
from pi3.nets.blocks import DecoderBlock
from pi3.nets.conv_head import ConvHead
from pi3.nets.rope import rope_tables, token_positions
from stereo.model import FoundationStereo, match
from stereo.nets import hourglass
from stereo.nets.layers import DisparityConv, VolumeNorm
from stereo.nets.shared_norm import share_batch_norms

VIT = {"embed_dim": 32, "depth": 1, "num_heads": 2, "img_size": 28}
KINDS = ("outputs", "gradients")

# ------------------------------------------------------------------------------ small networks


def stereo():
    sizes = {"max_disp": 32, "hidden_dims": (16, 16, 16), "volume_dim": 4}
    sizes |= {"cnn_dims": (8, 16, 24, 32), "cnn_depths": (1, 1, 1, 1)}
    model = FoundationStereo(vit_size=None, **sizes)
    return model, (*(255 * torch.rand(2, 2, 3, 64, 96)), 2)


def moge_v1():
    sizes = {"intermediate_layers": 1, "dim_proj": 16, "dim_upsample": (64, 32)}
    model = MoGeV1(encoder="dinov2_vits14", encoder_options=VIT, **sizes)
    return model, (torch.rand(2, 3, 30, 45), 6)


def moge_v2():
    widths = [16, 8, 8]
    stack = {"dim_res_blocks": widths, "resamplers": ["conv_transpose", "bilinear"]}
    stack |= {"res_block_in_norm": "none", "res_block_hidden_norm": "none"}
    head = lambda channels: stack | {"dim_in": widths, "dim_out": [None, None, channels]}
    encoder = {"backbone": "dinov2_vits14", "encoder_options": VIT, "intermediate_layers": 1}
    parts = {"points_head": head(3), "normal_head": head(3), "mask_head": head(1)}
    neck = stack | {"dim_in": [18, 2, 2], "dim_out": None}
    model = MoGeV2(encoder=encoder | {"dim_out": 16}, neck=neck, **parts)
    return model, (torch.rand(2, 3, 30, 45), 6)


class Pi3Block(DecoderBlock):
    def forward(self, x):
        dtype = torch.get_autocast_dtype("cuda") if torch.is_autocast_enabled("cuda") else x.dtype
        return super().forward(x, rope_tables(token_positions(3, 4, 1, x.device), 16, dtype=dtype))


def pi3_block():
    return Pi3Block(32, 2), (torch.randn(2, 13, 32),)


def pi3x_head():
    return ConvHead(8, (2, 1), widths=(32, 16, 16)), (torch.randn(2, 6, 8), 2, 3)


def unet():
    sizes = {"block_out_channels": (16, 32), "layers_per_block": 1, "attention_head_dim": 2}
    sizes |= {"cross_attention_dim": 8, "norm_num_groups": 4, "num_views": 2}
    noisy, latent = torch.randn(2, 1, 2, 2, 4, 8, 6)
    given = torch.randn(1, 1, 1, 2, 8), torch.randn(1, 2, 2, 10)
    return UNet(cd_attention_last=True, **sizes), (noisy, torch.tensor([[[400]]]), latent, *given)


class Autoencoder(AutoencoderKL):
    def forward(self, images):
        return self.decode(sum(self.encode(images)))


def autoencoder():
    model = Autoencoder(block_out_channels=(8, 16), layers_per_block=1, norm_num_groups=2)
    return model, (torch.randn(2, 3, 8, 12),)


def build(name: str, device: str = "cuda") -> tuple[nn.Module, list]:
    """A network and its inputs. No weight is 0 or 1, which would hide a mistake."""
    torch.manual_seed(0)
    model, inputs = globals()[name]()
    for parameter in model.parameters():
        parameter.data += 0.05 * torch.randn_like(parameter)
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    return model.to(device), [it.to(device) if torch.is_tensor(it) else it for it in inputs]


# ------------------------------------------------------------------------------ comparing


def plain_branches():
    """A context in which the networks' code takes a GPU's tensors for those of another device."""

    def is_cuda(tensor: Tensor) -> bool:
        file = Path(sys._getframe(1).f_code.co_filename)
        is_network = file.parent.name == "nets" or file.name == "model.py"
        return tensor.device.type == "cuda" and not is_network

    return mock.patch.object(Tensor, "is_cuda", property(is_cuda))


def step(model: nn.Module, inputs: list, dtype=None) -> tuple[list[Tensor], list[Tensor]]:
    """Outputs, and the gradients of a random sum of them."""
    model = copy.deepcopy(model)
    with torch.autocast("cuda", dtype, enabled=dtype is not None):
        outputs = tree_leaves(model(*inputs))
    torch.manual_seed(1)
    factors = [torch.randn(it.shape).to(it.device) / it.numel() ** 0.5 for it in outputs]
    sum((it * factor).sum() for it, factor in zip(outputs, factors, strict=True)).backward()
    return outputs, [it.grad for it in model.parameters() if it.grad is not None]


def error(found: list[Tensor], expected: list[Tensor]) -> float:
    """The length of the difference, relative to that of the expected values."""
    join = lambda tensors: torch.cat([it.detach().cpu().double().flatten() for it in tensors])
    return float((join(found) - join(expected)).norm() / join(expected).norm())


def layouts(tensors: list[Tensor]) -> list:
    """Dtypes, and the strides that matter."""
    strides = lambda it: [
        step for step, side in zip(it.stride(), it.shape, strict=True) if side > 1
    ]
    return [(it.dtype, strides(it)) for it in tensors]


def equals_the_plain_branch(name: str, *precisions: str) -> None:
    """In float32 both agree. In 16 bits ours is about as near to float32 as the plain one is."""
    model, inputs = build(name)
    if name == "stereo":  # with the statistics of so few values, its gradients are chaotic
        model.bn_frozen = True
        model.train()
    with plain_branches():
        exact = step(model, inputs)
    for precision in precisions:
        dtype = None if precision == "float32" else getattr(torch, precision)
        with plain_branches():
            plain = step(model, inputs, dtype) if dtype else exact
        ours = step(model, inputs, dtype)
        for kind, found, other, expected in zip(KINDS, ours, plain, exact, strict=True):
            errors = error(found, expected), error(other, expected)
            print(f"{name}, {precision}, {kind}: {errors[0]:.1e}, plain {errors[1]:.1e}")
            assert errors[0] < (2 * errors[1] if dtype else 1e-4)
            assert layouts(found) == layouts(other)


def stereo_trains_its_batch_norms_alike() -> None:
    """In float64, where rounding does not hide a difference."""
    model, inputs = build("stereo")
    with plain_branches():
        expected = step(model.double(), inputs)
    for found, exact in zip(step(model, inputs), expected, strict=True):
        assert error(found, exact) < 1e-5  # softmax and lookup stay in float32


# ------------------------------------------------------------------------------ what the GPU gets


class Calls(TorchDispatchMode):
    """Notes the arguments of the operators that run on the GPU."""

    def __init__(self):
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        if args and torch.is_tensor(args[0]) and args[0].device.type == "cuda":
            self.calls.append((op._opname, args))
        return op(*args, **kwargs or {})

    def inputs(self, name: str) -> list[Tensor]:
        return [args[0] for its_name, args in self.calls if its_name == name]


def calls_of(name: str) -> Calls:
    """Of a forward pass in bfloat16. Every norm must be called as a module."""
    model, inputs = build(name)
    norms = {it for it in model.modules() if isinstance(it, nn.GroupNorm | nn.LayerNorm)}
    called = set()
    for norm in norms:
        norm.register_forward_hook(lambda module, *_: called.add(module))
    with torch.autocast("cuda", torch.bfloat16), Calls() as calls:
        model(*inputs)
    assert called == norms
    return calls


def a_single_pair_stays_channels_last() -> None:
    """cuDNN goes by all strides, also by that of a batch of one."""
    model, (left, right, iters) = build("stereo")
    model, inputs = model.double(), [left[:1], right[:1], iters]
    with plain_branches():
        expected = step(model, inputs)
    assert all(error(*pair) < 1e-5 for pair in zip(step(model, inputs), expected, strict=True))
    volume = torch.rand(1, 4, 8, 6, 6).cuda().contiguous(memory_format=torch.channels_last_3d)
    for layer in (VolumeNorm(4), DisparityConv(4, 4, taps=3)):
        assert layer.cuda()(volume).stride() == volume.stride()


def gets_the_fast_kernels() -> None:
    calls = calls_of("stereo")
    pools = [args for name, args in calls.calls if name == "avg_pool2d"]
    assert pools and not any(any(args[3]) for args in pools if len(args) > 3)  # see `halve`
    normalised = calls.inputs("native_batch_norm") + calls.inputs("cudnn_batch_norm")
    assert {x.ndim for x in normalised} == {4}
    model, inputs = build("stereo")
    steps = []  # from channel to channel
    for part in (model.corr_stem, model.cnet, model.update_block.encoder):
        part.register_forward_pre_hook(lambda _, given: steps.append(given[0].stride(1)))
    model(*inputs)
    assert steps == [1] * 4
    for name in ("moge_v1", "pi3x_head"):
        calls = calls_of(name)
        assert calls.inputs("var_mean") and not calls.inputs("native_group_norm")
    calls = calls_of("moge_v2")
    assert calls.inputs("replication_pad3d") and not calls.inputs("replication_pad2d")
    heads = [x for x in calls_of("pi3_block").inputs("native_layer_norm") if x.ndim == 4]
    assert [x.dtype for x in heads] == [torch.bfloat16] * 2
    calls = calls_of("unet")
    tokens = calls.inputs("native_layer_norm")
    assert {x.dtype for x in tokens + calls.inputs("native_group_norm")} == {torch.bfloat16}
    assert all(x.is_contiguous() for x in tokens) and not calls.inputs("upsample_nearest2d")


# ------------------------------------------------------------------------------ single layers


def randomized(norm: nn.Module) -> nn.Module:
    for parameter in norm.parameters():
        nn.init.normal_(parameter)
    return norm.cuda()


def group_norm_is_pytorchs() -> None:
    """Also far from zero, for a second derivative, under torch.func, compiled and cast."""
    torch.manual_seed(0)
    ours = randomized(GroupNorm(2, 6))
    plain = nn.GroupNorm(2, 6).cuda()
    plain.load_state_dict(ours.state_dict())
    x, factors = torch.randn(2, 3, 6, 5, 7).cuda()
    assert_close(ours(x + 100), plain(x + 100), atol=1e-4, rtol=0)

    def results(norm: nn.Module) -> list:
        loss = lambda x: (norm(x).square() * factors).sum()
        leaf = x.to(memory_format=torch.channels_last).requires_grad_()
        first = torch.autograd.grad(loss(leaf), (leaf, *norm.parameters()))
        (slope,) = torch.autograd.grad(loss(leaf), leaf, create_graph=True)
        second = torch.autograd.grad(slope.square().sum(), (leaf, *norm.parameters()))
        each = torch.func.vmap(torch.func.grad(loss))(x[:, None])
        return [*first, *second, each, copy.deepcopy(norm).half()(x.half())]

    for found, expected in zip(results(ours), results(plain), strict=True):
        assert error([found], [expected]) < 1e-5
    exported = torch.export.export(ours, (x,), strict=False)
    assert "aten.group_norm" in str(exported.graph)


def volume_norm_is_pytorchs() -> None:
    """Also with the statistics of all ranks, and with a gradient in another layout."""
    torch.distributed.init_process_group(
        "gloo", store=torch.distributed.HashStore(), rank=0, world_size=1
    )
    torch.manual_seed(0)
    ours = randomized(VolumeNorm(3))
    plain = nn.BatchNorm3d(3).cuda()
    plain.load_state_dict(ours.state_dict())
    shared = share_batch_norms(copy.deepcopy(ours))
    x, grad = torch.randn(2, 2, 3, 4, 5, 6).cuda()

    def results(norm: nn.Module) -> list:
        leaf = x.to(memory_format=torch.channels_last_3d).requires_grad_()
        y = norm(leaf).relu_()
        assert y.is_contiguous(memory_format=torch.channels_last_3d) and not y._is_view()
        grads = torch.autograd.grad(norm(leaf), (leaf, *norm.parameters()), grad)
        return [y, *grads, *norm.buffers(), norm.eval()(leaf)]

    expected = results(plain)
    assert_close(results(ours), expected)
    with Calls() as calls:
        assert_close(results(shared), expected)
    assert [it.stride(1) for it in calls.inputs("batch_norm_backward_reduce")] == [1]
    with pytest.raises(ValueError, match="expected 5D input"):
        ours(x[0])


def norms_have_forward_derivatives_and_traces() -> None:
    ours, plain = GroupNorm(2, 4).cuda(), nn.GroupNorm(2, 4).cuda()
    x, of_x = torch.randn(2, 2, 4, 3, 5).cuda()
    weight, bias, of_weight, of_bias = torch.randn(4, 4).cuda()

    def derivatives(norm):
        call = lambda x, w, b: torch.func.functional_call(norm, {"weight": w, "bias": b}, x)
        first = torch.func.jvp(call, (x, weight, bias), (of_x, of_weight, of_bias))
        with forward_ad.dual_level():
            dual = forward_ad.unpack_dual(call(forward_ad.make_dual(x, of_x), weight, bias)).tangent
        slope = torch.func.grad(lambda x: call(x, weight, bias).sin().sum())
        return first, dual, torch.func.jvp(slope, (x,), (of_x,))

    assert_close(derivatives(ours), derivatives(plain), atol=1e-4, rtol=1e-4)
    for norm, given in ((ours, x), (VolumeNorm(4).cuda().eval(), x[..., None])):
        graph = str(torch.jit.trace(norm, given, check_trace=False).graph)
        assert "_norm(" in graph and "PythonOp" not in graph and "_unsafe_view" not in graph, graph


def small_parts_are_as_on_a_cpu() -> None:
    torch.manual_seed(0)
    x, y, scales = torch.randn(4, 50), torch.randn(4, 50), torch.randn(4, 6).sort().values
    found = bound_between(x.cuda(), y.cuda(), scales.cuda(), 1.0)
    assert_close(found, bound_between(x, y, scales, 1.0), check_device=False)
    upsample, maps = Upsample(2), torch.randn(1, 2, 3, 4)
    for size in (None, (6, 8), (5, 7)):
        found = copy.deepcopy(upsample).cuda()(maps.cuda(), size)
        assert_close(found, upsample(maps, size), check_device=False)


# ------------------------------------------------------------------------------ CUDA's limits


def attention_stays_within_the_grid() -> None:
    sequences = torch.randn(2**16 + 5, 2, 4).cuda()
    for over_heads in (False, True):
        layer = hourglass.SelfAttention(4, 2, over_heads).cuda()
        with plain_branches():
            expected = step(layer, [sequences])
        attention = mock.Mock(wraps=F.scaled_dot_product_attention)
        with mock.patch.object(F, "scaled_dot_product_attention", attention):
            assert_close(step(layer, [sequences]), expected)
        assert [len(call.args[0]) for call in attention.call_args_list] == [65535, 6]


def large_factors_are_resized_on_the_cpu() -> None:
    """CUDA's kernels take factors up to 47 (bicubic) and 94 (bilinear)."""
    cases = [(MoGeV1, (14, 14), "_upsample_bicubic2d_aa", 47)]
    cases += [(MoGeV2, (1, 1), "_upsample_bilinear2d_aa", 94)]
    for kind, inner, operator, most in cases:
        for size in ((14 * (most - 2), 20), (14 * most + 1, 20), (20, 14 * most + 1)):
            image = torch.rand(1, 3, *size, requires_grad=True)
            with Calls() as calls:
                found = kind.resize(image.cuda(), inner)
            assert found.is_cuda and bool(calls.inputs(operator)) == (max(size) < 14 * most)
            expected = kind.resize(image, inner)
            assert_close(found.cpu(), expected)
            assert_close(
                *(torch.autograd.grad(it.square().sum(), image) for it in (found, expected))
            )

    model, _ = build("stereo")
    left, right = torch.rand(2, 3, 40, 6400)
    with Calls() as calls:
        found = match(model, left, right, iters=1, scale=0.01)
    assert found.is_cuda and not calls.inputs("_upsample_bilinear2d_aa")
    assert error([found], [match(model.cpu(), left, right, iters=1, scale=0.01)]) < 1e-4


if __name__ == "__main__":
    torch.backends.cudnn.allow_tf32 = False  # on a real card, float32 would have three digits
    globals()[sys.argv[1]](*sys.argv[2:])
