"""The five trainers, stopped and resumed: the result equals an uninterrupted run in every bit, and
a changed command is followed or refused.
"""

import json
import re
import shutil
import signal
import time
from collections.abc import Callable
from unittest import mock

import boards
import pytest
import runs
import torch
from edits import each
from fine_tunings import DATA
from kill import drill
from labs import FP16, STEPS, curve, logged, moved, progress, samples, shared
from labs import lab as lab
from labs import straight as straight
from permissions import denying
from repetitions import LARGEST, long_only, one_of
from runs import checkpoint, difference
from systems import NAMES, SYSTEMS, tiny_data
from trivial_runs import files_in, steps_in
from trivial_runs import home as home

from common import config, source
from common.weights import read_weights


def stop_and_resume(lab, straight, ranks: int, number: int) -> None:
    """The last rank gets a signal in step 3: after an overflow and a validation, and within an
    epoch. The two launches have other numbers of workers.
    """
    faults = FP16 | {"samples": str(lab.folder / "samples"), "ranks": ranks}
    stop = {"step": 2, "numbers": [number], "rank": ranks - 1}
    code = 128 + number if ranks == 1 else 1  # torchrun has its own
    output = lab.run("run", lab.system.validate, {"workers": 1}, signal=stop, code=code, **faults)
    assert "saved at step 3" in output and lab.newest("run") == 3
    if lab.system.name == "mvdiff":  # a stopped run exports its weights too
        assert any(lab.folder.glob("run/pipeline/unet/*.safetensors"))
    assert "resumed at step 3" in lab.run("run", lab.system.validate, **faults)
    lab.assert_same_end("run", straight(ranks))
    first, again = samples(straight(ranks)), samples(lab.folder)
    assert len(first) == len(dict(first)) >= 2 * STEPS
    assert {pair for pair in again if pair[0] in dict(first)} == first  # workers read ahead


@each(*NAMES)
def test_one_process_goes_on_where_it_was(lab, straight):
    """After submitit's signal. `make test` runs this for all five, whatever it costs."""
    stop_and_resume(lab, straight, 1, signal.SIGUSR2)


@pytest.mark.expensive
@each("pi3", repeated=("lbm",))
def test_stop_signals_and_resumes_leave_no_trace(lab, straight):
    stop_and_resume(lab, straight, 2, signal.SIGUSR1)


@pytest.mark.expensive
@shared
def test_three_ranks_go_on_where_they_were(lab, straight):
    """The first step of a launch sums their gradients in the same order as later ones."""
    stop_and_resume(lab, straight, 3, signal.SIGHUP)


@pytest.mark.expensive
@shared
def test_a_signal_in_the_last_validation_still_fails_the_command(lab, straight):
    stop = {"step": STEPS, "phase": "validation", "numbers": 2 * [signal.SIGTERM]}
    output = lab.run("run", lab.system.validate, signal=stop, code=143, **FP16)
    assert f"saved at step {STEPS}" in output
    assert "Weights:" in lab.run("run", lab.system.validate, **FP16)
    lab.assert_same_end("run", straight())


@pytest.mark.expensive
@shared
def test_dead_rank_is_restarted_by_torchrun(lab, straight):
    death = {"numbers": [signal.SIGKILL], "step": 3, "rank": 1, "once": str(lab.folder / "died")}
    output = lab.run("run", lab.system.validate, ranks=2, restarts=1, signal=death, **FP16)
    assert re.search(r"rank +: 1|local_rank: 1", output) and re.search(
        "resumed at step [23]", output
    )
    lab.assert_same_end("run", straight(2))


@pytest.mark.expensive
@shared
def test_a_run_that_is_killed_in_a_validation_loses_no_step(lab, straight):
    never = {"step": 2, "phase": "validation", "file": str(lab.folder / "never")}
    run = lab.start("run", lab.system.validate, {"save_every": 0}, pause=never, **FP16)
    limit = time.monotonic() + 120
    while not (lab.folder / "run/checkpoint/latest.pt").exists() and time.monotonic() < limit:
        assert run.running(0.05), run.output()
    run.kill()
    assert "resumed at step 2" in lab.run("run", lab.system.validate, {"save_every": 0}, **FP16)
    lab.assert_same_end("run", straight())


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_killed_at_any_moment_the_run_comes_back_bit_for_bit(name):
    counts = drill(name, kills=10)
    assert counts["bit_exact"] == counts["kills"] == 10 > counts["before_the_first_checkpoint"], (
        json.dumps(counts)
    )
    assert counts["most_steps_lost"] <= 2 * counts["save_every"], counts


