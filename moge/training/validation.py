"""Opens the evaluation sets and scores a method on them, for validation and for eval.py."""

import math
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch
from torch import Tensor
from tqdm import tqdm

from common import config, data, dist, replay, system, watch
from common.bars import progress_bar
from common.draw import Sheet, chosen
from common.errors import NOT_FINITE, caught
from common.files import storage
from common.log import skipping_plot
from common.overlap import Places, SampleFiles, kept
from common.run_data import Opened, RunData
from common.scope import in_threads
from common.scores import Measure, Result, mean_over_sets

from ..agreement import check_set
from ..augment import disparity_edges, draw_view, evaluation_sample
from ..draw import held_out_row
from ..metrics import compute_metrics, fov_x
from ..model import Degrees, MoGe, further_inputs
from ..nets.geometry import depth_to_points
from ..readers import unit_of
from ..user_data import Instances, open_instances

PUBLISHED = Path(__file__).parents[1] / "configs" / "eval.json"
# Keys of an evaluation set, in --config and in the training's `val.datasets`, and their defaults.
KEYS = {
    "path": None,  # root of the data set, or FILE.py:NAME
    "name": None,  # default: that of its folder, or NAME
    "split": ".index.txt",  # index file in the root; None, as in eval.py: the held-out part, if any
    "depth": "depth.png",
    "width": None,  # size that the images are brought to; default: their own
    "height": None,
    "depth_unit": None,  # metres per unit: makes the depth metric
    "drop_max_depth": 1000.0,  # depth beyond this times its 1 % quantile does not count
    "include_segmentation": False,  # score each segment by itself, too
    "max_segments": 100,
    "min_seg_area": 1000,
    "has_sharp_boundary": False,  # score occlusion edges, too
    "subset": 1,  # take one of so many images
    "center_augmentation": 0.5,  # how far off centre the crops of --fov_augmentation may lie
    "negative_depth_passes": False,  # see `compute_metrics`
}
WITHOUT_MEANING = ("include_normal", "depth_to_normal", "depth_interpolation")  # in published files
UNDEFINED = {  # why an image may lack a score
    "normal": "their depth is too sparse for normals",
    "boundary": "their ground truth has no occlusion edge",
}
_SAME_VIEW = 0.05  # of a side: a view whose corners are no farther from the image's stands for it
_MOST_THREADS = 4  # that read, and that write: each holds the maps of an image

# A method: (image (H, W, 3) uint8, its intrinsics (3, 3), None unless --oracle) -> tensors on the
# CPU under the names of metrics.py. One with `input_keys` gets those of the sample too, by name.
Method = Callable[[np.ndarray, Tensor | None], dict[str, Tensor]]
# The rows of a run's final table, which lead that of eval.py
MEASURES = (
    Measure("depth_scale_invariant.rel", "depth AbsRel", "%", 100),
    Measure("points_affine_invariant.rel", "point Rel", "%", 100),
    Measure("depth_metric.rel", "metric AbsRel", "%", 100),
    Measure("normal.mae", "normal error", "deg"),
)


def open_set(entry: dict, way_out: str = "", published: bool = True) -> dict:
    """An evaluation set with all KEYS, and "images", [(number, name)]. way_out: how to score it
    anyway, for the ValueError if its depth is proven wrong; "": do not check. An entry with the
    `name` and the size of a set in configs/eval.json is not checked, and always gets the
    `published` views and measures: see `read_sample`, `_normal_mask` and `compute_metrics`.
    """
    for key in entry:
        if key not in (*KEYS, *WITHOUT_MEANING):
            raise ValueError(f"unknown key '{key}' in an evaluation set; known: {', '.join(KEYS)}")
    if not entry.get("path"):
        raise ValueError(f"an evaluation set needs a path: {entry}")
    entry = KEYS | entry
    if bool(entry["width"]) != bool(entry["height"]):
        raise ValueError(f"{entry['path']}: set both width and height, or neither")
    size = config.read(PUBLISHED).get(entry["name"], {})
    is_benchmark = bool(size) and all(entry[key] == size[key] for key in ("width", "height"))
    instances = instances_of(entry)
    if instances.user_set:  # it is opened once
        entry["opened"] = instances
    entry["name"] = entry["name"] or instances.name
    entry["split"] = entry["split"] or instances.split_to_score()
    names = instances.names(entry["split"])[:: entry["subset"]]
    if way_out and not is_benchmark:
        warn = partial(print, f"{entry['name']}:") if dist.is_main() else None
        check_set(instances, names, entry["depth"], entry["depth_unit"], way_out, warn)
    return entry | {"images": list(enumerate(names)), "published": published or is_benchmark}


def instances_of(entry: dict) -> Instances:
    """Those of a set of `open_set`."""
    return open_instances(entry.get("opened") or entry["path"], entry["depth"])


