"""Inference holds its weights once, and the scripts store them in 16 bits with the same results."""

import json
import weakref

import numpy as np
import pytest
import torch
from contract import NETWORKS, Subject
from repetitions import one_of
from rounded import infer_in
from runs import run
from systems import tiny_data
from test_gpu import INFER
from test_laptops import EVALUATION
from tiny_pi3 import X_SIZES, tiny_x
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from lbm.model import Tracker
from pi3.eval import predict
from pi3.nets.host import eval_mode
from pi3.weights import load_model, round_weights

slow = pytest.mark.slow
DTYPES = {"h100": "torch.bfloat16", "t4": "torch.float16"}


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
    model = round_weights(load_model(tmp_path / "x.pt"), torch.bfloat16, conditions=True)
    for block in (model.decoder[0], model.depth_encoder.blocks[0], model.pose_inject_blk[0]):
        assert block.attn.qkv.weight.dtype == torch.bfloat16
    assert model.metric_head.weight.dtype == torch.float32


@pytest.mark.expensive
@pytest.mark.parametrize("card", ["h100", pytest.param("t4", marks=slow)])
def test_rounded_networks_give_the_same_bits(card):
    run("tests/gpu/rounded.py", "network_gives_the_same", *NETWORKS, gpu=card)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, card",
    [("pi3", "h100")]
    + [pytest.param(name, "h100", marks=slow) for name in ("lbm", "moge")]
    + [pytest.param(name, "t4", marks=slow) for name in ("stereo", "mvdiff")],
)
def test_infer_py_gives_the_same_bits(name, card, tmp_path):
    words = [*INFER[name].split(), "--checkpoint", "small", "--amp", "on"]
    program = ["tests/gpu/rounded.py", "script_gives_the_same", f"{name}/infer.py", tmp_path]
    assert f"stored in {DTYPES[card]}" in run(*program, *words, gpu=card)
    files = [*tmp_path.glob("plain/**/*.npz"), *tmp_path.glob("plain/**/*.png")]
    assert files
    for file in files:
        other = tmp_path / "rounded" / file.relative_to(tmp_path / "plain")
        if file.suffix == ".npz":
            np.testing.assert_equal(dict(np.load(other)), dict(np.load(file)))
        else:
            assert other.read_bytes() == file.read_bytes()


def scores_in(value: object) -> object:
    """The content of a file of scores, without what differs between two runs."""
    if isinstance(value, list):
        return [scores_in(item) for item in value]
    if isinstance(value, dict):
        kept = value.keys() - {"seconds", "fps", "out"}
        return {key: scores_in(value[key]) for key in kept}
    return value


@slow
@pytest.mark.parametrize("name", INFER)
def test_eval_py_gives_the_same_scores(name, tmp_path, tmp_path_factory):
    below, *options = EVALUATION.get(name, ". --limit 1 --num_tokens 50").split()
    words = ["--data", tiny_data(tmp_path_factory, name) / below, *options]
    words += ["--checkpoint", "small", "--amp", "on"]
    program = ["tests/gpu/rounded.py", "script_gives_the_same", f"{name}/eval.py", tmp_path]
    assert "stored in torch.bfloat16" in run(*program, *words, gpu="h100")
    found = json.loads((tmp_path / "rounded" / "scores.json").read_text())
    expected = json.loads((tmp_path / "plain" / "scores.json").read_text())
    np.testing.assert_equal(scores_in(found), scores_in(expected))


@slow
def test_the_published_pi3_needs_less_than_2_gib():
    row = run("bench/infer_memory.py", "pi3").splitlines()[-1]
    in_python, in_scripts = (float(cell.split()[0]) for cell in row.split("|")[3:5])
    assert in_scripts < 2 and in_python < 3.7  # the float32 weights take 3.57
