"""stereo/model.py: outputs, precision, hooks, memory, and the scale of `infer`."""

import copy

import numpy as np
import pytest
import torch
from imagined_runs import in_one_process, program
from stereo_pairs import wall
from tiny_stereo import images, tiny
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from stereo import loss
from stereo.model import FoundationStereo, pad, padding, predict, predict_coarse_to_fine, scale_of
from stereo.weights import load_model

pytestmark = pytest.mark.usefixtures("run_opencv_once")


def sequence_loss(out: dict, shift=4.0) -> torch.Tensor:
    truth = torch.full_like(out["preds"][-1].squeeze(1), shift)
    return loss.foundation_stereo_loss(out, truth, truth > 0)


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
    with pytest.raises(ValueError, match=r"corr_levels 4 .* 64 px"):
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


@pytest.mark.expensive
def test_model_infer_scales_each_pair_into_the_range():
    model = load_model("small")
    far, near = wall(20), wall(100)
    assert np.array_equal(model.infer(*far), model.infer(*far, scale=1))
    error = lambda **options: np.median(np.abs(model.infer(*near, **options)[:, 100:] - 100))
    assert error() < 3 and error(scale=1) > 20
    lefts, rights = torch.from_numpy(np.stack([far, near], 1)).permute(0, 1, 4, 2, 3)
    for found, pair in zip(model.infer(lefts, rights), (far, near), strict=True):
        np.testing.assert_allclose(found, model.infer(*pair), atol=1e-2)
    with pytest.raises(ValueError, match="scale"):
        model.infer(*far, scale=0)


def test_model_infer_refuses_swapped_views_but_not_converging_cameras():
    model = load_model("small")
    with pytest.raises(ValueError, match="swapped"):
        model.infer(*wall(-20))
    converging = np.concatenate([wall(-10), wall(10)], axis=1)  # the far half matches to the right
    assert np.median(model.infer(*converging)[96:]) == pytest.approx(10, abs=1)


def test_a_wide_range_and_a_strip_need_no_features(monkeypatch: pytest.MonkeyPatch):
    model = load_model("small")
    assert scale_of(model, torch.zeros(2, 3, 2, 6000)) == 1
    monkeypatch.delattr("stereo.model.find_points")
    assert scale_of(model, torch.zeros(2, 3, 64, 3 * model.max_disp)) == 1


# ------------------------------------------------------------------------------ hooks and memory


@pytest.fixture
def model() -> FoundationStereo:
    sizes = {"hidden_dims": (16, 16, 16), "cnn_dims": (8, 16, 24, 32), "cnn_depths": (1, 1, 1, 1)}
    return tiny(n_gru_layers=3, volume_dim=4, checkpointing=True, **sizes)


def output_of(model: FoundationStereo, trains: bool) -> torch.Tensor:
    torch.manual_seed(0)  # also for dropout
    views = 255 * torch.rand(2, 1, 3, 32, 64)
    with torch.set_grad_enabled(trains):
        out = model.train(trains)(*views, iters=1)
    return out["init"].sum() + out["preds"][0].sum()


@pytest.mark.expensive
@pytest.mark.parametrize("trains", [False, True])
@pytest.mark.parametrize("name", ["cost_agg", "cost_agg.conv_out", "cost_agg.conv_out.1.conv2"])
def test_hooks_and_replacements_act(model, name, trains):
    class Zeros(nn.Sequential):  # which must not be unpacked like its base
        def forward(self, x, *_):
            return 0 * x

    before, part = output_of(model, trains), model.get_submodule(name)
    with part.register_forward_hook(lambda _, inputs, out: 0 * out):
        hooked = output_of(model, trains)
    with part.register_forward_pre_hook(lambda _, inputs: (0 * inputs[0], *inputs[1:])):
        assert output_of(model, trains) != before
    model.set_submodule(name, Zeros())
    assert output_of(model, trains) == hooked != before


@pytest.mark.expensive
def test_checkpointing_changes_neither_gradients_nor_statistics(model):
    found = []
    for checkpointing, net in [(True, model), (False, copy.deepcopy(model))]:
        net.checkpointing = checkpointing
        output_of(net, trains=True).backward()
        gradients = {name: it.grad for name, it in net.named_parameters() if it.grad is not None}
        found.append(gradients | dict(net.named_buffers()))
    torch.testing.assert_close(*found, rtol=0, atol=0)
    assert model.cost_agg.conv_out[0].conv1[1].num_batches_tracked == 1


@pytest.mark.expensive
def test_inference_needs_little_memory_and_the_estimate_follows(tmp_path_factory):
    large, short = in_one_process(tmp_path_factory)["stereo_inference"]
    assert large["bytes"] <= 6.0 * 2**30 and large["share"] >= 0.9
    assert 1.1 <= large["estimate"] / large["bytes"] <= 2
    assert 1.1 <= short["estimate"] / short["bytes"] <= 2


@pytest.mark.expensive
@pytest.mark.slow
def test_a_step_with_checkpointing_needs_little_memory():
    assert program("stereo_step")["stereo_step"] <= 6.7
