"""Networks and losses inside someone else's program. The rules themselves are in contract.py.

Files are read as they are now. What is cached from a file is renewed when that changes, and a new
data set object builds your class again. Only a running training keeps what it has read. A series of
16-bit frames has one brightness, which is measured again when frames are added.

`fuse_modules` needs the exact type, so first set `norm.__class__ = torch.nn.BatchNorm3d` on
stereo's `VolumeNorm` layers; results stay the same.
"""

import copy
import pickle
import shutil
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import product

import cv2
import numpy as np
import pytest
import torch
from contract import NETWORKS, RULES, Subject
from numpy.testing import assert_equal
from PIL import Image
from repetitions import one_of, repetition
from runs import QUICK_START, ROOT, difference, run
from test_common_io import png
from tiny_pi3 import X_SIZES, tiny_x
from torch.testing import assert_close
from user_classes import HEAD

from common.files.images import image_size, read_image
from lbm import baselines as lbm_baselines
from lbm.dataset import KubricDataset
from lbm.model import LBM, Tracker
from moge.dataset import MoGeDataset
from moge.nets.panorama import infer_panorama
from mvdiff.dataset import MultiViewDataset
from mvdiff.nets.diffusion import Diffusion
from mvdiff.weights import Networks
from pi3.dataset import Mixture
from pi3.inference.refine import refine as refine_cameras
from pi3.weights import load_model
from stereo import baselines as stereo_baselines
from stereo.dataset import StereoDataset
from stereo.inference.checks import check_pair
from stereo.nets.depth_anything import FrozenDepthAnything

QUICK = set(product(["cpu"], RULES.keys() - {"teacher", "cast_training"}, NETWORKS))
QUICK |= set(product(["h100"], ["tensors"], ["lbm", "stereo", "moge2", "pi3x", "mvdiff"]))
QUICK.add(("h100", "autocast", "pi3x"))
# The networks with which `make test` checks each rule
KEPT = {
    ("cpu", "autocast"): ("lbm", "pi3", "mvdiff"),
    ("cpu", "arrays"): ("moge1", "pi3x"),
    ("cpu", "tensors"): ("stereo", "moge2"),
    ("cpu", "mistakes"): ("lbm", "moge1", "pi3"),
    ("cpu", "state"): ("stereo", "mvdiff"),
    ("cpu", "casts"): ("moge1", "pi3"),
    ("cpu", "containers"): ("lbm", "moge2", "pi3x"),
    ("h100", "tensors"): ("moge2",),
}


def marks_of(device: str, rule: str, name: str):
    if (device, rule, name) not in QUICK:
        return pytest.mark.slow
    return () if name in KEPT.get((device, rule), ()) else repetition


CASES = [
    pytest.param(*case, marks=marks_of(*case)) for case in product(["cpu", "h100"], RULES, NETWORKS)
]


@pytest.mark.expensive
@pytest.mark.filterwarnings("ignore:an image", "ignore:.*use autocast")
@pytest.mark.parametrize("device, rule, name", CASES)
def test_contract(device, rule, name):
    if device == "cpu":
        RULES[rule](Subject(name, "cpu"))
    else:
        run("tests/support/contract.py", name, rule, gpu=device)


def test_moge_takes_a_field_of_view_for_each_image():
    model, images = Subject("moge2", "cpu").model, torch.rand(2, 3, 28, 42)
    for fov_x in ([60, 90], torch.tensor([60.0, 90.0])):
        fx = model.infer(images, fov_x)["intrinsics"][:, 0, 0]
        assert_close(fx, torch.tensor([0.75**0.5, 0.5]))
    with pytest.raises(ValueError, match="3 values for 2 images"):
        model.infer(images, [60, 70, 80])


