"""Where trainings and scripts use TF32, and what that does to pi3's cameras."""

from importlib import import_module

import numpy as np
import pytest
import torch
import yaml
from gpu_runs import program
from repetitions import long_only
from runs import ROOT, generated, run, script
from scipy.spatial.transform import Rotation
from systems import SYSTEMS, tiny_data
from tiny_pi3 import NARROW
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils._python_dispatch import TorchDispatchMode

from common import dist
from common.gpu import keeping_switches, set_tf32, without_tf32
from pi3.loss import camera_loss, normalise_truth
from pi3.nets.geometry import make_poses

NOWHERE = (False, False)
CONVOLUTIONS = (False, True)
EVERYWHERE = (True, True)
PI3X = "pi3 --config pi3/configs/train_pi3x.yaml"


@pytest.fixture(autouse=True)
def tf32_is_off_afterwards(monkeypatch):
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    yield
    set_tf32(False)


def switches() -> tuple[bool, bool]:
    return torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32


# ------------------------------------------------------------------------------ the switches


@pytest.mark.parametrize("products, convolutions", [(True, True), (False, True), (False, False)])
def test_tf32_is_restored(products, convolutions):
    matmul, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn
    matmul.allow_tf32, cudnn.allow_tf32 = products, convolutions
    with without_tf32():
        assert not matmul.allow_tf32 and not cudnn.allow_tf32
    assert (matmul.allow_tf32, cudnn.allow_tf32) == (products, convolutions)


@pytest.mark.parametrize("precision", ["high", "medium"])
def test_a_program_may_set_the_precision_of_products(precision):
    torch.set_float32_matmul_precision(precision)
    with without_tf32():
        assert torch.get_float32_matmul_precision() == "highest"  # torch.compile reads it
    assert torch.get_float32_matmul_precision() == precision
    set_tf32(False)
    assert torch.get_float32_matmul_precision() == "highest"


@pytest.mark.torch_from("2.9")
def test_tf32_may_have_been_set_by_its_newer_name():
    matmul = torch.backends.cuda.matmul
    matmul.fp32_precision = "tf32"
    with without_tf32():
        assert matmul.fp32_precision != "tf32"
    assert matmul.fp32_precision == "tf32"


@pytest.mark.torch_from("2.9")
@pytest.mark.parametrize("owner", [torch.backends, torch.backends.cudnn])
def test_tf32_may_have_been_set_for_all_operations(owner):
    cudnn = torch.backends.cudnn
    precisions = lambda: {cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision}
    cudnn.conv.fp32_precision = cudnn.rnn.fp32_precision = "none"  # they follow the owner
    owner.fp32_precision = "tf32"
    try:
        with without_tf32():
            assert precisions() == {"ieee"} and not cudnn.allow_tf32
            assert torch.backends.cuda.matmul.fp32_precision == "ieee"
        assert precisions() == {"tf32"}
        set_tf32(False)
        with without_tf32():
            pass
        assert precisions() == {"ieee"} and not cudnn.allow_tf32
    finally:
        owner.fp32_precision = "none"


# ------------------------------------------------------------------------------ training


@pytest.mark.parametrize(
    "command, expected",
    [
        (PI3X, CONVOLUTIONS),
        (f"{PI3X} deterministic=false", CONVOLUTIONS),
        (f"{PI3X} allow_tf32=true", EVERYWHERE),
        (f"{PI3X} allow_tf32=false", NOWHERE),
        (f"{PI3X} --config FILE", NOWHERE),
        (f"{PI3X} --deterministic", NOWHERE),
        (f"{PI3X} amp=off", NOWHERE),
        ("pi3 --config pi3/configs/default.yaml amp=bf16", CONVOLUTIONS),
        ("stereo amp=bf16", CONVOLUTIONS),
        ("moge --config moge/configs/tiny.yaml amp=bf16", EVERYWHERE),
        ("moge --config moge/configs/tiny.yaml amp=bf16 --allow_tf32 false", NOWHERE),
    ],
)
def test_convolutions_use_tf32_under_amp_unless_told_otherwise(command, expected, tmp_path):
    file = tmp_path / "exact.yaml"
    file.write_text("allow_tf32: false\n")
    system, *words = command.replace("FILE", str(file)).split()
    cfg = import_module(f"{system}.train").parse(words)
    with keeping_switches():
        dist.set_backend(cfg, torch.device("cpu"))
        assert switches() == expected


@pytest.mark.expensive
@pytest.mark.parametrize("products", [False, True])
def test_only_the_steps_of_a_training_use_tf32(products, tmp_path, tmp_path_factory):
    """So eval.py repeats a validation."""
    seen = {True: set(), False: set()}

    def note(module: torch.nn.Module, _) -> None:
        if isinstance(module, torch.nn.Linear):
            seen[torch.is_grad_enabled()].add(switches())

    system = SYSTEMS["lbm"]
    options = {"amp": "bf16", "allow_tf32": "true" if products else "null", "workers": 0}
    options |= {"max_steps": 2, "validate_every": 1}
    words = system.words(tiny_data(tmp_path_factory, "lbm"), tmp_path, system.validate, options)
    with torch.nn.modules.module.register_module_forward_pre_hook(note):
        script(*words)
    assert seen == {True: {(products, True)}, False: {(False, False)}}


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, option, stored, expected",
    [
        ("pi3", "", None, CONVOLUTIONS),
        ("pi3", "allow_tf32=false", False, NOWHERE),
        ("moge", "--precision fp32", False, NOWHERE),  # the official option; moge's default is on
        *long_only(("pi3", "allow_tf32=true", True, EVERYWHERE)),
    ],
)
def test_the_stored_config_keeps_the_precision(
    name, option, stored, expected, tmp_path, tmp_path_factory
):
    options = {"workers": 0, "amp": "bf16", "vis_every": 0, "max_steps": 1}
    words = SYSTEMS[name].words(tiny_data(tmp_path_factory, name), tmp_path, options)
    seen = []
    with register_optimizer_step_pre_hook(lambda *_: seen.append(switches())):
        script(*words, *option.split())
        script(f"{name}/train.py", "--config", tmp_path / "config.yaml", "max_steps=2")
    assert seen == [expected] * 2
    assert yaml.safe_load((tmp_path / "config.yaml").read_text()).get("allow_tf32") == stored


