"""Where a training uses TF32, what that does to pi3's cameras, and a collapsing fp16 loss scale."""

from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from repetitions import long_only
from runs import ROOT, run, script
from scipy.spatial.transform import Rotation
from systems import SYSTEMS, tiny_data
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils._python_dispatch import TorchDispatchMode

from common import dist
from common.gpu import keeping_switches, set_tf32
from common.log import Logger
from common.skips import Skips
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


def switches_of(cfg) -> tuple[bool, bool]:
    with keeping_switches():
        dist.set_backend(cfg, torch.device("cpu"))
        return switches()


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
        ("stereo amp=bf16", CONVOLUTIONS),
        ("moge --config moge/configs/tiny.yaml amp=bf16", EVERYWHERE),
        ("moge --config moge/configs/tiny.yaml amp=bf16 --allow_tf32 false", NOWHERE),
    ],
)
def test_convolutions_use_tf32_under_amp_unless_told_otherwise(command, expected, tmp_path):
    file = tmp_path / "exact.yaml"
    file.write_text("allow_tf32: false\n")
    system, *words = command.replace("FILE", str(file)).split()
    assert switches_of(import_module(f"{system}.train").parse(words)) == expected


def switches_of_runs(home: Path, data: Path, system: str, *commands: str) -> list[tuple]:
    """The switches in one step after each command. STORED stands for the run's config.yaml."""
    words = SYSTEMS[system].words(data, home, {"workers": 0, "amp": "bf16", "vis_every": 0})
    seen = []
    with register_optimizer_step_pre_hook(lambda *_: seen.append(switches())):
        for step, command in enumerate(commands, 1):
            given = [*words, *command.split()]
            if command == "STORED":
                given = [words[0], "--config", home / "config.yaml"]
            script(*given, f"max_steps={step}")
    return seen


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("", CONVOLUTIONS),
        ("allow_tf32=false", NOWHERE),
        *long_only(("allow_tf32=true", EVERYWHERE)),
    ],
)
def test_the_stored_config_keeps_the_precision(option, expected, tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, "pi3")
    assert switches_of_runs(tmp_path, data, "pi3", option, "STORED", "STORED") == [expected] * 3
    stored = yaml.safe_load((tmp_path / "config.yaml").read_text())
    assert stored.get("allow_tf32") == (expected[0] if option else None)


@pytest.mark.expensive
def test_the_stored_config_keeps_moges_official_fp32(tmp_path, tmp_path_factory):
    """That option turns off `allow_tf32`, which is on by default in moge."""
    data = tiny_data(tmp_path_factory, "moge")
    assert switches_of_runs(tmp_path, data, "moge", "--precision fp32", "STORED") == [NOWHERE] * 2


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--config pi3/configs/default.yaml", CONVOLUTIONS),
        ("--config pi3/configs/default.yaml allow_tf32=false", NOWHERE),
        ("--config pi3/configs/default.yaml --config MINE", NOWHERE),
        ("--config MINE", NOWHERE),
    ],
)
def test_only_the_shipped_default_yaml_is_no_choice(words, expected, tmp_path):
    mine = tmp_path / "default.yaml"
    mine.write_text("allow_tf32: false\n")
    cfg = import_module("pi3.train").parse([*words.replace("MINE", str(mine)).split(), "amp=bf16"])
    assert switches_of(cfg) == expected


LOGS_PRECISION = """
import torch
from common import dist
from pi3.train import parse

for words in ([], ["allow_tf32=false"], ["allow_tf32=true"]):
    print(dist.set_backend(parse(words), torch.device("cuda")))
"""


@pytest.mark.expensive
def test_the_log_says_where_tf32_is_used(tmp_path):
    (tmp_path / "start.py").write_text(LOGS_PRECISION)
    output = run(tmp_path / "start.py", gpu="h100", PYTHONPATH=str(ROOT))
    default, forbidden, allowed = (line for line in output.splitlines() if "precision:" in line)
    assert "TF32 convolutions" in default and "TF32" not in forbidden and "TF32 matmuls" in allowed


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


# ------------------------------------------------------------------------------ the loss scale


def take_steps(faults: list[str], scale: float, is_fp16: bool = True) -> int:
    """Steps whose "loss" or "gradient" is not finite, or neither. Returns how many were skipped."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    scaler = torch.amp.GradScaler("cpu", init_scale=scale, enabled=is_fp16)
    log = Logger("unused")
    skips = Skips(100, log)
    for step, fault in enumerate(faults):
        loss = model(torch.ones(1)).sum() * (torch.nan if fault == "loss" else 1)
        log.add_batch(step, {}, loss)
        scaler.scale(loss * (torch.inf if fault == "gradient" else 1)).backward()
        scaler.unscale_(optimizer)
        scaler.update()
        skips.note(~model.weight.grad.norm().isfinite(), scaler, step)
        optimizer.zero_grad()
        skips.count()
    return skips.count()


@pytest.mark.parametrize("fault", ["loss", "gradient"])
def test_a_loss_scale_below_1_is_an_error(fault):
    assert take_steps([fault, "", fault, ""], scale=4) == 2
    with pytest.raises(dist.Failure, match="amp=off"):
        take_steps([fault, "", fault, "", fault], scale=4)


def test_the_first_overflows_and_steps_without_a_scale_end_no_run():
    assert take_steps(["gradient"] * 8 + [""], scale=2**16) == 8
    assert take_steps(["loss", ""] * 4, scale=1, is_fp16=False) == 4
