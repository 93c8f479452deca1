"""model.py and nets/ beyond their golden values: layers, checkpointing, inference."""

import math

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tiny_moge import V1, V2
from torch import nn
from videos import moving

from moge.model import enlarge, postprocess
from moge.nets import decoder
from moge.nets.geometry import depth_to_points, recover_focal_shift, smooth_normals
from moge.weights import build, load_model


@pytest.fixture(params=["v1", "v2"])
def section(request):
    torch.manual_seed(0)
    return V1 if request.param == "v1" else V2


def test_every_layer_is_called(section):
    """So that hooks, LoRA and quantised layers take effect."""
    model = build(section).train()
    called = set()
    for module in model.modules():
        module.register_forward_pre_hook(lambda module, args: called.add(module))
    model(torch.rand(1, 3, 40, 56), 12)
    trains = lambda module: any(p.requires_grad for p in module.parameters(recurse=False))
    idle = [name for name, it in model.named_modules() if trains(it) and it not in called]
    # It holds the class token and the positions; its blocks run through another method.
    assert idle == ["backbone" if model.version == "v1" else "encoder.backbone"]
    unread = model.backbone.blocks[2]
    assert unread not in called and not any(p.requires_grad for p in unread.parameters())


def test_checkpointing_keeps_less_and_changes_nothing(section):
    image = torch.rand(1, 3, 40, 56)
    results = []
    for checkpointing in (False, True):
        torch.manual_seed(0)
        model = build(section, checkpointing=checkpointing)
        own = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
        kept = {}

        def pack(tensor, kept=kept):
            kept[tensor.untyped_storage().data_ptr()] = tensor
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            out = model(image, 12)
        sizes = [t.untyped_storage().nbytes() for place, t in kept.items() if place not in own]
        sum(value.square().mean() for value in out.values()).backward()
        gradients = {name: p.grad for name, p in model.named_parameters() if p.requires_grad}
        results.append((sum(sizes), gradients))
    (plain_size, plain), (size, gradients) = results
    assert size < 0.6 * plain_size
    for name, gradient in gradients.items():
        assert torch.equal(gradient, plain[name]), name


def test_infer_one_or_many_images_of_any_size(section):
    model = build(section)
    images = torch.rand(2, 3, 45, 61)
    many = model.infer(images)
    assert many["points"].shape == (2, 45, 61, 3) and many["intrinsics"].shape == (2, 3, 3)
    assert many["depth"].shape == many["mask"].shape == (2, 45, 61)
    assert many["mask"].dtype == torch.bool and many["normal"].shape == (2, 45, 61, 3)
    one = model.infer(images[1], num_tokens=30)  # as many as resolution level 9 takes
    for name, value in one.items():
        torch.testing.assert_close(value, many[name][1], rtol=1e-3, atol=1e-4)
    known = model.infer(images[0], fov_x=50.0, apply_mask=False)
    assert known["points"].isfinite().all()
    focal = 0.5 / math.tan(math.radians(25))
    assert known["intrinsics"][0, 0].item() == pytest.approx(focal, rel=1e-5)
    for thin in ((1, 200), (200, 1)):
        assert model.infer(torch.rand(3, *thin))["depth"].shape == thin


def test_normals_of_points_that_were_enlarged_show_no_stripes():
    """A sphere of 24 x 32 points, enlarged to 120 x 160."""
    sides = (torch.linspace(-0.6, 0.6, 24), torch.linspace(-0.8, 0.8, 32))
    y, x = torch.meshgrid(*sides, indexing="ij")
    sphere = torch.stack([x, y, 4 - (2 - x**2 - y**2).sqrt()], -1)
    enlarged = enlarge(sphere.movedim(-1, 0)[None], (120, 160))
    enlarged[0, :10, :10] = torch.inf
    exact = F.normalize(enlarged - torch.tensor([0.0, 0.0, 4.0]), dim=-1)
    normal = smooth_normals(enlarged, (24, 32))
    assert (normal[0, :10, :10] == 0).all()
    assert (normal * exact)[0, 20:-10, 20:-10].sum(-1).min() > math.cos(math.radians(3))


