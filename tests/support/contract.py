"""The rules of docs/python.md, "Inside your own program", as checks of one network on one device.

python tests/pretended_gpu.py tests/support/contract.py NETWORK RULE...

Beyond what that page says:
- `infer` takes arrays with any strides, and in lbm and pi3 iterators of images. A wrong value range
  or layout is an error. Its result does not depend on earlier calls or other threads.
  It may synchronise with the GPU, which stalls a training loop that calls it.
- After a cast, geometry and the results of `infer` keep their dtype. Casts are inaccurate for moge
  and pi3 in bfloat16, and for mvdiff's autoencoder in float16.
- Constructors take any sequence or mapping, such as Hydra's. Imports change no setting.
- Changed files are read again, except by a running training. Run one `main()` at a time.
"""

import copy
import sys
import warnings
from collections import UserDict, UserList
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path += [str(ROOT), str(ROOT / "tests" / "moge"), str(ROOT / "tests" / "pi3")]

import cv2
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from seeds import seeded
from tiny_moge import V1, V2
from tiny_pi3 import SIZES, X_SIZES, tiny_x
from torch import nn
from torch.testing import assert_close
from torch.utils._pytree import tree_leaves, tree_map

from common import config
from moge.model import MoGeV2
from moge.training.loss_table import default_losses
from mvdiff.weights import Networks
from pi3.nets.geometry import make_poses, nearest_rotation

NETWORKS = ("lbm", "stereo", "moge1", "moge2", "pi3", "pi3x", "mvdiff")
FILES = {
    "lbm": ["clip/00.jpg", "clip/01.jpg"],
    "stereo": ["left.jpg", "right.jpg"],
    "moge": ["room.jpg"],
    "pi3": ["walk/0.jpg", "walk/1.jpg"],
    "mvdiff": ["object.png"],
}


@cache
@seeded("contract")  # only its first caller would see the seed below
def _load(name: str) -> nn.Module:
    torch.manual_seed(0)
    if name == "pi3x":
        return tiny_x()
    if name == "moge2":
        return MoGeV2(**V2).eval()
    model = import_module(f"{name.rstrip('1')}.weights").load_model("small")
    if name == "pi3":
        model.resolution = (56, 42)
    if name == "mvdiff":
        model.unet.sample_size = 4
        return nn.ModuleList(model)
    return model


class Subject:
    """A network on a device, with one way to call each of its parts."""

    def __init__(self, name: str, device: str):
        self.name, self.device = name, device
        self.system = name.rstrip("12x")
        self.model = copy.deepcopy(_load(name)).to(device)
        files = [str(ROOT / "demo" / file) for file in FILES[self.system]]
        images = [cv2.imread(file, cv2.IMREAD_UNCHANGED) for file in files]
        self.images = [cv2.resize(x, (64, 48), interpolation=cv2.INTER_AREA) for x in images]

    def tensor(self, image: np.ndarray) -> torch.Tensor:
        return torch.from_numpy(image).permute(2, 0, 1).to(self.device)

    def infer(self, form=np.asarray) -> dict:
        """`infer` of the images in some form; the main result is "main"."""
        images, model = [form(image) for image in self.images], self.model
        like = lambda x: torch.tensor(x).to(self.device) if torch.is_tensor(images[0]) else x
        if self.system == "lbm":
            points = like(np.float32([[1, 30, 20], [0, 16, 30], [0, 45, 25]]))
            out = model.infer(iter(images), points, backward=True)
            return out | {"main": out["tracks"]}
        if self.system == "stereo":
            return {"main": model.infer(*images, iters=2)}
        if self.system == "moge":
            out = model.infer(*images, 60, num_tokens=12, apply_mask=False, use_fp16=False)
            return out | {"main": out["depth"]}
        if self.system == "mvdiff":
            out = Networks(*model).infer(*images, steps=1, guidance=1)
            return out | {"main": out["color"] / 255}
        known = []
        if self.name == "pi3x":
            K = np.float32([[50, 0, 32], [0, 50, 24], [0, 0, 1]])
            known = [like(poses(0)[0].numpy()), [like(K), None], [None, like(np.ones((48, 64)))]]
        out = model.infer(images, *known)
        return out | {"main": out["points"]}

    def step(self) -> tuple[dict, dict, object]:
        """The arguments of `total_loss`, from a forward pass."""
        torch.manual_seed(0)
        rand = lambda *shape: torch.rand(shape).to(self.device)
        yes = lambda *shape: rand(*shape) >= 0
        images, model = torch.stack([self.tensor(x) for x in self.images]), self.model
        weights = config.read(ROOT / self.system / "configs" / "default.yaml").loss
        if self.system == "lbm":
            tracks = 40 * rand(1, 1, 4, 2) + rand(1, 2, 4, 2)
            batch = {"queries": F.pad(tracks[:, 0], (1, 0)), "visible": yes(1, 2, 4)}
            return model(images[None], batch["queries"], tracks), batch, weights
        if self.system == "stereo":
            batch = {"disparity": 9 * rand(1, 32, 64), "disparity_mask": yes(1, 32, 64)}
            return model(*images[:, None, :, :32], 2), batch | {"label": 0 * rand(1)}, weights
        if self.system == "mvdiff":
            unet, frozen = model
            noisy, t = rand(1, 2, 6, frozen.vae.latent_channels, 4, 4), yes(1, 1, 1).long()
            tokens = rand(1, 1, 1, 1, frozen.image_encoder.visual_projection.out_features)
            return unet(noisy, t, noisy, tokens, rand(1, 2, 6, 10)), {"target": -noisy}, "epsilon"
        K = torch.tensor([[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]]).to(self.device)
        if self.system == "moge":
            out = model(images[..., ::3, ::4] / 255, 12)
            depth = out["points"][..., 2].detach() + 0.01 * rand(1, 16, 16)
            batch = {"depth": depth, "depth_mask_fin": depth > 0, "depth_mask_inf": depth < 0}
            batch |= {"intrinsics": K[None], "is_metric": yes(1), "label_type": ["synthetic"]}
            table = default_losses(model)
            for entry in table["synthetic"].values():
                if "affine" in entry["function"]:
                    entry["params"] = {"align_resolution": 4}
            return out, batch | {"normal": rand(1, 16, 16, 3).half()}, table
        mask = yes(1, 2, 28, 42)
        batch = {"local_points": 1 + rand(*mask.shape, 3), "poses": poses(1).to(self.device)}
        batch |= {"mask": mask, "sky": ~mask, "with_depth": mask, "with_pose": ~yes(1, 2)}
        batch |= {"has_normals": yes(1), "in_metres": yes(1), "intrinsics": K.expand(1, 2, 3, 3)}
        return model(images[None, ..., :28, :42] / 255), batch, weights

    @property
    def losses(self):
        return import_module(
            "pi3.training.pi3x_loss" if self.name == "pi3x" else f"{self.system}.loss"
        )


