"""The stereo network, its losses and its metrics; parity with the official one is elsewhere."""

import math
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from stereo import loss, metrics
from stereo.model import FoundationStereo, convex_upsample, pad, padding, predict
from stereo.model import predict_coarse_to_fine
from stereo.nets.cost_volume import CostLookup, GatherPlanes, concatenation, group_correlation
from stereo.nets.cost_volume import soft_argmin
from stereo.nets.hourglass import DisparityTransformer
from stereo.nets.shared_norm import SharedBatchNorm, share_batch_norms

TINY = {"vit_size": None, "max_disp": 32, "hidden_dims": (32, 32, 32), "n_gru_layers": 2}
TINY |= {"volume_dim": 8, "cnn_dims": (16, 24, 32, 40), "cnn_depths": (1, 1, 2, 1)}


def tiny(**options) -> FoundationStereo:
    torch.manual_seed(0)
    return FoundationStereo(**{**TINY, **options})


def random(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def images(batch=2, height=32, width=64, shift=4) -> tuple[torch.Tensor, torch.Tensor]:
    """A random texture, and its view with one disparity everywhere."""
    left = 255 * random(batch, 3, height, width).sigmoid()
    return left, left.roll(-shift, -1)


def sequence_loss(out: dict, shift=4.0) -> torch.Tensor:
    truth = torch.full_like(out["preds"][-1].squeeze(1), shift)
    return loss.foundation_stereo_loss(out, truth, truth > 0)


# ------------------------------------------------------------------------------ the whole network


@pytest.mark.expensive
@pytest.mark.parametrize("options", [{}, {"n_gru_layers": 3}, {"vit_size": "vits"}])
def test_every_layer_is_called(options):
    """So that hooks, LoRA and quantised layers take effect."""
    model = tiny(**options).train()
    called = set()
    for module in model.modules():
        module.register_forward_pre_hook(lambda module, args: called.add(module))
    with torch.no_grad():
        model(*images(batch=1), iters=1)
    unused = ["stem_4.", "context_zqr_convs.", "cnet.down.", "cnet.norm"]
    head = "feature.dino.depth_anything.depth_head.scratch."
    unused += [f"{head}output_conv2.", f"{head}refinenet4.resConfUnit1."]
    idle = []
    for name, module in model.named_modules():
        own_parameters = [*module.parameters(recurse=False)]
        if own_parameters and module not in called and not name.startswith(tuple(unused)):
            idle.append(name)
    # It holds the class token and positions
    holder = "feature.dino.depth_anything.pretrained"
    assert idle == ([holder] if "vit_size" in options else [])


@pytest.mark.expensive
def test_checkpointing_keeps_less_and_changes_nothing():
    results = []
    for checkpointing in (False, True):
        model = tiny(checkpointing=checkpointing).train()
        own = {p.untyped_storage().data_ptr() for p in model.parameters()}
        kept = {}

        def pack(tensor, kept=kept):
            kept[tensor.untyped_storage().data_ptr()] = tensor
            return tensor

        with torch.no_grad():
            model(*images(batch=1), iters=1)
        sequence_loss(model(*images(batch=1), iters=1)).backward()  # a step before leaves no trace
        model.zero_grad()
        torch.manual_seed(3)  # dropout
        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            value = sequence_loss(model(*images(), iters=3))
        sizes = [t.untyped_storage().nbytes() for place, t in kept.items() if place not in own]
        value.backward()
        gradients = {name: p.grad for name, p in model.named_parameters() if p.requires_grad}
        results.append((sum(sizes), gradients, dict(model.named_buffers())))
    (plain_size, plain, buffers), (size, gradients, other_buffers) = results
    assert size < 0.3 * plain_size
    for name, gradient in gradients.items():
        limit = 1e-5 * float(plain[name].abs().max()) + 1e-7
        torch.testing.assert_close(gradient, plain[name], rtol=1e-4, atol=limit, msg=name)
    for name, value in other_buffers.items():  # a batch is not counted twice
        torch.testing.assert_close(value, buffers[name], msg=name)


@pytest.mark.expensive
def test_outputs_in_training_and_in_evaluation():
    model = tiny().train()
    left, right = images(height=64)
    out = model(left, right, iters=3)
    assert out["init"].shape == (2, 1, 16, 16)
    assert [pred.shape for pred in out["preds"]] == [(2, 1, 64, 64)] * 3
    model.eval()
    with torch.no_grad():
        every = model(left, right, iters=3, every_iteration=True)["preds"]
        last = model(left, right, iters=3)["preds"]
        start = torch.full((2, 1, 16, 16), 1.5)
        given = model(left, right, iters=1, init_disp=start)
        from_bytes = model(left.byte(), right.byte(), iters=1)["init"]
        from_floats = model(left.byte().float(), right.byte().float(), iters=1)["init"]
    assert len(last) == 1 and torch.equal(last[0], every[2])
    assert torch.equal(given["init"], start) and not torch.equal(given["preds"][0], every[0])
    assert torch.equal(from_bytes, from_floats)


def test_networks_that_cannot_be_are_refused():
    wrong = {"max_disp": 100, "hidden_dims": (32, 64, 32), "n_gru_layers": 1}
    for name, value in (wrong | {"cnn_dims": (10, 24, 32, 40)}).items():
        with pytest.raises(ValueError, match=name):
            tiny(**{name: value})


@pytest.mark.expensive
def test_images_that_do_not_fit_are_refused():
    left, right = images()
    for pair in ((left[..., :60], right[..., :60]), (left, right[..., :32])):
        with pytest.raises(ValueError, match="multiples of 32"):
            tiny()(*pair)
    with pytest.raises(ValueError, match=r"corr_levels 4 needs .* at least 64 px"):
        tiny(corr_levels=4)(left, right)


@pytest.mark.expensive
def test_frozen_batch_norms_train_their_scale_but_not_their_statistics():
    model = tiny(bn_frozen=True).train()
    before = {name: value.clone() for name, value in model.named_buffers()}
    sequence_loss(model(*images(), iters=1)).backward()
    assert all(torch.equal(before[name], value) for name, value in model.named_buffers())
    assert model.classifier[0].bn.weight.grad.any()
    assert model.cost_agg.atts["4"].sa[0].dropout.training


@pytest.mark.expensive
def test_autocast_keeps_disparities_in_float32():
    model = tiny().train()
    with torch.autocast("cpu", torch.bfloat16):
        out = model(*images(batch=1), iters=2)
    assert out["init"].dtype == out["preds"][0].dtype == torch.float32
    sequence_loss(out).backward()
    assert all(p.grad.isfinite().all() for p in model.parameters() if p.requires_grad)


@pytest.mark.slow  # CI has the trajectory
def test_a_few_steps_bring_the_loss_down():
    model = tiny().train()
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=2e-3, fused=True)
    values = []
    for _ in range(15):
        optimizer.zero_grad()
        value = sequence_loss(model(*images(batch=1), iters=1))
        value.backward()
        nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        values.append(value.item())
    assert min(values[-3:]) < 0.6 * values[0], values


