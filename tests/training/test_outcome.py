"""Nothing optional fails a training, but it fails if it has learned or scored nothing."""

import cv2
import numpy as np
import pytest
import runs
from systems import NAMES, SYSTEMS, tiny_data

from common.scores import Result
from common.validation import Validation
from common.weights import read_weights

# In make test with one trainer, which shares this code with the others
TRAINERS = [name if name == "lbm" else pytest.param(name, marks=pytest.mark.slow) for name in NAMES]


def fail(*_, **__):
    raise KeyError("broken")


def validated(name, tmp_path, tmp_path_factory, **options) -> list[str]:
    system = SYSTEMS[name]
    options = {"max_steps": 1, "workers": 0} | options
    return system.words(tiny_data(tmp_path_factory, name), tmp_path, system.validate, options)


@pytest.mark.expensive
@pytest.mark.parametrize("name", TRAINERS)
def test_plots_that_fail_are_one_warning(name, tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.setattr("common.log.Logger.image", fail)
    output = runs.script(*validated(name, tmp_path, tmp_path_factory, vis_every=1))
    assert output.count("WARNING: skipped a plot") == 1 and "KeyError: 'broken'" in output
    assert "Best weights: step 1" in output and read_weights(tmp_path)[1]["step"] == 1


@pytest.mark.slow
def test_moge_trains_without_its_plot_of_the_ground_truth(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.setattr("moge.draw.write_image", fail)
    output = runs.script(*validated("moge", tmp_path, tmp_path_factory, vis_every=1))
    assert output.count("WARNING: skipped a plot") == 1 and "Best weights: step 1" in output


@pytest.mark.expensive
@pytest.mark.parametrize("name", TRAINERS)
def test_a_table_without_scores_is_an_error(name, tmp_path, tmp_path_factory, monkeypatch):
    def without_scores(validation, check=Validation.__post_init__):
        validation.score = lambda *_: Result({}, {"sample": {}})
        check(validation)

    monkeypatch.setattr(Validation, "__post_init__", without_scores)
    output = runs.script(*validated(name, tmp_path, tmp_path_factory), code=2)
    assert "error: validation produced no metric" in output
    assert (tmp_path / "checkpoint/00000001.pt").exists()


@pytest.mark.expensive
@pytest.mark.parametrize("name", TRAINERS)
def test_a_loss_of_zero_is_an_error(name, tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.setattr("common.log._means", lambda _: {"loss/loss": 0.0})
    output = runs.script(*validated(name, tmp_path, tmp_path_factory), code=2)
    assert "error: the loss was 0 in every step" in output


@pytest.mark.expensive
def test_a_loss_that_the_log_does_not_show_may_train(tmp_path, tmp_path_factory, monkeypatch):
    logged = {"loss/loss": 0.0, "train/grad_norm": 0.5}
    monkeypatch.setattr("common.log._means", lambda _: dict(logged))
    assert "Best weights: step 1" in runs.script(*validated("lbm", tmp_path, tmp_path_factory))


def stereo_from_small(tmp_path, disparities, *words: str, code: int = 0) -> str:
    """One step from `small`, which searches up to 64 px, on pairs with bands of disparities."""
    image = np.random.default_rng(0).integers(0, 255, (64, 96, 3), np.uint8)
    for part, values in disparities.items():
        truth = np.repeat(np.float32(values), 64 // len(values))[:, None].repeat(96, 1)
        for kind in ("left", "right", "disparity"):
            (tmp_path / part / kind).mkdir(parents=True, exist_ok=True)
        cv2.imwrite(str(tmp_path / part / "left/0.png"), image)
        cv2.imwrite(str(tmp_path / part / "right/0.png"), image)
        np.save(tmp_path / part / "disparity/0.npy", truth)
    command = "stereo/train.py --config stereo/configs/own.yaml init=small data.check=false"
    command += " data.replay=0 val.keep=off workers=0 batch_size=1 max_steps=1 val.iters=1"
    command += " data.image_sizes=[[96,64]] data.image_augmentation=[] train_iters=1"
    places = f"data={tmp_path}", f"workspace={tmp_path}/run"
    return runs.script(*command.split(), *places, *words, code=code)


@pytest.mark.expensive
def test_stereo_trains_and_validates_on_the_range_of_its_weights(tmp_path):
    near = 7 * [8]
    output = stereo_from_small(tmp_path, {"train": [*near, 90], "val": [*near, 70]})
    warnings = [line for line in output.splitlines() if "WARNING" in line and "max_disp" in line]
    for line, part in zip(warnings, ("training", "validation"), strict=True):
        assert part in line and "12%" in line and "64 px" in line
    stereo_from_small(tmp_path / "other", {"train": [*near, 70], "val": [8]})
    losses = [runs.metrics(it / "run")[1]["loss/loss"] for it in (tmp_path, tmp_path / "other")]
    assert losses[0] == pytest.approx(losses[1])


@pytest.mark.expensive
@pytest.mark.parametrize("part", ["train", "val"])
def test_stereo_refuses_to_lose_many_labels_to_the_range_of_its_weights(part, tmp_path):
    output = stereo_from_small(tmp_path, {"train": [8], "val": [8]} | {part: [8, 90]}, code=2)
    error = output.splitlines()[-1]
    assert "50%" in error and "data.max_disparity" in error and "step 1/" not in output


@pytest.mark.expensive
def test_stereo_stops_at_once_if_no_held_out_label_is_in_range(tmp_path):
    disparities = {"train": [8], "val": [70]}
    output = stereo_from_small(tmp_path, disparities, "data.max_disparity=64", code=2)
    assert "100% of the validation labels" in output
    assert "error: validation produced no metric" in output and "step 1/" not in output
