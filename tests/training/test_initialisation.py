"""Every train.py starts as the official code does. Each runs up to its first step.

tests/parity/initialisation/FOLDER.json has what was measured on the official classes, with PyTorch
2.14. `init` (for `state_dict()`) and `training` (for its parameters) are lists of rules: the first
whose `match` fits a name counts, and `tensors` is the number of names that a rule takes.

default            uniform within 1 / sqrt(fan_in); a bias has the fan_in of its weight
xavier             uniform within sqrt(6 / (rows + columns))
normal             mean 0 and this `std`, not cut at two deviations
constant, values   these numbers
grid               as (heads, levels, points, 2): directions[head] * (point + 1)
loaded             from pretrained weights or the previous stage
equal_taps         the four taps of each 2x2 kernel are equal
lr                 the peak rate

The random rules depend only on shapes, so the networks are narrow here. pi3 was measured with two
encoder blocks and four decoder blocks.
"""

import json
import math
from collections import Counter
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import partial
from importlib import import_module
from itertools import repeat
from typing import NamedTuple
from unittest import mock

import narrow_starts as narrow
import pytest
import runs
import torch
from narrow_starts import Weights, as_words
from short_runs import Started, start
from systems import tiny_data
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.dropout import _DropoutNd

from common import data

OFFICIAL = {
    f"{path.stem}.{name}": rules
    for path in (runs.ROOT / "tests" / "parity" / "initialisation").glob("*.json")
    for name, rules in json.loads(path.read_text(encoding="utf-8"))["networks"].items()
}
STEPS = (0, 1, 50, 100, 500, 999, 1000, 1500, 2000, 5000, 15_000)  # each schedule peaks at one
NO_DROPOUT = "transformer.*_head.*"  # lbm's heads: the only layers whose rate is 0


# ------------------------------------------------------------------------------ differences


def frozen(*patterns: str) -> list[dict]:
    return [{"match": pattern, "trainable": False} for pattern in patterns]


def zero(pattern: str) -> dict:
    return {"match": pattern, "init": "constant", "value": 0.0}


FROM_PI3 = ("register_token", "point_decoder.*", "conf_decoder.*", "camera_*")
# Where this project differs on purpose. These rules come before the official ones. Parameters that
# are never used are frozen. stereo and Pi3X have no official optimizer: stereo has its paper's, and
# Pi3X that of Pi3.
DELIBERATE = {
    "lbm.paper": {"training": frozen("transformer.layers.2.reference_rho.*")},
    "stereo.paper": {
        "training": [
            *frozen("stem_4.*", "context_zqr_convs.*", "cnet.down.*", "cnet.norm.*"),
            *frozen("feature.dino.*"),
            {"match": "*", "trainable": True, "lr": 1e-4},
        ],
        "weight_decay": {"ndim<=1": 0.0, "ndim>1": 0.0},
        "train_mode": {"eval": []},  # the monocular branch has no dropout and no batch norm
    },
    "moge.v1": {"training": frozen("*mask_token")},
    "moge.v2": {"training": frozen("*mask_token")},
    "moge.random_dinov2": {"training": frozen("mask_token")},
    "pi3.pi3x": {
        "added": [row for row in OFFICIAL["pi3.stage_1"]["init"] if "image_" in row["match"]],
        "init": [
            zero("depth_encoder.norm.*"),
            *({"match": pattern, "init": "loaded"} for pattern in FROM_PI3),
        ],
        "training": [*frozen("encoder.*"), {"match": "*", "trainable": True, "lr": 5e-5}],
        "weight_decay": OFFICIAL["pi3.stage_1"]["weight_decay"],
    },
    "mvdiff.stage_2": {"init": [zero("*.attn_joint_mid.to_out.0.bias")]},
}


# ------------------------------------------------------------------------------ the cases


class Case(NamedTuple):
    """network: a key of OFFICIAL. files: writes the stand-ins. config: a file in configs/.
    model, options: entries of the config. part: the module that the rules are for.
    """

    network: str
    files: Callable[[], Weights] = dict
    config: str = ""
    model: dict = {}
    options: dict = {}
    part: str = ""

    @property
    def system(self) -> str:
        return self.network.partition(".")[0]

    def __str__(self) -> str:
        return "-".join(filter(None, [self.network.replace(".", "-"), self.config]))


def pi3_for_pi3x() -> Weights:
    """The encoder for depth starts as a copy of that for images."""
    weights = narrow.whole_pi3()
    return weights | {f"depth_{name}": it for name, it in weights.items() if "encoder." in name}


