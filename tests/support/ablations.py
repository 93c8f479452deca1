"""What each part of the included models contributes: their scores with and without it, unrefined,
on generated scenes that they were not trained on.

python tests/support/ablations.py [SYSTEM ...]

It takes 9 minutes on one core of a Xeon. Scores with/without the part; * marks a gain below two
standard errors. The scenes are not those of docs/results.md: mvdiff has 24 objects of another seed
here, and 32 there. "A ramp by row" is a depth that depends only on the image row. "Zoom noticed" is
the predicted narrowing of the field of view in a centre crop, as a share of the true one. pi3's
"matches" are the patch correspondences of `model.matches`.

       part                   replaced by             metric            small      base
lbm    both memories          empty                   delta_avg (%)     52.4/48.7  64.6/63.0
       memory after the query empty                   delta_avg (%)     52.4/49.6  64.6/63.7
       collision memory       0                       delta_avg (%)     52.4/49.0  64.6/63.8
       stream memory          0                       delta_avg (%)     52.4/51.7* 64.6/64.8*
       lattice attention      0                       delta_avg (%)     52.4/47.3  64.6/61.0
       offset head            0                       delta_avg (%)     52.4/47.8  64.6/61.5
       second layer's cell    the first's             delta_avg (%)     47.8/47.7* 61.5/61.5*
       visibility             chance                  AUROC (%)         83.7/50.0  80.7/50.0
       uncertainty            chance                  AUROC (%)         82.8/50.0  77.0/50.0
stereo matching               right image upside down EPE (px)          1.6/12.1   1.2/14.6
       8 iterations           1                       EPE (px)          1.6/1.6*   1.2/1.2*
moge   depth                  a ramp by row           depth (%)         20.2/26.5  11.5/26.5
       detail                 blurred                 depth (%)         20.2/21.3  11.5/12.0
       focal length           a constant              field of view (°) 15.0/12.8* 11.2/12.8*
       focal length           a constant              zoom noticed (%)  1.0/0.0*   40.1/0.0
       mask                   a constant              sky IoU (%)       80.9/49.7  94.0/49.7
pi3    global attention       per view                rotation (°)      7.8/15.6   10.8/11.0*
       global attention       per view                translation (°)   30.5/77.7  57.3/57.5*
       matches                0                       rotation (°)                 10.8/17.5
       matches                0                       translation (°)              57.3/68.9*
       cameras                no motion               rotation (°)      7.8/15.6   10.8/24.4
       cameras                no motion               translation (°)   30.5/90.0  57.3/90.0
mvdiff normals                facing the camera       normals (°)       31.4/40.6  20.9/40.6
       input latent           another object's        normals (°)       31.4/48.6  20.9/47.9
       CLIP embedding         another object's        normals (°)       31.4/31.4* 20.9/20.9*
       camera embedding       another view's          normals (°)       31.4/62.7  20.9/60.5
       multi-view attention   per view                normals (°)       31.4/37.2  20.9/22.8
       cross-domain attention per domain              normals (°)       31.4/34.6  20.9/22.0
       input latent           another object's        PSNR (dB)         18.6/14.0  21.5/14.0
"""

import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
from scipy.ndimage import gaussian_filter
from scipy.spatial.transform import Rotation
from scipy.stats import rankdata

ROOT = Path(__file__).resolve().parents[2]
if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))

import lbm.weights
import moge.weights
import mvdiff.weights
import pi3.weights
import stereo.weights
from common.data import stack
from common.images import read_image
from lbm.nets.transformer import Memory
from moge.baselines import ramp
from mvdiff.augment import compose
from mvdiff.baselines import face_camera
from mvdiff.dataset import MultiViewDataset
from mvdiff.model import sampler
from mvdiff.nets import attention
from mvdiff.training.validation import score_object
from synth.__main__ import main as synth
from synth.collage.stereo import collage
from synth.lbm import clip
from synth.moge import view
from synth.pi3 import sequence
from synth.scene import render

SEED = 4817  # no recipe uses it
DELTA, AUROC = "`delta_avg` (%) ↑", "AUROC (%) ↑"
EPE, DEPTH, FOV, SKY = "EPE (px) ↓", "depth (%) ↓", "field of view (°) ↓", "sky IoU (%) ↑"
ZOOM = "zoom noticed (%) ↑"
ROTATION, TRANSLATION = "rotation (°) ↓", "translation (°) ↓"
NORMALS, PSNR = "normals (°) ↓", "PSNR (dB) ↑"
# Each function of a system returns {(part, what replaces it, metric): [(with, without), ...]}


def gains(metric: str, scores: list[tuple[float, float]]) -> np.ndarray:
    """How much better each sample is with the part."""
    with_part, without = np.transpose(scores)
    return with_part - without if metric.endswith("↑") else without - with_part


