"""The published recipes, each as one training step through the code of its train.py, on random
data.

    cfg = read_config("lbm", recipe_words("lbm"))
    step, state, batch = configured_step("lbm", cfg, device)
    step()
"""

import importlib
import json
import math
import sys
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import Tensor, nn

from common import data, dist, optim
from common.log import Logger
from common.options import Options
from common.skips import Skips
from common.weights import NoRandomInit
from lbm.nets.deform_attn import describe_kernel
from moge.training import preserve as moge_preserve
from mvdiff.model import Frozen
from mvdiff.nets.clip import CLIPVision
from mvdiff.nets.diffusion import Diffusion
from mvdiff.nets.vae import AutoencoderKL
from pi3.nets.segformer import SegFormer
from pi3.training import preserve as pi3_preserve
from pi3.training.pi3x_conditions import NAMES
from pi3.training.sharding import shard

ROOT = Path(__file__).resolve().parents[1]
MEASURED = json.loads((ROOT / "bench" / "measured.json").read_text(encoding="utf-8"))


class Recipe(NamedTuple):
    """A configuration of a system, and the GPUs that its official run had. paper: options for the
    paper's batch and length, where the file has others.
    """

    system: str
    file: str
    gpus: int
    paper: tuple[str, ...] = ()


RECIPES = {
    "lbm": Recipe("lbm", "default.yaml", 4),
    "stereo": Recipe("stereo", "default.yaml", 32),
    "moge-v1": Recipe("moge", "v1.json", 8, ("total_batch_size=256", "steps=160000")),
    "moge-v2": Recipe("moge", "v2.json", 8, ("total_batch_size=128", "steps=120000")),
    "pi3-lowres": Recipe("pi3", "train_pi3_lowres.yaml", 8),
    "pi3-highres": Recipe("pi3", "train_pi3_highres.yaml", 8),
    "pi3-conf": Recipe("pi3", "train_pi3_conf.yaml", 8),
    "mvdiff-image": Recipe("mvdiff", "image.yaml", 8),
    "mvdiff-joint": Recipe("mvdiff", "joint.yaml", 8),
}

FIRST: dict[str, str] = {}  # {system: its first recipe}
for _name, _recipe in RECIPES.items():
    FIRST.setdefault(_recipe.system, _name)

# Options that a step needs here: random weights for a start
ALONE = {
    "lbm": (), "stereo": ("allow_random_vit=true",),
    "moge": ("allow_random_backbone=true",), "pi3": (), "mvdiff": ("from_scratch=true",),
}  # fmt: skip


# ------------------------------------------------------------------------------ parts
# The arguments of a train.py's build_model, a micro-batch with random content, as its loader gives
# it, and the other arguments of its train_step. move: brings a module to the device.

Move = Callable[[nn.Module], nn.Module]
Parts = tuple[dict, dict, dict]
# As the checkpoint of a resumed run, it keeps build_model from reading any initial weights
_NO_WEIGHTS = {"about": {}, "optimizers": [{"param_groups": []}]}


def lbm(cfg: Options, move: Move) -> Parts:
    """Clips at the network's size, all points queried in the first frame."""
    batch, frames, points = cfg.batch_size, cfg.data.frames, cfg.data.points
    height, width = cfg.model.input_size
    tracks = torch.rand(batch, frames, points, 2) * torch.tensor([width, height])
    tensors = {
        "video": pixels(batch, frames, height, width, 3),
        "tracks": tracks,
        "queries": torch.cat([torch.zeros(batch, points, 1), tracks[:, 0]], -1),
        "visible": torch.ones(batch, frames, points, dtype=torch.bool),
        "valid": torch.ones(batch, points, dtype=torch.bool),
    }
    return {}, tensors, {}


def stereo(cfg: Options, move: Move) -> Parts:
    """Pairs of the largest size of the config."""
    width, height = _largest_size(cfg, multiple=32)
    tensors = {
        "left_image": pixels(cfg.batch_size, height, width, 3),
        "right_image": pixels(cfg.batch_size, height, width, 3),
        "disparity": 1 + 50 * torch.rand(cfg.batch_size, height, width),
        "disparity_mask": torch.ones(cfg.batch_size, height, width, dtype=torch.bool),
        "label": torch.zeros(cfg.batch_size, dtype=torch.int64),
    }
    return {}, tensors, {}


def moge(cfg: Options, move: Move) -> Parts:
    """Images of the largest size, with the most tokens, as of a synthetic data set."""
    batch = cfg.batch_size
    width, height = _largest_size(cfg)
    cfg.model.num_tokens_range = [cfg.model.num_tokens_range[1]] * 2  # step 0 takes the fewest
    tensors = {
        "image": pixels(batch, height, width, 3),
        "depth": 1 + torch.rand(batch, height, width),
        "depth_mask_fin": torch.ones(batch, height, width, dtype=torch.bool),
        "depth_mask_inf": torch.zeros(batch, height, width, dtype=torch.bool),
        "intrinsics": torch.tensor([[1.0, 0, 0.5], [0, 1, 0.5], [0, 0, 1]]).repeat(batch, 1, 1),
        "normal": torch.randn(batch, height, width, 3).half(),
        "label_type": ["synthetic"] * batch,
        "is_metric": torch.ones(batch, dtype=torch.bool),
    }
    return {}, tensors, {}


