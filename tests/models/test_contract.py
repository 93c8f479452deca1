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
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product

import numpy as np
import pytest
import torch
from contract import NETWORKS, RULES, Subject
from numpy.testing import assert_equal
from repetitions import one_of, repetition
from runs import QUICK_START, ROOT, difference, run
from tiny_pi3 import X_SIZES, tiny_x
from torch.testing import assert_close
from user_classes import HEAD

from lbm.dataset import KubricDataset
from lbm.model import LBM, Tracker
from moge.dataset import MoGeDataset
from mvdiff.dataset import MultiViewDataset
from mvdiff.nets.diffusion import Diffusion
from mvdiff.weights import Networks
from pi3.dataset import Mixture
from pi3.weights import load_model
from stereo.dataset import StereoDataset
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


def test_mvdiffs_networks_move_together():
    networks = Networks(*Subject("mvdiff", "cpu").model)
    assert networks.to("meta") is networks
    assert all(weight.is_meta for part in networks for weight in part.parameters())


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