def test_upsampling_starts_without_checkerboard():
    taps = build(V1).head.upsample_blocks[0][0][0].weight
    assert (taps == taps[:, :, :1, :1]).all()
    neck = V2["neck"] | {"resamplers": ["pixel_shuffle", "conv_transpose"]}
    shuffle, transpose = build(V2 | {"neck": neck}).neck.resamplers
    assert (shuffle[0].weight.unflatten(0, (-1, 4)).diff(dim=1) == 0).all()
    assert (transpose[0].weight == transpose[0].weight[:, :, :1, :1]).all()


@pytest.mark.parametrize("size", [(60, 80), (80, 50)])
@pytest.mark.parametrize("fov", [20.0, 60.0, 110.0])
def test_postprocess_finds_camera_and_depth(size, fov):
    """Points of a known camera, shifted in z, give back focal length, depth and points."""
    height, width = size
    fx = 0.5 / math.tan(math.radians(fov) / 2)
    K = torch.tensor([[fx, 0, 0.5], [0, fx * width / height, 0.5], [0, 0, 1]])
    g = torch.Generator().manual_seed(0)
    depth = 2 + F.interpolate(torch.rand(1, 1, 5, 6, generator=g), size, mode="bicubic")[0, 0]
    true = depth_to_points(depth, K)
    mask = torch.ones(1, *size)
    mask[:, : height // 4] = 0
    raw = (true - torch.tensor([0, 0, 1.5]))[None]
    raw[:, : height // 4] = 7.0  # what lies outside the mask does not matter
    for given in (None, fov):
        out = postprocess(raw, mask, metric_scale=torch.tensor([2.0]), fov_x=given)
        torch.testing.assert_close(out["intrinsics"][0], K, rtol=2e-3, atol=2e-3)
        inside = out["mask"][0]
        assert torch.equal(inside, mask[0] > 0.5)
        torch.testing.assert_close(out["points"][0][inside], 2 * true[inside], rtol=5e-3, atol=5e-3)
        assert out["depth"][0][~inside].isinf().all() and out["points"][0][~inside].isinf().all()


def test_focal_and_shift_from_bad_starts():
    """Points behind the camera before the shift, many at once, and hopeless input."""
    K = torch.tensor([[0.9, 0, 0.5], [0, 0.9, 0.5], [0, 0, 1]])
    points = depth_to_points(2 + torch.rand(1, 64, 64), K) - torch.tensor([0, 0, 4.0])
    focal, shift = recover_focal_shift(torch.cat([points, points + torch.tensor([0, 0, 3.0])]))
    torch.testing.assert_close(shift, torch.tensor([4.0, 1.0]), rtol=1e-3, atol=1e-3)
    torch.testing.assert_close(focal, torch.full((2,), 0.9 * 2 / 2**0.5), rtol=1e-3, atol=1e-3)
    for bad in (torch.nan, 0.0, torch.inf):
        focal, shift = recover_focal_shift(torch.full((1, 20, 20, 3), bad))
        assert focal.isfinite().all() and shift.isfinite().all()


@pytest.mark.parametrize("size", [(1, 1), (2, 3), (6, 5)])
def test_an_enlarging_convolution_is_bilinear_doubling_and_a_convolution(size):
    torch.manual_seed(0)
    ours, plain = decoder.EnlargingConv(5, 3).double(), decoder.conv(5, 3).double()
    plain.load_state_dict(ours.state_dict())
    x = torch.randn(2, 5, *size, dtype=torch.float64, requires_grad=True)
    found, expected = ours(x), plain(nn.Upsample(scale_factor=2, mode="bilinear")(x))
    torch.testing.assert_close(found, expected)
    ours_by = torch.autograd.grad(found.square().sum(), [x, *ours.parameters()])
    plain_by = torch.autograd.grad(expected.square().sum(), [x, *plain.parameters()])
    torch.testing.assert_close(ours_by, plain_by)


@pytest.mark.parametrize("fov_x", [1.05, 525, [60, -60], float("nan")])
def test_a_field_of_view_that_is_not_in_degrees_is_refused(fov_x):
    with pytest.raises(ValueError, match="fov_x"):
        load_model("small").infer(torch.rand(2, 3, 28, 42), fov_x)


def test_depth_only_is_the_same_depth():
    model = load_model("small")
    whole, part = (
        model.infer(moving(1, 32, 64)[0], num_tokens=16, depth_only=it) for it in (False, True)
    )
    assert list(part) == ["depth", "intrinsics", "mask"] and {"points", "normal"} < set(whole)
    assert all(np.array_equal(part[name], whole[name]) for name in part)
