"""Inference under autocast holds its weights once, and leaves them and the caller's autocast
as they were.
"""

import weakref

import numpy as np
import pytest
import torch
from contract import NETWORKS, Subject
from repetitions import one_of
from rounded_weights import infer_in
from runs import ROOT
from tiny_pi3 import X_SIZES, tiny_x
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from lbm.model import Tracker
from mvdiff import weights as mvdiff_weights
from pi3.eval import predict
from pi3.nets.host import eval_mode
from pi3.weights import load_model, round_weights


class Copies(TorchDispatchMode):
    """Finds the most copies of a model's parameters that exist at one time."""

    def __init__(self, model: nn.Module):
        super().__init__()
        self.weights = {weight.data_ptr() for weight in model.parameters()}
        self.alive = weakref.WeakSet()
        self.most = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        out = function(*args, **kwargs or {})
        is_copy = function.__name__.startswith(("_to_copy", "clone"))
        if is_copy and args[0].data_ptr() in self.weights:
            self.alive.add(out.untyped_storage())
            self.most = max(self.most, len(self.alive))
        return out


@pytest.mark.parametrize("name", one_of(NETWORKS, "moge1", "pi3"))
def test_infer_holds_one_layer_twice_and_changes_none(name):
    subject = Subject(name, "cpu")
    before = {key: value.clone() for key, value in subject.model.state_dict().items()}
    with Copies(subject.model) as copies:
        infer_in(subject, torch.bfloat16)
    assert 0 < copies.most <= 3  # a weight, its bias, and a learned token as the input
    torch.testing.assert_close(subject.model.state_dict(), before, rtol=0, atol=0)


def test_pi3s_predict_holds_one_layer_twice():
    model = tiny_x()
    with Copies(model) as copies:
        predict(model, torch.rand(1, 2, 3, 28, 28), torch.bfloat16)
    assert 0 < copies.most <= 3


def test_lbms_tracker_shares_the_weights_and_a_plain_copy_does_not():
    subject = Subject("lbm", "cpu")
    model = subject.model.train()
    tracker = Tracker(model, [[9, 9]], subject.images[0], as_infer=True)
    place = lambda network: network.transformer.offset_norm.weight.data_ptr()
    assert place(tracker.model) == place(model) != place(model.with_memory_size(3))
    tracker.model.half()
    assert model.training and all(weight.dtype == torch.float32 for weight in model.parameters())


@pytest.mark.parametrize("caches", [True, False])
def test_the_callers_cache_is_as_before_and_gives_gradients(caches):
    layer = nn.Linear(2, 2).eval()
    with torch.autocast("cpu", cache_enabled=caches):
        with pytest.raises(KeyboardInterrupt), torch.no_grad(), eval_mode(layer):
            layer(torch.ones(2))
            raise KeyboardInterrupt
        assert torch.is_autocast_cache_enabled() == caches
        layer(torch.ones(2)).sum().backward()
    assert layer.weight.grad.eq(1).all()


@pytest.mark.expensive
def test_pi3xs_part_for_conditions_is_rounded_too(tmp_path):
    torch.save({"model": tiny_x().state_dict(), "config": X_SIZES}, tmp_path / "x.pt")
    assert round_weights(load_model(tmp_path / "x.pt"), torch.bfloat16).depth_encoder is None
    model = load_model(tmp_path / "x.pt")
    model.load_conditions()
    round_weights(model, torch.bfloat16)
    for block in (model.decoder[0], model.depth_encoder.blocks[0], model.pose_inject_blk[0]):
        assert block.attn.qkv.weight.dtype == torch.bfloat16
    assert model.metric_head.weight.dtype == torch.float32


@pytest.mark.expensive
@pytest.mark.parametrize("dtype", [None, torch.bfloat16], ids=str)
def test_mvdiffs_dtype_applies_to_the_unet_in_place_of_the_callers_autocast(dtype):
    networks = mvdiff_weights.load_model("small")
    seen = []
    for part in (networks.unet, networks.frozen.vae.decoder):
        part.conv_in.register_forward_hook(lambda _, __, out: seen.append(out.dtype))
    options = {"steps": 1, "guidance": 1}
    exact = networks.infer(ROOT / "demo/object.png", **options)
    assert set(seen) == {torch.float32}
    seen.clear()
    with torch.autocast("cpu", torch.float16):
        views = networks.infer(ROOT / "demo/object.png", **options, dtype=dtype)
    assert seen[0] == (dtype or torch.float32) and set(seen[1:]) == {torch.float32}
    for name, image in exact.items():
        error = np.abs(np.float32(views[name]) - image).mean()
        assert error < 3 if dtype else error == 0