def test_a_network_of_less_than_two_million_parameters():
    model = tiny(cnn_dims=(16, 32, 48, 64))
    assert sum(p.numel() for p in model.parameters() if p.requires_grad) < 2e6


@pytest.mark.expensive
def test_images_of_any_size():
    model = tiny().eval()
    left, right = images(batch=1, height=70, width=101)
    with torch.no_grad():
        assert predict(model, left, right, iters=1).shape == (1, 1, 70, 101)
        fixed = predict_coarse_to_fine(model, left, right, iters=1)
        shifted = predict_coarse_to_fine(model, left, right, iters=1, shift_start=True)
    assert fixed.shape == (1, 1, 70, 101) and not torch.equal(fixed, shifted)
    padded = pad(torch.arange(60.0).expand(1, 1, 33, 60), padding(33, 60))
    assert padded.shape == (1, 1, 64, 64) and padded[0, 0, 0, 0] == 0 and padded[0, 0, -1, -1] == 59


# ------------------------------------------------------------------------------ its parts


@pytest.mark.parametrize("planes", [5, 12, 20])
def test_cost_volumes_are_what_their_names_say(planes):
    left, right = random(2, 16, 3, 12), random(2, 16, 3, 12, seed=1)
    correlation = torch.zeros(2, 8, planes, 3, 12)
    both = torch.zeros(2, 32, planes, 3, 12)
    both[:, :16] = left.unsqueeze(2)
    l = F.normalize(left.view(2, 8, 2, 3, 12), dim=2)
    r = F.normalize(right.view(2, 8, 2, 3, 12), dim=2)
    for d in range(min(planes, 12)):
        correlation[:, :, d, :, d:] = (l[..., d:] * r[..., : 12 - d]).sum(2)
        both[:, 16:, d, :, d:] = right[..., : 12 - d]
    torch.testing.assert_close(group_correlation(left, right, planes, 8), correlation)
    torch.testing.assert_close(concatenation(left, right, planes), both)


