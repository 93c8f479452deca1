"""speed.py: `compile=true` computes what eager code does."""

from types import SimpleNamespace

import pytest
import torch
import torch._functorch.config
from tiny_mvdiff import inputs, small_unet

from mvdiff.speed import for_training

pytestmark = pytest.mark.torch_from("2.14")  # older compilers lack the settings used here


@pytest.fixture(autouse=True)
def fresh_compiler():
    """for_training changes these settings for the rest of the process."""
    torch.compiler.reset()
    with (
        torch._dynamo.config.patch(suppress_errors=False),
        torch._functorch.config.patch(force_non_lazy_backward_lowering=False),
    ):
        yield
    torch.compiler.reset()


def step(unet) -> dict:
    """The loss and the gradients."""
    given = inputs()
    loss = (unet(**given)["prediction"] - given["noisy"]).square().mean()
    unet.zero_grad()
    loss.backward()
    return {name: p.grad for name, p in unet.named_parameters()} | {"loss": loss.detach()}


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_inductor_agrees_with_eager_code():
    unet = small_unet(block_out_channels=(16, 32)).train()
    expected = step(unet)
    lines = []
    cfg = SimpleNamespace(compile=True, checkpointing=False, deterministic=True)
    for_training((unet, None), [], cfg, lines.append)
    found = step(unet)
    for name, value in expected.items():
        assert (found[name] - value).norm() <= 1e-4 * value.norm() + 1e-6, name
    assert lines == ["compile: on, for the UNet's blocks"]
