"""Input from Python that would give wrong results is named, and ordinary input gets no warning."""

from functools import cache

import cv2
import numpy as np
import pytest
import torch
from contract import Subject, poses
from PIL import Image
from repetitions import one_of
from runs import ROOT, run

from common.images import read_image
from lbm.baselines import refine as refine_tracks
from pi3.inference.refine import refine as refine_cameras
from stereo.baselines import refine as refine_disparity

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "error::RuntimeWarning")

K = np.array([[50.0, 0, 31.5], [0, 50, 23.5], [0, 0, 1]])


@cache
def subject(name: str) -> Subject:
    return Subject(name, "cpu")


# ------------------------------------------------------------------------------ lbm's clips


def track(change) -> torch.Tensor:
    lbm = subject("lbm")
    video = lbm.tensor(lbm.images[0])[None, None]
    return lbm.model.inference(change(video), torch.tensor([[[0.0, 30, 20]]]))["points"]


@pytest.mark.parametrize("mean, spread", [(0, 255), (127.5, 127.5), (115, 58), (0, 1 / 257)])
def test_a_normalised_clip_is_refused(mean, spread):
    with pytest.raises(ValueError, match="255"):
        track(lambda video: (video.float() - mean) / spread)


CLIPS = {
    "floats": lambda video: video.float(),
    "dark floats": lambda video: video / 30,
    "black floats": lambda video: video * 0.0,
    "nearly black bytes": lambda video: video // 200,
}


@pytest.mark.parametrize("kind", CLIPS)
def test_a_clip_in_0_to_255_is_not(kind):
    assert track(CLIPS[kind]).isfinite().all()


# ------------------------------------------------------------------------------ Pi3X's conditions


def points(**known) -> np.ndarray:
    pi3x = subject("pi3x")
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


# ------------------------------------------------------------------------------ moge's camera


def depth(fov_x) -> np.ndarray:
    moge = subject("moge2")
    return moge.model.infer(moge.images[0], fov_x, num_tokens=12, use_fp16=False)["depth"]


@pytest.mark.parametrize("fov_x", [0.7, np.float32(1.4), torch.tensor([3.0])], ids=str)
def test_a_field_of_view_in_radians_is_refused(fov_x):
    with pytest.raises(ValueError, match=r"fov_x.*degrees"):
        depth(fov_x)


@pytest.mark.parametrize("fov_x", [None, 4, 120])
def test_one_in_degrees_is_not(fov_x):
    assert depth(fov_x).shape == (48, 64)


# ------------------------------------------------------------------------------ transparency


def with_alpha(least: int, mode: str = "RGBA"):
    """A function that makes a PIL image of an array, with one pixel of this opacity."""

    def convert(image: np.ndarray) -> Image.Image:
        alpha = np.full(image.shape[:2], 255, np.uint8)
        alpha[0, 0] = least
        return Image.fromarray(np.dstack([image, alpha])).convert(mode)

    return convert


@pytest.mark.parametrize("name", one_of(["lbm", "stereo", "moge2", "pi3"], "moge2"))
def test_only_transparent_pil_images_are_warned_of(name):
    opaque = subject(name).infer(with_alpha(255))["main"]
    np.testing.assert_array_equal(opaque, subject(name).infer()["main"])
    for mode in ("RGBA", "LA", "P"):
        with pytest.warns(UserWarning, match="alpha"):
            subject(name).infer(with_alpha(0, mode))


@pytest.mark.repetition
def test_mvdiff_uses_the_alpha_of_a_pil_image():
    found = subject("mvdiff").infer(Image.fromarray)["main"]
    np.testing.assert_array_equal(found, subject("mvdiff").infer()["main"])


# ------------------------------------------------------------------------------ refine


def tensor(array: np.ndarray, device: str = "cpu") -> torch.Tensor:
    return torch.tensor(array).to(device)


def forms(device: str) -> dict:
    """{name: (what converts an image, what converts other arrays)}, as `infer` takes them."""
    other = lambda array: tensor(array, device)
    image = lambda array: other(array).permute(2, 0, 1)
    return {
        "byte tensors": (image, other),
        "float tensors": (lambda array: image(array) / 255, other),
        "float arrays": (np.float64, np.asarray),
        "PIL": (Image.fromarray, np.asarray),
    }