@pytest.mark.parametrize("used", [(0, 1, 2), (1,)])
def test_lookups_in_a_row_share_one_gradient(used):
    """It is the sum of those of separate lookups, also where a loss ignores some of them."""
    torch.manual_seed(0)
    shapes = (2, 3, 8, 2, 12), (2, 4, 2, 12), (2, 4, 2, 12)
    leaves = [torch.randn(shape, requires_grad=True) for shape in shapes]
    disparities = 12 * torch.rand(3, 2, 1, 2, 12) - 2
    factors = torch.randn(3, 2, 2 * 5 * 4, 2, 12)
    lookup, found = CostLookup(*leaves, levels=2, radius=2), []
    for disparity in disparities:
        cost, lookup = lookup.read(disparity)
        found.append(cost)
    loss = sum((found[i] * factors[i]).sum() for i in used)
    with mock.patch.object(GatherPlanes, "apply", lambda it, index: (it.gather(2, index), it)):
        plain = CostLookup(*leaves, levels=2, radius=2)
        expected = sum((plain(disparities[i]) * factors[i]).sum() for i in used)
    wanted = torch.autograd.grad(expected, leaves)
    for _ in range(2):  # a second backward pass starts from zeros again
        torch.testing.assert_close(torch.autograd.grad(loss, leaves, retain_graph=True), wanted)


def test_unusual_batch_norms_are_left_to_pytorch():
    unusual = [{"affine": False}, {"track_running_stats": False}, {"momentum": None}]
    norms = nn.Sequential(*(nn.BatchNorm2d(3, **options) for options in [{}, *unusual]))
    kinds = [type(norm) for norm in share_batch_norms(norms)]
    assert kinds == [SharedBatchNorm, *3 * [nn.SyncBatchNorm]]


def test_the_lookup_finds_the_match():
    left = random(1, 16, 2, 24)
    lookup = CostLookup(torch.zeros(1, 4, 8, 2, 24), left, left.roll(-3, -1), levels=1, radius=4)
    features = lookup(torch.full((1, 1, 2, 24), 2.0))[:, 4 * 9 :]  # at right x - 2 + (-4 .. 4)
    assert (features[..., 6:18].argmax(1) == 3).all()  # one more to the left: disparity 3
    for far in (1e30, -1e30):
        assert not lookup(torch.full((1, 1, 2, 24), far)).any()


