"""Short trainings with each folder's own `train_step`, for the parts that no included model shows.

Each function returns {part: (its error, that of a trivial predictor)} on held-out samples.
"""

from functools import partial
from unittest.mock import MagicMock, patch

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from repetitions import repetition

import lbm.train
import moge.train
import moge.weights
import pi3.train
import pi3.weights
import stereo.train
from common import config
from common.data import stack
from common.skips import Skips
from lbm.model import LBM
from moge.training.loss_table import losses_for
from pi3.dataset import prepare
from stereo.tools.textures import noise, textured_pair

HELD_OUT = 1000  # the seed of the samples that are scored


def batch_of(make, rng: np.random.Generator, count: int) -> dict:
    samples = [make(rng) | {"name": "generated"} for _ in range(count)]
    return stack(samples)


def stepper(train, model, cfg, steps: int):
    """Returns take_step(batch, step), with a new optimizer. train: the module of a train.py."""
    log = MagicMock()
    optimizers = [train.build_optimizer(model, cfg)]
    scaler = torch.amp.GradScaler("cpu", enabled=False)
    skips = Skips(cfg.max_bad_steps, log)

    def take_step(batch: dict, step: int) -> None:
        train.train_step(model, [batch], optimizers, scaler, skips, step, steps, cfg, log)

    return take_step


# ------------------------------------------------------------------------------ stereo


def pairs_with_wrong_start(rng: np.random.Generator, count: int) -> dict:
    """Textured pairs, whose iterations start 2 to 4 px too high or too low."""

    def pair(rng: np.random.Generator) -> dict:
        left, right, truth = textured_pair(rng, (32, 64), 16.0)
        return {"left_image": left, "right_image": right, "disparity": truth, "label": 0}

    batch = batch_of(pair, rng, count)
    truth = batch["disparity"]
    signs = (-1.0) ** torch.arange(count)  # so that no constant correction helps
    shift = signs * torch.from_numpy(rng.uniform(0.5, 1, count)).float()
    start = F.avg_pool2d(truth[:, None], 4) / 4 + shift.view(-1, 1, 1, 1)
    return batch | {"disparity_mask": truth > 0, "start": start}


def stereo_iterations(seed: int) -> dict:
    """A new update block on the frozen cost volume of `small`, against keeping the start."""
    words = "--config stereo/configs/tiny.yaml --init small --model.max_disp 64 --bn frozen"
    cfg = stereo.train.parse([*words.split(), "--ema=false"])
    stereo.train.complete(cfg)
    model = stereo.train.build_model(cfg, {}, MagicMock()).requires_grad_(False)
    torch.manual_seed(seed)
    for layer in model.update_block.requires_grad_(True).modules():
        if hasattr(layer, "reset_parameters"):
            layer.reset_parameters()
    take_step = stepper(stereo.train, model.train(), cfg, cfg.steps)
    rng = np.random.default_rng(seed)
    for step in range(100):
        batch = pairs_with_wrong_start(rng, 2)
        with patch.object(model, "forward", partial(model.forward, init_disp=batch["start"])):
            take_step(batch, step)

    batch = pairs_with_wrong_start(np.random.default_rng(HELD_OUT), 16)
    views = [batch[f"{side}_image"].permute(0, 3, 1, 2) for side in ("left", "right")]
    with torch.no_grad():
        found = model.eval()(*views, 2, batch["start"])["preds"][-1]
    start = 4 * F.interpolate(batch["start"], scale_factor=4, mode="bilinear")
    errors = [(it[:, 0] - batch["disparity"]).abs() for it in (found, start)]
    return {"iterations": [error[:, 4:-4, 4:-4].mean().item() for error in errors]}


# ------------------------------------------------------------------------------ lbm

SIDE, POINTS = 32, 24


def clip_of(video: np.ndarray, tracks: np.ndarray, visible: np.ndarray) -> dict:
    """Two frames, whose points are queried in the first."""
    queries = np.c_[np.zeros(POINTS), tracks[0]]
    clip = {"video": np.uint8(video), "tracks": np.float32(tracks), "queries": np.float32(queries)}
    return clip | {"visible": np.stack([np.ones(POINTS, bool), visible])}


