"""Scores of a method on pairs with ground truth, for the validation of a run and for eval.py."""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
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
from common.scope import in_threads
from common.scores import Measure, Result, mean_over_sets
from common.user_data import is_class
from common.verdict import note_left_out

from ..dataset import StereoSet, limit_of
from ..draw import both_disparities, draw_error
from ..inference.network import Method, Predictor
from ..layouts import Pair
from ..metrics import metrics, summary
from ..readers import check_size, read_further, read_seen, read_truth, read_views, shown_name
from ..user_data import UserPair

# The rows of a run's final table, which lead that of eval.py
MEASURES = (Measure("epe", "EPE", "px"), Measure("bp2", "bad-2", "%"))

Scored = tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]  # see `read_scored`


@dataclass(eq=False)
class _Work:
    """A pair on its way through reading, the method and the scoring."""

    pair: Pair
    scored: Scored | None = None  # stays None if the pair is unreadable, or has no label to score
    fault: str | None = None  # why it is unreadable
    is_read: bool = False
    farthest: float = 0.0  # see `Predictor.farthest_match`
    disparity: np.ndarray | None = None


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
    threads: int = 2,
    root: str | None = None,
) -> dict:
    """Metrics of a method over pairs, which the ranks share: those of `metrics.summary`, "seconds"
    for a pair from its files to its scores, "per_pair", a row for each with ground truth, and
    "unreadable", {name: reason}. A method with an argument `further` gets each pair's further keys.

    read(pair): called in other threads, except for the pairs of a user's class.
    write(pair, left, truth, disparity): called for each pair of this rank.
    reach: the largest disparity that the method can find; rows count the labels "beyond_reach".
    threads: that read and match pairs ahead of the method, and that refine its results.
    root: the folder of the pairs. If given, an unreadable pair is tried again once that is there.
    """
    rows, unreadable = [], {}
    start = time.perf_counter()
    mine = pairs[dist.rank() :: dist.world_size()]
    prepare = partial(_prepare, run, read)
    prepared = in_threads(prepare, _begun(mine, read), threads)
    predicted = _predicted(run, _tried_again(prepared, prepare, root))
    finished = in_threads(partial(_finish, run), predicted, threads)
    device = _scoring_device(run)
    with closing(prepared), closing(finished):
        for work in progress_bar(finished, "evaluate", len(mine), unit="pair", disable=not bar):
            pair = work.pair
            if work.fault is not None:
                unreadable[pair.name] = work.fault
            if work.scored is None or work.disparity is None:
                continue
            left, _, truth, counts = work.scored
            row = {"pair": pair.name, "largest_disparity": float(truth[counts].max())}
            if reach < math.inf:
                row["beyond_reach"] = int((truth[counts] >= reach).sum())
            disparity = work.disparity - pair.x_offset
            truth = truth - pair.x_offset
            if write:
                write(pair, left, truth, disparity)
            rows.append(row | _scores_of(disparity, truth, counts, device))
    seconds = (time.perf_counter() - start) / max(len(rows), 1)
    rows = [row for part in dist.gather(rows) for row in part]
    unreadable = dict(item for part in dist.gather(unreadable) for item in part.items())
    return summary(rows) | {"seconds": seconds, "per_pair": rows, "unreadable": unreadable}


def _begun(pairs: Sequence[Pair], read: Callable[[Pair], Scored]) -> Iterator[_Work]:
    """Reads a user's class here: it may be bound to its thread, as by a connection to SQLite."""
    for number, pair in enumerate(pairs):
        watch.at(number, f"read {pair.name}")
        work = _Work(pair)
        if isinstance(pair, UserPair):
            _read(read, work)
        yield work


def _read(read: Callable[[Pair], Scored], work: _Work) -> None:
    work.is_read = True
    try:
        left, right, truth, counts = read(work.pair)
    except (ValueError, OSError) as error:
        work.fault = caught(error)
        return
    if counts.any():
        work.scored = left, right, truth, counts


def _prepare(run: Method, read: Callable[[Pair], Scored], work: _Work) -> _Work:
    """What a pair needs before the network."""
    if not work.is_read:
        _read(read, work)
    if work.scored and isinstance(run, Predictor):
        left, right, _, _ = work.scored
        work.farthest = run.farthest_match(left, right)
    return work


def _tried_again(
    prepared: Iterable[_Work], prepare: Callable[[_Work], _Work], root: str | None
) -> Iterator[_Work]:
    """Waits for a missing `root` in the caller's thread, which Ctrl-C can interrupt."""
    for work in prepared:
        if root is not None and work.fault is not None:
            storage.wait_for(root)
            yield prepare(_Work(work.pair))
        else:
            yield work


def _predicted(run: Method, prepared: Iterable[_Work]) -> Iterator[_Work]:
    """Runs the method in the caller's thread: only the main one captures CUDA graphs."""
    for number, work in enumerate(prepared):
        watch.at(number, f"evaluate {work.pair.name}")
        if work.scored:
            left, right, truth, _ = work.scored
            maps, others = read_further(work.pair)
            if isinstance(run, Predictor):
                work.disparity = run.predict(left, right, work.farthest, maps | others)
            else:
                work.disparity = with_further(run, maps | others)(left, right, truth)
        yield work


def _finish(run: Method, work: _Work) -> _Work:
    """What a pair needs after the network."""
    if work.scored and work.disparity is not None and isinstance(run, Predictor):
        left, right, _, _ = work.scored
        work.disparity = run.finish(left, right, work.disparity)
    return work


def _scoring_device(run: Method) -> torch.device:
    """The network's device, except for Apple's GPUs, which lack the float64 of `metrics`."""
    if isinstance(run, Predictor) and run.model.device.type != "mps":
        return run.model.device
    return torch.device("cpu")


def _scores_of(
    disparity: np.ndarray, truth: np.ndarray, counts: np.ndarray, device: torch.device
) -> dict[str, float | str]:
    """The `metrics` of a pair, whether it has "failed", and its scored "pixels"."""
    maps = [torch.from_numpy(it).to(device) for it in (disparity, truth, counts)]
    scores = metrics(*maps)
    values = torch.stack(list(scores.values())).tolist()  # waits for the device only once
    row: dict[str, float | str] = dict(zip(scores, values, strict=True))
    if not math.isfinite(float(row["epe"])):
        row["failed"] = NOT_FINITE
    return row | {"pixels": int(counts.sum())}


def validate(
    run: Method,
    sets: list[StereoSet],
    cfg: Config,
    drawn: int = 0,
    say: Callable[[str], None] = print,
) -> Result:
    """Scores of a method on the validation sets, with pictures of some pairs of the first one."""
    limit = limit_of(cfg)
    first = sets[0].scored(cfg.val.pairs)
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
        pairs = source.scored(cfg.val.pairs)
        root = None if is_class(source.path) else source.path
        read = partial(read_scored, mask=source.mask, max_disparity=limit)
        scored = score_pairs(run, pairs, read, dist.is_main(), draw, root=root)
        for reason in scored["unreadable"].values():
            say(f"WARNING: skipped a validation pair: {reason}")
        for row in scored["per_pair"]:
            samples[f"{source.name}/{row['pair']}"] = row
        is_left_out = len(sets) > 1 and not scored["images"]
        means[source.name] = {} if is_left_out else scored["per_image"]
    return Result(mean_over_sets(means), samples, pictures, names, means)