@pytest.mark.expensive
def test_stereo_takes_batches_and_whatever_numpy_can_stack():
    subject = Subject("stereo", "cpu")
    right = subject.infer()["main"]
    for form in (torch.from_numpy, Image.fromarray):
        found = subject.infer(form)["main"]
        assert isinstance(found, np.ndarray) and (found == right).all()
    batch = subject.infer(lambda x: torch.stack([subject.tensor(255 - x), subject.tensor(x)]))
    assert_close(batch["main"][1].numpy(), right, rtol=0, atol=1e-3)


@pytest.mark.expensive
def test_stereo_has_the_true_gradient_without_detaching():
    subject = Subject("stereo", "cpu")
    model = subject.model.requires_grad_(False)
    left, right = (subject.tensor(image)[None, :, :32].float() for image in subject.images)
    step = (right.roll(-1, -1) - right.roll(1, -1)) / 2  # moves the image by a pixel
    mean = lambda shift: model(left, right + shift * step, 2, detach=False)["preds"][-1].mean()
    shift = torch.zeros((), requires_grad=True)
    mean(shift).backward()
    assert_close(shift.grad, (mean(0.01) - mean(-0.01)) / 0.02, rtol=0.05, atol=0)


@pytest.mark.slow
def test_the_monocular_branch_of_stereo_has_a_graph_only_for_images_that_need_it():
    branch, images = FrozenDepthAnything("vits").requires_grad_(), torch.rand(1, 3, 32, 32)
    assert not branch(images).requires_grad
    assert branch(images.requires_grad_()).requires_grad


def test_the_other_ways_to_track_leave_a_training_lbm_alone():
    model = LBM(input_size=(32, 32), embed_dim=16)
    before = copy.deepcopy(model.state_dict())
    video = 255 * torch.rand(2, 3, 32, 32)
    model.inference(video[None], torch.tensor([[[0, 9.0, 9.0]]]))
    Tracker(model, torch.tensor([[9.0, 9.0]]), video[0]).step(video[1])
    assert model.training and not difference(model.state_dict(), before)


def test_a_cast_rounds_neither_cell_centres_nor_the_noise_schedule():
    assert Diffusion().half().alphas_cumprod.equal(Diffusion().alphas_cumprod)
    model = LBM(input_size=(32, 1024), embed_dim=16).bfloat16()
    assert model.transformer.layers[0].centers[-1].tolist() == [1022, 30]


@pytest.mark.expensive
def test_pi3x_adds_its_conditions_without_changing_the_rest(tmp_path):
    state = tiny_x().state_dict()
    torch.save({"model": state, "config": X_SIZES | {"resolution": [42, 28]}}, tmp_path / "x.pt")
    subject = Subject("pi3x", "cpu")
    subject.model = model = load_model(tmp_path / "x.pt").train().requires_grad_(False)
    fresh = torch.nn.Sequential(pickle.loads(pickle.dumps(model)))
    subject.infer()
    subject.infer()
    assert all(module.training for module in model.modules())
    assert not any(parameter.requires_grad for parameter in model.parameters())
    fresh.load_state_dict(torch.nn.Sequential(model).state_dict())
    assert_close(fresh[0].state_dict(), state, rtol=0, atol=0)


IMPORTS = """
import logging, os, random, signal, sys, warnings
import cv2, numpy, scipy.optimize, scipy.sparse, torch.utils.tensorboard
from PIL import Image, ImageFile

def settings():
    return [
        Image.MAX_IMAGE_PIXELS, ImageFile.LOAD_TRUNCATED_IMAGES, list(warnings.filters),
        dict(os.environ), list(sys.path), sys.excepthook, signal.getsignal(signal.SIGTERM),
        list(logging.root.handlers), cv2.getNumThreads(), torch.get_num_threads(), numpy.geterr(),
        torch.get_float32_matmul_precision(), torch.backends.cudnn.benchmark,
        torch.get_rng_state().tolist(), random.getstate(),
    ]

before = settings()
for folder in ("lbm", "stereo", "moge", "pi3", "mvdiff"):
    for module in ("model", "loss", "weights", "dataset", "train", "eval", "infer"):
        __import__(f"{folder}.{module}")
        for old, new in zip(before, settings()):
            assert old == new, (folder, module, new)
"""


