"""The mistakes that hand-written training loops are known for, looked for in each of the five."""

import json
import math
import shutil

import pytest
import runs
import torch
from edits import each, same_state
from labs import FP16, SCALE, STEPS, Lab, curve, moved, progress, rows
from labs import lab as lab
from labs import straight as straight
from runs import checkpoint, difference, once
from systems import SYSTEMS

from common.weights import read_weights

pytestmark = pytest.mark.expensive
every = each("lbm")
with_ema = pytest.mark.parametrize("name", [name for name in SYSTEMS if SYSTEMS[name].ema])


def moments(folder, step: int) -> dict[str, torch.Tensor]:
    """{parameter: Adam's mean of its gradients}."""
    (saved,) = checkpoint(folder, step, "optimizer")["optimizers"]
    names = [name for group in saved["param_groups"] for name in group["param_names"]]
    return {names[number]: state["exp_avg"] for number, state in saved["state"].items()}


# ------------------------------------------------------------------------------ one process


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
def test_a_scaled_loss_trains_as_an_unscaled_one(lab, straight):
    """A scale that is a power of two rounds nothing, so it must be undone before the clipping."""
    lab.run("run", {"max_steps": 1})
    plain, scaled = (curve(run, "train/grad_norm")[1] for run in (lab.folder / "run", straight()))
    assert plain == pytest.approx(scaled, rel=1e-6)
    torch.testing.assert_close(moments(lab.folder / "run", 1), moments(straight(), 1))


@every
def test_under_autocast_the_same_tensors_learn(lab, straight):
    """A layer that autocast first runs without gradients would keep weights that have none."""
    lab.run("run", {"max_steps": 1, "amp": "bf16"})
    run = lab.folder / "run"
    learning = lambda folder: {name for name, it in moments(folder, 1).items() if it.any()}
    assert learning(run) >= learning(straight()) != set()
    assert curve(run, "loss/loss")[1] != curve(straight(), "loss/loss")[1]


@with_ema
def test_the_average_moves_once_in_a_step(lab):
    """Not once for each batch. The warm-up has passed a decay of 0.1 at the second step."""
    lab.run("run", {"max_steps": 2, "ema_decay": 0.1, "lr": 1e-3})
    before, after = (checkpoint(lab.folder / "run", step, "ema")["model"] for step in (1, 2))
    weights = checkpoint(lab.folder / "run", 2)["model"]
    names = [name for name in weights if weights[name].is_floating_point()]
    flat = lambda tensors: torch.cat([tensors[name].double().flatten() for name in names])
    expected = 0.1 * flat(before) + 0.9 * flat(weights)
    assert (flat(after) - expected).norm() < 0.01 * (flat(after) - flat(before)).norm()


@every
def test_validating_and_drawing_leave_the_training_alone(name, lab):
    """Dropout is on again afterwards, and frozen batch norms stay frozen."""
    short = {"max_steps": 2, "accumulation": 1}
    short |= {"bn": "frozen"} if name in ("lbm", "stereo") else {}
    busy = {"validate_every": 1, "vis_every": 1, "val.first": "true"}
    lab.run("quiet", short, trace=str(lab.folder / "quiet.txt"))
    lab.run("busy", short, lab.system.validate, busy, trace=str(lab.folder / "busy.txt"))
    assert list(progress(lab.folder / "busy")["scores"]) == ["0", "1", "2"]
    assert rows(lab.folder / "busy.txt") == rows(lab.folder / "quiet.txt")
    same_state(lab.folder / "busy", lab.folder / "quiet", 2)
    assert [place for place in moved(lab.folder / "busy", 1, 2) if "running_" in place] == []


@every
def test_a_worse_validation_after_a_resume_leaves_the_best_weights(lab, straight):
    run = shutil.copytree(straight(), lab.folder / "run")
    lab.run("run", lab.system.validate, {"max_steps": STEPS + 1}, worse_scores=STEPS, **FP16)
    assert list(progress(run)["scores"]) == ["2", "4", "5"]
    assert progress(run)["best"] == progress(straight())["best"]
    assert difference(read_weights(run)[0], read_weights(straight())[0]) == []


@every
def test_more_steps_continue_at_the_rates_of_the_longer_schedule(lab, straight):
    """Not at the 0 where the first one has ended. `straight` has skipped one step."""
    lab.run("run", {"steps": 2, "accumulation": 1})
    lab.run("run", {"max_steps": 3, "accumulation": 1})
    assert curve(lab.folder / "run", "train/lr")[3] == curve(straight(), "train/lr")[4] > 0
    assert moved(lab.folder / "run", 2, 3)


# ------------------------------------------------------------------------------ bad steps


@every
def test_an_infinite_loss_is_skipped_although_its_gradient_is_finite(name, lab):
    fault = {"system": name, "steps": [1]}
    output = lab.run("run", {"max_steps": 2, "accumulation": 1}, infinite_loss=fault)
    assert "non-finite loss or gradient at step 2" in output
    assert moved(lab.folder / "run", 1, 2) == []


@every
def test_the_search_for_a_loss_scale_goes_on_until_the_scale_has_collapsed(lab):
    """From 4 it falls to 2, 1 and 0.5. Only the last two steps count as bad."""
    options = {"max_steps": 8, "max_bad_steps": 3, "accumulation": 1, "save_every": 0}
    output = lab.run("run", options, scaler=4, gradient={"steps": list(range(8))}, code=2)
    assert "overflow at step 1" in output and "at step 3" in output and "at step 4" not in output
    error = output.splitlines()[-1]
    assert error.startswith("error: ") and "loss scale" in error and "amp=" in error


