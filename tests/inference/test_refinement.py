"""The refinement of lbm, stereo and pi3: it takes what `infer` takes, keeps an exact result, and
is inherited only by pi3's runs.
"""

import cv2
import invariances
import numpy as np
import pytest
import torch
from invariances import Change
from refinements import check_forms, refined_cameras, refined_disparity, refined_tracks
from runs import ROOT, checkpoint, once, run, script
from systems import SYSTEMS, tiny_data

from common.weights import read_weights
from lbm.baselines import refine as refine_tracks
from stereo.baselines import refine as refine_disparity


@pytest.mark.expensive
@pytest.mark.parametrize("name, refines", [("lbm", False), ("stereo", False), ("pi3", True)])
def test_only_pi3_inherits_refinement(name, refines, tmp_path, tmp_path_factory):
    """In lbm and stereo it can undo what a fine-tuning has learned."""
    system, data = SYSTEMS[name], tiny_data(tmp_path_factory, name)
    train = lambda folder: script(*system.words(data, folder, {"max_steps": 1, "workers": 0}))
    first = once(tmp_path_factory, f"before_refinement_{name}", train)
    torch.save(checkpoint(first, 1) | {"inference": {"refine": True}}, tmp_path / "init.pt")
    options = {"init": tmp_path / "init.pt", "max_steps": 2, "workers": 0}
    output = script(*system.words(data, tmp_path / "run", system.validate, options))
    inference = read_weights(tmp_path / "run")[1].get("inference", {})
    assert bool(inference.get("refine")) == refines
    assert ("--no-refine" in output) == refines  # validation has scored the network alone


NO_WARNINGS = pytest.mark.filterwarnings("error::UserWarning", "error::RuntimeWarning")
IMAGE_CHANGES = ["unchanged", "portrait", "wide", "off_centre", "fx_not_fy"]


@pytest.mark.parametrize("name", [*IMAGE_CHANGES, "zoom", "tripod"])
def test_refined_tracks_stay_near_the_exact_ones(name):
    change = (invariances.CHANGES | {"zoom": Change(zoom=1.6), "tripod": Change(travel=0.0)})[name]
    tracks, visible = invariances.tracks(change, 4)
    video = [frame.image for frame in invariances.views(change, 4)]
    queries = np.c_[np.zeros(tracks.shape[1]), tracks[0]].astype(np.float32)
    errors = np.linalg.norm(refine_tracks(video, queries, tracks) - tracks, axis=-1)
    assert not errors[0].any()
    assert np.median(errors[1:][visible[1:]]) < 1


@pytest.mark.parametrize("name", IMAGE_CHANGES)
def test_refined_disparities_stay_near_the_exact_ones(name):
    left, right, disparity = invariances.pair(invariances.CHANGES[name])
    errors = np.abs(refine_disparity(left.image, right.image, disparity) - disparity)
    assert np.median(errors) < 0.25 and (errors > 1).mean() < 0.05


@NO_WARNINGS
@pytest.mark.parametrize(
    "name", ["lbm", "stereo", pytest.param("pi3", marks=pytest.mark.expensive)]
)
def test_refine_takes_the_forms_that_infer_takes(name, monkeypatch):
    monkeypatch.setattr("pi3.inference.refine.PIXELS", 160 * 120)  # SIFT at the images' own size
    check_forms(name, "cpu")


@NO_WARNINGS
@pytest.mark.slow
def test_refine_takes_tensors_on_a_gpu():
    run("tests/support/refinements.py", gpu="h100", PYTHONPATH=f"{ROOT}:{ROOT}/tests/support")


@NO_WARNINGS
@pytest.mark.expensive
def test_refine_treats_intrinsics_that_are_not_finite_as_unknown(monkeypatch):
    monkeypatch.setattr("pi3.inference.refine.PIXELS", 160 * 120)
    with pytest.warns(UserWarning, match="intrinsics"):
        found = refined_cameras(np.asarray, np.asarray, intrinsics=[np.full((3, 3), np.nan), None])
    np.testing.assert_array_equal(found, refined_cameras(np.asarray, np.asarray))


@NO_WARNINGS
def test_refine_takes_lists_and_arrays_with_other_channels():
    as_list = lambda array: array.astype(int).tolist() if array.ndim == 2 else array
    expected = refined_tracks(np.asarray, np.asarray)
    np.testing.assert_array_equal(refined_tracks(np.asarray, as_list), expected)
    grey = lambda image: cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)[..., None]
    expected = refined_tracks(lambda image: grey(image).repeat(3, 2), np.asarray)
    np.testing.assert_array_equal(refined_tracks(grey, np.asarray), expected)
    refined_tracks(lambda image: cv2.cvtColor(image, cv2.COLOR_RGB2RGBA), np.asarray)
    refined_disparity(lambda image: grey(image)[..., 0], np.asarray)


@NO_WARNINGS
@pytest.mark.parametrize("refined", [refined_tracks, refined_cameras])
def test_refine_names_a_spent_iterator(refined, monkeypatch):
    monkeypatch.setattr("refinements.shifted_views", list)
    with pytest.raises(ValueError, match="iterator"):
        refined(np.asarray, np.asarray)