def auroc(score: np.ndarray, label: np.ndarray) -> float:
    """The chance in per cent that a true label has a higher score than a false one."""
    ranks = rankdata(score)[label].mean() - (label.sum() + 1) / 2
    return 100 * ranks / (~label).sum()


@contextmanager
def replaced(modules, forward):
    """Each module computes forward(its own forward, *inputs)."""
    with ExitStack() as patches:
        for module in modules:
            patches.enter_context(patch.object(module, "forward", partial(forward, module.forward)))
        yield


def zeroed(modules):
    return replaced(modules, lambda forward, *inputs: 0 * forward(*inputs))


# ------------------------------------------------------------------------------ lbm


@cache
def generated_clip(index: int) -> dict:
    return clip(SEED, index, (96, 128), 12, 64, stream=1, first=0.8)


def remember_first_frame(push, memory: Memory, *new) -> Memory:
    """Push only for the points whose memory is empty."""
    is_empty = memory.ignore.all(-1)
    pushed = push(memory, *new)
    for old, changed in zip(memory, pushed, strict=True):
        changed[~is_empty] = old[~is_empty]
    return pushed


def of_lbm(name: str, count: int = 10) -> dict:
    model = lbm.weights.load_model(name)
    model = model.for_inference(model.default_memory_size)
    layers = model.transformer.layers
    push = Memory.push
    ablations = {
        ("both memories", "empty"): lambda: patch.object(Memory, "push", lambda it, *_: it),
        ("memory after the query", "empty"): lambda: patch.object(
            Memory, "push", lambda *inputs: remember_first_frame(push, *inputs)
        ),
        ("collision memory", "0"): lambda: zeroed(it.collision_attention for it in layers),
        ("stream memory", "0"): lambda: zeroed(it.stream_attention for it in layers),
        ("lattice attention", "0"): lambda: zeroed(it.lattice_attention for it in layers),
    }
    rows = defaultdict(list)
    for made in map(generated_clip, range(count)):
        visible = ~made["occluded"].T
        truth = made["coords"].transpose(1, 0, 2) * 256 / (128, 96)
        first = visible.argmax(0)
        queries = np.c_[first, made["coords"][np.arange(len(first)), first]]
        scored = np.arange(len(truth))[:, None] > first
        seen = scored & visible
        frames = torch.from_numpy(made["video"]).permute(0, 3, 1, 2)[:, None]
        features = [model.backbone(frame) for frame in frames]
        track = partial(outputs_of_lbm, model, frames, features, queries)
        errors = partial(distances, model, truth, seen)

        out = track()
        ours = delta_avg(errors(out["points"]))
        for part, ablation in ablations.items():
            with ablation():
                rows[(*part, DELTA)].append((ours, delta_avg(errors(track()["points"]))))
        cell = delta_avg(errors(out["cell"]))
        first_cell = delta_avg(errors(out["candidates"][:, :, 0]))
        rows["offset head", "0", DELTA].append((ours, cell))
        rows["second layer's cell", "the first's", DELTA].append((cell, first_cell))
        is_seen = auroc(out["visibility"][scored], visible[scored])
        is_missed = auroc(out["uncertainty"][seen], errors(out["points"]) > 8)
        rows["visibility", "chance", AUROC].append((is_seen, 50))
        rows["uncertainty", "chance", AUROC].append((is_missed, 50))
    return rows


def outputs_of_lbm(model, frames, features: list, queries: np.ndarray) -> dict[str, np.ndarray]:
    """The transformer's outputs (T, N, ...), on the backbone's stored features."""
    outputs = []
    with (
        model.transformer.register_forward_hook(lambda _, __, out: outputs.append(out[0])),
        patch.object(model.backbone, "forward", side_effect=features),
    ):
        list(model.follow(frames, torch.from_numpy(queries).float()[None]))
    out = {key: torch.cat([frame[key] for frame in outputs]).numpy() for key in outputs[0]}
    return out | {"points": out["cell"] + out["offset"]}


def distances(model, truth: np.ndarray, seen: np.ndarray, points: np.ndarray) -> np.ndarray:
    """At 256 x 256 pixels, as in TAP-Vid."""
    return np.linalg.norm(points * 256 / model.input_size[::-1] - truth, axis=-1)[seen]


def delta_avg(errors: np.ndarray) -> float:
    return 100 * np.mean([errors < limit for limit in (1, 2, 4, 8, 16)])


# ------------------------------------------------------------------------------ stereo