def test_soft_argmin_and_convex_upsampling():
    logits = torch.zeros(1, 8, 2, 2)
    logits[:, 5] = 50.0
    torch.testing.assert_close(soft_argmin(logits), torch.full((1, 1, 2, 2), 5.0))
    flat = convex_upsample(torch.full((2, 1, 6, 8), 2.5), random(2, 9, 24, 32))
    torch.testing.assert_close(flat[..., 4:-4, 4:-4], torch.full((2, 1, 16, 24), 10.0))
    middle = torch.full((1, 9, 8, 8), -100.0)
    middle[:, 4] = 100.0
    disparity = random(1, 1, 2, 2)
    enlarged = 4 * F.interpolate(disparity, scale_factor=4, mode="nearest")
    torch.testing.assert_close(convex_upsample(disparity, middle), enlarged)


def test_the_transformer_attends_along_the_disparity():
    x = random(1, 8, 6, 2, 2)
    other = x.clone()
    other[:, :, 5] += random(1, 8, 2, 2)
    model = DisparityTransformer(8).eval()
    over_heads = DisparityTransformer(8, over_heads=True).eval()
    assert (model(x)[:, :, 0] - model(other)[:, :, 0]).abs().max() > 1e-4  # planes see each other
    assert torch.equal(over_heads(x)[:, :, 0], over_heads(other)[:, :, 0])


class PointConvolutions(TorchDispatchMode):
    """Collects convolutions with kernels of one pixel and a stride or three dimensions."""

    def __init__(self):
        super().__init__()
        self.seen = 0
        self.unsafe = []

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if function is torch.ops.aten.convolution.default:
            kernel = args[1].shape[2:]
            stride = args[3]
            self.seen += 1
            if max(kernel) == 1 and (len(kernel) == 3 or max(stride) > 1):
                self.unsafe.append((tuple(args[1].shape), stride))
        return function(*args, **(kwargs or {}))


def test_no_convolution_of_one_pixel_has_a_stride_or_three_dimensions():
    """Their backward passes write outside of their memory, on Intel CPUs (oneDNN in torch 2.11)."""
    model = tiny(n_gru_layers=3).train()
    with PointConvolutions() as convolutions:
        model(*images(batch=1, height=64), iters=1)
    assert convolutions.seen > 100 and convolutions.unsafe == []


# ------------------------------------------------------------------------------ its losses

LOSSES = {
    "disparity_l1_loss": {"max_disparity": 20.0},
    "disparity_smooth_l1_loss": {"beta": 0.5},
    "gradient_loss": {"signed": True},
    "multi_scale_loss": {"weights": [0.5, 0.7, 1.0]},
    "foundation_stereo_loss": {"gamma_mode": "adjusted"},
}


@pytest.mark.parametrize("name", LOSSES)
def test_losses_with_nothing_to_count_and_with_nan(name):
    pred = random(2, 1, 8, 12).abs().requires_grad_()
    out = {"init": F.avg_pool2d(pred, 4) / 4, "preds": [pred, 2 * pred]}
    truth = torch.full((2, 8, 12), torch.nan)
    mask = torch.zeros(2, 8, 12, dtype=torch.bool)
    table = {"stereo": {"term": {"function": name, "params": LOSSES[name]}}, "invalid": {}}
    batch = {"disparity": truth, "disparity_mask": mask, "label": torch.zeros(2)}
    value = loss.total_loss(out, batch, table)["loss"]
    value.backward(retain_graph=True)
    assert value == 0 and not pred.grad.any()
    mask[:, 2:6] = True
    truth[:, 2:6] = 1.5
    value = loss.total_loss(out, batch, table)["loss"]
    value.backward()
    assert value > 0 and pred.grad.isfinite().all() and pred.grad.any()


def test_loss_formulas():
    out = {"preds": [torch.tensor([[[[2.0, 5.0, 1.0]]]])]}
    truth = torch.tensor([[[2.5, 2.0, 30.0]]])
    mask = truth > 0
    l1 = loss.disparity_l1_loss(out, truth, mask, max_disparity=20.0)
    assert l1 == pytest.approx((0.5 + 3) / 2)
    smooth = loss.disparity_smooth_l1_loss(out, truth, mask, max_disparity=20.0)
    assert smooth == pytest.approx((0.125 + 2.5) / 2)
    clamped = loss.disparity_l1_loss(out, truth, mask, max_disparity=4.0, clamp_prediction=True)
    assert clamped == pytest.approx((0.5 + 2 + 29) / 3)  # all of the mask, the prediction is cut
    assert loss.gradient_loss(out, truth, mask) == pytest.approx(0.5 * (2.5 + 24) / 2)
    signed = loss.gradient_loss(out, truth, mask, signed=True)
    assert signed == pytest.approx(0.5 * (3.5 + 32) / 2)
    with pytest.raises(ValueError):
        loss.multi_scale_loss(out, truth, mask, [1.0, 1.0])  # for one iteration


