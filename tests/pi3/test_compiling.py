"""pi3/speed.py: the first steps' graphs suffice, and agree with eager code."""

from itertools import islice

import pytest
import torch._functorch.config
import torch.nn.functional as F
from tiny_pi3 import images, loss_of, tiny
from torch import Tensor
from torch._dynamo.testing import CompileCounter

from pi3.dataset import plan
from pi3.model import Pi3
from pi3.options import DEFAULTS, parse
from pi3.speed import compile_blocks, for_training

ON = "compile: on, for the transformer blocks"
FIRST = ((1, 3, 28, 42), (1, 2, 42, 28), (2, 3, 28, 56), (1, 4, 28, 42), (3, 2, 42, 42))
LATER = ((1, 5, 56, 42), (4, 2, 28, 70), (2, 6, 42, 56))


@pytest.fixture(autouse=True)
def fresh_compiler():
    """for_training changes these settings for the rest of the process."""
    torch.compiler.reset()
    with (
        torch._dynamo.config.patch(suppress_errors=False, cache_size_limit=8),
        torch._functorch.config.patch(force_non_lazy_backward_lowering=False),
    ):
        yield
    torch.compiler.reset()


def gradients_of(model: Pi3, amp: torch.dtype | None = None) -> dict[str, Tensor]:
    """With the loss under "loss"."""
    model.zero_grad()
    with torch.autocast("cpu", amp, enabled=amp is not None):
        out = model(images())
    loss = loss_of(out)
    loss.backward()
    return {name: p.grad.clone() for name, p in model.named_parameters()} | {"loss": loss.detach()}


def compare(gradients: dict[str, Tensor], expected: dict[str, Tensor], tolerance: float) -> None:
    for name, value in expected.items():
        error = (gradients[name] - value).abs().max()
        assert error <= tolerance * value.abs().max() + 1e-6, name


@pytest.mark.expensive
@pytest.mark.parametrize(
    "depth, first, later",
    [(2, FIRST[:3], LATER[:1]), pytest.param(4, FIRST, LATER, marks=pytest.mark.slow)],
)
def test_compiled_blocks_take_changing_sizes(depth: int, first: tuple, later: tuple):
    """Views and sizes change every step: the graphs of the first few serve all others."""
    counters = torch._dynamo.utils.counters
    counters.clear()
    model = tiny(dec_depth=depth, num_dec_blk_not_to_checkpoint=1).train()
    expected = gradients_of(model)
    compile_blocks(model, backend="eager")
    for shape in first:
        loss_of(model(images(*shape))).backward()
    graphs = counters["stats"]["unique_graphs"]
    for shape in later:
        loss_of(model(images(*shape))).backward()
    compare(gradients_of(model), expected, 1e-4)
    assert graphs > 0 and counters["stats"]["unique_graphs"] == graphs
    assert not counters["graph_break"]


@pytest.mark.slow
@pytest.mark.parametrize("amp", [None, torch.bfloat16])
def test_compiled_blocks_have_the_same_gradients(amp: torch.dtype | None):
    model = tiny(train_conf=True, num_dec_blk_not_to_checkpoint=2, checkpoint_heads=True).train()
    expected = gradients_of(model, amp)
    compile_blocks(model, backend="aot_eager")
    # Fused casts round bfloat16 elsewhere
    compare(gradients_of(model, amp), expected, 1e-4 if amp is None else 2e-2)


def compiled(model, recipe: str) -> tuple:
    """Compile as train.py does. Returns the config and the log, which goes on growing."""
    path = DEFAULTS.with_name(f"train_pi3_{recipe}.yaml")
    cfg = parse(["--config", str(path), "compile=true"])
    lines = []
    for_training(model, [], cfg, lines.append)
    return cfg, lines


@pytest.mark.slow
@pytest.mark.torch_from("2.14")
@pytest.mark.parametrize("recipe", ["lowres", "highres"])
def test_no_new_graph_after_ten_steps(recipe, monkeypatch):
    """With the sizes and views that the recipe draws. Attention would take minutes at these."""
    monkeypatch.setattr(F, "scaled_dot_product_attention", lambda q, k, v: q + k + v)
    model = tiny(dec_depth=4, num_dec_blk_not_to_checkpoint=2).train()
    cfg, lines = compiled(model, recipe)
    counter = CompileCounter()
    graphs = []
    with torch.compiler.set_stance(force_backend=counter):
        for keys in islice(plan(cfg, 0), 60 * cfg.accumulation):
            _, views, width, height = keys[0]
            images = torch.zeros(len(keys), views, 3, height, width)
            h, w = height // 14, width // 14
            hidden = model.decode(model.encode(images), views, h, w)
            model.read(hidden, images.shape[:2], h, w)
            graphs.append(counter.frame_count)
    assert 0 < graphs[9] == graphs[-1]
    assert lines == [ON]


@pytest.mark.slow
@pytest.mark.torch_from("2.14")
@pytest.mark.timeout(1800)
def test_inductor_agrees_with_eager_code():
    model = tiny(dec_depth=4, num_dec_blk_not_to_checkpoint=2).train()
    expected = gradients_of(model)
    _, lines = compiled(model, "highres")
    compare(gradients_of(model), expected, 1e-4)
    assert lines == [ON]
