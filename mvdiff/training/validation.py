"""Samples the views of objects and scores them, for a run's validation and for eval.py."""

import math
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from contextvars import copy_context
from itertools import chain

import numpy as np
import torch
from torch import Tensor

from common import data, dist, watch
from common.bars import progress_bar
from common.errors import NOT_FINITE, caught
from common.files import storage
from common.log import skipping_plot
from common.options import Options
from common.scope import in_threads
from common.scores import Measure, Result, standard_error
from common.user_data import is_class

from ..augment import compose
from ..dataset import MultiViewDataset
from ..draw import draw_object
from ..inference.perceptual import Distance
from ..metrics import foreground, mask_iou, normal_error, psnr, ssim
from ..model import Sampler
from ..readers import mesh_of, spread_over_meshes

# Scores of normals, by their names in `normal_error`
NORMAL_METRICS = {"normal_deg": "mean", "normal_median": "median", "within_11.25": "within_11.25"}
NORMAL_METRICS |= {"within_22.5": "within_22.5", "within_30": "within_30.0"}
_WITH_MISSES = ("within_", "overlap_")  # a failed prediction scores 0 in these
# The rows of a run's final table, which lead that of eval.py
MEASURES = (
    Measure("normal_deg", "normal error", "deg"),
    Measure("psnr_unseen", "novel-view PSNR", "dB", higher_is_better=True),
)


def evaluate(
    generate: Sampler,
    dataset: MultiViewDataset,
    device: torch.device,
    seed: int = 42,
    batch_size: int = 4,
    drawn: int = 0,
    say: Callable[[str], None] = print,
    bar: str = "",
    lpips: Distance | None = None,
    only_drawn: bool = False,
) -> dict:
    """Score what `generate` makes of a data set's objects, which the ranks share; object i has seed
    + i. Objects that cannot be read are named and left out.

    Returns {metric: value} as "mean" and "error", the standard error; the figures of each of the
    "objects"; and "pictures", uint8 (H, W, 3), of `drawn` objects of different meshes, with their
    names as "drawn". bar: title of a progress bar. only_drawn: skip the other objects.
    """
    shown = sorted(spread_over_meshes(dataset.names or ())[:drawn])
    items = shown if only_drawn else range(len(dataset))
    mine = items[dist.rank() :: dist.world_size()]
    rows, skipped = [], []
    starts = range(0, len(mine), batch_size)
    parts = [mine[start : start + batch_size] for start in starts]
    seen = dataset.views.index(dataset.condition_view)
    with closing(_read_batches(dataset, parts, seed, skipped)) as batches:
        for start in progress_bar(starts, bar, disable=not bar):
            watch.at(start, "evaluate")
            batch = next(batches)
            if not batch:
                continue
            batch = data.to_device(batch, device)
            batch |= compose(batch)
            images = generate(batch)
            truth = (batch["targets"] / 2 + 0.5).clamp(0, 1)
            masks = batch["rgba"][:, 0, ..., 3] > 127
            for n, i in enumerate(batch["index"].tolist()):
                is_normal = batch["is_normal"][n].tolist()
                finite = images[n].nan_to_num(0.0, 0.0, 0.0)
                figures = score_object(finite, truth[n], masks[n], is_normal, seen, lpips)
                if not images[n].isfinite().all():
                    figures = _as_failure(figures)
                rows.append({"index": i, "object": dataset.names[i], **figures})
                if i in shown:
                    condition = batch["condition"][n] / 2 + 0.5
                    with skipping_plot():
                        rows[-1]["picture"] = draw_object(condition, images[n], truth[n])
    all_rows, all_skipped = zip(*dist.gather((rows, skipped)), strict=True)
    if dist.is_main():
        for line in chain(*all_skipped):
            say(line)
    rows = sorted(chain(*all_rows), key=lambda row: row["index"])
    names = [row["object"] for row in rows if "picture" in row]
    pictures = [row.pop("picture") for row in rows if "picture" in row]
    return {**summary(rows), "objects": rows, "pictures": pictures, "drawn": names}


def _read_batches(
    dataset: MultiViewDataset, parts: Iterable[Sequence[int]], seed: int, skipped: list[str]
) -> Generator[dict | None, None, None]:
    """A batch for each part, which holds numbers of objects; None if none of them can be read.

    skipped: gets a line for each object that cannot be read.
    """
    load = lambda name: dataset.load(name, np.random.default_rng(0))
    root = None if is_class(dataset.root) else dataset.root  # a folder may be missing for a moment

    def read(part: Sequence[int]) -> dict | None:
        samples = []
        for i in part:
            try:
                loaded = storage.read_patiently(root, load, dataset.names[i])
                samples.append(loaded | {"index": i, "seed": seed + i})
            except (OSError, ValueError) as error:
                skipped.append(f"WARNING: skipped an object: {caught(error)}")
        return data.stack(samples) if samples else None

    if is_class(dataset.root):  # it may be bound to this thread, as by a sqlite connection
        yield from map(read, parts)
    else:
        context = copy_context()  # so that the thread reads as a part of the command
        yield from in_threads(lambda part: context.run(read, part), parts)