def poses(seed: int) -> torch.Tensor:
    noise = torch.randn(1, 2, 3, 4, generator=torch.Generator().manual_seed(seed))
    return make_poses(nearest_rotation(torch.eye(3) + 0.1 * noise[..., :3]), noise[..., 3])


def error(found, right) -> float:
    found, right = (torch.as_tensor(out["main"]).cpu() for out in (found, right))
    return float((found - right).abs().mean() / right.abs().mean())


@contextmanager
def no_warning():
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*(an image|use autocast|not writable)")
        yield


def autocast(subject: Subject) -> None:
    """`total_loss` and each loss that it calls, of outputs in float32 and in 16 bits."""
    with torch.no_grad():
        arguments = subject.step()
    module, calls = subject.losses, {}

    def recorded(function):
        def call(*args, **options):
            calls[function] = args, options
            return function(*args, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for table in (vars(module), *(getattr(module, x, {}) for x in ("LOSSES", "FUNCTIONS"))):
            for name in [name for name in table if name.endswith("_loss")]:
                patch.setitem(table, name, recorded(table[name]))
        module.total_loss(*arguments)

    def value_and_gradient(function, given: torch.dtype, dtype: torch.dtype | None):
        (out, *others), options = calls[function]
        out = tree_map(lambda x: x.detach().to(given).requires_grad_(), out)
        torch.manual_seed(0)
        with torch.autocast(subject.device, dtype, enabled=dtype is not None):
            result = function(out, *others, **options)
        terms = tree_leaves(result["loss"] if isinstance(result, dict) else result)
        loss = sum(term.sum() for term in terms)
        return loss, torch.autograd.grad(loss, tree_leaves(out), materialize_grads=True)

    for function in calls:
        for dtype in (torch.bfloat16, torch.float16):
            for given in (torch.float32, dtype):
                inside = value_and_gradient(function, given, dtype)
                assert_close(inside, value_and_gradient(function, given, None), rtol=0, atol=0)


def arrays(subject: Subject) -> None:
    right = subject.infer()
    flipped = lambda x: x[::-1, :, ::-1].copy()[::-1, :, ::-1]
    read_only = lambda x: np.broadcast_to(np.asfortranarray(x), x.shape)
    for form in (flipped, read_only, np.float64):
        with no_warning():
            found = subject.infer(form)
        assert all(isinstance(value, np.ndarray) for value in found.values())
        assert error(found, right) == 0


def tensors(subject: Subject) -> None:
    right = subject.infer()
    for form in (subject.tensor, lambda x: subject.tensor(x / 255).requires_grad_()):
        with no_warning():
            found = subject.infer(form)
        assert error(found, right) < 1e-4 and found.keys() == right.keys()
        for name, target in found.items():
            assert target.device.type == subject.device and target.shape == right[name].shape
            assert not target.requires_grad and not target.is_inference()
        student = torch.zeros_like(found["main"], requires_grad=True)
        F.mse_loss(student, found["main"]).backward()


def teacher(subject: Subject) -> None:
    """Under autocast, and of a network that then trains itself in the same block."""
    model = subject.model.train()
    subject.losses.total_loss(*subject.step())["loss"].backward()
    trained = [parameter for parameter in model.parameters() if parameter.grad is not None]
    right = subject.infer()
    model.zero_grad()
    with torch.autocast(subject.device, torch.bfloat16):
        assert error(subject.infer(subject.tensor), right) < 0.08
        loss = subject.losses.total_loss(*subject.step())["loss"]
    loss.backward()
    assert all(parameter.grad is not None for parameter in trained)


def mistakes(subject: Subject) -> None:
    with pytest.raises(ValueError, match=r"0\.\.255"):
        subject.infer(lambda x: x[..., :3] / 255)
    with pytest.raises(ValueError, match=r"0\.\.1"):
        subject.infer(lambda x: subject.tensor(x).float())
    with pytest.raises(ValueError, match=r"expected \(H, W, [34]\)"):
        subject.infer(lambda x: x.transpose(2, 0, 1))
    with pytest.raises(ValueError, match=r"expected \([34], H, W\)"):
        subject.infer(lambda x: torch.from_numpy(x)[None].to(subject.device))


def state(subject: Subject) -> None:
    right = subject.infer()
    model = subject.model.train()
    next(model.children()).eval()
    modes = [module.training for module in model.modules()]
    before = [value.clone() for value in (*model.parameters(), *model.buffers())]
    assert error(subject.infer(), right) == 0
    assert modes == [module.training for module in model.modules()]
    assert all(map(torch.equal, before, (*model.parameters(), *model.buffers())))


def casts(subject: Subject) -> None:
    right, model = subject.infer(), subject.model
    inaccurate = {"moge": torch.bfloat16, "pi3": torch.bfloat16, "mvdiff": torch.float16}
    for dtype, limit in {torch.float64: 1e-4, torch.float16: 0.01, torch.bfloat16: 0.08}.items():
        subject.model = copy.deepcopy(model).to(dtype)
        warns = inaccurate.get(subject.system) == dtype
        with pytest.warns(UserWarning, match="use autocast") if warns else no_warning():
            found = subject.infer()
        assert found["main"].dtype == right["main"].dtype and error(found, right) < limit


def cast_training(subject: Subject) -> None:
    for dtype in (torch.float64, torch.float16, torch.bfloat16):
        subject.model.to(dtype).train().zero_grad()
        subject.losses.total_loss(*subject.step())["loss"].backward()
        gradients = [p.grad for p in subject.model.parameters() if p.grad is not None]
        assert gradients and all(gradient.isfinite().all() for gradient in gradients)


def foreign(value):
    """With containers that are no list or dict, as those of Hydra."""
    if isinstance(value, dict):
        return UserDict({key: foreign(item) for key, item in value.items()})
    return UserList(map(foreign, value)) if isinstance(value, list) else value


ARGUMENTS = {"moge1": V1, "moge2": V2, "pi3": SIZES, "pi3x": X_SIZES}
ARGUMENTS["lbm"] = {"input_size": [32, 64], "embed_dim": 16}
ARGUMENTS["stereo"] = {"vit_size": None, "max_disp": 32, "hidden_dims": [16] * 3, "volume_dim": 4}
ARGUMENTS["stereo"] |= {"cnn_dims": [16] * 4, "cnn_depths": [1] * 4}
ARGUMENTS["mvdiff"] = {"block_out_channels": [32, 32], "layers_per_block": [1, 2]}
ARGUMENTS["mvdiff"] |= {"attention_head_dim": [1, 2], "attention": [True, False]}


def containers(subject: Subject) -> None:
    is_unet = subject.system == "mvdiff"
    kind = type(subject.model[0] if is_unet else subject.model)
    results = []
    for arguments in (ARGUMENTS[subject.name], foreign(ARGUMENTS[subject.name])):
        torch.manual_seed(0)
        subject.model = kind(**arguments).to(subject.device).eval()
        results.append(subject.model.state_dict() if is_unet else subject.step()[0])
    assert_close(*results, rtol=0, atol=0)


RULES = [autocast, arrays, tensors, teacher, mistakes, state, casts, cast_training, containers]
RULES = {rule.__name__: rule for rule in RULES}

if __name__ == "__main__":
    for rule in sys.argv[2:]:
        RULES[rule](Subject(sys.argv[1], "cuda"))
