"""A DINOv2 without registers has a mask token that nothing reads. Up to 0.17 it was trainable, so
several ranks failed, and checkpoints list it among the optimizer's parameters.
"""

import shutil
from contextlib import contextmanager
from unittest.mock import patch

import pytest
import runs
from option_trials import BASELINES, Bench
from repetitions import long_only

import pi3.model
import pi3.train

pytestmark = pytest.mark.expensive


@contextmanager
def trainable_token(script):
    def freeze(model, *arguments, **options):
        pi3.model.freeze(model, *arguments, **options)
        model.encoder.mask_token.requires_grad_(True)

    with patch.object(script, "freeze", freeze):
        yield


@pytest.fixture(scope="module")
def words(tmp_path_factory) -> list[str]:
    more = ["model.enc_registers=false", "steps=3", "log_every=1", "save_every=1"]
    return Bench(tmp_path_factory).arguments(BASELINES["pi3-tiny"] + more)


@pytest.fixture(scope="module")
def old(words, tmp_path_factory):
    """A folder with a `begun` and a `whole` run, as 0.17 wrote them."""
    folder = tmp_path_factory.mktemp("old")
    with trainable_token(pi3.train):
        assert runs.call(pi3.train.main, *words, f"workspace={folder}/begun", "max_steps=1") == 0
        assert runs.call(pi3.train.main, *words, f"workspace={folder}/whole") == 0
    groups = runs.checkpoint(folder / "begun", 1, "optimizer")["optimizers"][0]["param_groups"]
    assert any("encoder.mask_token" in group["param_names"] for group in groups)
    return folder


@pytest.mark.parametrize("resumes", [False, *long_only(True)])
def test_two_ranks_train_the_encoder(resumes, words, old, tmp_path):
    if resumes:
        shutil.copytree(old / "begun", tmp_path, dirs_exist_ok=True)
    runs.run("pi3/train.py", *words, f"workspace={tmp_path}", ranks=2)
    before, after = (runs.checkpoint(tmp_path, step)["model"] for step in (1, 3))
    assert ".encoder.cls_token" in runs.difference(before, after)


def test_an_old_run_resumes_exactly(words, old, tmp_path):
    shutil.copytree(old / "begun", tmp_path, dirs_exist_ok=True)
    output = runs.script("pi3/train.py", *words, f"workspace={tmp_path}")
    assert "step 1/3" not in output
    ends = [runs.checkpoint(run, 3)["model"] for run in (tmp_path, old / "whole")]
    assert runs.difference(*ends) == []