def of_stereo(name: str, count: int = 8) -> dict:
    model = stereo.weights.load_model(name)
    photos = [read_image(ROOT / "demo" / file) for file in ("room.jpg", "cup.jpg")]
    rows = defaultdict(list)
    for index in range(count):
        (left, right), (truth, _) = collage(np.random.default_rng([SEED, index]), photos)
        found = [model.infer(left, right, iters=iters) for iters in (1, 8)]
        found.append(model.infer(left, right[::-1].copy(), iters=1))
        one, eight, unmatched = (np.abs(disparity - truth).mean() for disparity in found)
        rows["matching", "right image upside down", EPE].append((one, unmatched))
        rows["8 iterations", "1", EPE].append((eight, one))
    return rows


# ------------------------------------------------------------------------------ moge


@cache
def generated_view(index: int) -> dict:
    return view(SEED, index, (168, 224), stream=21)


def depth_error(depth: np.ndarray, truth: np.ndarray) -> float:
    """Mean relative error in per cent, after the scale and shift that minimise its square."""
    known = np.isfinite(truth)
    terms = np.c_[depth[known], np.ones(known.sum())] / truth[known, None]
    fit = np.linalg.lstsq(terms, np.ones(len(terms)), rcond=None)[0]
    return 100 * np.abs(terms @ fit - 1).mean()


def field_of_view(focal: float) -> float:
    """In degrees, of a focal length in image widths."""
    return np.degrees(2 * np.arctan(0.5 / focal))


def of_moge(name: str, count: int = 40) -> dict:
    model = moge.weights.load_model(name)
    views = [generated_view(index) for index in range(count)]
    usual_fov = np.median([field_of_view(it["intrinsics"][0, 0]) for it in views])
    skies = [np.isinf(it["depth"]) for it in views]
    usual_sky = np.mean([sky for sky in skies if sky.mean() > 0.02], 0) > 0.5
    patch_size = (168 * 224 / model.tokens_at()) ** 0.5
    rows = defaultdict(list)
    for made, sky in zip(views, skies, strict=True):
        out = model.infer(made["rgb"], apply_mask=False, depth_only=True)
        ours = depth_error(out["depth"], made["depth"])
        by_row = ramp(made["rgb"], None)["depth_scale_invariant"].numpy()
        rows["depth", "a ramp by row", DEPTH].append((ours, depth_error(by_row, made["depth"])))
        blurred = gaussian_filter(np.where(sky, 0, out["depth"]), patch_size / 2)
        blurred /= gaussian_filter(1.0 - sky, patch_size / 2).clip(1e-6)
        rows["detail", "blurred", DEPTH].append((ours, depth_error(blurred, made["depth"])))
        found, true = (field_of_view(it["intrinsics"][0, 0]) for it in (out, made))
        rows["focal length", "a constant", FOV].append((abs(found - true), abs(usual_fov - true)))
        cropped = model.infer(made["rgb"][28:-28, 36:-36].copy(), depth_only=True)
        narrowing = found - field_of_view(cropped["intrinsics"][0, 0])
        true_narrowing = true - field_of_view(made["intrinsics"][0, 0] * 224 / 152)
        rows["focal length", "a constant", ZOOM].append((100 * narrowing / true_narrowing, 0))
        if sky.mean() > 0.02:
            masks = ~out["mask"], usual_sky
            overlaps = [100 * (mask & sky).sum() / (mask | sky).sum() for mask in masks]
            rows["mask", "a constant", SKY].append(overlaps)
    return rows


# ------------------------------------------------------------------------------ pi3

# The scenes that each model was trained on, and the four frames that a sample takes
PI3_SCENES = {
    "small": ({"frames": 6, "size": (84, 112)}, (1, 2, 3, 4)),
    "base": ({"frames": 5, "size": (126, 168), "fov": (45, 85), "roll": 20}, (0, 1, 3, 4)),
}


@cache
def generated_views(name: str, index: int) -> dict[str, np.ndarray]:
    options, frames = PI3_SCENES[name]
    scene, cameras = sequence(SEED, index, stream=31, **options)
    views = [render(scene, cameras[frame]) for frame in frames]
    keys = "rgb", "depth", "K", "cam_to_world"
    return {key: np.stack([it[key] for it in views]) for key in keys}


def pose_errors(poses: np.ndarray, truth: np.ndarray) -> dict[str, float]:
    """Mean angles over all pairs of views. A camera that does not move has 90 degrees."""
    first, second = np.triu_indices(len(poses), 1)
    found, true = (np.linalg.inv(it[first]) @ it[second] for it in (poses, truth))
    turns = Rotation.from_matrix((np.linalg.inv(found) @ true)[:, :3, :3]).magnitude()
    ways = [it[:, :3, 3] for it in (found, true)]
    ways = [way / np.linalg.norm(way, axis=1, keepdims=True).clip(1e-9) for way in ways]
    angles = np.arccos((ways[0] * ways[1]).sum(1).clip(-1, 1))
    return {ROTATION: np.degrees(turns.mean()), TRANSLATION: np.degrees(angles.mean())}