def reference_source() -> tuple[str, str, replay.Open]:
    """For `val.keep`: which scenes to generate, and how to open them or another folder."""

    def reference(folder: Path, generated: bool) -> list[dict]:
        return [open_set({"path": str(folder), "split": None, "name": "reference"})]

    return "moge", "--scenes 0 --val_scenes 32", reference


def held_out_entries(cfg: config.Config) -> list[dict]:
    """A trainer's `val.datasets`; a null path means the first training set, with its unit."""
    entries = []
    for entry in cfg.val.datasets or []:
        if "path" in entry and entry["path"] is None:
            trained = cfg.data.datasets[0]
            entry = {"depth_unit": trained.get("depth_unit")} | entry | {"path": trained["path"]}
        entries.append(entry)
    return entries


def open_held_out(cfg: config.Config, check: bool) -> list[dict]:
    """The sets of `val.datasets`."""
    way_out = "pass --data.check false to evaluate it anyway" if check else ""
    sets = [open_set(entry, way_out, published=False) for entry in held_out_entries(cfg)]
    if len({entry["name"] for entry in sets}) < len(sets):
        raise ValueError("val.datasets: duplicate names: give each entry a unique `name`")
    return sets


def with_held_out(sets: RunData, held_out: list[dict]) -> RunData:
    """Add the images to score to the record of a run's data."""
    sets.hold_out(held_out, _scored_sets, reference_source(), without=without_images)
    return sets


def choose_images(entry: dict, copies: Places | None = None, limit: int | None = None) -> dict:
    """A set with the images to score: the first `limit` of those that are not at these places."""
    return entry | {"images": kept(entry["images"], copies or set())[:limit]}


def without_images(
    entries: list[dict], places: Iterable[Places], limit: int | None = None
) -> list[dict]:
    """The sets that `choose_images` leaves an image of. places: of the copies in each."""
    parts = zip(entries, places, strict=True)
    entries = [choose_images(entry, copies, limit) for entry, copies in parts]
    return [entry for entry in entries if entry["images"]]


def _scored_sets(entries: list[dict]) -> list[Opened]:
    return [as_opened(f"val.datasets.{i}", entry) for i, entry in enumerate(entries)]


def as_opened(option: str, entry: dict) -> Opened:
    root = Path(entry["path"])
    names = lambda: [name for _, name in entry["images"]]
    paths = lambda: (f"{root}/{name}" for name in names())
    images = lambda: ((path, f"{path}/image.jpg") for path in paths())
    instances = instances_of(entry)
    files = None if instances.user_set else SampleFiles(len(entry["images"]), images)
    return Opened(option, instances, names, paths, files=files)


def read_sample(entry: dict, image: str, rng: np.random.Generator | None = None) -> dict:
    """What `augment.evaluation_sample` makes of an image of a set, its maps as tensors, and
    "unscored", the share of the image's labels that it lacks.

    The published view has square pixels and a centred principal point. Where that is far from the
    image, other sets get the image itself, as infer.py does, unless they ask for a size or a crop.
    """
    instance = instances_of(entry).read(image, entry["include_segmentation"])
    height, width = instance["image"].shape[:2]
    keys = ("drop_max_depth", "max_segments", "min_seg_area", "center_augmentation")
    options = {key: entry[key] for key in keys}
    options["depth_unit"] = unit_of(instance, entry["depth_unit"])
    size = (entry["width"] or width, entry["height"] or height)
    published = entry.get("published", True)
    K = instance["intrinsics"]
    covered, moved = _view_in_image(K, size[0] / size[1])
    if moved > _SAME_VIEW and not (published or entry["width"] or rng):
        centred = np.array([[1, 0, 0.5], [0, width / height, 0.5], [0, 0, 1]], np.float32)
        sample = evaluation_sample(instance | {"intrinsics": centred}, *size, **options)
        points = depth_to_points(torch.from_numpy(sample["depth"]), torch.from_numpy(K).float())
        sample |= {"points": points.numpy(), "intrinsics": K.astype(np.float32)}
        covered = None
    else:
        sample = evaluation_sample(instance, *size, **options, rng=rng)
    if not rng:
        sample["unscored"] = _unscored(instance["depth"], covered, entry["drop_max_depth"])
    if not published:
        sample["normal_mask"] = _normal_mask(sample, bool(rng) or size != (width, height))
    for name, value in sample.items():
        if isinstance(value, np.ndarray) and name != "image":
            sample[name] = torch.from_numpy(value)
    sample["published"] = published
    return sample | {key: entry[key] for key in ("has_sharp_boundary", "negative_depth_passes")}