@pytest.mark.expensive
def test_imports_change_no_settings():
    subprocess.run([sys.executable, "-c", QUICK_START + IMPORTS], cwd=ROOT, check=True)


@pytest.mark.filterwarnings("ignore::PIL.Image.DecompressionBombWarning")
def test_a_phone_image_opens_unless_the_program_has_a_lower_limit(tmp_path, monkeypatch):
    (tmp_path / "phone.png").write_bytes(png(16320, 12240))
    for limit in (89_478_485, None):
        monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", limit)
        assert image_size(tmp_path / "phone.png") == (16320, 12240)
        assert limit == Image.MAX_IMAGE_PIXELS
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 1000)
    with pytest.raises(ValueError, match="limit of 2000 pixels"):
        read_image(ROOT / "demo" / "room.jpg")


def test_a_copy_on_the_path_does_not_use_the_projects_common(tmp_path):
    shutil.copytree(ROOT / "common", tmp_path / "third_party" / "common")
    (tmp_path / "common").mkdir()
    folder = tmp_path / "third_party" / "lbm"
    folder.mkdir()
    shutil.copy(ROOT / "lbm" / "__init__.py", folder)
    (folder / "added.py").write_text("from common import config\nprint(config.__name__)")
    code = "import common, os, sys; sys.path.append(os.path.abspath('third_party'))"
    code += "; import third_party.lbm.added"
    output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True)
    assert output == "third_party.common.config\n"


# ------------------------------------------------------------------------------ other calls


def mirrored(image: np.ndarray) -> np.ndarray:
    return image[:, ::-1]


def in_threads(calls: list) -> list:
    """The results of calls that start at the same time."""
    start = threading.Barrier(len(calls))

    def call_with_the_others(call):
        start.wait(60)
        return call()

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(call_with_the_others, calls))


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NETWORKS, "lbm", "pi3x"))
def test_threads_share_a_model_from_its_first_call(name):
    alone, shared = Subject(name, "cpu"), Subject(name, "cpu")
    forms = [np.asarray, mirrored]
    right = [alone.infer(form) for form in forms]
    assert not np.array_equal(right[0]["main"], right[1]["main"])
    assert_equal(in_threads([partial(shared.infer, form) for form in 2 * forms]), 2 * right)


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NETWORKS, "moge2", "mvdiff"))
def test_an_earlier_call_changes_neither_the_model_nor_its_copies(name):
    right = Subject(name, "cpu").infer()
    subject = Subject(name, "cpu")
    subject.infer(lambda image: mirrored(image).repeat(2, 0).repeat(2, 1))
    torch.manual_seed(1)
    used = subject.model
    for subject.model in (used, copy.deepcopy(used), pickle.loads(pickle.dumps(used))):
        assert_equal(subject.infer(), right)


# ------------------------------------------------------------------------------ forms of input


@contextmanager
def no_user_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        yield


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NETWORKS, "lbm", "pi3", "mvdiff"))
def test_pil_images_give_the_results_of_arrays_and_neither_warns(name):
    subject = Subject(name, "cpu")
    with no_user_warning():
        right = subject.infer()
        assert_equal(subject.infer(Image.fromarray), right)
        assert_equal(subject.infer(lambda image: Image.fromarray(image).convert("RGBA")), right)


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


def test_lbms_refinement_takes_pil_images_and_names_a_spent_iterator():
    wall = texture(64, 80)
    frames = map(Image.fromarray, [wall[:, 2:], wall[:, :-2]])
    queries, tracks = np.float32([[0, 30, 30]]), np.float32([[[30, 30]], [[31, 31]]])
    with no_user_warning():
        assert lbm_baselines.refine(frames, queries, tracks)[1, 0] == pytest.approx([32, 30], 0.01)
    with pytest.raises(ValueError, match="iterator"):
        lbm_baselines.refine(frames, queries, tracks)


