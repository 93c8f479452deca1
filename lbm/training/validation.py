"""Scores a tracker on held-out videos, for train.py and eval.py."""

import time
from collections.abc import Callable
from contextlib import closing

import numpy as np
import torch

from common import dist, verdict, watch
from common.bars import progress_bar
from common.errors import NOT_FINITE
from common.files import storage
from common.options import Options
from common.scores import Measure, Result

from .. import agreement, baselines, held_out
from ..draw import held_out_row
from ..metrics import REPORTED, THRESHOLDS, summary, video_metrics
from ..model import LBM
from ..readers import find_files, make_sample, open_videos
from ..weights import MEMORY_SIZE

Tracker = Callable[[np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray]]
# The rows of a run's final table, which lead that of eval.py
MEASURES = (
    Measure("aj", "AJ", "%", higher_is_better=True),
    Measure("delta_avg", "delta_avg", "%", higher_is_better=True),
    Measure("error", "median error", "px"),
)
ALL_MEASURES = (
    *MEASURES,
    Measure("oa", "occlusion accuracy", "%", higher_is_better=True),
    *(Measure(f"delta_{d}", f"within {d} px", "%", higher_is_better=True) for d in THRESHOLDS),
)


def tracker(
    model: LBM,
    device: torch.device,
    dtype: torch.dtype | None = None,
    chunk: int | None = None,
    spatial_penalty: float | None = None,
    refined: bool = False,
) -> Tracker:
    """A function (video (T, H, W, 3) uint8, queries (N, 3) as (t, x, y)) -> tracks (T, N, 2),
    visible (T, N). chunk: track at most so many points at a time. refined: by `baselines.refine`.
    Where the network has failed, a point is visible at NaN, which `video_metrics` counts as wrong.
    """

    def track(video: np.ndarray, queries: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        frames = torch.from_numpy(video).to(device).permute(0, 3, 1, 2)[None]  # (1, T, 3, H, W)
        asked = torch.from_numpy(queries).float().to(device)[None]
        with torch.autocast(device.type, dtype, enabled=dtype is not None):
            parts = asked.split(chunk or max(len(queries), 1), 1)
            found = [model.inference(frames, part, spatial_penalty) for part in parts]
        tracks = torch.cat([out["points"][0] for out in found], 1).cpu().numpy()
        visible = torch.cat([out["visible"][0] for out in found], 1).cpu().numpy()
        doubt = torch.cat([out["uncertainty"][0] for out in found], 1).float().cpu().numpy()
        failed = ~(np.isfinite(tracks).all(-1) & np.isfinite(doubt))
        tracks[failed] = np.nan
        visible = visible | failed
        return baselines.refine(video, queries, tracks) if refined else tracks, visible

    return track


def check(root: str, dataset: str, remedy: str) -> str:
    """Whether the tracks of some videos in a set's first file follow the picture. ValueError on
    proof that they do not, with the remedy; without one, and for published sets, only warnings.
    """
    clips = held_out.open_clips(root, dataset)
    if clips is not None:
        return clips.follow_some(way_out=remedy)
    file = find_files(root, dataset)[0]

    def examine(items: list[int]) -> list[verdict.Finding]:
        findings = []
        for item in items:
            name = names[item]
            video = videos[name]
            with storage.blame(root, f"video '{name}' is malformed"):  # nor can it be scored
                sample = make_sample(video)
            labelled = agreement.without_unknown(sample["tracks"], sample["known"])
            clip = (sample["video"], labelled, sample["visible"])
            quick = item != items[0]
            findings.append(verdict.guard(f"{root}: video '{name}'", agreement.check, *clip, quick))
        return findings

    with open_videos(file) as videos:
        names = list(videos)
        findings = verdict.sample(len(names), examine).values()
        # `tools/data.py convert` also writes tapvid_davis.pkl, but adds "known"
        is_converted = any(isinstance(it, dict) and "known" in it for it in videos.values())
    is_published = not is_converted and (dataset != "davis" or file.name == "tapvid_davis.pkl")
    warned = verdict.decide(findings, "" if is_published else remedy)
    checked = f"checked {len(findings)} of {len(names)} videos in {file.name}"
    return "; ".join([f"{agreement.describe(findings)} ({checked})", *warned])


def count_videos(root: str, dataset: str) -> int:
    """The videos of a set. All ranks call this alike."""
    return len(held_out.video_names(root, dataset))


def score(
    track: Tracker,
    root: str,
    dataset: str,
    query_mode: str = "first",
    limit: int | None = None,
    bar: bool = False,
    drawn: int = 0,
    channels: int = 3,
) -> Result:
    """Score a tracker on a data set, whose videos the ranks share: means in per cent, with the
    frames per second of one rank, a row for each video, and pictures of the first `drawn`. A row
    has "unknown", the per cent of its labels whose visibility is unknown, if there are any.
    channels: of the frames that the tracker takes.
    """
    rows, pictures, names = [], {}, {}
    frames, seconds = 0, 0.0
    first, videos = held_out.rank_share(root, dataset, query_mode, limit, channels)
    total = (limit or count_videos(root, dataset)) // dist.world_size()
    with closing(videos):
        for name, sample in progress_bar(videos, "evaluate", total, unit="video", disable=not bar):
            watch.at(len(rows), f"evaluate {name}")
            start = time.perf_counter()
            points, visible = track(sample["video"], sample["queries"][:, [0, 2, 1]])
            seconds += time.perf_counter() - start
            frames += len(sample["video"])
            place = first + len(rows)
            if place < drawn:
                pictures[place] = held_out_row(sample, points, visible)
                names[place] = str(name)
            rows.append({"video": name} | _scores_of(sample, points, visible, query_mode))
    rows = [row for part in dist.gather(rows) for row in part]
    total = dist.all_sum({"frames": frames, "seconds": seconds})
    means = summary(rows) | {"fps": total["frames"] / max(total["seconds"], 1e-9)}
    return Result(means, {row["video"]: row for row in rows}, pictures, names)


def _scores_of(
    sample: dict[str, np.ndarray], points: np.ndarray, visible: np.ndarray, query_mode: str
) -> dict[str, float | str]:
    """A video's row, for what a `Tracker` has returned."""
    truth = sample["tracks"], sample["visible"], sample["queries"]
    result = video_metrics(points, visible, *truth, query_mode, sample["known"])
    row: dict[str, float | str] = {"points": len(sample["queries"])}
    row |= {key: 100 * result[key] for key in REPORTED}
    if unknown := int((~sample["known"]).sum()):
        row["unknown"] = 100 * unknown / sample["known"].size
    counts = np.arange(len(points))[:, None] > sample["queries"][:, 0]
    counts |= query_mode == "strided"
    if not np.isfinite(points[counts & (visible | sample["visible"])]).all():
        row["failed"] = NOT_FINITE
    return row | {"error": result["error"]}


def validate(track: Tracker | LBM, root: str, cfg: Options, drawn: int = 0) -> Result:
    """What a tracker reaches on a validation set, with pictures of the first `drawn` videos."""
    channels = 3
    if isinstance(track, LBM):
        channels = track.in_channels
        memory_size = cfg.val.memory_size or track.inference_settings.get("memory_size")
        longer = track.for_inference(memory_size or MEMORY_SIZE[cfg.val.dataset])
        track = tracker(longer, track.device)
    limit = cfg.val.videos if root == cfg.val.root else None  # the reference needs them all
    held_out.wait_for(root)
    options = {"limit": limit, "bar": dist.is_main(), "drawn": drawn, "channels": channels}
    return score(track, root, cfg.val.dataset, **options)