def _normal_mask(sample: dict, is_resized: bool) -> np.ndarray:
    """The labels (H, W) away from depth edges, where reference normals average two surfaces."""
    known = sample["depth_mask"]
    edges = disparity_edges(sample["depth"], known, tolerance=0.03)
    smooth = known & (cv2.dilate(edges.astype(np.uint8), np.ones((9, 9), np.uint8)) == 0)
    if is_resized:  # resizing can move a label across an outline, into the sky
        inner = smooth & (cv2.erode(known.astype(np.uint8), np.ones((3, 3), np.uint8)) > 0)
        smooth = inner if 2 * inner.sum() >= smooth.sum() else smooth  # sparse labels stay
    return smooth if smooth.any() else known


def _view_in_image(K: np.ndarray, aspect: float) -> tuple[np.ndarray, float]:
    """The corners (4, 2) of the published view in the image of camera K, as shares of its sides,
    and how far from the image's corners they are at most.
    """
    new_K, R = draw_view(K, aspect, 0.0, (1, 179), (1, 1), np.random.default_rng(0))
    square = np.array([[0, 0, 1], [1, 0, 1], [1, 1, 1], [0, 1, 1]])
    corners = square @ (K @ np.linalg.inv(new_K @ R)).T
    corners = corners[:, :2] / corners[:, 2:]
    return corners, float(np.abs(corners - square[:, :2]).max())


def _unscored(depth: np.ndarray, corners: np.ndarray | None, drop_max_depth: float) -> float:
    """The share of the labels in a depth map that are outside of these corners, or too far."""
    known = np.isfinite(depth) & (depth > 0)
    inside = np.ones(depth.shape, np.uint8)
    if corners is not None:
        polygon = np.rint(corners * depth.shape[::-1] - 0.5).astype(np.int32)
        inside = cv2.fillConvexPoly(0 * inside, polygon, 1)
    kept = depth[known & (inside > 0)]
    count = (kept <= drop_max_depth * np.quantile(kept, 0.01)).sum() if kept.size else 0
    return float(1 - count / known.sum())


def predictor(model: MoGe, **options: Any) -> Method:
    """The method that a model is. options: further arguments of `MoGe.infer`."""
    return _Predictor(model, options)


class _Predictor:
    def __init__(self, model: MoGe, options: dict) -> None:
        self.infer = partial(model.infer, apply_mask=False, **options)
        self.input_keys = getattr(model, "input_keys", ())
        is_metric = getattr(model, "scale_head", None) is not None
        self.kind = "metric" if is_metric else "scale_invariant"

    def __call__(
        self, image: np.ndarray, intrinsics: Tensor | None, **inputs: Any
    ) -> dict[str, Tensor]:
        fov = None if intrinsics is None else Degrees(fov_x(intrinsics))
        out = self.infer(image, fov_x=fov, **inputs)
        named = {f"points_{self.kind}": out.pop("points"), f"depth_{self.kind}": out.pop("depth")}
        return {name: torch.from_numpy(value) for name, value in (named | out).items()}


def score(
    methods: dict[str, Method],
    entry: dict,
    device: torch.device,
    oracle: bool = False,
    crop_seed: int | None = None,
    write: Callable | None = None,
    bar: bool = True,
) -> list[dict]:
    """Rows {"set", "image", "method", "seconds", "metric.kind": value, ...}, or with "left_out",
    why, for images without readable depth. "undefined" names the scores that an image does not
    allow, "unscored" is its share of `read_sample`, and "failed" the cause of a failed prediction.
    The ranks share the images, and each gets all rows.

    crop_seed: score random crops. write(row, sample, {method: prediction}): called for each image,
    by several worker threads.
    """
    threads = 1 if device.type == "cpu" else min(system.spare_cores(), _MOST_THREADS)
    if device.type != "cuda":  # the alignments need float64, which Apple's GPUs lack
        device = torch.device("cpu")
    rows = []
    mine = entry["images"][dist.rank() :: dist.world_size()]

    def scored(samples: Iterator[dict | str]) -> Iterator[tuple[dict, dict, dict]]:
        """Adds to `rows`, and yields the arguments of `write`."""
        for number, image in progress_bar(mine, entry["name"], unit="image", disable=not bar):
            watch.at(number, f"evaluate {image}")
            about = {"set": entry["name"], "image": image}
            sample = next(samples)
            if isinstance(sample, str):
                with suppress(OSError):  # a full disk must not end a training run
                    tqdm.write(f"skipped: {image}: {sample}", file=sys.stderr)
                rows.extend(about | {"method": name, "left_out": sample} for name in methods)
                continue
            scores, predictions = _score_image(methods, sample, device, oracle)
            rows.extend(about | row for row in scores)
            yield about, sample, predictions

    with closing(_read_samples(entry, mine, crop_seed, threads)) as samples:
        list(in_threads(lambda result: write and write(*result), scored(samples), threads))
    return [row for part in dist.gather(rows) for row in part]