@pytest.mark.expensive
def test_pi3s_refinement_takes_pil_images_and_names_a_spent_iterator():
    subject = Subject("pi3", "cpu")
    refine = partial(refine_cameras, out=subject.model.infer(subject.images), warn=None)
    images = map(Image.fromarray, subject.images)
    assert_equal(refine(images=images), refine(images=subject.images))
    with pytest.raises(ValueError, match="iterator"):
        refine(images=images)


def test_stereos_refinement_takes_pil_images():
    wall = texture(64, 132)
    views = wall[:, :-4], wall[:, 4:]
    found = stereo_baselines.refine(*map(Image.fromarray, views), np.full((64, 128), 4.5, "f4"))
    assert np.median(found) == pytest.approx(4, abs=0.1)


def test_mvdiffs_networks_move_together():
    networks = Networks(*Subject("mvdiff", "cpu").model)
    assert networks.to("meta") is networks
    assert all(weight.is_meta for part in networks for weight in part.parameters())


# ------------------------------------------------------------------------------ doubtful input


def test_lbm_takes_frames_of_another_size():
    subject = Subject("lbm", "cpu")
    first, second = subject.images
    with no_user_warning():
        found = subject.model.infer([first, second[:32], second[:32]], [[0, 16, 20]])
    assert len(found["tracks"]) == 3


POINTS = [[4, 4], [12, 8], [20, 16], [28, 24]]


def new_tracker(points=POINTS) -> Tracker:
    """Its network has the size of the frame, so that `last` is in the frame's pixels."""
    return Tracker(LBM(input_size=(32, 32), embed_dim=16).eval(), points, texture(32, 32))


@pytest.mark.parametrize("point, word", [([0.3, 0.6], "normalised"), ([500, 9], "outside")])
def test_a_tracker_refuses_points_that_are_no_pixels_of_the_frame(point, word):
    with pytest.raises(ValueError, match=word):
        new_tracker([point])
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
    with no_user_warning():
        tracker = new_tracker()
        tracker.update(remove, added)
        assert tracker.last[0].tolist() == expected
        assert len(tracker.step(texture(32, 32))["points"]) == len(expected)


@pytest.mark.expensive
def test_moges_panorama_may_be_a_pil_image():
    infer = partial(infer_panorama, Subject("moge2", "cpu").model, view_size=28, num_tokens=4)
    with no_user_warning():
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


# ------------------------------------------------------------------------------ a user's data set

# How each system opens FILE.py:NAME and counts its items, and such an item
USER_SETS = {
    "lbm": (lambda path: KubricDataset(path, size=(32, 32), frames=2), "clip()"),
    "stereo": (StereoDataset, "pair()"),
    "moge": (MoGeDataset, "frame()"),
    "pi3": (lambda path: Mixture(path).readers[0], "[frame()] * 2"),
    "mvdiff": (
        lambda path: MultiViewDataset(path, resolution=8, pred_type="color"),
        "dict(color=np.full((6, 8, 8, 4), 99, np.uint8))",
    ),
}
GROWING = """
def build():
    return Items(lambda i: {item}, len(list(Path(__file__).parent.glob("*.sample"))))

instance = build()
"""


@pytest.mark.parametrize("name", ["build", "instance"])
@pytest.mark.parametrize("system", USER_SETS)
def test_a_new_data_set_sees_that_a_class_has_grown(system, name, tmp_path):
    open_set, item = USER_SETS[system]
    (tmp_path / "mine.py").write_text(HEAD + GROWING.format(item=item))
    sets = []
    for count in (2, 5):
        for number in range(count):
            (tmp_path / f"{number}.sample").touch()
        sets.append(open_set(f"{tmp_path}/mine.py:{name}"))
    assert [len(it) for it in sets] == [2, 5]
