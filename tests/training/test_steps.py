"""What a step of each trainer computes with a scaled loss, and what a skipped one leaves alone."""

import re

import pytest
import runs
import torch
from edits import each, same_state
from labs import SCALE, STEPS, curve, moved, progress, rows, shared
from labs import lab as lab
from labs import straight as straight
from runs import checkpoint, difference
from trivial_runs import steps_in

pytestmark = pytest.mark.expensive
every = each("lbm")


def moments(folder, step: int) -> dict[str, torch.Tensor]:
    """{parameter: Adam's mean of its gradients}."""
    (saved,) = checkpoint(folder, step, "optimizer")["optimizers"]
    names = [name for group in saved["param_groups"] for name in group["param_names"]]
    return {names[number]: state["exp_avg"] for number, state in saved["state"].items()}


# ------------------------------------------------------------------------------ good steps


@every
def test_a_step_differentiates_the_mean_of_its_batches(straight):
    first = rows(straight() / "trace")[0]
    assert len(first["reported"]) == 2
    assert first["differentiated"] == pytest.approx([SCALE * it / 2 for it in first["reported"]])
    assert curve(straight(), "loss/loss")[1] == pytest.approx(sum(first["reported"]) / 2)


@every
def test_the_logged_rate_is_the_one_that_its_step_has_used(straight):
    used = [(row["step"] + 1, row["lr"]) for row in rows(straight() / "trace")]
    assert used == list(curve(straight(), "train/lr").items()) and len(used) == STEPS


@every
def test_an_overflow_changes_nothing_but_the_loss_scale(lab, straight):
    run = straight()
    for part in ("", "ema") if lab.system.ema else ("",):
        assert moved(run, 1, 2, part) == [] != moved(run, 2, 3, part)
    assert difference(moments(run, 1), moments(run, 2)) == []
    saved = [checkpoint(run, step, "optimizer") for step in (1, 2, STEPS)]
    assert [it["scaler"]["scale"] for it in saved] == [SCALE, SCALE / 2, SCALE / 2]
    assert [it["skipped"] for it in saved] == [0, 1, 1]
    rates = curve(run, "train/lr")
    assert rates[2] == rates[3]
    log = runs.log_of(run)
    assert "overflow at step 2" in log and "non-finite" not in log  # no sample is at fault


@every
def test_every_trainable_parameter_gets_a_gradient(straight):
    assert [row["without_gradient"] for row in rows(straight() / "trace")] == STEPS * [0]
    assert "no gradient" not in runs.log_of(straight())


@every
def test_under_autocast_the_same_tensors_learn(lab, straight):
    """A layer that autocast first runs without gradients would keep weights that have none."""
    lab.run("run", {"max_steps": 1, "amp": "bf16"})
    run = lab.folder / "run"
    learning = lambda folder: {name for name, it in moments(folder, 1).items() if it.any()}
    assert learning(run) >= learning(straight()) != set()
    assert curve(run, "loss/loss")[1] != curve(straight(), "loss/loss")[1]
    assert checkpoint(run, 1, "optimizer")["scaler"] == {}  # bfloat16 needs no loss scale


@each("lbm", repeated=("stereo",))  # with batch norms; `TestValidation` checks all five
def test_validating_and_drawing_leave_the_training_alone(name, lab):
    """Dropout is on again afterwards, and frozen batch norms stay frozen. A step that is validated
    is saved too, whatever `save_every` says.
    """
    short = {"max_steps": 2, "accumulation": 1}
    short |= {"bn": "frozen"} if name in ("lbm", "stereo") else {}
    busy = {"validate_every": 1, "vis_every": 1, "val.first": "true", "save_every": 0}
    lab.run("quiet", short, trace=str(lab.folder / "quiet.txt"))
    lab.run("busy", short, lab.system.validate, busy, trace=str(lab.folder / "busy.txt"))
    assert list(progress(lab.folder / "busy")["scores"]) == ["0", "1", "2"]
    assert steps_in(lab.folder / "busy") == [1, 2]
    assert rows(lab.folder / "busy.txt") == rows(lab.folder / "quiet.txt")
    same_state(lab.folder / "busy", lab.folder / "quiet", 2)
    assert [place for place in moved(lab.folder / "busy", 1, 2) if "running_" in place] == []


# ------------------------------------------------------------------------------ skipped steps


@every
def test_an_infinite_loss_is_skipped_although_its_gradient_is_finite(name, lab):
    """Here by an optimizer that is not fused, for which the loop has a branch of its own."""
    fault = {"system": name, "steps": [1]}
    options = {"max_steps": 2, "accumulation": 1}
    output = lab.run("run", options, infinite_loss=fault, not_fused=True)
    assert "non-finite loss or gradient at step 2" in output
    assert moved(lab.folder / "run", 1, 2) == []
    (saved,) = checkpoint(lab.folder / "run", 2, "optimizer")["optimizers"]
    assert not any(group["fused"] for group in saved["param_groups"])
    assert {state["step"].item() for state in saved["state"].values()} == {1}


@every
def test_the_search_for_a_loss_scale_goes_on_until_the_scale_has_collapsed(lab):
    """From 4 it falls to 2, 1 and 0.5. Only the last two steps count as bad."""
    options = {"max_steps": 8, "max_bad_steps": 3, "accumulation": 1, "save_every": 0}
    output = lab.run("run", options, scaler=4, gradient={"steps": list(range(8))}, code=2)
    assert "overflow at step 1" in output and "at step 3" in output and "at step 4" not in output
    error = output.splitlines()[-1]
    assert error.startswith("error: ") and "loss scale" in error and "--amp " in error


@shared
def test_the_first_overflows_do_not_count_towards_max_bad_steps(lab):
    """The test above shows that each loop tells `Skips` of its scale."""
    options = {"max_bad_steps": 1, "accumulation": 1, "save_every": 0}
    lab.run("run", options, scaler=SCALE, gradient={"steps": [0, 1, 2]})
    assert curve(lab.folder / "run", "train/skipped") == {1: 1, 2: 2, 3: 3, 4: 3}


@every
def test_what_is_not_finite_on_one_rank_is_skipped_on_all(lab):
    """Rank 1's activations overflow in step 2, and from step 4 on. Two in a row end the run."""
    options = {"max_steps": 8, "max_bad_steps": 2}
    fault = {"rank": 1, "steps": [1, 3, 4, 5]}
    output = lab.run("run", lab.system.validate, options, ranks=2, loss=fault, code=1)
    assert re.findall(r"non-finite loss or gradient at step (\d), samples", output) == list("245")
    assert "error: 2 steps" in output
    run = lab.folder / "run"
    assert lab.newest("run") == 4
    for part in ("", "ema") if lab.system.ema else ("",):
        assert moved(run, 1, 2, part) == [] != moved(run, 2, 3, part)
        assert all(it.isfinite().all() for it in checkpoint(run, 4, part)["model"].values())
    assert curve(run, "train/skipped") == {1: 0, 2: 1, 3: 1, 4: 2}
    assert curve(run, "train/lr")[2] == curve(run, "train/lr")[3]
    assert progress(run)["best"] in (2, 4)  # so its score is finite