earlier_mvdiff = partial(narrow.diffusion_pipeline, "earlier", is_multi_view=True)
GLOBAL_PI3 = narrow.PI3 | {"use_global_points": True}
RANDOM_DINOV2 = {"allow_random_backbone": True}
CASES = [
    Case("lbm.paper", narrow.resnet18),
    Case("stereo.paper", narrow.stereo_branches, model=narrow.STEREO),
    Case("moge.v1", partial(narrow.dinov2, "backbone."), model=narrow.MOGE_1),
    Case("moge.v1", partial(narrow.dinov2, "backbone."), "v1.json", narrow.MOGE_1),
    Case("moge.v2", partial(narrow.dinov2, "encoder.backbone."), "v2.json", narrow.MOGE_2),
    Case("moge.random_dinov2", model=narrow.MOGE_1, options=RANDOM_DINOV2, part="backbone"),
    Case("pi3.random", model=GLOBAL_PI3, options={"load_vggt": False, "freeze_encoder": False}),
    Case("pi3.stage_1", narrow.vggt, "train_pi3_lowres.yaml", narrow.PI3),
    *(
        Case(network, narrow.earlier_pi3, config, narrow.PI3, {"init": "earlier.safetensors"})
        for network, config in (
            ("pi3.stage_2", "train_pi3_highres.yaml"),
            ("pi3.stage_3", "train_pi3_conf.yaml"),
        )
    ),
    Case("pi3.pi3x", pi3_for_pi3x, "train_pi3x.yaml", narrow.PI3 | narrow.PI3X),
    Case("mvdiff.stage_1", narrow.image_variations, "image.yaml", {}, {"init": "variations"}),
    Case("mvdiff.stage_2", earlier_mvdiff, "joint.yaml", options={"init": "earlier"}),
]


def data_options(system: str, folder) -> dict:
    """What makes a train.py accept its tiny data set."""
    no_validation = {f"val.samples.{name}": 0 for name in ("scannet", "co3d")}
    return {
        "lbm": {"data.root": folder / "movi_f", "data.frames": 2, "steps": 100_000},
        "stereo": {"data.datasets.0.path": folder / "train"},
        "moge": {"data.datasets": [{"path": str(folder), "label_type": "synthetic"}]},
        "pi3": {"data.tartanair.root": folder, "data.weights.scannet": 0, "data.weights.co3d": 0}
        | {"sky.ckpt": None, **no_validation},
        "mvdiff": {"data.root": folder, "val.objects": 0, "val.train_objects": 0},
    }[system]


# ------------------------------------------------------------------------------ the start


