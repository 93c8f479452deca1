"""What `model.infer` takes from Python. Input that would give wrong results is named, and
ordinary input gets no warning.
"""

from functools import partial

import cv2
import numpy as np
import pytest
import torch
from contract import NETWORKS, Subject, poses
from numpy.testing import assert_equal
from PIL import Image
from repetitions import one_of
from torch.testing import assert_close

from lbm.model import LBM, Tracker
from moge.nets.panorama import infer_panorama
from stereo.inference.checks import check_pair

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "error::RuntimeWarning")

K = np.array([[50.0, 0, 31.5], [0, 50, 23.5], [0, 0, 1]])


def test_lbm_does_not_take_a_dark_clip_for_a_normalised_one():
    lbm = Subject("lbm", "cpu")
    video, queries = lbm.tensor(lbm.images[0])[None, None], torch.tensor([[[0.0, 30, 20]]])
    for clip in (video.float(), video / 30, video * 0.0, video // 200):
        assert lbm.model.inference(clip, queries)["points"].isfinite().all()


def test_moge_takes_a_field_of_view_in_degrees_for_each_image():
    model, images = Subject("moge2", "cpu").model, torch.rand(2, 3, 28, 42)
    for fov_x in ([60, 90], torch.tensor([60.0, 90.0]), [4, 120]):
        fx = model.infer(images, fov_x)["intrinsics"][:, 0, 0]
        torch.testing.assert_close(fx, 0.5 / torch.tan(torch.as_tensor(fov_x).deg2rad() / 2))
    for radians in (0.7, np.float32(1.4), torch.tensor([3.0])):
        with pytest.raises(ValueError, match=r"fov_x.*degrees"):
            model.infer(images[0], radians)
    with pytest.raises(ValueError, match="3 values for 2 images"):
        model.infer(images, [60, 70, 80])


def points(**known) -> np.ndarray:
    pi3x = Subject("pi3x", "cpu")
    return pi3x.model.infer([*pi3x.images, pi3x.images[0]], **known)["points"]


@pytest.mark.parametrize(
    "name, value",
    [
        ("intrinsics", K),
        ("intrinsics", [np.eye(4)] * 3),
        ("intrinsics", [[50, 50, 32, 24]] * 3),
        ("poses", np.eye(4)[:3]),
        ("poses", [np.eye(3)] * 3),
        ("depths", np.ones((3, 48, 64, 1))),
        ("depths", torch.ones(3, 1, 48, 64)),
    ],
)
def test_a_condition_of_the_wrong_shape_is_named(name, value):
    with pytest.raises(ValueError, match=rf"{name}\[0\]"):
        points(**{name: value})


def test_normalised_intrinsics_are_refused():
    with pytest.raises(ValueError, match=r"intrinsics\[1\]"):
        points(intrinsics=[K, np.diag([1 / 64, 1 / 48, 1]) @ K, None])


@pytest.mark.parametrize(
    "name, mark, form",
    [
        ("poses", -np.inf, list),
        ("poses", np.nan, torch.from_numpy),
        ("intrinsics", np.nan, np.array),
    ],
)
def test_a_matrix_that_is_not_finite_counts_as_unknown(name, mark, form):
    first, last = poses(0)[0].double().numpy() if name == "poses" else (K, K)
    matrices = np.stack([first, first, last])
    matrices[0, 0, -1] = mark
    with pytest.warns(UserWarning, match=rf"{name} \[0\]"):
        found = points(**{name: form(matrices)})
    assert np.isfinite(found).all()
    np.testing.assert_array_equal(found, points(**{name: [None, first, last]}))


def test_all_poses_may_be_lost():
    with pytest.warns(UserWarning, match="poses"):
        found = points(poses=np.full((3, 4, 4), -np.inf))
    np.testing.assert_array_equal(found, points())


@pytest.mark.expensive
def test_unusual_but_valid_conditions_get_no_warning():
    first, last = poses(0)[0]
    mirrored = K * [1, -1, 1]
    wide = K / [5, 5, 1]
    holes = np.where(np.eye(24, 32), np.nan, 2)
    known = {"poses": [first[:3], None, last.tolist()], "depths": [holes, None, None]}
    assert np.isfinite(points(intrinsics=[mirrored, wide, K.astype(int)], **known)).all()


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NETWORKS, "lbm", "moge2", "pi3", "mvdiff"))
def test_pil_images_give_the_results_of_arrays_and_transparency_is_warned_of(name):
    def with_a_hole(image: np.ndarray, mode: str) -> Image.Image:
        alpha = np.full(image.shape[:2], 255, np.uint8)
        alpha[0, 0] = 0
        return Image.fromarray(np.dstack([image, alpha])).convert(mode)

    infer = Subject(name, "cpu").infer
    right = infer()
    assert_equal(infer(Image.fromarray), right)
    assert_equal(infer(lambda image: Image.fromarray(image).convert("RGBA")), right)
    for mode in () if name == "mvdiff" else ("RGBA", "LA", "P"):  # mvdiff uses the alpha
        with pytest.warns(UserWarning, match="alpha"):
            infer(partial(with_a_hole, mode=mode))


