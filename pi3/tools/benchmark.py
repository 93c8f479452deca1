"""Evaluate Pi3 on fixed frames with VGGT-Omega's protocol, to compare with its published table.

python pi3/tools/benchmark.py --checkpoint model.safetensors --data data/eth3d --frames eth3d.json

--data contains SCENE/{frames.txt, cameras.npz, images, depths}, which eval/prepare.py of
github.com/facebookresearch/vggt-omega writes for ETH3D and Sintel; --frames is the matching list
from that repository's eval/frames, {scene: [frame numbers]}. Both are for noncommercial research
and not part of this repository.

AUC@3, AUC@30   area under the pose accuracy curve (relative rotation and translation direction)
                up to 3 or 30 degrees, in per cent, over the pairs of all scenes
delta, AbsRel   percentage of pixels with depth within 25 %, and mean relative error, after
                per-frame scale and shift alignment; averaged over frames, then over scenes
"""

import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.benchmark", __file__)

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

from common import config, dist
from common.borrowed import borrowing
from common.errors import NOT_FINITE
from common.files.depth import read_npz
from common.files.disk import safe_join
from common.files.storage import read_json
from common.images import read_image
from common.tools.results import check_results, what_was_scored

from ..augment import nearest
from ..eval import Scored, report, score_all
from ..inference.network import finite_views, predict_scene
from ..metrics import pose_accuracy, relative_pose_errors
from ..model import PATCH, Pi3
from ..training.validation import PAIRS
from ..speed import for_inference
from ..weights import file_of, load_model

TRUTH_WIDTH = 518  # of the depth maps that are compared
NEAREST, FARTHEST = 0.1, 100.0  # metres; true depth outside does not count


def crop(values: np.ndarray) -> np.ndarray:
    """The middle of an image or map (H, W, ...), no side more than twice as long as the other."""
    height, width = values.shape[:2]
    rows = min(height, 2 * width)
    columns = min(width, 2 * height)
    top = (height - rows) // 2
    left = (width - columns) // 2
    return values[top : top + rows, left : left + columns]


def input_size(shape: tuple[int, ...], side: int) -> tuple[int, int]:
    """(width, height) in whole patches for a cropped image; the longer one is `side`."""
    scale = side / max(shape[:2])
    height, width = [max(1, round(length * scale / PATCH)) * PATCH for length in shape[:2]]
    return width, height


def true_depth(depth: np.ndarray) -> np.ndarray:
    """A depth map in the size in which depth is compared, by nearest neighbour."""
    height, width = depth.shape
    rows = round(height * TRUTH_WIDTH / width / 14) * 14
    return crop(depth[nearest(height, rows)[:, None], nearest(width, TRUTH_WIDTH)])


def depth_errors(pred: np.ndarray, truth: np.ndarray) -> tuple[float, float] | None:
    """(delta, AbsRel), as shares, of depth in any scale, shift and size; None: too little truth."""
    pred = torch.from_numpy(pred)[None, None]
    resized = F.interpolate(pred, truth.shape, mode="bilinear", antialias=True)
    valid = (truth > NEAREST) & (truth < FARTHEST)
    if valid.sum() < 10:
        return None
    t = truth[valid].astype(np.float64)
    p = resized[0, 0].numpy()[valid].astype(np.float64).clip(NEAREST, FARTHEST)
    scale = np.median((t - np.median(t) + 1e-8) / (p - np.median(p) + 1e-8))
    shift = np.median(t - scale * p)
    q = np.maximum(scale * p + shift, 1e-6)
    delta = np.mean(np.maximum(q / t, t / q) < 1.25)
    return float(delta), float(np.mean(np.abs(q - t) / t))


def score_scene(
    model: Pi3, folder: Path, numbers: list[int], side: int, dtype: torch.dtype | None
) -> dict:
    """Errors of all pairs, "rotation" and "translation" in degrees; means of "delta", "AbsRel"."""
    names = (folder / "frames.txt").read_text(encoding="utf-8").splitlines()
    if not numbers or max(numbers) >= len(names):
        raise ValueError(f"{folder}/frames.txt: requested {numbers}, but it lists {len(names)}")
    names = [names[number] for number in numbers]
    depths = [read_npz(folder / "depths" / f"{Path(name).stem}.npz") for name in names]
    images = [crop(read_image(safe_join(folder / "images", name))) for name in names]
    size = input_size(images[0].shape, side)
    views = [Image.fromarray(image).resize(size, Image.Resampling.BICUBIC) for image in images]
    out = predict_scene(model, np.stack(views), dtype)
    failed = {} if finite_views(out).all() else {"failed": NOT_FINITE}
    if failed:  # clipping would turn infinity into a depth
        out = {name: np.full_like(value, np.nan) for name, value in out.items()}

    cam_from_world = np.tile(np.eye(4), (len(numbers), 1, 1))
    cam_from_world[:, :3] = read_npz(folder / "cameras.npz", "extrinsics")[numbers]
    found = np.linalg.inv(out["camera_poses"].astype(float))
    pairs = zip(PAIRS, relative_pose_errors(found, cam_from_world), strict=True)
    errors = map(depth_errors, out["local_points"][..., 2], map(true_depth, depths))
    errors = [error for error in errors if error]
    if not errors:
        raise ValueError(f"{folder}: no ground-truth depth between {NEAREST} and {FARTHEST} m")
    delta, abs_rel = np.mean(errors, 0).tolist()
    angles = {name: values.tolist() for name, values in pairs}
    return angles | {"delta": 100 * delta, "AbsRel": abs_rel} | failed


def summary(rows: list[dict]) -> dict[str, float]:
    """The row of the table for these scenes."""
    errors = [np.concatenate([row[name] for row in rows]) for name in PAIRS]
    accuracy = pose_accuracy(*errors, thresholds=(3, 30))
    means = {name: float(np.mean([row[name] for row in rows])) for name in ("delta", "AbsRel")}
    return {"AUC@3": accuracy["auc@3"], "AUC@30": accuracy["auc@30"]} | means


def main() -> None:
    parser = config.parser(__doc__)
    add = parser.add_argument
    add("--checkpoint", required=True, help="weights: a file, a run folder, or FOLDER:STEP")
    add("--data", required=True, type=Path, help="folder with the scenes")
    add("--frames", required=True, type=Path, help="JSON file {scene: [numbers]}")
    add("--out", type=Path, help="JSON file for overall and per-scene results")
    add("--side", type=config.number(int, PATCH), default=518, help="longer side of the images")
    add("--amp", default="on", choices=["off", "on", "bf16", "fp16"], help="precision on a GPU")
    args = parser.parse_args()
    check_results([args.out], args.data, args.frames, file_of(args.checkpoint))
    device = dist.start()
    dtype = dist.inference_dtype(args.amp, device) if device.type == "cuda" else None
    frames = read_json(args.frames)
    if not isinstance(frames, dict) or not all(isinstance(each, list) for each in frames.values()):
        raise ValueError(f"{args.frames}: expected JSON {{scene: [number, ...]}}")
    with borrowing():
        model = for_inference(load_model(args.checkpoint), device, dtype, scoring=True)

    def score(scene: str) -> dict:
        return score_scene(model, safe_join(args.data, scene), frames[scene], args.side, dtype)

    rows, problems = score_all({scene: scene for scene in frames}, score)
    if problems and dist.is_main():
        print("WARNING: some scenes were skipped, so the results are not comparable")
    scored = Scored(rows, problems, what_was_scored(args))
    report({Path(args.checkpoint).stem: scored}, args.out, summary, "scene")


if __name__ == "__main__":
    dist.run(main)