def _read_samples(
    entry: dict, images: list[tuple[int, str]], crop_seed: int | None, threads: int
) -> Generator[dict | str, None, None]:
    """For each (number, image) of a set, its `read_sample`, or why it cannot be read."""
    instances = instances_of(entry)

    def read(numbered: tuple[int, str]) -> dict | str:
        number, image = numbered
        rng = None if crop_seed is None else data.rng(crop_seed, number)
        try:
            return storage.read_patiently(instances.location, read_sample, entry, image, rng)
        except (OSError, ValueError) as error:
            return caught(error)

    if instances.user_set:  # it may be bound to this thread, as by a sqlite connection
        yield from map(read, images)
    else:
        context = copy_context()  # so that the threads read as a part of the command
        yield from in_threads(lambda numbered: context.copy().run(read, numbered), images, threads)


def _score_image(
    methods: dict[str, Method], sample: dict, device: torch.device, oracle: bool
) -> tuple[list[dict], dict[str, dict]]:
    """A row of `score` for each method, without the image's names, and {method: prediction}."""
    gt = data.to_device(sample, device)
    rows = []
    predictions = {}
    for name, method in methods.items():
        inputs = further_inputs(method, sample)
        start = time.perf_counter()
        pred = method(sample["image"], sample["intrinsics"] if oracle else None, **inputs)
        row = {"method": name, "seconds": time.perf_counter() - start}
        row |= _scores_of(data.to_device(pred, device), gt)
        if sample.get("unscored"):
            row["unscored"] = sample["unscored"]
        rows.append(row)
        if not isinstance(method, _Predictor):  # its next call may refill what is being written
            pred = data.with_tensors(pred, torch.clone)
        predictions[name] = pred
    return rows, predictions


def _scores_of(pred: dict[str, Tensor], gt: dict) -> dict:
    """The scores in a row of `score`. A prediction that is not finite at a label has "failed": as
    that spoils its alignment, all of the image is a miss.
    """
    maps = [key for key in pred if key.startswith(("depth_", "points_", "disparity_"))]
    values = [pred[key][gt["depth_mask"]] for key in (*maps, "normal") if key in pred]
    values += [pred["intrinsics"]] if "intrinsics" in pred else []
    has_failed = not all(value.isfinite().all() for value in values)
    if has_failed:  # ones show which scores the ground truth allows; huge values are slow to align
        pred = {key: torch.ones_like(value) for key, value in pred.items()}
    scores, undefined = {}, []
    for metric, kinds in compute_metrics(pred, gt).items():
        for kind, value in kinds.items():
            if metric in UNDEFINED and math.isnan(value):
                undefined.append(f"{metric}.{kind}")
            elif has_failed:
                scores[f"{metric}.{kind}"] = 0.0 if kind.endswith(("delta1", "f1")) else math.nan
            else:
                scores[f"{metric}.{kind}"] = value
    if not all(map(math.isfinite, scores.values())):
        scores["failed"] = NOT_FINITE
    return scores | ({"undefined": " ".join(undefined)} if undefined else {})


def validate(
    method: Method, sets: list[dict], cfg: config.Config, device: torch.device, drawn: int = 0
) -> Result:
    """Means over the sets, {"NAME/metric": ...} of each of several, and pictures of the first."""
    first = choose_images(sets[0], limit=cfg.val.images)["images"]
    places = {first[place][1]: row for row, place in enumerate(chosen(len(first), drawn))}
    pictures, samples, results = {}, {}, {}

    def draw(about: dict, sample: dict, predictions: dict) -> None:
        if about["set"] == sets[0]["name"] and about["image"] in places:
            with skipping_plot():
                row = held_out_row(sample, predictions["model"], Sheet.height)
                pictures[places[about["image"]]] = [row[i] for i in (0, 1, 2, 4)]

    for entry in sets:
        if entry["name"] != "reference":  # which needs them all, to tell small losses
            entry = choose_images(entry, limit=cfg.val.images)
        rows = score({"model": method}, entry, device, write=draw)
        results[entry["name"]] = means(rows)
        results[entry["name"]].pop("seconds", None)
        samples |= {f"{row['set']}/{row['image']}": row for row in rows if "left_out" not in row}
    names = {row: name for name, row in places.items()}
    return Result(mean_over_sets(results), samples, pictures, names, results)


def means(rows: list[dict]) -> dict[str, float]:
    """{"seconds", "metric.kind": mean} over the rows that have it, or over such means."""
    values = defaultdict(list)
    for name, value in (item for row in rows for item in row.items()):
        if isinstance(value, float) and name != "unscored":
            values[name].append(value)
    return {name: float(np.mean(found)) for name, found in values.items()}
