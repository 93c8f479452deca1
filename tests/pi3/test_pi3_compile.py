"""`compile=true` in pi3: the first steps' graphs suffice, and agree with eager code."""

from types import SimpleNamespace

import pytest
import torch
import torch._functorch.config
import torch.nn.functional as F
from test_pi3_model import compare, gradients_of
from tiny_pi3 import tiny
from torch._dynamo.testing import CompileCounter

from pi3.dataset import plan
from pi3.options import DEFAULTS, parse
from pi3.training.compiling import speed_up

pytestmark = [pytest.mark.slow, pytest.mark.torch_from("2.14")]

ON = "compile: on, for the transformer blocks"


@pytest.fixture(autouse=True)
def fresh_compiler():
    """speed_up changes these settings for the rest of the process."""
    torch.compiler.reset()
    with (
        torch._dynamo.config.patch(suppress_errors=False, cache_size_limit=8),
        torch._functorch.config.patch(force_non_lazy_backward_lowering=False),
    ):
        yield
    torch.compiler.reset()


def compiled(model, recipe: str) -> tuple:
    """Compile as train.py does. Returns the config and the log, which goes on growing."""
    path = DEFAULTS.with_name(f"train_pi3_{recipe}.yaml")
    cfg = parse(["--config", str(path), "compile=true"])
    lines = []
    speed_up(model, cfg, SimpleNamespace(text=lines.append))
    return cfg, lines


@pytest.mark.parametrize("recipe", ["lowres", "highres"])
def test_no_new_graph_after_ten_steps(recipe, monkeypatch):
    """With the sizes and views that the recipe draws. Attention would take minutes at these."""
    monkeypatch.setattr(F, "scaled_dot_product_attention", lambda q, k, v: q + k + v)
    model = tiny(dec_depth=4, num_dec_blk_not_to_checkpoint=2).train()
    cfg, lines = compiled(model, recipe)
    counter = CompileCounter()
    graphs = []
    with torch.compiler.set_stance(force_backend=counter):
        for keys in plan(cfg, 0, 60):
            _, views, width, height = keys[0]
            images = torch.zeros(len(keys), views, 3, height, width)
            h, w = height // 14, width // 14
            hidden = model.decode(model.encode(images), views, h, w)
            model.read(hidden, images.shape[:2], h, w)
            graphs.append(counter.frame_count)
    assert 0 < graphs[9] == graphs[-1]
    assert lines == [ON]


@pytest.mark.timeout(1800)
def test_inductor_agrees_with_eager_code():
    model = tiny(dec_depth=4, num_dec_blk_not_to_checkpoint=2).train()
    expected = gradients_of(model)
    _, lines = compiled(model, "highres")
    compare(gradients_of(model), expected, 1e-4)
    assert lines == [ON]
