"""An I/O error in the workspace of a run that resumes costs no step, score or checkpoint."""

import json
from functools import partial
from pathlib import Path

import pytest
import runs
import torch
import trivial
from failing_disk import Disk, Trial
from systems import SYSTEMS, tiny_data

from pi3 import train as pi3_train

KEPT = 2  # checkpoints
LOGGED = ("weight", "loss/", "val/", "reference/")


def weights_in(path: Path) -> tuple[int, int]:
    """The step of a file, and a hash of its tensors."""
    content = torch.load(path, weights_only=True)
    return content["step"], hash(tuple(it.numpy().tobytes() for it in content["model"].values()))


def state_of(workspace: Path) -> dict:
    """The logged values, the scores, the checkpoints and the folders that were set aside."""
    state = {"set aside": sorted(it.name for it in workspace.glob("earlier_*"))}
    for step, row in runs.metrics(workspace).items():
        state |= {f"{key} at step {step}": row[key] for key in row if key.startswith(LOGGED)}
    progress = json.loads((workspace / "progress.json").read_text())
    state |= {f"progress.json's {key}": progress[key] for key in ("best", "verdict", "waited")}
    state |= {f"the scores of step {step}": row for step, row in progress["scores"].items()}
    folder = workspace / "checkpoint"
    steps = sorted(it.stem for it in folder.glob("*.pt") if it.stem.isdigit())
    for path in folder.glob("*.pt"):
        if path.name[:8] in steps[:-KEPT]:  # the next save removes it
            continue
        has_weights = path.stem.isdigit() or path.stem in ("best", "start")
        state[path.name] = weights_in(path) if has_weights else "present"
    return state


def interrupted(home: Path, part: str = "", kill_after: int | None = None, **more) -> Trial:
    """A fine-tuning of one number, killed after step 7 of 8. Only best.pt still holds step 2.

    part: the folder in the workspace that fails. kill_after: the steps that later commands make.
    """
    (home / "train.json").write_text(json.dumps([1.0] * 8))
    (home / "val.json").write_text(json.dumps([0.6]))
    torch.save({"model": {"weight": torch.zeros(1, 1)}}, home / "init.pt")
    workspace = home / "run"
    options = {"data.root": home / "train.json", "val.root": home / "val.json", "keep_last": KEPT}
    options |= {"init": home / "init.pt", "val.keep": home, "workspace": workspace} | more

    def command() -> None:
        outcome = trivial.train(home, options, kill_after=kill_after)
        assert not outcome.refusal and not outcome.failure

    trivial.train(home, options, kill_after=7)
    trial = Trial(workspace / part, [workspace], command, partial(state_of, workspace))
    assert trial.expected["best.pt"][0] == 2 and not (workspace / "checkpoint/00000002.pt").exists()
    assert "start.pt" in trial.expected and trial.expected["set aside"] == []
    return trial


@pytest.mark.expensive
def test_loading_the_checkpoints_and_the_best_weights(tmp_path):
    interrupted(tmp_path, "checkpoint", kill_after=0).fail_each_operation()


@pytest.mark.slow
def test_resuming_to_the_end(tmp_path):
    interrupted(tmp_path).fail_each_operation()


@pytest.mark.slow
def test_a_run_that_has_stopped_early_stays_finished(tmp_path):
    trial = interrupted(tmp_path, patience=2)
    assert "weight at step 7" not in trial.expected
    trial.fail_each_operation()


@pytest.mark.expensive
def test_a_long_outage_of_one_file_loses_no_score_or_weights(tmp_path):
    names = ["checkpoint/latest.pt", "checkpoint/best.pt", "checkpoint/start.pt"]
    names += ["progress.json", "metrics.jsonl", "config.yaml"]
    interrupted(tmp_path).fail_throughout(*(tmp_path / "run" / name for name in names))


def test_a_long_outage_of_the_last_checkpoint_only_repeats_steps(tmp_path):
    """It cannot be told from a bad sector, so the run may go back, and set that step aside."""
    trial = interrupted(tmp_path)
    disk = Disk(trial.home, outage=trial.home / "checkpoint/00000006_optimizer.pt")
    trial.disturb(disk)
    assert disk.fault and trial.run(trial.command) == ""
    assert trial.result() | {"set aside": []} == trial.expected


@pytest.mark.slow
def test_resuming_a_real_training(tmp_path, tmp_path_factory):
    system = SYSTEMS["pi3"]
    workspace = tmp_path / "run"
    options = system.validate | {"workers": 0, "vis_every": 0, "val.first": "true", "val.drawn": 0}
    options |= {"save_every": 1, "validate_every": 1, "keep_last": KEPT}
    words = partial(system.words, tiny_data(tmp_path_factory, "pi3"), workspace, options)

    def train(steps: int) -> None:
        assert runs.call(pi3_train.main, *words({"max_steps": steps})[1:]) == 0

    train(2)
    trial = Trial(workspace, [workspace], partial(train, 3), partial(state_of, workspace))
    assert {"best.pt", "start.pt", "00000003.pt"} <= trial.expected.keys()
    trial.fail_each_operation()