# ------------------------------------------------------------------------------ a changed command


@pytest.mark.expensive
@shared
def test_world_size_may_change(lab, straight):
    """One rank goes on with what two have begun: the same samples in each step, and losses within
    rounding where no layer counts its batch.
    """
    shutil.copytree(straight(2), lab.folder / "run")
    options = lab.system.validate, lab.system.two, {"checkpoint": 2}
    lab.run("run", *options, samples=str(lab.folder / "samples"), **FP16)
    first, again = dict(samples(straight(2))), dict(samples(lab.folder))
    assert again.items() <= first.items() and len(again) == len(first) // 2
    mine, whole = (curve(run, "loss/loss") for run in (lab.folder / "run", straight(2)))
    assert mine == pytest.approx(whole, rel=lab.system.tolerance)


@pytest.mark.expensive
@each("moge", repeated=("lbm",))
def test_another_batch_size_keeps_the_total_and_repeats_no_sample(name, lab, straight):
    """pi3's batch size counts images, and decides which sequences a batch holds."""
    run = shutil.copytree(straight(), lab.folder / "run")
    larger = {"batch_size": 4 if name == "pi3" else 2, "max_steps": STEPS + 1}
    lab.run("run", lab.system.validate, larger, samples=str(lab.folder / "samples"), **FP16)
    assert config.read(run / "config.yaml").accumulation == 1
    first, more = dict(samples(straight())), dict(samples(lab.folder))
    assert len(more) == len(first) // STEPS and not first.keys() & more.keys()


@pytest.mark.expensive
@shared
def test_a_changed_rate_is_followed_and_a_changed_network_refused(lab, straight):
    run = shutil.copytree(straight(), lab.folder / "run")
    changed = lab.system.rate | {"max_steps": 3, "checkpoint": 2}
    ((key, rate),) = lab.system.rate.items()
    old = config.find(config.read(run / "config.yaml"), key)
    assert key in lab.run("run", lab.system.validate, changed, **FP16)
    assert logged(run)[2] == logged(straight())[2]
    ratio = curve(run, "train/lr")[3] / curve(straight(), "train/lr")[3]
    assert ratio == pytest.approx(rate / old, rel=1e-6)
    output = lab.run("run", lab.system.validate, lab.system.rate, lab.system.wider, code=2)
    assert "--model." in output.splitlines()[-1]


@pytest.mark.expensive
@each("lbm", repeated=("moge",))
def test_a_worse_validation_after_a_resume_leaves_the_best_weights(lab, straight):
    run = shutil.copytree(straight(), lab.folder / "run")
    lab.run("run", lab.system.validate, {"max_steps": STEPS + 1}, worse_scores=STEPS, **FP16)
    assert list(progress(run)["scores"]) == ["2", "4", "5"]
    assert progress(run)["best"] == progress(straight())["best"]
    assert difference(read_weights(run)[0], read_weights(straight())[0]) == []


@pytest.mark.expensive
@each("lbm", repeated=("stereo", "moge"))  # test_loop.py checks the schedule's length in all five
def test_more_steps_continue_at_the_rates_of_the_longer_schedule(lab, straight):
    """Not at the 0 where the first one has ended. `straight` has skipped one step."""
    lab.run("run", {"steps": 2, "accumulation": 1})
    lab.run("run", {"max_steps": 3, "accumulation": 1})
    assert curve(lab.folder / "run", "train/lr")[3] == curve(straight(), "train/lr")[4] > 0
    assert moved(lab.folder / "run", 2, 3)


@pytest.fixture
def words(name, tmp_path, tmp_path_factory):
    folder = tiny_data(tmp_path_factory, name)
    short = {"workers": 0, "max_steps": 1}
    return lambda *options: SYSTEMS[name].words(folder, tmp_path / "run", short, *options)


