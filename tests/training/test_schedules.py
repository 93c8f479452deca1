"""PyTorch's schedulers in the configs of stereo and moge, and the rates that go with them."""

import pytest
import runs
from runs import script
from short_runs import command as command
from short_runs import start
from systems import SYSTEMS

from common.validation import Validation

BOTH = ("stereo", "moge")
PEAK = 3e-4
ONE_CYCLE = {"type": "OneCycleLR", "params": {"max_lr": PEAK, "total_steps": 50}}
COSINE = {"type": "CosineAnnealingLR", "params": {"T_max": 50}}


def after_a_warm_up(schedule: dict) -> dict:
    parts = [{"type": "LinearLR", "params": {"total_iters": 2}}, schedule]
    return {"type": "SequentialLR", "params": {"schedulers": parts, "milestones": [2]}}


@pytest.mark.expensive
@pytest.mark.parametrize("name", BOTH)
@pytest.mark.parametrize("key", ["lr", "encoder_lr"])
def test_a_rate_that_one_cycle_replaces_is_refused(name, key, command):
    words = command(name, {key: 7e-5}, {"lr_scheduler": ONE_CYCLE})
    error = script(*words, code=2).splitlines()[-1]
    assert "max_lr" in error and ("encoder_lr" in error) == (key == "encoder_lr")


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("name", "rate", "schedule"),
    [
        pytest.param("stereo", PEAK, ONE_CYCLE, id="the peak"),
        pytest.param("moge", 7e-5, after_a_warm_up(ONE_CYCLE), id="used earlier"),
    ],
)
def test_rates_that_take_effect_are_accepted(name, rate, schedule, command):
    found = start(command(name, {"lr": rate, "encoder_lr": rate}, {"lr_scheduler": schedule}))
    assert {group["lr"] for group in found.optimizers[0].param_groups} == {rate}


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("name", "schedule"),
    [
        pytest.param("moge", ONE_CYCLE, id="one cycle"),
        pytest.param("stereo", COSINE, id="cosine"),
        pytest.param("moge", after_a_warm_up(COSINE), id="later"),
    ],
)
def test_a_rate_of_0_is_refused_before_any_work(name, schedule, command, monkeypatch):
    monkeypatch.setattr(Validation, "resume", lambda *_: pytest.fail("the validation began"))
    words = command(name, SYSTEMS[name].validate | {"encoder_lr": 0}, {"lr_scheduler": schedule})
    output = script(*words, code=2)
    [error] = [line for line in output.splitlines() if line.startswith("error")]
    option = "--encoder_lr" if schedule is ONE_CYCLE else "--freeze_encoder"
    assert "lr_scheduler" in error and option in error
    assert "Traceback" not in output


@pytest.mark.expensive
@pytest.mark.parametrize("name", BOTH)
def test_a_frozen_encoder_may_have_a_rate_of_0(name, command, tmp_path):
    options = {"freeze_encoder": "true", "max_steps": 1}
    script(*command(name, options, {"lr_scheduler": ONE_CYCLE, "encoder_lr": 0}))
    assert runs.metrics(tmp_path / "run")[1]["train/lr"] == pytest.approx(PEAK / 25)