@each("pi3")
def test_the_first_overflows_do_not_count_towards_max_bad_steps(lab):
    options = {"max_bad_steps": 1, "accumulation": 1, "save_every": 0}
    lab.run("run", options, scaler=SCALE, gradient={"steps": [0, 1, 2]})
    assert curve(lab.folder / "run", "train/skipped") == {1: 1, 2: 2, 3: 3, 4: 3}


@every
def test_what_is_not_finite_on_one_rank_is_skipped_on_all(lab):
    """Rank 1's activations overflow in step 2, and from step 4 on. Two in a row end the run."""
    options = {"max_steps": 8, "max_bad_steps": 2}
    fault = {"rank": 1, "steps": [1, 3, 4, 5]}
    output = lab.run("run", lab.system.validate, options, ranks=2, loss=fault, code=1)
    for step in range(1, 7):
        assert (f"non-finite loss or gradient at step {step}, samples" in output) == (
            step in (2, 4, 5)
        )
    assert "error: 2 steps in a row were not finite" in output
    run = lab.folder / "run"
    assert lab.newest("run") == 4
    for part in ("", "ema") if lab.system.ema else ("",):
        assert moved(run, 1, 2, part) == [] != moved(run, 2, 3, part)
        assert all(it.isfinite().all() for it in checkpoint(run, 4, part)["model"].values())
    assert curve(run, "train/skipped") == {1: 0, 2: 1, 3: 1, 4: 2}
    assert curve(run, "train/lr")[2] == curve(run, "train/lr")[3]
    assert progress(run)["best"] in (2, 4)  # so its score is finite


# ------------------------------------------------------------------------------ two ranks

REPEATABLE = {
    "lbm": {"model.dropout": 0.0, "model.random_memory_mask_drop": 0.0},
    # Its untrained gradient is chaotic: at the usual rate, rounding changes the third by a tenth
    "stereo": {"optimizer.params.0.lr": 1e-10},
}
THREE_HELD_OUT = {"pi3": {"val.samples.tartanair": 3}, "mvdiff": {"val.objects": 3}}


@pytest.fixture
def pair(name, tmp_path_factory):
    """A lab whose "run" has made 3 steps of 2 x 2 batches on two ranks, and has then scored three
    samples. Its options are in `options`. It has no dropout, which each rank would draw anew.
    """
    system = SYSTEMS[name]
    sizes = system.synth | ({"val_scenes": 3} if "val_scenes" in system.synth else {})
    data = runs.generated(tmp_path_factory, name, *(f"--{k}={v}" for k, v in sizes.items()))
    options = system.validate | REPEATABLE.get(name, {}) | THREE_HELD_OUT.get(name, {})
    options |= {"max_steps": 3, "validate_every": 100, "save_every": 2}

    def make(folder):
        Lab(name, folder, data).run("run", options, {"accumulation": 2}, ranks=2, no_dropout=True)

    pair = Lab(name, once(tmp_path_factory, f"pair_{name}", make), data)
    pair.options = options
    return pair


@every
def test_two_ranks_that_accumulate_make_the_steps_of_one_process(lab, pair):
    lab.run("run", pair.options, {"accumulation": 4}, data=pair.data, no_dropout=True)
    one, two = lab.folder / "run", pair.folder / "run"
    assert curve(one, "train/lr") == curve(two, "train/lr")
    for tag in ("loss/loss", "train/grad_norm"):
        assert curve(two, tag) == pytest.approx(curve(one, tag), rel=2e-3)


@every
def test_the_score_of_two_ranks_is_that_of_the_saved_weights(lab, pair):
    """Their shares are uneven, and each has its own batch statistics. Step 3 ends no interval."""
    run = shutil.copytree(pair.folder / "run", lab.folder / "run")
    assert lab.newest("run") == 3
    assert json.loads((run / "progress.json").read_text())["count"]["own"] == 3
    (run / "progress.json").unlink()
    lab.run("run", pair.options, {"accumulation": 2}, data=pair.data)
    one, two = (progress(it)["scores"]["3"]["own"] for it in (run, pair.folder / "run"))
    assert one == pytest.approx(two, rel=1e-5)


NO_LABELS = {
    "lbm": {"visible": False},
    "stereo": {"disparity_mask": False},
    "moge": {"depth": math.nan, "depth_mask_fin": False, "depth_mask_inf": False},
    "pi3": {"depth": 0.0},
}


@pytest.mark.parametrize("name", NO_LABELS)  # each of mvdiff's samples is its own label
def test_a_rank_without_labels_neither_hangs_nor_spoils_the_step(name, lab):
    fault = {"rank": 1, "values": NO_LABELS[name]}
    lab.run("run", {"max_steps": 2}, ranks=2, unlabelled=fault)
    assert curve(lab.folder / "run", "train/skipped") == {1: 0, 2: 0}
    assert moved(lab.folder / "run", 1, 2)


ONE_TERM = "last: {function: disparity_l1_loss}"
ONE_TERM += ", initial: {function: initial_disparity_loss, weight: 0}"
ABLATED = {
    "lbm": {"loss.uncertainty": 0.0, "loss.visibility": 0.0, "loss.candidates": 0.0},
    "stereo": {"loss": "{stereo: {" + ONE_TERM + "}}"},
    "moge": {"loss.synthetic.mask_l2.weight": 0.0},
    "pi3": {"loss.translation": 0.0, "loss.rotation": 0.0},
}


@pytest.mark.parametrize("name", ABLATED)  # mvdiff has one head
def test_two_ranks_train_a_network_with_a_head_that_no_loss_reaches(name, lab):
    """DDP would fail in the second step."""
    lab.run("run", ABLATED[name], {"max_steps": 2, "accumulation": 2}, ranks=2)
    assert moved(lab.folder / "run", 1, 2)