def pi3(cfg: Options, move: Move) -> Parts:
    """The most images, in the largest samples that allow it, at the largest size; and the network
    that finds the sky.
    """
    fewest, most = cfg.data.image_num_range
    counts = range(fewest, min(most, cfg.batch_size) + 1)
    views = max(counts, key=lambda count: (cfg.batch_size // count * count, count))
    side = 14 * int(cfg.data.pixel_count_range[1] ** 0.5 / 14)
    width, height = cfg.data.resolution or (side, side)
    shape = (cfg.batch_size // views, views)
    intrinsics = torch.tensor([[width, 0, width / 2], [0, width, height / 2], [0, 0, 1]])
    tensors = {
        "images": pixels(*shape, height, width, 3),
        "depth": 1 + torch.rand(*shape, height, width),
        "intrinsics": intrinsics.repeat(*shape, 1, 1),
        "poses": torch.eye(4).repeat(*shape, 1, 1),
        "has_normals": torch.ones(shape[0], dtype=torch.bool),
        "sequence": ["random"] * shape[0],
    }
    if cfg.model.network == "pi3x":  # as many views have conditions as on average
        given = {name: round(cfg.conditions[name] * views) for name in NAMES}
        uses = {name: [i < count for i in range(views)] for name, count in given.items()}
        tensors |= {
            "in_metres": torch.ones(shape[0], dtype=torch.bool),
            "uses": [uses] * shape[0],
            "given_depth": 1 + torch.rand(*shape, height, width),
            "units": torch.ones(shape[0], 2),
            "pose_noise": torch.eye(4).repeat(*shape, 1, 1),
        }
    sky = move(SegFormer()) if cfg.model.train_conf and cfg.sky.ckpt else None
    return {}, tensors, {"sky": sky}


def mvdiff(cfg: Options, move: Move, frozen: Frozen | None = None) -> Parts:
    """Renderings of objects, and the frozen networks; by default of the published size."""
    batch, views, side = cfg.batch_size, cfg.model.num_views, cfg.data.resolution
    domains = 2 if cfg.data.pred_type == "joint" else 1
    tensors = {
        "rgba": pixels(batch, domains, views, side, side, 4),
        "condition": pixels(batch, side, side, 4),
        "clip": pixels(batch, 3, 224, 224),
        "background": torch.ones(batch, 3),
        "rotation": torch.eye(3).repeat(batch, views, 1, 1),
        "camera": torch.randn(batch, domains, views, 10),
        "is_normal": torch.ones(batch, domains, dtype=torch.bool),
    }
    options = {key: value for key, value in cfg.model.items() if value not in (None, [])}
    pipeline = SimpleNamespace(unet_config=options, check=lambda unet: None)
    frozen = move(frozen or Frozen(AutoencoderKL(), CLIPVision(), Diffusion()))
    return {"pipeline": pipeline}, tensors, {"frozen": frozen}


def _largest_size(cfg: Options, multiple: int = 1) -> list[int]:
    """[width, height]: the largest of `data.image_sizes`, or a square of the largest area."""
    if cfg.data.image_sizes:
        return max(cfg.data.image_sizes, key=math.prod)
    return [multiple * round(cfg.data.area_range[1] ** 0.5 / multiple)] * 2


def pixels(*shape: int) -> Tensor:
    return torch.randint(0, 256, shape, dtype=torch.uint8)


PARTS = {"lbm": lbm, "stereo": stereo, "moge": moge, "pi3": pi3, "mvdiff": mvdiff}


# ------------------------------------------------------------------------------ steps


def read_config(system: str, words: Iterable[str], gpus: int = 1) -> Options:
    """The configuration of `python SYSTEM/train.py WORDS` on so many GPUs, for a step without any
    files.
    """
    cfg = importlib.import_module(f"{system}.options").parse([*ALONE[system], *words])
    if cfg.total_batch_size is not None:
        with mock.patch.object(dist, "world_size", lambda: gpus):
            data.fit_accumulation(cfg)
    return cfg


def recipe_words(name: str) -> list[str]:
    """The command line of a recipe, after `train.py`."""
    recipe = RECIPES[name]
    return ["--config", str(ROOT / recipe.system / "configs" / recipe.file)]


class Trained(NamedTuple):
    """What a step changes or reads, for those who count its memory."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    ema: nn.Module | None
    teacher: nn.Module | None
    dtype: torch.dtype | None  # of autocast


def configured_step(
    system: str,
    cfg: Options,
    device,
    move: Move | None = None,
    compiling: bool = False,
    built_on: torch.device | None = None,
    parts: Callable[[Options, Move], Parts] | None = None,
) -> tuple[Callable[[], object], Trained, dict]:
    """(a function that makes a step of a training, what it trains, its batch on the CPU).

    compiling: follow `compile` and `checkpointing: auto`, as train.py does. built_on: draw the
    weights and the batch there, which a GPU does far faster. parts: in place of PARTS.
    """
    train = importlib.import_module(f"{system}.train")
    move = move or (lambda module: module.to(device))
    log = Logger("unused", unit="image" if system == "pi3" else "sample")
    log.text = partial(print, file=sys.stderr)
    torch.use_deterministic_algorithms(False)  # an earlier step of this process may have asked
    dist.set_backend(cfg, torch.device(device))
    saved = {} if built_on and system == "moge" else _NO_WEIGHTS  # a resume would draw no weights
    with built_on or nullcontext():
        arguments, batch, options = (parts or PARTS[system])(cfg, move)
        model = move(train.build_model(cfg, saved, **arguments, log=log))
    batch |= {"position": torch.arange(cfg.batch_size), "bad": []}
    ema = optim.make_ema(model) if cfg.get("ema") else None
    teacher = _teacher(system, model, cfg)
    if system == "pi3":
        shard(model, cfg)
    optimizer = train.build_optimizer(model, cfg)
    device = next(model.parameters()).device
    dtype = dist.autocast_dtype(cfg.amp, device)
    scaler = torch.amp.GradScaler(device.type, enabled=dtype == torch.float16)

    if "ema" in cfg:
        options["ema"] = ema
    if system == "moge" and teacher:
        options["teacher"] = moge_preserve.Teacher(teacher, [], cfg)
    if system == "pi3" and teacher:
        options["teacher"] = pi3_preserve.Teacher(teacher)
    if system == "mvdiff":
        options["frozen"].cast(dtype)
    if system == "lbm":  # tries the kernels before the first step, as train.py does
        describe_kernel(cfg.model.msda, device)
    getattr(train, "set_training_mode", lambda *_: model.train())(model, cfg)
    if compiling:
        networks = (model, options["frozen"]) if system == "mvdiff" else model
        train.for_training(networks, [optimizer], cfg, log.text)
    net = train.distribute(model, cfg)
    options |= {"batches": [batch] * cfg.accumulation, "optimizers": [optimizer], "scaler": scaler}
    options |= {"skips": Skips(cfg.max_bad_steps, log), "step": 0, "total_steps": 1000}
    step = partial(train.train_step, net, cfg=cfg, log=log, **options)
    return step, Trained(model, optimizer, ema, teacher, dtype), batch


def step_on_gpu(
    system: str,
    cfg: Options,
    device: torch.device,
    parts: Callable[[Options, Move], Parts] | None = None,
) -> tuple[Any, Trained]:
    """The step with all that train.py sets for speed, and the same weights and batch each time."""
    torch.manual_seed(0)
    options = {"compiling": True, "built_on": device, "parts": parts}
    step, state, batch = configured_step(system, cfg, device, **options)
    batch |= data.with_tensors(batch, lambda tensor: tensor.cpu().pin_memory())  # as a loader's
    return step, state


def weightless_model(system: str, cfg: Options) -> tuple[nn.Module, int]:
    """The network on the meta device, and the bytes of all networks that train.py would hold."""
    train = importlib.import_module(f"{system}.train")
    log = Logger("unused")
    log.text = lambda *_: None
    with torch.device("meta"), NoRandomInit():
        arguments, _, options = PARTS[system](cfg, lambda module: module)
        model = train.build_model(cfg, _NO_WEIGHTS, **arguments, log=log)
    ema = optim.make_ema(model) if cfg.get("ema") else None
    networks = nn.ModuleList([model, ema, _teacher(system, model, cfg), *options.values()])
    return model, sum(weight.nbytes for weight in networks.parameters())


def _teacher(system: str, model: nn.Module, cfg: Options) -> nn.Module | None:
    """That of a fine-tuning, as if the data had no unit. Sets `cfg.preserve`."""
    outputs = []
    if system == "moge":
        names = "mask", "normal", "metric_scale"
        outputs = [name for name in names if moge_preserve.has_output(model, name)]
    is_pi3x = system == "pi3" and cfg.model.network == "pi3x" and not cfg.conf_freeze
    if is_pi3x and cfg.init != "official":  # Pi3 has no scale to preserve
        outputs = ["metric_scale"]
    if outputs and cfg.init and cfg.preserve is None:
        cfg.preserve = outputs
    is_needed = any(name in (cfg.preserve or ()) for name in outputs)
    return optim.make_ema(model) if is_needed else None  # a copy that shares what is frozen