NULL = {
    "lbm": ["backbone_lr"],
    "pi3": "clip_loss ckpt_interval val.samples.co3d".split(),
    "mvdiff": "steps warmup_steps val.objects loss.snr_gamma noise.offset".split(),
}


SHARED = "log_every save_every validate_every vis_every keep_every keep_last grad_clip".split()
SHARED += ["patience", "timeout", "max_bad_steps", "data.replay"]


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_every_trainer_takes_null_and_refuses_other_options(name, words, tmp_path):
    run, rate = tmp_path / "run", SYSTEMS[name].rate
    total = 2 * SYSTEMS[name].options.get("batch_size", 1)
    given = dict.fromkeys([*SHARED, *NULL.get(name, [])], "null") | {"total_batch_size": total}
    runs.script(*words(given))
    assert config.read(run / "config.yaml").accumulation == 2 and steps_in(run)[-1] == 1
    assert "already finished" in runs.script(f"{name}/train.py", "--config", run / "config.yaml")
    assert not (run / "earlier_1").exists()
    assert "has finished at step 1" in runs.script(*words(given, rate), code=2)
    other = runs.script(*words(given, {"init": "small", "max_steps": 2}), code=2)
    assert "--init" in other


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["pi3"])
def test_pi3_takes_null_for_the_blocks_that_keep_their_activations(name, words, tmp_path):
    runs.script(*words({"model.num_dec_blk_not_to_checkpoint": "null"}))
    runs.script("pi3/train.py", "--config", tmp_path / "run/config.yaml", "max_steps=2")
    assert steps_in(tmp_path / "run")[-1] == 2


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["mvdiff"])
def test_mvdiff_keeps_the_pipelines_of_the_user_and_of_an_earlier_run(name, words, tmp_path):
    run = tmp_path / "run"
    (run / "pipeline").mkdir(parents=True)
    (run / "pipeline/model_index.json").write_text("mine")
    runs.script(*words())
    assert (run / "earlier_1/pipeline/model_index.json").read_text() == "mine"

    first = checkpoint(run, 1)
    runs.script(*words({"checkpoint": "none", "seed": 1}))
    assert difference(checkpoint(run, 1), first)
    assert not difference(checkpoint(run / "earlier_2", 1), first)
    unets = [path / "pipeline/unet" for path in (run, run / "earlier_2")]
    assert len({next(path.glob("*.safetensors")).read_bytes() for path in unets}) == 2


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "pi3", long=LARGEST))
def test_every_trainer_confirms_its_stored_scores(name, words, tmp_path):
    """The best weights score as they did, and scoring them leaves the training as it was."""
    often = SYSTEMS[name].validate | {"validate_every": 1, "max_steps": 3}
    runs.script(*words(often, {"workspace": tmp_path / "whole"}))
    output = runs.script(*words(often, {"max_steps": 1}))
    assert "could not" not in output and "by path only" not in output
    runs.script(*words(often))
    assert not (tmp_path / "run/earlier_1").exists()
    runs.same_end(tmp_path / "run", tmp_path / "whole", 3)
    assert progress(tmp_path / "run") == progress(tmp_path / "whole")


# ------------------------------------------------------------------------------ initial weights


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["pi3", *long_only("lbm", "stereo", "moge")])
def test_partial_weights_for_a_start_are_refused_by_name(lab, straight):
    state = checkpoint(straight(), STEPS)
    lost = sorted(state["model"])[0]
    value = state["model"].pop(lost)
    torch.save(state, lab.folder / "partial.pt")
    output = lab.run("run", {"init": lab.folder / "partial.pt"}, code=2)
    assert lost in output and "missing" in output
    state["model"][lost] = value[..., None].expand(*value.shape, 2).clone()
    torch.save(state, lab.folder / "shape.pt")
    output = lab.run("other", {"init": lab.folder / "shape.pt"}, code=2)
    assert re.search(rf"{re.escape(lost)}|position embedding is for input_size", output)