@pytest.mark.expensive
def test_stereo_takes_batches_and_whatever_numpy_can_stack():
    subject = Subject("stereo", "cpu")
    right = subject.infer()["main"]
    for form in (torch.from_numpy, Image.fromarray):
        found = subject.infer(form)["main"]
        assert isinstance(found, np.ndarray) and (found == right).all()
    batch = subject.infer(lambda x: torch.stack([subject.tensor(255 - x), subject.tensor(x)]))
    assert_close(batch["main"][1].numpy(), right, rtol=0, atol=1e-3)


@pytest.mark.parametrize("mode", ["L", "P"])
def test_a_grey_or_palette_image_counts_by_its_colours(mode):
    subject = Subject("moge2", "cpu")
    converted = lambda image: Image.fromarray(image).convert(mode)
    right = subject.infer(lambda image: np.array(converted(image).convert("RGB")))
    assert_equal(subject.infer(converted), right)


@pytest.mark.parametrize("name", ["lbm", "pi3", "pi3x"])
def test_an_iterator_is_read_and_a_spent_one_is_named(name):
    subject = Subject(name, "cpu")
    frames = map(Image.fromarray, subject.images)
    assert_equal(subject.model.infer(frames), subject.model.infer(subject.images))
    with pytest.raises(ValueError, match="iterator"):
        subject.model.infer(frames)


def texture(height: int, width: int) -> np.ndarray:
    coarse = np.random.default_rng(0).integers(0, 256, (height // 4, width // 4, 3), np.uint8)
    return cv2.resize(coarse, (width, height), interpolation=cv2.INTER_CUBIC)


def test_lbm_takes_frames_of_another_size():
    subject = Subject("lbm", "cpu")
    first, second = subject.images
    found = subject.model.infer([first, second[:32], second[:32]], [[0, 16, 20]])
    assert len(found["tracks"]) == 3


POINTS = [[4, 4], [12, 8], [20, 16], [28, 24]]


def new_tracker() -> Tracker:
    """Its network has the size of the frame, so that `last` is in the frame's pixels."""
    return Tracker(LBM(input_size=(32, 32), embed_dim=16).eval(), POINTS, texture(32, 32))


@pytest.mark.parametrize("point, word", [([0.3, 0.6], "normalised"), ([500, 9], "outside")])
def test_a_tracker_that_refuses_a_new_point_keeps_its_others(point, word):
    tracker = new_tracker()
    with pytest.raises(ValueError, match=word):
        tracker.update([True, False, False, False], [point])
    assert tracker.last[0].tolist() == POINTS


@pytest.mark.parametrize(
    "remove, added, kept",
    [
        (None, [[9, 9]], [0, 1, 2, 3]),
        ([], [[9, 9]], [0, 1, 2, 3]),
        (torch.zeros(0), [], [0, 1, 2, 3]),
        (None, None, [0, 1, 2, 3]),
        ([True, False, False, True], None, [1, 2]),
        (torch.tensor([False, True, False, False]), [[9, 9]], [0, 2, 3]),
        ([0, 1, 1, 0], [], [0, 3]),
        ([True] * 4, [[9, 9]], []),
    ],
)
def test_a_tracker_removes_by_a_mask_or_not_at_all(remove, added, kept):
    expected = [POINTS[number] for number in kept] + (added or [])
    tracker = new_tracker()
    tracker.update(remove, added)
    assert tracker.last[0].tolist() == expected
    assert len(tracker.step(texture(32, 32))["points"]) == len(expected)


@pytest.mark.expensive
def test_moges_panorama_may_be_a_pil_image():
    infer = partial(infer_panorama, Subject("moge2", "cpu").model, view_size=28, num_tokens=4)
    assert infer(Image.fromarray(texture(16, 32)))["distance"].shape == (16, 32)


@pytest.mark.parametrize("form", one_of(["array", "pil", "file"], "array"))
def test_mvdiff_refuses_a_picture_without_alpha(form, tmp_path):
    subject = Subject("mvdiff", "cpu")
    image = Image.fromarray(subject.images[0][..., :3])
    image.save(tmp_path / "photo.jpg")
    picture = {"array": np.array(image), "pil": image, "file": tmp_path / "photo.jpg"}[form]
    with pytest.raises(ValueError, match="alpha"):
        subject.infer(lambda _: picture)


@pytest.mark.expensive
def test_check_pair_finds_swapped_unrectified_and_equal_views():
    wall = texture(168, 280)
    left, right = wall[:160, :240], wall[:160, 10:250]
    assert check_pair(left, right) == check_pair(*map(Image.fromarray, (left, right))) == []
    wrong = {"swapped": (right, left), "rectify": (left, wall[6:166, 10:250]), "same": (left, left)}
    for word, pair in wrong.items():
        (fault,) = check_pair(*pair)
        assert word in fault
