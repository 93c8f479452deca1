"""Scores of a method on pairs with ground truth, for the validation of a run and for eval.py."""

import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from inspect import signature

import numpy as np
import torch

from common import dist, watch
from common.bars import progress_bar
from common.config import Config
from common.draw import chosen
from common.errors import NOT_FINITE, caught
from common.files import storage
from common.log import skipping_plot
from common.scores import Measure, Result, mean_over_sets
from common.user_data import is_class
from common.verdict import note_left_out

from ..dataset import StereoSet, limit_of
from ..draw import both_disparities, draw_error
from ..inference.network import Method
from ..layouts import Pair
from ..metrics import metrics, summary
from ..readers import check_size, read_further, read_seen, read_truth, read_views, shown_name

# The rows of a run's final table, which lead that of eval.py
MEASURES = (Measure("epe", "EPE", "px"), Measure("bp2", "bad-2", "%"))

Scored = tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]  # see `read_scored`


def with_further(run: Callable[..., np.ndarray], further: dict) -> Method:
    """A method that gets these further keys, if it has an argument `further`."""
    return partial(run, further=further) if "further" in signature(run).parameters else run


def read_scored(pair: Pair, mask: str, max_disparity: float) -> Scored:
    """Both images, the true disparities, and (H, W) bool, the pixels that are scored.

    mask: all, or noc: only what both cameras see, of pairs that have passed `check_masks`.
    """
    left, right = read_views(pair)
    truth = read_truth(pair)
    check_size(pair, truth, left)
    counts = (truth > 0) & (truth < max_disparity)
    note_left_out(f"{max_disparity:g} px or more (--max_disparity)", truth > 0, counts)
    if mask == "noc":
        seen = read_seen(pair)
        note_left_out("occluded (include them with --mask all)", counts, seen)
        counts &= seen
    return left, right, truth, counts


def score_pairs(
    run: Method,
    pairs: Sequence[Pair],
    read: Callable[[Pair], Scored],
    bar: bool = False,
    write: Callable[[Pair, np.ndarray, np.ndarray, np.ndarray], None] | None = None,
    reach: float = math.inf,
) -> dict:
    """Metrics of a method over pairs, which the ranks share: those of `metrics.summary`, "seconds"
    for a pair, "per_pair", a row for each with ground truth, and "unreadable", {name: reason}.
    A method with an argument `further` gets the further keys of each pair.

    write(pair, left, truth, disparity): called for each pair of this rank.
    reach: the largest disparity that the method can find; rows count the labels "beyond_reach".
    """
    rows, unreadable = [], {}
    seconds = 0.0
    mine = pairs[dist.rank() :: dist.world_size()]
    for number, pair in enumerate(progress_bar(mine, "evaluate", unit="pair", disable=not bar)):
        watch.at(number, f"evaluate {pair.name}")
        try:
            left, right, truth, counts = read(pair)
        except (ValueError, OSError) as error:
            unreadable[pair.name] = caught(error)
            continue
        if not counts.any():
            continue
        maps, others = read_further(pair)
        start = time.perf_counter()
        disparity = with_further(run, maps | others)(left, right, truth)
        seconds += time.perf_counter() - start
        row = {"pair": pair.name, "largest_disparity": float(truth[counts].max())}
        if reach < math.inf:
            row["beyond_reach"] = int((truth[counts] >= reach).sum())
        disparity, truth = disparity - pair.x_offset, truth - pair.x_offset
        if write:
            write(pair, left, truth, disparity)
        scores = metrics(*map(torch.from_numpy, (disparity, truth, counts)))
        row |= {name: value.item() for name, value in scores.items()}
        if not math.isfinite(row["epe"]):
            row["failed"] = NOT_FINITE
        rows.append(row | {"pixels": int(counts.sum())})
    seconds /= max(len(rows), 1)
    rows = [row for part in dist.gather(rows) for row in part]
    unreadable = dict(item for part in dist.gather(unreadable) for item in part.items())
    return summary(rows) | {"seconds": seconds, "per_pair": rows, "unreadable": unreadable}


def validate(
    run: Method,
    sets: list[StereoSet],
    cfg: Config,
    drawn: int = 0,
    say: Callable[[str], None] = print,
) -> Result:
    """Scores of a method on the validation sets, with pictures of some pairs of the first one."""
    limit = limit_of(cfg)
    first = sets[0].pairs[: cfg.val.pairs]
    rows = {first[place].left: row for row, place in enumerate(chosen(len(first), drawn))}
    pictures, names, samples, means = {}, {}, {}, {}

    def draw(pair: Pair, left: np.ndarray, truth: np.ndarray, disparity: np.ndarray) -> None:
        if pair.left not in rows:
            return
        with skipping_plot():
            error = draw_error(disparity, truth, truth > 0)
            pictures[rows[pair.left]] = [left, *both_disparities(truth, disparity), error]
            names[rows[pair.left]] = shown_name(pair)

    for source in sets:
        # All of the reference, as small losses matter there
        count = None if source.is_reference else cfg.val.pairs
        root = None if is_class(source.path) else source.path
        read = partial(read_scored, mask=source.mask, max_disparity=limit)
        read = partial(storage.read_patiently, root, read)
        scored = score_pairs(run, source.pairs[:count], read, dist.is_main(), draw)
        for reason in scored["unreadable"].values():
            say(f"WARNING: skipped a validation pair: {reason}")
        for row in scored["per_pair"]:
            samples[f"{source.name}/{row['pair']}"] = row
        is_left_out = len(sets) > 1 and not scored["images"]
        means[source.name] = {} if is_left_out else scored["per_image"]
    return Result(mean_over_sets(means), samples, pictures, names, means)
