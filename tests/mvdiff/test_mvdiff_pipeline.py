"""WORKSPACE/pipeline holds the weights that the run stands for, and no former one is lost."""

import os
import shutil
import signal

import pytest
from runs import ROOT, checkpoint, difference, generated, script
from test_mvdiff_train import small

from common import dist
from mvdiff import train as trainer
from mvdiff import weights
from mvdiff.training import pipeline

pytestmark = pytest.mark.expensive


@pytest.fixture
def run(tmp_path):
    return tmp_path / "run"


@pytest.fixture
def train(run, tmp_path_factory):
    renders = generated(tmp_path_factory, "mvdiff", "--scenes", "5", "--size", "32x32")
    words = small(renders, run, steps=3, save_every=1, data__check="false")
    return lambda *more, code=0: script(*words, *more, code=code)


def exported(folder) -> dict:
    return weights.load_model(folder / "pipeline").unet.state_dict()


def is_of_step(folder, step: int) -> bool:
    return not difference(exported(folder), checkpoint(folder, step, "ema")["model"])


def at_each_step(monkeypatch, action) -> None:
    monkeypatch.setattr(dist, "seed_step", lambda seed, step: action(step))


@pytest.mark.parametrize("start", ["none", "1"])
def test_starting_over_or_going_back_keeps_the_former_one(start, train, run, monkeypatch):
    train()
    assert is_of_step(run, 3)
    former = exported(run)
    stale = []
    at_each_step(monkeypatch, lambda _: stale.extend(run.glob("pipeline/unet/*.safetensors")))
    train(f"checkpoint={start}", "lr=5e-3", "max_steps=2")
    assert not stale and is_of_step(run, 2)
    assert not difference(exported(run / "earlier_1"), former) and is_of_step(run / "earlier_1", 3)


def test_a_stopped_run_exports_its_last_step(train, run, monkeypatch):
    train("max_steps=1")
    at_each_step(monkeypatch, lambda _: os.kill(os.getpid(), signal.SIGTERM))
    train(code=128 + signal.SIGTERM)
    assert is_of_step(run, 2) and not (run / "earlier_1").exists()


def test_refused_commands_leave_it_as_it_is(train, run):
    train("lr=2e-3", "max_steps=2")
    assert "--lr" in train(code=2)
    assert "--overfit" in train("lr=2e-3", "--overfit", code=2)
    assert "lr" in train("lr=3e-3", "max_steps=2", code=2).splitlines()[-1]  # it has no step left
    assert is_of_step(run, 2)


def test_one_that_no_run_has_written_is_copied_and_may_be_the_start(train, run, tmp_path):
    train(f"workspace={tmp_path / 'first'}")
    shutil.copytree(tmp_path / "first/pipeline", run / "pipeline")
    train(f"init={run / 'pipeline'}", "from_scratch=false")
    assert not difference(exported(run / "earlier_1"), exported(tmp_path / "first"))
    assert is_of_step(run, 3)


def test_a_resume_needs_no_init(train, run, tmp_path):
    shutil.copytree(weights.TINY, tmp_path / "start")
    train(f"init={tmp_path / 'start'}", "max_steps=1")
    shutil.rmtree(tmp_path / "start")
    assert "resumed at step 1" in train(f"init={tmp_path / 'start'}")
    assert is_of_step(run, 3)


def test_a_file_as_checkpoint_replaces_only_the_unet(train, run, tmp_path):
    """Even with `from_scratch`, which tiny.yaml sets. The first step has the rate 0."""
    first, file = tmp_path / "first", tmp_path / "unet.safetensors"
    train(f"workspace={first}")
    script("mvdiff/tools/convert.py", "-i", first, "-o", file)
    train(f"checkpoint={file}", "max_steps=1")
    assert not difference(exported(run), exported(first))
    assert "resumed at step 1" in train(f"checkpoint={file}")


def test_lora_factors_learn_and_are_merged(train, run, tmp_path):
    first = tmp_path / "first"
    train(f"workspace={first}")
    train(f"init={first}", "from_scratch=false", "lora=2")
    changed = difference(exported(run), exported(first))
    assert changed and all(".to_" in name and "lora" not in name for name in changed)
    assert not difference(exported(run), weights.load_model(run).unet.state_dict())


def test_ranks_with_different_frozen_parts_are_refused(monkeypatch, tmp_path):
    cfg = trainer.parse(["--config", str(ROOT / "mvdiff/configs/tiny.yaml")])
    workspace = type("Workspace", (), {"cfg": cfg, "folder": tmp_path, "origin": None})
    other = weights.load_frozen(weights.weights_folders(cfg))
    monkeypatch.setattr(dist, "world_size", lambda: 2)

    def gather(own):
        theirs = {"the weights of parts.vae": pipeline._digest(other.vae)}
        return [own, ("other", own[1] | theirs)]

    monkeypatch.setattr(dist, "gather", gather)
    pipeline.Pipeline(workspace, {})
    other.vae.quant_conv.bias.add_(1)
    with pytest.raises(ValueError, match=r"parts\.vae"):
        pipeline.Pipeline(workspace, {})
