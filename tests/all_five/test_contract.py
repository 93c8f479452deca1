"""Networks and losses inside someone else's program. The rules themselves are in contract.py."""

import copy
import pickle
import shutil
import subprocess
import sys
from itertools import product

import numpy as np
import pytest
import torch
from contract import NETWORKS, RULES, Subject
from PIL import Image
from repetitions import repetition
from runs import QUICK_START, ROOT, difference, run
from test_common_io import png
from test_pi3_model import X_SIZES, tiny_x
from torch.testing import assert_close

from common.files.images import image_size, read_image
from lbm.model import LBM, Tracker
from mvdiff.nets.diffusion import Diffusion
from pi3.weights import load_model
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


@pytest.mark.filterwarnings("ignore:an image", "ignore:.*use autocast")
@pytest.mark.parametrize("device, rule, name", CASES)
def test_contract(device, rule, name):
    if device == "cpu":
        RULES[rule](Subject(name, "cpu"))
    else:
        run("tests/contract.py", name, rule, gpu=device)


def test_moge_takes_a_field_of_view_for_each_image():
    model, images = Subject("moge2", "cpu").model, torch.rand(2, 3, 28, 42)
    for fov_x in ([60, 90], torch.tensor([60.0, 90.0])):
        fx = model.infer(images, fov_x)["intrinsics"][:, 0, 0]
        assert_close(fx, torch.tensor([0.75**0.5, 0.5]))
    with pytest.raises(ValueError, match="3 values for 2 images"):
        model.infer(images, [60, 70, 80])


def test_stereo_takes_batches_and_whatever_numpy_can_stack():
    subject = Subject("stereo", "cpu")
    right = subject.infer()["main"]
    for form in (torch.from_numpy, Image.fromarray):
        found = subject.infer(form)["main"]
        assert isinstance(found, np.ndarray) and (found == right).all()
    batch = subject.infer(lambda x: torch.stack([subject.tensor(255 - x), subject.tensor(x)]))
    assert_close(batch["main"][1].numpy(), right, rtol=0, atol=1e-3)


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
    for module in ("model", "loss", "weights", "dataset", "plain", "train", "eval", "infer"):
        __import__(f"{folder}.{module}")
        for old, new in zip(before, settings()):
            assert old == new, (folder, module, new)
"""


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
