"""bench/recipes.py: the step that benchmarks and plans count is a run's largest, not its first."""

import signal
from unittest import mock

import pytest
import torch

from bench import recipes
from bench.recipes import configured_step, read_config
from common.gpu import keeping_switches, set_tf32

AREAS = "data.image_sizes=null data.area_range=[4096,16384] data.aspect_ratio_range=[1,2]"
SIZES = "data.image_sizes=[[64,32],[96,96],[128,32]]"


@pytest.fixture(autouse=True)
def restore_switches():
    with keeping_switches():
        yield


class Called(Exception):
    """Holds the arguments of a network."""


def network_inputs(system: str, words: list[str]) -> tuple:
    def stop(module, arguments):
        raise Called(*arguments)

    cfg = read_config(system, [*words, "batch_size=1", "ema=false"])
    step, state, _ = configured_step(system, cfg, "cpu")
    state.model.register_forward_pre_hook(stop)
    with pytest.raises(Called) as called:
        step()
    return called.value.args


def tiny(system: str, options: str) -> list[str]:
    return ["--config", f"{system}/configs/tiny.yaml", *options.split()]


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["stereo", "moge"])
@pytest.mark.parametrize("options, side", [(SIZES, 96), (AREAS, 128)], ids=["sizes", "areas"])
def test_the_largest_images(system, options, side):
    image, *_ = network_inputs(system, tiny(system, options))
    assert image.shape[-2:] == (side, side)


def test_the_most_tokens():
    options = "model.num_tokens_range=[20,90] low_resolution_training_steps=100"
    assert network_inputs("moge", tiny("moge", options))[1] == 90


def test_the_frozen_networks_of_mvdiff_are_counted_in_the_dtype_of_the_training(monkeypatch):
    frozen = mock.MagicMock()
    parts = lambda *_: ({}, {}, {"frozen": frozen})
    monkeypatch.setitem(recipes.PARTS, "mvdiff", parts)
    monkeypatch.setattr("mvdiff.train.build_model", lambda *_, **__: torch.nn.Linear(1, 1))
    monkeypatch.setattr("mvdiff.train.build_optimizer", lambda *_: None)
    configured_step("mvdiff", read_config("mvdiff", ["amp=bf16"]), "cpu")
    frozen.cast.assert_called_once_with(torch.bfloat16)


@pytest.mark.parametrize(
    "system, options, in_products, in_convolutions",
    [
        ("moge", "", True, True),
        ("moge", "allow_tf32=false", False, False),
        ("lbm", "amp=bf16", False, True),
    ],
)
def test_a_step_uses_tf32_where_train_py_does(system, options, in_products, in_convolutions):
    """Without it, a step of MoGe-2 counts four times as long."""
    set_tf32(not in_products, not in_convolutions)
    configured_step(system, read_config(system, tiny(system, options)), "cpu")
    assert torch.backends.cuda.matmul.allow_tf32 == in_products
    assert torch.backends.cudnn.allow_tf32 == in_convolutions


def test_deterministic_does_not_carry_over_to_the_next_step():
    for is_asked in (True, False):
        cfg = read_config("lbm", tiny("lbm", f"deterministic={is_asked}"))
        configured_step("lbm", cfg, "cpu")
        assert torch.are_deterministic_algorithms_enabled() == is_asked


def test_a_built_step_can_be_stopped():
    """The handlers for a training's stop signal are not left behind."""
    cfg = read_config("lbm", ["--config", "lbm/configs/tiny.yaml"])
    configured_step("lbm", cfg, "cpu")
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