def test_a_script_starts_without_tf32_and_the_log_says_where_it_is_used():
    output = program("sets_the_backend")
    default, forbidden, allowed = (line for line in output.splitlines() if "precision:" in line)
    assert "TF32 convolutions" in default and "TF32" not in forbidden and "TF32 matmuls" in allowed


# ------------------------------------------------------------------------------ inference

# Prints the switches for products and convolutions in a head of Pi3X, and after the script
PRINTS_SWITCHES = f"""
import sys
from contextlib import suppress
import torch
from pi3 import eval, infer
from pi3.model import Pi3X

def switches():
    return torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32

def look(_, inputs):
    seen.append((inputs[0].device.type, switches()))
    raise SystemExit

def load(_):
    model = Pi3X(16, 1, (16, 16, 16), conditions=False, **{NARROW}).eval()
    model.point_head.output_block[0].register_forward_pre_hook(look)
    return model

infer.load_model = eval.load_model = load
data, images, out = sys.argv[1:]
inferring = [images, "--out", out, "--pixel_limit", "1000"]
for script, words, before in (
    (infer, inferring, False),
    (infer, [*inferring, "--amp", "off"], True),
    (eval, ["--data", data, "--amp", "bf16", "--metrics", "depth"], True),
):
    seen = []
    torch.backends.cudnn.allow_tf32 = before
    sys.argv = ["script", *words, "--checkpoint", "small"]
    with suppress(SystemExit):
        script.main()
    print("switches:", *seen, switches())
"""


@pytest.mark.expensive
def test_only_pi3s_infer_under_amp_uses_tf32_convolutions(tmp_path, tmp_path_factory):
    options = "--scenes 1 --size 48x64 --frames 4 --val_scenes 0 --fov 50 70".split()
    data = generated(tmp_path_factory, "pi3", *options)
    images = data / "scene000/color"
    output = run("-c", PRINTS_SWITCHES, data, images, tmp_path / "out", gpu="h100")
    assert [line for line in output.splitlines() if line.startswith("switches:")] == [
        "switches: ('cuda', (False, True)) (False, False)",
        "switches: ('cuda', (False, False)) (False, True)",
        "switches: ('cuda', (False, False)) (False, True)",
    ], output


# ------------------------------------------------------------------------------ pi3's cameras


class ShortProducts(TorchDispatchMode):
    """Imitates TF32: the factors of float32 matrix products keep 11 significant bits."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if function in (torch.ops.aten.mm.default, torch.ops.aten.bmm.default):
            parts = map(torch.frexp, args)
            args = [torch.ldexp(fraction.half().float(), power) for fraction, power in parts]
        return function(*args, **kwargs or {})


def cameras(degrees: float) -> tuple[Tensor, Tensor]:
    """Predicted and true poses (1, 6, 4, 4), whose rotations differ by this angle."""
    rng = np.random.default_rng(0)
    true = Rotation.from_rotvec(rng.normal(size=(6, 3)))
    axes = rng.normal(size=(6, 3))
    errors = Rotation.from_rotvec(degrees * axes / np.linalg.norm(axes, axis=1)[:, None], True)
    places = torch.tensor(rng.normal(size=(6, 3)))
    both = [make_poses(torch.tensor(it.as_matrix()), places) for it in (true * errors, true)]
    return both[0][None], both[1][None]


def rotation_loss(poses: Tensor, truth: Tensor) -> tuple[float, Tensor]:
    """The loss and its gradient, from the truth as a training prepares it."""
    poses = poses.float().requires_grad_()
    points = torch.ones(1, 6, 1, 1, 3)
    _, truth = normalise_truth(points, truth.float(), points[..., 0] > 0)
    _, loss = camera_loss(poses, truth)
    return loss.item(), torch.autograd.grad(loss, poses)[0]


@pytest.mark.parametrize("degrees", [0.4, 30])
def test_the_rotation_loss_sees_small_angles_under_tf32(degrees):
    poses, truth = cameras(degrees)
    found, true = (it[0, :, None, :3, :3].mT @ it[0, None, :, :3, :3] for it in (poses, truth))
    angles = Rotation.from_matrix((found.mT @ true).flatten(0, 1).numpy()).magnitude()
    _, exact_gradient = rotation_loss(poses, truth)
    with ShortProducts():
        loss, gradient = rotation_loss(poses, truth)
    assert loss == pytest.approx(angles.sum() / 30, rel=0.01)
    assert (gradient - exact_gradient).norm() < 0.01 * exact_gradient.norm()