def _as_failure(figures: dict[str, float]) -> dict:
    """The same scores for a failed prediction. Those of the ground truth alone stay."""
    failed = {name: 0.0 if name.startswith(_WITH_MISSES) else math.nan for name in figures}
    kept = {name: figures[name] for name in ("empty_masks", "unjudged") if name in figures}
    return failed | kept | {"failed": NOT_FINITE}


def validate(
    generate: Sampler,
    objects: MultiViewDataset,
    cfg: Options,
    device: torch.device,
    drawn: int = 0,
    say: Callable[[str], None] = print,
) -> Result:
    """What a method reaches on the validation objects, with pictures of `drawn` of them."""
    options = {"drawn": drawn, "say": say, "bar": "validate"}
    result = evaluate(generate, objects, device, cfg.seed, cfg.val.batch_size, **options)
    samples = {row["object"]: row for row in result["objects"]}
    rows = named_pictures(result)
    pictures = {number: row for number, (_, row) in enumerate(rows)}
    names = {number: name for number, (name, _) in enumerate(rows)}
    return Result(result["mean"], samples, pictures, names)


def named_pictures(result: dict) -> list[tuple[str, list[np.ndarray]]]:
    """The rows for a `sample_sheet` of what `evaluate` has drawn."""
    return [(name, [it]) for name, it in zip(result["drawn"], result["pictures"], strict=True)]


def score_object(
    images: Tensor,
    truth: Tensor,
    masks: Tensor,
    is_normal: list[bool],
    seen: int,
    lpips: Distance | None = None,
) -> dict[str, float]:
    """Means over the views of an object, (D, V, 3, R, R) in [0, 1] on white; masks: (V, R, R) bool.

    is_normal: of the domains; seen: the view that was the input picture. Without a mask the normals
    of a view are not judged: empty_masks counts these.
    """
    device = images.device
    if images.is_mps:  # the scores need float64, which Apple's GPUs lack
        images = images.cpu()
        truth = truth.cpu()
        masks = masks.cpu()
    figures, found = {}, {}
    for d, normal in enumerate(is_normal):
        domain = "normal" if normal else "color"
        found[domain] = foreground(images[d])
        if normal:
            views = zip(2 * images[d] - 1, 2 * truth[d] - 1, masks, strict=True)
            errors = [normal_error(*view) for view in views]
            judged = [error for error in errors if error]
            figures["empty_masks"] = len(errors) - len(judged)
            for name, key in NORMAL_METRICS.items():
                if judged:
                    figures[name] = float(np.mean([error[key] for error in judged]))
        else:
            quality = psnr(images[d], truth[d])
            figures["psnr"] = quality.mean().item()
            if len(quality) > 1:
                others = torch.cat((quality[:seen], quality[seen + 1 :]))
                figures["psnr_unseen"] = others.mean().item()
            figures["ssim"] = ssim(images[d], truth[d]).mean().item()
            if lpips:
                figures["lpips"] = lpips(images[d].to(device), truth[d].to(device)).mean().item()
    return figures | _overlaps(found, truth, masks)


def _overlaps(found: dict[str, Tensor], truth: Tensor, masks: Tensor) -> dict[str, float]:
    """IoU of the silhouettes {domain: (V, R, R)} with the masks, and with each other.

    A silhouette is what differs from white, which misses white surfaces and thin parts. So the
    pixels that it gets wrong in the ground truth do not count: "unjudged" is their share.
    """
    figures = {}
    in_all = torch.ones_like(masks)
    for (domain, silhouettes), views in zip(found.items(), truth, strict=True):
        judged = foreground(views) == masks
        in_all &= judged
        if (judged & masks).any():
            overlap = mask_iou(silhouettes & judged, masks & judged)
            figures[f"overlap_{domain}"] = overlap.mean().item()
    if len(found) == 2 and (in_all & masks).any():
        overlap = mask_iou(found["normal"] & in_all, found["color"] & in_all)
        figures["overlap_both"] = overlap.mean().item()
    return figures | {"unjudged": ((masks & ~in_all).sum() / masks.sum().clamp(min=1)).item()}


def with_meshes(rows: list[dict], metric: str) -> list[tuple[str, float]]:
    """(mesh, score) of the objects that have this score."""
    meshes = [mesh_of(str(row.get("object", number))) for number, row in enumerate(rows)]
    return [(mesh, row[metric]) for mesh, row in zip(meshes, rows, strict=True) if metric in row]


def summary(rows: list[dict]) -> dict[str, dict[str, float]]:
    """Every metric's mean over the objects, and its standard error over their meshes."""
    mean, error = {}, {}
    for name in dict.fromkeys(chain(*rows)):
        if name not in ("index", "object", "failed"):
            values = with_meshes(rows, name)
            mean[name] = float(np.mean([value for _, value in values]))
            error[name] = standard_error(values) if len(dict(values)) > 1 else 0.0
    return {"mean": mean, "error": error}