def occluded_clip(rng: np.random.Generator) -> dict:
    """A texture slides by up to 4 px, and a black bar hides the left or the right of it."""
    texture = noise(rng, (SIDE + 8, SIDE + 8, 3), 6, 60, 255).clip(0, 255)
    corners = np.array([[4, 4], 4 * rng.integers(3, size=2)])
    video = np.stack([texture[y : y + SIDE, x : x + SIDE] for x, y in corners])
    tracks = rng.uniform(4, SIDE - 4, (POINTS, 2)) + corners[0] - corners[:, None]
    left = rng.choice([0, SIDE - 12])
    video[1, :, left : left + 12] = 0
    return clip_of(video, tracks, np.abs(tracks[1, :, 0] - left - 6) > 6)


def clip_with_twins(rng: np.random.Generator) -> dict:
    """Both halves show the same red pattern, and one is tinted green. The points move to that half
    if the second frame is blue, and else to the other.
    """
    half = SIDE // 2
    is_blue = rng.integers(2)
    video = np.zeros((2, SIDE, SIDE, 3))
    video[..., 0] = np.tile(255 * rng.integers(2, size=(SIDE, half)), 2)
    video[:, :, half:, 1] = 255
    video[1, ..., 2] = 255 * is_blue
    first = 4 * rng.integers((half // 4, SIDE // 4), size=(POINTS, 2)) + 2
    return clip_of(video, np.stack([first, first + (half * is_blue, 0)]), np.ones(POINTS, bool))


def train_lbm(seed: int, steps: int, make, backbone=None) -> tuple[dict, dict]:
    """Train from scratch. Returns held-out clips, and the outputs for their second frames."""
    words = f"--config lbm/configs/tiny.yaml model.input_size=[{SIDE},{SIDE}] model.embed_dim=32"
    narrow = "model.memory_size=1 model.num_heads=2 model.num_neighbors=2 model.top_k_regions=2"
    cfg = lbm.train.parse([*words.split(), *narrow.split(), "lr=3e-3"])
    torch.manual_seed(seed)
    model = LBM(**cfg.model)
    if backbone:
        model.backbone = backbone
    take_step = stepper(lbm.train, model, cfg, steps)
    rng = np.random.default_rng(seed)
    for step in range(steps):
        take_step(batch_of(make, rng, 4), step)

    batch = batch_of(make, np.random.default_rng(HELD_OUT), 32)
    with torch.no_grad():
        out = model.eval()(batch["video"].permute(0, 1, 4, 2, 3), batch["queries"], batch["tracks"])
    return batch, {key: value[:, 1] for key, value in out.items()}


def squared_errors(logits: torch.Tensor, labels: torch.Tensor) -> list[float]:
    """Of the predicted probabilities, and of the best constant one."""
    labels = labels.float()
    return [(logits.sigmoid() - labels).square().mean().item(), labels.var(correction=0).item()]


def lbm_from_scratch(seed: int, steps: int = 250) -> dict:
    batch, out = train_lbm(seed, steps, occluded_clip)
    visible = batch["visible"][:, 1]
    error = (out["points"] - out["tracks"]).norm(dim=-1)
    motion = (batch["queries"][..., 1:] - out["tracks"]).norm(dim=-1)
    return {
        "position": [error[visible].median().item(), motion[visible].median().item()],
        "visibility": squared_errors(out["visibility"], visible),
        "uncertainty": squared_errors(out["uncertainty"], (error > 8) | ~visible),
    }


class Pixels(torch.nn.Module):
    """A backbone whose features are a cell's own red pixels, and half of its green and blue."""

    def forward(self, frames: torch.Tensor) -> torch.Tensor:
        red, green, blue = F.pixel_unshuffle(frames / 127.5 - 1, 4).chunk(3, 1)
        return torch.cat([red, green[:, :8], blue[:, :8]], 1)


def lbm_second_layer(seed: int, steps: int = 100) -> dict:
    """The share of wrong cells after the second layer and after the first. On fixed features,
    the first layer cannot tell the twins apart: it matches before it reads the new frame.
    """
    _, out = train_lbm(seed, steps, clip_with_twins, Pixels())
    cells = out["cell"], out["candidates"][:, :, 0]
    return {"second layer": [(it != out["tracks"]).any(-1).float().mean().item() for it in cells]}


# ------------------------------------------------------------------------------ pi3 and moge


def views_with_mirror(model, rng: np.random.Generator) -> dict:
    """Two views whose true points are the model's own, but twice as far in a black square."""
    images = torch.from_numpy(noise(rng, (56, 112, 3), 8, 0.3, 1)).clamp(0, 1)
    images = images.permute(2, 0, 1).unflatten(2, (2, 56)).movedim(2, 0)
    is_mirror = torch.zeros(2, 56, 56, dtype=torch.bool)
    for view, (y, x) in zip(is_mirror, 14 * rng.integers(3, size=(2, 2)), strict=True):
        view[y : y + 28, x : x + 28] = True
    images = images * ~is_mirror[:, None]
    with torch.no_grad():
        out = model(images[None])
    sample = {"images": images, "poses": out["camera_poses"][0], "is_mirror": is_mirror}
    sample["local_points"] = out["local_points"][0] * (1 + is_mirror[..., None])
    known = torch.ones_like(is_mirror)
    sample |= {"mask": known, "sky": ~known}
    return {key: value.numpy() for key, value in sample.items()} | {"has_normals": False}


def pi3_confidence(seed: int, steps: int = 40) -> dict:
    """Stage 3, which trains a new confidence head on the frozen `small`."""
    words = "--config pi3/configs/small.yaml --init small model.train_conf=true sky.ckpt=null"
    cfg = pi3.train.parse([*words.split(), "lr=3e-3"])
    torch.manual_seed(seed)
    pi3.train.complete(cfg)
    model = pi3.train.build_model(cfg, {}, MagicMock())
    take_step = stepper(pi3.train, model, cfg, steps)
    make = partial(views_with_mirror, model)
    rng = np.random.default_rng(seed)
    for step in range(steps):
        with patch.object(pi3.train, "prepare", lambda batch, *_: batch):
            take_step(batch_of(make, rng, 2), step)

    batch = batch_of(make, np.random.default_rng(HELD_OUT), 16)
    with torch.no_grad():
        logits = model.eval()(batch["images"])["conf"][..., 0]
    return {"confidence": squared_errors(logits, ~batch["is_mirror"])}


def wall_in_fog(rng: np.random.Generator) -> dict:
    """A folded wall, 1 to 10 m away. Red and green light show its normals, blue fog its depth."""
    rows, columns = (np.mgrid[:28, :28] - 13.5) / 28
    rays = np.dstack([columns, rows, np.ones_like(rows)])
    halves = np.c_[rng.uniform(-0.7, 0.7, (2, 2)), [-1, -1]]
    normal = halves[(columns > 0).astype(int)]
    depth = 10 ** rng.uniform(0, 1) / -(normal * rays).sum(-1)
    image = np.dstack([normal[..., :2] / 2 + 0.5, 1 - np.exp(-depth / 5)])
    normal /= np.linalg.norm(normal, axis=-1, keepdims=True)
    return {
        "image": np.uint8(255 * image),
        "depth": np.float32(depth),
        "normal": np.float32(normal),
    }


def scale_errors(points: torch.Tensor, depth: torch.Tensor) -> list[float]:
    """Mean error of the logarithm of the walls' width in metres, and that of the best constant.
    points (B, 28, 28, 3), depth (B, 28, 28).
    """
    found = points[..., 0].flatten(1).std(1).log()
    true = (depth * (torch.arange(28) - 13.5) / 28).flatten(1).std(1).log()
    return [(found - true).abs().mean().item(), (true.median() - true).abs().mean().item()]


def pi3x_scale(seed: int, steps: int = 160) -> dict:
    """The points are trained first, in any unit, and then frozen: else they would learn the scale
    themselves, and a disconnected head would not show.
    """
    words = "--config pi3/configs/tiny_x.yaml model.enc_depth=1 model.dec_depth=2"
    cfg = pi3.train.parse([*words.split(), "model.matches=false"])
    torch.manual_seed(seed)
    model = pi3.weights.network_of_run(cfg)
    take_step = stepper(pi3.train, model, cfg, steps)
    ready = partial(prepare, cfg=cfg)
    rng = np.random.default_rng(seed)

    def seen_twice(rng: np.random.Generator) -> dict:
        wall = wall_in_fog(rng)
        K = np.float32([[28, 0, 13.5], [0, 28, 13.5], [0, 0, 1]])
        view = {"images": wall["image"], "depth": wall["depth"], "intrinsics": K}
        view["poses"] = np.eye(4, dtype=np.float32)
        views = {key: np.stack([value, value]) for key, value in view.items()}
        return views | {"has_normals": True, "in_metres": False}

    for step in range(steps):
        batch = batch_of(seen_twice, rng, 4)
        if step >= steps // 4:
            batch["in_metres"][:] = True
            for name, parameter in model.named_parameters():
                parameter.requires_grad_(name.startswith("metric_"))
        take_step(batch, step)

    batch = batch_of(seen_twice, np.random.default_rng(HELD_OUT), 32)
    with torch.no_grad():
        points = model.eval()(ready(batch)["images"])["local_points"]
    return {"scale": scale_errors(points[:, 0], batch["depth"][:, 0])}


def small_moge_2() -> config.Config:
    sizes = {"embed_dim": 48, "depth": 2, "num_heads": 2, "img_size": 56}
    encoder = {"backbone": "dinov2_vits14", "intermediate_layers": 1, "dim_out": 32}
    convs = {"dim_res_blocks": [32, 16], "num_res_blocks": 0, "resamplers": "conv_transpose"}
    head = convs | {"dim_in": [32, 16], "dim_out": [None, 3]}
    model = {"encoder": encoder | {"encoder_options": sizes}, "remap_output": "exp"}
    model["neck"] = convs | {"dim_in": [34, 2], "dim_out": None}
    model |= {"points_head": head, "normal_head": head, "scale_head": {"dims": [48, 48, 1]}}
    return config.Config(model | {"num_tokens_range": [16, 16]})


def moge_2_heads(seed: int, steps: int = 120) -> dict:
    """With the published losses, but for the local ones, which take most of a step's time."""
    cfg = moge.train.parse(["--config=moge/configs/tiny.yaml", f"steps={steps}", "lr=2e-3"])
    cfg.model = small_moge_2()
    cfg.loss = cfg.defaults.loss
    torch.manual_seed(seed)
    model = moge.weights.build_network(cfg)
    terms = losses_for(model, cfg).synthetic
    terms["global"].params.align_resolution = 8
    cfg.loss = {"synthetic": {name: term for name, term in terms.items() if "patch" not in name}}
    take_step = stepper(moge.train, model, cfg, steps)
    rng = np.random.default_rng(seed)

    def labelled(rng: np.random.Generator) -> dict:
        K = np.float32([[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])
        masks = {"depth_mask_fin": np.ones((28, 28), bool)}
        masks["depth_mask_inf"] = ~masks["depth_mask_fin"]
        about = {"intrinsics": K, "is_metric": True, "label_type": "synthetic"}
        return wall_in_fog(rng) | masks | about

    for step in range(steps):
        take_step(batch_of(labelled, rng, 8), step)

    batch = batch_of(labelled, np.random.default_rng(HELD_OUT), 32)
    with torch.no_grad():
        out = model.eval()(batch["image"].permute(0, 3, 1, 2) / 255, 16)
    points = out["points"] * out["metric_scale"].view(-1, 1, 1, 1)
    normals = out["normal"], batch["normal"].mean((0, 1, 2))
    cosines = [F.cosine_similarity(normal, batch["normal"], -1) for normal in normals]
    return {
        "normals": [cosine.clamp(max=1).acos().rad2deg().mean().item() for cosine in cosines],
        "scale": scale_errors(points, batch["depth"]),
    }


# ------------------------------------------------------------------------------ the test


slow = pytest.mark.slow


# The largest share of the trivial predictor's error; seeds 0 to 2 stay below these
@pytest.mark.expensive
@pytest.mark.parametrize(
    "train, shares",
    [
        pytest.param(stereo_iterations, {"iterations": 0.4}, marks=slow),
        pytest.param(
            lbm_from_scratch,
            {"position": 0.8, "visibility": 0.8, "uncertainty": 0.8},
            marks=slow,
        ),
        pytest.param(lbm_second_layer, {"second layer": 0.3}, marks=slow),
        (pi3_confidence, {"confidence": 0.3}),
        pytest.param(pi3x_scale, {"scale": 0.75}, marks=slow),
        pytest.param(moge_2_heads, {"normals": 0.6, "scale": 0.6}, marks=repetition),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_training_beats_a_trivial_predictor(train, shares):
    errors = train(seed=0)
    for part, share in shares.items():
        learnt, trivial = errors[part]
        assert learnt < share * trivial, errors