def test_terms_count_by_the_share_of_their_samples_and_enter_the_sum():
    preds = [random(2, 1, 32, 64).requires_grad_() for _ in range(2)]
    out = {"init": random(2, 1, 8, 16).requires_grad_(), "preds": preds}
    truth = random(2, 32, 64).abs() + 1
    batch = {"disparity": truth, "disparity_mask": truth > 0, "label": torch.tensor([0, 1])}
    l1 = {"function": "disparity_l1_loss", "weight": 2.0}
    terms = {"l1": l1, "g": {"function": "gradient_loss"}}
    losses = loss.total_loss(out, batch, {"stereo": terms, "invalid": {}})
    want = (preds[1][0, 0] - truth[0]).abs().mean()
    assert losses["l1"].item() == pytest.approx(2.0 * 0.5 * want.item())
    assert losses["loss"].item() == pytest.approx((losses["l1"] + losses["g"]).item())
    losses["loss"].backward()
    assert not preds[1].grad[1].any()
    assert out["init"].grad is not None  # every parameter has a gradient, whatever the terms


@pytest.mark.parametrize(
    "term, message",
    [
        ({"function": "l7"}, "'l7'.*disparity_l1_loss"),
        ({"function": "foundation_stereo_loss", "params": {"gama": 0.9}}, "'gama'"),
        ({"function": "multi_scale_loss", "params": {"weights": [1, 1]}}, "loss.stereo.mine"),
        ("l1", "loss.stereo.mine"),
    ],
)
def test_terms_that_cannot_be_computed_are_named(term, message):
    with pytest.raises(ValueError, match=message):
        loss.check_losses({"stereo": {"mine": term}}, iters=4)


# ------------------------------------------------------------------------------ its metrics


def test_metrics_of_images_and_of_pixels():
    truth = torch.tensor([[10.0, 10.0, 100.0, 100.0], [5.0, 5.0, 5.0, 5.0]])
    error = torch.tensor([[0.0, -4.0, 4.0, 6.0], [1.0, torch.nan, torch.nan, torch.nan]])
    mask = torch.tensor([[True] * 4, [True] + [False] * 3])
    rows = []
    for image in zip(truth + error, truth, mask, strict=True):
        rows.append(metrics.metrics(*image) | {"pixels": image[2].sum()})
    got = metrics.summary(rows)
    assert (got["images"], got["pixels"]) == (2, 5)
    assert got["per_image"]["d1_kitti"] == 25.0 and got["per_pixel"]["d1_kitti"] == 40.0
    assert got["per_image"]["bp3"] == pytest.approx(37.5)
    assert got["per_pixel"]["bp3"] == pytest.approx(60.0)
    assert got["per_image"]["epe"] == pytest.approx((3.5 + 1) / 2)
    assert got["per_pixel"]["epe"] == pytest.approx(3.0)
    assert got["per_pixel"]["rmse"] == pytest.approx(math.sqrt(69 / 5))


def test_metrics_of_nothing_and_of_no_numbers():
    truth = torch.full((4, 4), 5.0)
    mask = truth > 0
    assert metrics.metrics(truth * torch.nan, truth, mask)["bp5"] == 100.0  # no number is no match
    assert metrics.metrics(truth, truth, ~mask)["epe"].isnan()  # left out of logged means
    assert math.isnan(metrics.summary([])["per_image"]["epe"])