@cache
def shifted_views() -> list[np.ndarray]:
    """Two views of a photo, the second 4 pixels further right."""
    photo = cv2.resize(read_image(ROOT / "demo/room.jpg"), (164, 120), interpolation=cv2.INTER_AREA)
    return [photo[:, start : start + 160].copy() for start in (0, 4)]


def refined_tracks(image, other) -> np.ndarray:
    queries = np.float32([[0, 60, 50], [0, 100, 70]])
    tracks = np.float32([queries[:, 1:], queries[:, 1:] - [3, 0]])
    found = refine_tracks(map(image, shifted_views()), other(queries), other(tracks))
    np.testing.assert_allclose(found[1], queries[:, 1:] - [4, 0], atol=0.1)
    return found


def refined_disparity(image, other) -> np.ndarray:
    rough = np.full((120, 160), 4.5, np.float32)
    found = refine_disparity(*map(image, shifted_views()), other(rough))
    assert np.median(found) == 4
    return found


def refined_cameras(image, other, **options) -> np.ndarray:
    y, x = np.mgrid[:30, :40]
    wall = np.dstack([(x - 19.5) / 20, (y - 14.5) / 20, np.full(x.shape, 2)])
    walls = np.float32([wall, wall])
    out = {"local_points": walls, "points": walls, "camera_poses": np.float32([np.eye(4)] * 2)}
    out = {name: other(value) for name, value in out.items()}
    found = refine_cameras(map(image, shifted_views()), out, warn=None, **options)
    assert found["matched"].all()
    return found["camera_poses"]


REFINED = {"lbm": refined_tracks, "stereo": refined_disparity, "pi3": refined_cameras}


def check_forms(name: str, device: str) -> None:
    expected = REFINED[name](np.asarray, np.asarray)
    for form, converters in forms(device).items():
        np.testing.assert_array_equal(REFINED[name](*converters), expected, form, strict=True)


@pytest.mark.parametrize(
    "name", ["lbm", "stereo", pytest.param("pi3", marks=pytest.mark.expensive)]
)
def test_refine_takes_the_forms_that_infer_takes(name, monkeypatch):
    monkeypatch.setattr("pi3.inference.refine.PIXELS", 160 * 120)  # SIFT at the images' own size
    check_forms(name, "cpu")


@pytest.mark.slow
def test_refine_takes_tensors_on_a_gpu(tmp_path):
    folders = [ROOT, ROOT / "tests/support", ROOT / "tests/inference"]
    program = f"import sys; sys.path += {list(map(str, folders))}\n"
    program += "from test_api_inputs import REFINED, check_forms\n"
    program += "for name in REFINED: check_forms(name, 'cuda')\n"
    (tmp_path / "start.py").write_text(program)
    run(tmp_path / "start.py", gpu="h100")


def test_refine_takes_queries_as_a_list_of_whole_numbers():
    as_list = lambda array: array.astype(int).tolist() if array.ndim == 2 else array
    expected = refined_tracks(np.asarray, np.asarray)
    np.testing.assert_array_equal(refined_tracks(np.asarray, as_list), expected)


def test_refine_takes_grey_arrays_with_a_channel_axis():
    grey = lambda image: cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)[..., None]
    expected = refined_tracks(lambda image: grey(image).repeat(3, 2), np.asarray)
    np.testing.assert_array_equal(refined_tracks(grey, np.asarray), expected)


@pytest.mark.expensive
def test_refine_treats_intrinsics_that_are_not_finite_as_unknown(monkeypatch):
    monkeypatch.setattr("pi3.inference.refine.PIXELS", 160 * 120)
    with pytest.warns(UserWarning, match="intrinsics"):
        found = refined_cameras(np.asarray, np.asarray, intrinsics=[K * np.nan, None])
    np.testing.assert_array_equal(found, refined_cameras(np.asarray, np.asarray))


def test_refine_still_takes_byte_arrays_that_infer_refuses():
    refined_tracks(lambda image: cv2.cvtColor(image, cv2.COLOR_RGB2RGBA), np.asarray)
    refined_disparity(lambda image: cv2.cvtColor(image, cv2.COLOR_RGB2GRAY), np.asarray)