def within_each_view(forward, x, rope):
    of_one_view = tuple(table[: len(table) // 4] for table in rope)
    return forward(x.view(4, -1, x.shape[-1]), of_one_view).view_as(x)


def of_pi3(name: str, count: int = 24) -> dict:
    model = pi3.weights.load_model(name)
    ablations = {
        ("global attention", "per view"): lambda: replaced(model.decoder[1::2], within_each_view)
    }
    if model.matches is not None:
        no_matches = lambda *_: model.matches.embed.bias
        ablations["`matches`", "0"] = lambda: replaced([model.matches], no_matches)
    rows = defaultdict(list)
    for index in range(count):
        made = generated_views(name, index)
        _, images = model.views_of(list(made["rgb"]))
        with patch.object(model, "encode", return_value=model.encode(images)):
            poses = {"all": model(images)["camera_poses"][0].numpy()}
            for part, ablation in ablations.items():
                with ablation():
                    poses[part] = model(images)["camera_poses"][0].numpy()
        poses["cameras", "no motion"] = np.tile(np.eye(4), (4, 1, 1))
        ours = pose_errors(poses.pop("all"), made["cam_to_world"])
        for part, others in poses.items():
            for metric, error in pose_errors(others, made["cam_to_world"]).items():
                rows[(*part, metric)].append((ours[metric], error))
    return rows


# ------------------------------------------------------------------------------ mvdiff


@cache
def generated_objects(count: int, clip_size: int) -> dict:
    with tempfile.TemporaryDirectory() as folder:
        synth(["mvdiff", folder, f"--scenes={count}", "--size=64x64", f"--seed={SEED}"])
        objects = MultiViewDataset(folder, resolution=64, background="white", clip_size=clip_size)
        batch = stack([objects.load(name, np.random.default_rng(0)) for name in objects.names])
    return batch | compose(batch) | {"seed": torch.arange(count)}


def of_mvdiff(name: str, count: int = 24) -> dict:
    unet, frozen = mvdiff.weights.load_model(name)
    batch = generated_objects(count, frozen.image_encoder.image_size)
    generate = sampler(unet, frozen, unet.inference_settings["steps"])
    truth = (batch["targets"] / 2 + 0.5).clamp(0, 1)
    masks = batch["rgba"][:, 0, ..., 3] > 127

    def scores(images) -> list[dict]:
        objects = zip(images, truth, masks, strict=True)
        return [score_object(*each, [True, False], 0) for each in objects]

    def rolled(key: str, axis: int = 0) -> list[dict]:
        return scores(generate(batch | {key: batch[key].roll(1, axis)}))

    ours = scores(generate(batch))
    others = {("normals", "facing the camera"): scores(face_camera(batch))}
    others["input latent", "another object's"] = rolled("condition")
    others["CLIP embedding", "another object's"] = rolled("clip")
    others["camera embedding", "another view's"] = rolled("camera", 2)
    with patch.object(attention.TransformerBlock, "over_views", lambda it, x: it.attn1(x)):
        others["multi-view attention", "per view"] = scores(generate(batch))
    with patch.object(attention, "over_domains", lambda layer, x: layer(x)):
        others["cross-domain attention", "per domain"] = scores(generate(batch))

    def paired(part: tuple, key: str) -> list:
        return [(a[key], b[key]) for a, b in zip(ours, others[part], strict=True)]

    rows = {(*part, NORMALS): paired(part, "normal_deg") for part in others}
    latent = "input latent", "another object's"
    return rows | {(*latent, PSNR): paired(latent, "psnr_unseen")}


# ------------------------------------------------------------------------------ the table

ABLATIONS = {"lbm": of_lbm, "stereo": of_stereo, "moge": of_moge, "pi3": of_pi3}
ABLATIONS["mvdiff"] = of_mvdiff


def cell_of(metric: str, scores: list | None) -> str:
    """With / without; bold unless the gain exceeds two standard errors."""
    if scores is None:
        return ""
    gain = gains(metric, scores)
    helps = gain.mean() > 2 * gain.std(ddof=1) / len(gain) ** 0.5
    text = "{:.1f}/{:.1f}".format(*np.mean(scores, 0))
    return text if helps else f"**{text}**"


@torch.no_grad()
def main(systems: list[str]) -> None:
    lines = ["| | part | replaced by | metric | `small` | `base` |", "|---|---|---|---|---|---|"]
    for system in systems:
        small, base = ABLATIONS[system]("small"), ABLATIONS[system]("base")
        for number, key in enumerate(base):
            cells = [cell_of(key[2], rows.get(key)) for rows in (small, base)]
            lines.append(" | ".join(["", "" if number else system, *key, *cells, ""]).strip())
    print("\n".join(lines))


if __name__ == "__main__":
    main(sys.argv[1:] or list(ABLATIONS))