SHORT = "workers=0 log_every=1 batch_size=1 accumulation=1 data.check=false data.replay=0"
SIZES = {
    "lbm": "model.input_size=[64,64]",
    "stereo": "data.image_sizes=[[64,64]]",
    "moge": "data.image_sizes=[[56,42]]",
    "pi3": "batch_size=2",
    "mvdiff": "data.resolution=32",
}


@pytest.fixture
def own(name, tmp_path, tmp_path_factory):
    """Runs own.yaml in a workspace, without validation."""
    data = DATA[name].replace("{}", str(tiny_data(tmp_path_factory, name)))
    data = [word for word in data.split() if not word.startswith("val.")]
    words = [f"{name}/train.py", "--config", f"{name}/configs/own.yaml", *data, *SHORT.split()]
    words += [SIZES[name]]
    words += ["val.objects=0"] if name == "mvdiff" else ["--val", "null"]

    def train(workspace: str, more: str, code: int = 0) -> str:
        return runs.script(*words, "--workspace", tmp_path / workspace, *more.split(), code=code)

    return train


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["lbm", *long_only("moge", "pi3", "stereo", "mvdiff")])
def test_a_resume_without_init_is_told_to_pass_it(name, own, tmp_path):
    own("run", "--init small max_steps=1")
    before = files_in(tmp_path / "run")
    assert "--init small" in own("run", "max_steps=2", code=2).splitlines()[-1]
    assert files_in(tmp_path / "run") == before
    assert "resumed at step 1" in own("run", "--init small max_steps=2")


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "moge", "stereo"))
def test_included_weights_as_checkpoint_get_the_advice_of_init(name, own, tmp_path):
    assert "--init base" in own("run", "--checkpoint base", code=2).splitlines()[-1]
    assert not (tmp_path / "run").exists()


# ----------------------------------------------------------------------------- files of other users


@pytest.fixture
def train(system, tmp_path, tmp_path_factory) -> Callable[..., str]:
    data = tiny_data(tmp_path_factory, system)

    def launch(workspace: str, steps: int, code: int = 0, **options) -> str:
        options |= {"max_steps": steps, "workers": 0, "save_every": 1, "vis_every": 0}
        words = SYSTEMS[system].words(data, tmp_path / workspace, SYSTEMS[system].one, options)
        return runs.script(*words, code=code)

    return launch


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["lbm", "mvdiff", *long_only("stereo")])
def test_a_run_resumes_with_private_initial_weights_and_linked_checkpoints(system, train, tmp_path):
    if system == "mvdiff":
        shutil.copytree(runs.ROOT / "mvdiff/tiny", tmp_path / "home/first")
    else:
        train("home/first", 1)
    init = {SYSTEMS[system].init or "init": tmp_path / "home/first"}
    (tmp_path / "scratch/files").mkdir(parents=True)
    (tmp_path / "run").mkdir()
    (tmp_path / "run/checkpoint").symlink_to(tmp_path / "scratch/files")
    train("run", 1, **init)

    def resume():
        with mock.patch.object(source, "describe_change", return_value=None) as compare:
            train("run", 2, **init)
        return compare.call_args.args[1]

    assert denying([tmp_path / "home"], resume) == tmp_path / "run"  # where the code is sought
    assert (tmp_path / "scratch/files/00000002.pt").exists()
    assert not list(tmp_path.glob("run/earlier_*"))


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
def test_a_private_archive_does_not_stop_a_rollback(train, tmp_path):
    train("run", 3)
    (archive,) = tmp_path.glob("run/source/*.zip")
    denying([archive], lambda: train("run", 2, checkpoint=1))
    assert all(path.stat().st_size for path in tmp_path.rglob("*.zip"))
    assert [step for step, _ in boards.logged(tmp_path / "run", "loss/loss")] == [1, 2]
    change = denying([archive], lambda: source.describe_change({}, tmp_path / "run", 1))
    assert "permission denied" in change and "damaged" not in change


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["moge"])
def test_a_colleagues_workspace_is_not_blamed_on_the_disk(train, tmp_path):
    train("run", 1)
    paths = [tmp_path / "run", *tmp_path.glob("run/*")]
    output = denying(paths, lambda: train("run", 2, code=2), mode=0o555)
    assert "write access" in output and "another disk" not in output
