"""A train.py whose loader, schedule and log are the user's own is as safe as the original, and one
that skips batches or leaves its loop still saves.
"""

import re

import pytest
from edits import CLOCK, STEPS, TIMEOUT, Edited, each, only, oversights, same_state
from repetitions import one_of, repetition
from runs import checkpoint, difference, metrics, same_end

pytestmark = pytest.mark.expensive

# What the network and the loss read
KEYS = {
    "lbm": "video queries tracks visible valid",
    "stereo": "left_image right_image disparity disparity_mask label",
    "moge": "image depth depth_mask_fin depth_mask_inf intrinsics label_type is_metric normal",
    "pi3": "images depth intrinsics poses has_normals",
    "mvdiff": None,
}
ABOUT_THE_SAMPLE = ["position", "path", "name", "sequence", "bad", "set"]
OWN_LOADER = """
def own_loader(read, plan):
    for keys in plan:
        batch = data.stack([read(key, 0) for key in keys])
        yield [{{key: batch[key] for key in batch if {is_kept}}}]
"""
SCHEDULER = """
for group in state.optimizer.param_groups:
    group["lr"] = 1e-4
state.extra = {"scheduler": torch.optim.lr_scheduler.StepLR(state.optimizer, 1, 0.5)}
"""
SCHEDULE = r"(lr = rate_at\(|done = )state\.guard\.done(.*\n)+?(?= +(#|state\.guard\.check))"
SIGTERM = "os.kill(os.getpid(), signal.SIGTERM)"


@pytest.fixture
def trainer(name, tmp_path, tmp_path_factory):
    return Edited(name, tmp_path, tmp_path_factory)


def use_own_loader(trainer: Edited) -> None:
    keys = KEYS[trainer.name]
    is_kept = f"key in {keys.split()}" if keys else f"key not in {ABOUT_THE_SAMPLE}"
    trainer.define(OWN_LOADER.format(is_kept=is_kept))
    trainer.replace(r"return data\.Batches\(", "return own_loader(read, keys)")


def use_scheduler(trainer: Edited) -> None:
    trainer.replace(SCHEDULE, "")
    trainer.before("step = run.restore(", SCHEDULER)
    trainer.after("state.scaler.update()", 'state.extra["scheduler"].step()')


@pytest.fixture
def bare(trainer):
    """A loop without `batches`, the schedule and `log.step`, whose steps take 3/4 of TIMEOUT."""
    use_own_loader(trainer)
    use_scheduler(trainer)
    trainer.replace("batches = _open", "own = _open_batches(sets, cfg, run, state, step, 0)")
    trainer.replace(r"micro_batches = next", "micro_batches = next(own)")
    trainer.replace(r"log\.step\(", "pass")
    trainer.define(CLOCK)
    trainer.before("step += 1", f"spend({0.75 * TIMEOUT})")
    return trainer


# ------------------------------------------------------------------------------ own parts


@each("moge", repeated=("pi3",))
def test_an_own_loader_and_scheduler_log_draw_and_resume(trainer):
    use_own_loader(trainer)
    use_scheduler(trainer)
    options = {"max_steps": 2, "vis_every": 2}
    output = trainer.run("straight", options)
    assert not oversights(output) and "KeyError" not in output
    trainer.run("resumed", options, {"max_steps": 1})
    assert not oversights(trainer.run("resumed", options))
    same_state(trainer.project / "resumed", trainer.project / "straight", 2)
    saved = checkpoint(trainer.project / "resumed", 2, "optimizer")["optimizer"]
    assert {group["lr"] for group in saved["param_groups"]} == {1e-4 / 4}
    assert metrics(trainer.project / "resumed")[2]["loss/loss"] > 0


@each("lbm", repeated=())
def test_the_watchdog_spares_a_bare_loop_and_sigterm_saves_it(bare):
    """Steps for twice the timeout follow the validation, which is the first to mark progress."""
    bare.disturb(3, SIGTERM)
    bare.after("finished = ", "if step == 1: validation.run(step)")
    options = {"max_steps": 20, "steps": 20, "validate_every": 1000}
    output = bare.run("run", bare.system.validate, options, disturbed=True)
    assert any(key.startswith("val") for key in metrics(bare.project / "run")[1])
    assert bare.saved("run")[-1] in (4, 5) and not oversights(output)


@each("pi3", repeated=())
def test_a_bare_loop_counts_bad_steps_and_ends_at_their_limit(bare):
    bare.before("state.guard.check(", "loss = loss * (math.nan if step != 1 else 1)")
    output = bare.run("run", {"max_bad_steps": 2, "max_steps": 20, "steps": 20}, code=2)
    assert re.findall(r"non-finite.* step (\d+).*\((\d+) so far", output) == [
        ("0", "1"),
        ("2", "2"),
        ("3", "3"),
    ]
    assert "error: 2 steps" in output and not bare.saved("run")


