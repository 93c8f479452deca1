"""`make test-official`: download the official checkpoints, load them strictly, and require each to
beat the included `base`. Runs on a CPU. It has been run on stand-ins only, not on the real files.

python tests/official/check.py                  LBM and MoGe-2 ViT-S
python tests/official/check.py --large          also the other MoGe models, Wonder3D, Pi3 and Pi3X
python tests/official/check.py lbm=lbm.pt       only this checkpoint

Both networks run unrefined, at their own resolution, on data that leaves `base` much room: a real
shelf (depth error of moge 13 %, pi3 17 %, a constant 21 %), Kubric-like clips (AJ 45 %; LBM reports
65 % on DAVIS), a chair (50 degrees; random weights 89) and stereo pairs (19 % wrong; SGBM 2 %).
"""

import argparse
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
sys.path[0] = str(ROOT)  # the repository root instead of tests/official/

import cv2
import numpy as np
import torch

import lbm.weights
import moge.weights
import mvdiff.weights
import pi3.weights
import stereo.weights
import synth.lbm
import synth.mvdiff
import synth.stereo
from common import config
from common.files.depth import in_metres, read_depth
from common.images import read_image
from common.runtime.errors import reason_of
from common.weights import fit_weights
from lbm.metrics import video_metrics
from lbm.model import LBM
from moge.model import MoGe
from mvdiff.metrics import normal_error
from pi3.metrics import depth_errors
from pi3.model import Pi3, Pi3X
from stereo.metrics import metrics as disparity_metrics
from stereo.model import FoundationStereo

SMALL = [("lbm", "official"), ("moge", "official")]
LARGE = [("moge", network.name) for network in moge.weights.NETWORKS[1:]]
LARGE += [("mvdiff", "official")]  # `variations` is only a starting point for training
LARGE += [("pi3", network.name) for network in pi3.weights.NETWORKS]

SCENES = 2  # generated clips or stereo pairs
FRAMES = 24  # of a clip, as in LBM's training
STREAM = 7  # of random numbers: not that of a training set
SHELF = ("00", "03", "06", "09", "12")  # frames of demo/shelf


def load_pi3(name: str) -> Pi3:
    """`load_model` skips the tensors of Pi3X's optional inputs, even in a file of Pi3."""
    model = pi3.weights.load_model(name)
    if isinstance(model, Pi3X):
        model.load_conditions()
    fit_weights(model, pi3.weights.read_network(name)[0], origin=name)
    return model


def load_mvdiff(name: str) -> mvdiff.weights.Networks:
    """`load_model` only warns if the cross-domain layers are missing."""
    model = mvdiff.weights.load_model(name)
    if not model.unet.joins_domains:
        raise ValueError("the UNet has no cross-domain layers")
    return model


@cache
def generate_clip(index: int) -> dict:
    """A clip at TAP-Vid's resolution, whose points are all visible in the first frame."""
    return synth.lbm.clip(0, index, (256, 256), FRAMES, points=128, stream=STREAM, first=1.0)


def score_lbm(model: LBM) -> float:
    scores = []
    for clip in map(generate_clip, range(SCENES)):
        tracks = clip["coords"].swapaxes(0, 1)
        queries = np.insert(tracks[0], 0, 0, axis=1)  # frame 0, x, y
        out = model.infer(clip["video"], queries)
        truth = tracks, ~clip["occluded"].T, queries[:, [0, 2, 1]]
        scores.append(video_metrics(out["tracks"], out["visible"], *truth)["aj"])
    return 100 * float(np.mean(scores))


def read_shelf() -> tuple[np.ndarray, np.ndarray]:
    """Real images (N, H, W, 3), and their measured depth (N, H, W), 0 where it is unknown."""
    folder = ROOT / "demo" / "shelf"
    images = [read_image(folder / "color" / f"{frame}.jpg") for frame in SHELF]
    depths = [read_depth(folder / "depth" / f"{frame}.png") for frame in SHELF]
    return np.stack(images), in_metres(np.stack(depths))


def score_moge(model: MoGe) -> float:
    """With a scale and a shift for each image."""
    scores = []
    for image, truth in zip(*read_shelf(), strict=True):
        depth = model.infer(image, apply_mask=False)["depth"]
        scores.append(depth_errors(depth, truth, exact=True)["abs_rel"])
    return 100 * float(np.mean(scores))


def score_pi3(model: Pi3) -> float:
    """With one scale and shift for all images."""
    images, truth = read_shelf()
    height, width = truth.shape[1:]
    points = model.infer(list(images))["local_points"]
    depth = np.stack([cv2.resize(view[..., 2], (width, height)) for view in points])
    return 100 * depth_errors(depth, truth, exact=True)["abs_rel"]