class Start(NamedTuple):
    """A script before its first step. rates: the highest of each of the optimizer's groups."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    rates: list[float]


def start_train(case: Case, monkeypatch, tmp_path_factory) -> Start:
    train = import_module(f"{case.system}.train")
    words = ["--config", runs.ROOT / case.system / "configs" / case.config] if case.config else []
    options = data_options(case.system, tiny_data(tmp_path_factory, case.system))
    options |= {"workspace": "out", "workers": 0, "data.check": False, "vis_every": 0}
    words += as_words(options | case.options) + as_words(case.model, "model.")
    monkeypatch.setattr(data, "batches", lambda *_: repeat([]))
    arguments = start([f"{case.system}/train.py", *words]).arguments
    (optimizer,) = arguments["optimizers"]

    rates = []
    for step in STEPS:  # the script's own step, without a batch, as far as the update
        with mock.patch.object(optimizer, "step", side_effect=Started), pytest.raises(Started):
            train.train_step(**arguments | {"step": step})
        rates.append([group["lr"] for group in optimizer.param_groups])
    return Start(arguments["net"], optimizer, [max(it) for it in zip(*rates, strict=True)])


# ------------------------------------------------------------------------------ the rules


def rule_of(name: str, rules: list[dict]) -> dict:
    return next(rule for rule in rules if fnmatchcase(name, rule["match"]))


def count_faults(names, official: list[dict], deliberate: list[dict]) -> list[str]:
    """Each official rule takes as many tensors as it does officially; no other rule is idle."""
    counts = Counter(rule_of(name, official)["match"] for name in names)
    faults = [
        f"{rule['match']}: {counts[rule['match']]} tensors, not {rule['tensors']}"
        for rule in official
        if counts[rule["match"]] != rule["tensors"]
    ]
    used = {rule_of(name, deliberate + official)["match"] for name in names}
    return faults + [f"{it['match']}: no tensor" for it in deliberate if it["match"] not in used]


def is_random(values: Tensor, std: float, bound: float | None = None) -> bool:
    """Whether independent numbers can be uniform within the bound, or without one normal. Each
    limit is more than five standard errors wide.
    """
    count = values.numel()
    largest = values.abs().max().item()
    if not 0 < largest <= (bound or 7 * std) * (1 + 1e-6):
        return False
    if not bound and count >= 2000 and largest < 2.5 * std:
        return False
    if count < 8:
        return True
    tolerance = max((2.5 if bound else 4) / math.sqrt(count), 0.003)
    deviation = values.square().mean().sqrt().item()
    is_centred = abs(values.mean().item()) <= 5.5 * std / math.sqrt(count)
    return is_centred and abs(deviation / std - 1) <= tolerance


def follows(rule: dict, name: str, weights: Weights, pretrained: Weights) -> bool:
    values = weights[name]
    kind = rule["init"]
    if kind == "loaded":
        if "new_input_channels" in rule:
            values, added = values.chunk(2, dim=1)
            if (added != rule["new_input_channels"]).any():
                return False
        return name in pretrained and torch.equal(values, pretrained[name])
    values = values.float()
    if kind in ("constant", "values"):
        expected = torch.tensor(rule["value" if kind == "constant" else "values"])
        return torch.allclose(values.flatten(), expected, rtol=1e-5, atol=0)
    if kind == "grid":
        directions = torch.tensor(rule["directions"], dtype=torch.float32)
        grid = values.view(len(directions), 4, -1, 2)  # the features have four levels
        steps = torch.arange(1, grid.shape[2] + 1)
        return torch.allclose(grid, directions[:, None, None] * steps[:, None], atol=1e-5)
    if kind == "normal":
        return is_random(values, rule["std"])
    if rule.get("equal_taps"):
        if (values != values[..., :1, :1]).any():
            return False
        values = values[..., 0, 0]
    shape = weights[name.removesuffix("bias") + "weight" if name.endswith("bias") else name].shape
    variances = {"default": 1 / (3 * math.prod(shape[1:])), "xavier": 2 / sum(shape)}
    return is_random(values, math.sqrt(variances[kind]), math.sqrt(3 * variances[kind]))


def weight_faults(model: nn.Module, pretrained: Weights, official: dict, ours: dict) -> list[str]:
    weights = model.state_dict()
    rules = ours.get("added", []) + official["init"]
    faults = count_faults(weights, rules, ours.get("init", []))
    for name, values in weights.items():
        rule = rule_of(name, ours.get("init", []) + rules)
        if not follows(rule, name, weights, pretrained):
            values = values.float()
            found = f"from {values.min():.3g} to {values.max():.3g}"
            faults.append(f"{name}: {found}, deviation {values.std(correction=0):.3g}, not {rule}")
    return faults


def training_faults(model: nn.Module, run: Start, official: dict, ours: dict) -> list[str]:
    parameters = dict(model.named_parameters(remove_duplicate=False))
    faults = count_faults(parameters, official["training"], ours.get("training", []))
    decays = ours.get("weight_decay") or official.get("weight_decay")
    settings = {
        parameter: (rate, group["weight_decay"])
        for group, rate in zip(run.optimizer.param_groups, run.rates, strict=True)
        for parameter in group["params"]
    }
    for name, parameter in parameters.items():
        rule = rule_of(name, ours.get("training", []) + official["training"])
        if parameter.requires_grad != rule["trainable"]:
            faults.append(f"{name}: {'trains' if parameter.requires_grad else 'is frozen'}")
        elif rule["trainable"] and parameter not in settings:
            faults.append(f"{name}: is not in the optimizer")
        elif "lr" in rule:
            expected = rule["lr"], decays["ndim>1" if parameter.ndim > 1 else "ndim<=1"]
            if settings[parameter] != pytest.approx(expected, rel=1e-3):
                faults.append(f"{name}: rate and decay are {settings[parameter]}, not {expected}")
    return faults


def mode_of(model: nn.Module) -> dict:
    modules = dict(model.named_modules())
    norms = [it for it in modules.values() if isinstance(it, _BatchNorm)]
    dropouts = [it for it in modules.values() if isinstance(it, _DropoutNd)]
    return {
        "dropout": sorted({it.p for it in dropouts if it.p}),
        "drop_path": any("DropPath" in type(it).__name__ for it in modules.values()),
        "batch_norms": len(norms),
        "batch_norm_momentum": sorted({it.momentum for it in norms}),
        "eval": [name for name, it in modules.items() if not it.training],
    }


@pytest.mark.expensive
@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_training_starts_as_officially(case, monkeypatch, tmp_path, tmp_path_factory):
    narrow.isolate(monkeypatch, tmp_path)
    pretrained = case.files()
    run = start_train(case, monkeypatch, tmp_path_factory)
    model = run.model.get_submodule(case.part)
    official, ours = OFFICIAL[case.network], DELIBERATE.get(case.network, {})

    faults = weight_faults(model, pretrained, official, ours)
    faults += training_faults(model, run, official, ours)
    assert not faults, "\n".join(faults[:20])
    assert type(run.optimizer) is torch.optim.AdamW  # which is what the decays are for
    dropouts = {name: it.p for name, it in model.named_modules() if isinstance(it, _DropoutNd)}
    assert [name for name, p in dropouts.items() if not (p or fnmatchcase(name, NO_DROPOUT))] == []
    assert mode_of(model) == official["train_mode"] | ours.get("train_mode", {})