@each("pi3", repeated=())
def test_a_hang_ends_a_bare_loop(bare):
    bare.disturb(2, "spend(1000, really=1000)")
    output = bare.run("run", disturbed=True, code=1)
    assert re.search(r"TimeoutError.* step [12]\b", output) and " in spend" in output


@repetition
@only("pi3")
def test_a_bare_loop_on_two_ranks_stops_when_one_is_told_to(bare):
    bare.disturb(1, f"if dist.rank() == 1: {SIGTERM}")
    assert not oversights(bare.run("run", ranks=2, disturbed=True))
    assert bare.saved("run") in ([2], [3])


@only("pi3")
def test_two_optimizers_make_one_step(trainer):
    """Step 1 is bad for both, step 2 for the first, and step 3 for the second."""
    code = """
        critic = nn.Linear(1, 1)
        second = torch.optim.Adam(critic.parameters(), fused=True)
        state.extra = {"critic": critic, "second": second}
    """
    trainer.before("step = run.restore(", code)
    trainer.before("state.guard.check(", "loss = loss * (math.nan if step in (1, 2) else 1)")
    code = """
        second = state.extra["second"]
        second.zero_grad()
        value = state.extra["critic"](torch.ones(1)).sum() * (math.nan if step in (1, 3) else 1)
        value.backward()
        state.guard.check(second, value, value.abs(), f"step {step}")
        second.step()
    """
    trainer.after("state.scaler.update()", code)
    output = trainer.run("run", {"max_bad_steps": 4})
    assert output.count("non-finite loss or gradient at") == 3 and not oversights(output)
    rows = metrics(trainer.project / "run")
    assert [rows[step]["train/skipped"] for step in (4, 5)] in ([2, 3], [3, 3])
    saved = checkpoint(trainer.project / "run", STEPS, "optimizer")
    assert saved["skipped"] == 3
    assert saved["extra"]["critic"][0]["weight"].isfinite().all()


# ------------------------------------------------------------------------------ skipped batches

ONCE = "if step == 1 and not vars(state).get('has_skipped'):\n    state.has_skipped = True\n"


@each("moge", repeated=())
def test_a_skipped_batch_does_not_shorten_the_run(trainer):
    trainer.after("micro_batches = next", ONCE + "    continue")
    output = trainer.run("run", {"workers": 1, "max_steps": 3})
    assert trainer.saved("run") == [3] and len(oversights(output)) == 1


@repetition
@only("pi3")
def test_one_of_two_ranks_skips_a_batch(trainer):
    trainer.after("micro_batches = next", ONCE + "    if dist.rank() == 1: continue")
    trainer.run("run", {"max_steps": 3}, ranks=2)
    assert trainer.saved("run") == [3]


@each("lbm", repeated=())
def test_a_break_keeps_the_last_save(trainer):
    trainer.after("step += 1", "if step == 1: break")
    trainer.run("run")
    assert trainer.saved("run") == [1]


@each("pi3", repeated=())
def test_a_continue_in_the_last_step_keeps_its_save(trainer):
    trainer.after("step += 1", "if step == 2: continue")
    trainer.run("run", {"max_steps": 2})
    assert trainer.saved("run") == [2]


@each("pi3", repeated=("moge",))
def test_steps_without_any_micro_batch(trainer):
    """Among them the first and the last one."""
    trainer.before("with dist.accumulate(", "if step != 1: continue")
    trainer.run("run", {"max_steps": 3, "save_every": 1, "vis_every": 1})
    assert trainer.saved("run") == [1, 2, 3]
    weights = [checkpoint(trainer.project / "run", step)["model"] for step in (1, 2)]
    assert difference(*weights)


@pytest.mark.slow
@only("pi3")
def test_a_loss_times_zero_keeps_resuming_exact(trainer):
    trainer.before("accepted = ", 'losses["loss"] = losses["loss"] * (step != 1)')
    trainer.run("straight")
    trainer.run("resumed", {"max_steps": 3})
    trainer.run("resumed")
    same_end(trainer.project / "resumed", trainer.project / "straight", STEPS, (".record",))


# ------------------------------------------------------------------------------ no false alarm

FROZEN = {
    "lbm": {"backbone_lr": 0},
    "stereo": {"freeze_encoder": "true"},
    "moge": {"freeze_encoder": "true"},
    "pi3": {"freeze_encoder": "true"},
    "mvdiff": {"trainable_modules": "[attn1]"},
}


@each("moge", repeated=("pi3",))
@pytest.mark.parametrize("kind", one_of(["lora", "frozen"], "lora"))
def test_an_unedited_script_gets_no_warning(trainer, kind):
    """A step follows a validation."""
    options = {"lora": 2} if kind == "lora" else FROZEN[trainer.name]
    short = {"validate_every": 1, "max_steps": 2}
    assert not oversights(trainer.run("run", options, trainer.system.validate, short))


@repetition
@pytest.mark.torch_from("2.10")
@only("pi3")
def test_a_sharded_network_gets_no_warning(trainer):
    options = {"parallel": "fsdp", "max_steps": 2}
    assert not oversights(trainer.run("run", trainer.system.validate, options, ranks=2))