def score_stereo(model: FoundationStereo) -> float:
    """On the pixels that both cameras see."""
    scores = []
    for index in range(SCENES):
        pair = synth.stereo.pair(0, index, (256, 320), stream=STREAM)
        disparity = model.infer(pair["left"]["rgb"], pair["right"]["rgb"])
        maps = disparity, pair["disparity_left"], pair["seen_left"]
        scores.append(disparity_metrics(*map(torch.as_tensor, maps))["bp1"].item())
    return float(np.mean(scores))


def score_mvdiff(model: mvdiff.weights.Networks) -> float:
    """On the front and the back, the two views whose outline the input determines."""
    views = synth.mvdiff.views(0, 0, 256, chair=True)
    model.unet.object_size = -1  # keep the framing, so that the result lines up with the truth
    out = model.infer(views["front"]["rgba"], steps=min(model.unet.steps, 20), guidance=1.0)
    predicted = dict(zip(views, out["normal"], strict=True))
    scores = []
    for view, to_front_axes in (("front", [1, 1, 1]), ("back", [-1, 1, -1])):
        normals = cv2.resize(predicted[view], (256, 256)) / 127.5 - 1
        truth = views[view]["normals"] * to_front_axes
        maps = normals.transpose(2, 0, 1), truth.transpose(2, 0, 1), views[view]["alpha"] == 1
        scores.append(normal_error(*map(torch.as_tensor, maps))["mean"])
    return float(np.mean(scores))


class Task(NamedTuple):
    """How a folder's networks are compared. load: as --checkpoint does, and strictly."""

    load: Callable
    score: Callable[..., float]
    metric: str
    higher_is_better: bool = False


TASKS = {
    "lbm": Task(lbm.weights.load_model, score_lbm, "AJ (%)", higher_is_better=True),
    "moge": Task(moge.weights.load_model, score_moge, "depth AbsRel (%)"),
    "mvdiff": Task(load_mvdiff, score_mvdiff, "normal error (deg)"),
    "pi3": Task(load_pi3, score_pi3, "depth AbsRel (%)"),
    "stereo": Task(stereo.weights.load_model, score_stereo, "pixels off by over 1 px (%)"),
}


@cache
def measure(folder: str, name: str) -> float:
    task = TASKS[folder]
    return task.score(task.load(name))


def check(folder: str, name: str, reference: str) -> bool:
    """Print one line, and return whether the checkpoint beats the reference."""
    task = TASKS[folder]
    scores = []
    for checkpoint in (name, reference):
        try:
            scores.append(measure(folder, checkpoint))
        except Exception as error:  # the other checkpoints are still checked
            remedy = "download it again (`hf download --force-download`), or report a bug"
            if isinstance(error, OSError):
                remedy = f"retry with internet access, or pass a downloaded file as {folder}=FILE"
            reason = " ".join(reason_of(error).split())
            print(f"error: {folder} {checkpoint}: {reason}; {remedy}", file=sys.stderr, flush=True)
            return False
    score, to_beat = scores
    passed = score > to_beat if task.higher_is_better else score < to_beat  # NaN fails
    verdict = "passed" if passed else "FAILED"
    line = f"{folder} {name}: {task.metric} {score:.1f}, {reference} {to_beat:.1f}: {verdict}"
    print(line, flush=True)
    return passed


def folder_and_name(text: str) -> tuple[str, str]:
    folder, _, name = text.partition("=")
    if folder not in TASKS or not name:
        raise argparse.ArgumentTypeError(f"{text}: expected a form like lbm=FILE or moge=vitb")
    return folder, name


def main() -> None:
    parser = config.parser(__doc__)
    add = parser.add_argument
    words = "check these instead of the two small ones"
    add("checkpoints", nargs="*", type=folder_and_name, metavar="FOLDER=CHECKPOINT", help=words)
    add("--large", action="store_true", help="add the large ones, which take many GB")
    add("--stereo", metavar="FILE", help="add FoundationStereo, which is downloaded by hand")
    add("--reference", default="base", help="the checkpoint to beat; default: base")
    args = parser.parse_args()
    checkpoints = list(args.checkpoints or SMALL)
    if args.large:
        checkpoints += LARGE
    if args.stereo:
        checkpoints.append(("stereo", args.stereo))
    if args.large and "stereo" not in dict(checkpoints):
        remedy = f"download it from {stereo.weights.PAGE}, and pass --stereo FILE"
        print(f"stereo is left out: {remedy} (make: STEREO=FILE)", flush=True)
    passed = [check(folder, name, args.reference) for folder, name in checkpoints]
    if not all(passed):
        print(f"test-official: {passed.count(False)} of {len(passed)} FAILED", file=sys.stderr)
        sys.exit(1)
    print("test-official: passed")


if __name__ == "__main__":
    main()
