"""Do tracks stay on what they were put on? Where a point moves, patches along its track look more
alike than patches at one place: that is the gain. Tracks that hardly gain, and whose patches
differ, are wrong.

These figures alone cannot tell slightly wrong tracks from rough ones. So the tracks are also
compared with a few changed copies of themselves, of which none may gain clearly more.
"""

import math
from collections.abc import Iterable, Iterator
from itertools import product
from typing import NamedTuple

import cv2
import numpy as np

from common import verdict
from common.verdict import Finding

SIDE = 256  # frames are compared with this shorter side
LENGTH = 100  # frames of a clip that are looked at
TRACKS = 2048  # points of a clip that are looked at: `linked` compares each with all others
GAPS = (1, 2, 4)  # frames from one patch to the other
MOTION = 3  # pixels that a point must move to tell anything
PATCH = 11  # pixels, the side of a patch
NOISE = 9 * PATCH**2  # the sum of squares of a patch that varies by 3 grey levels
FOLLOWS = 0.1  # the gain from which a track follows the picture
POOR = 0.65  # of `share` + `along`, see `Fit`. Four key points on a mouse reach 0.87


class Clip(NamedTuple):
    frames: np.ndarray  # (T, h, w) float32, grey and small
    tracks: np.ndarray  # (T, N, 2) pixels of the frames as they were; NaN: the label is unknown
    visible: np.ndarray  # (T, N) bool
    size: np.ndarray  # width and height of the frames as they were


class Fit(NamedTuple):
    gain: float  # see above, the mean of all pairs of patches
    along: float  # how patches correlate along the tracks
    parts: np.ndarray  # (N,) by how much each point changes the gain
    pairs: int = 0  # that are evidence: they lie MOTION apart, and not on a plain surface
    share: float = 0.0  # of these pairs, those on tracks that follow the picture

    def error(self, other: "Fit | None" = None) -> float:
        """The standard error of the gain, or of its difference from another's."""
        return float(np.linalg.norm(self.parts - (other.parts if other else 0)))


def check(
    frames: np.ndarray, tracks: np.ndarray, visible: np.ndarray, quick: bool = False
) -> Finding:
    """Do tracks (T, N, 2), pixels, visible (T, N) bool, follow frames (T, H, W, 3) uint8? The fit
    is the correlation along them. quick: try no other readings if the tracks fit well. Pass the
    tracks through `without_unknown`.
    """
    clip = shrink(frames, tracks, visible)
    fault = odd_places(clip)
    if fault or min(clip.frames.shape[1:]) < 3 * PATCH:  # too small to tell
        return Finding("", fault=fault)
    given = fit(clip)
    has_evidence = given.pairs >= verdict.POINTS
    along = given.along if has_evidence else math.nan
    if not (quick and given.share >= verdict.GOOD):
        what, other = better_reading(clip, given)
        if what:
            proven = verdict.proves(given.share, other.share, other.pairs)
            fault = f"the tracks do not follow the image: {what}"
            return Finding("", along, fault, proven=proven)
    fault = outside(clip)
    chance = 2 / math.sqrt(max(given.pairs, 1))  # by which few pairs of right tracks may fall short
    if not fault and has_evidence and given.share + given.along + chance < POOR:
        fault = "the tracks barely follow the image"
    cut_short = f" in the first {LENGTH} frames" if len(frames) > LENGTH else ""
    return Finding("", along, fault, figures=cut_short)


def without_unknown(tracks: np.ndarray, known: np.ndarray) -> np.ndarray:
    """Tracks (T, N, 2) with NaN where known (T, N) is False, so that no reading uses them."""
    return np.where(known[..., None], tracks, np.nan)


def better_reading(clip: Clip, given: Fit) -> tuple[str, Fit]:
    """The mistake without which a clip gains clearly more, and that fit; "" if there is none."""
    found = {what: fit(other) for what, other in readings(clip)}
    most, slack = max((other.gain, max(0.03, other.error())) for other in found.values())
    # The usual mistake, if others fit as well
    what = next(what for what in found if found[what].gain > most - slack)
    other = found[what]
    clearly = max(0.03, 2.5 * other.error(given))
    if "offset" in what:  # where all moves in much the same way, and there may be more texture
        clearly = max(0.1, 4 * math.hypot(given.error(), other.error()))
    is_better = other.gain > max(0.04, given.gain + clearly) and other.share >= verdict.BAD
    return (what, other) if is_better else ("", given)


def shrink(frames: np.ndarray, tracks: np.ndarray, visible: np.ndarray) -> Clip:
    """The beginning of a clip, its frames grey and small, with at most TRACKS points."""
    size = np.array(frames.shape[2:0:-1])
    scale = min(1.0, SIDE / size.min())
    small = []
    for frame in frames[:LENGTH]:
        frame = cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY)
        frame = cv2.resize(frame, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)
        small.append(cv2.GaussianBlur(frame.astype(np.float32), (0, 0), 1.0))
    shuffled = np.random.default_rng(0).permutation(tracks.shape[1])
    is_seen = visible[:LENGTH].any(0)[shuffled]
    seen_first = np.concatenate([shuffled[is_seen], shuffled[~is_seen]])
    some = np.sort(seen_first[:TRACKS])
    return Clip(np.stack(small), tracks[:LENGTH, some], visible[:LENGTH, some], size)


def readings(clip: Clip) -> Iterator[tuple[str, Clip]]:
    """What may be wrong with a clip, and the clip without that mistake; the usual ones first."""
    width, height = clip.size
    x, y = np.moveaxis(clip.tracks, -1, 0)
    times = np.arange(len(clip.frames))

    def at(x: np.ndarray, y: np.ndarray) -> Clip:
        return clip._replace(tracks=np.stack([x, y], -1))

    yield "visible and hidden are swapped", clip._replace(visible=~clip.visible & ~np.isnan(x))
    yield "the frames run backwards", retimed(clip, times[::-1])
    # Among a few key points the nearest one fits as well as the right one
    if x.shape[1] >= 10 and _may_be_renumbered(clip, relinked := linked(clip)):
        yield "the points are renumbered in each frame", relinked
    yield "x and y are swapped", at(y, x)
    yield "y is measured from the bottom", at(x, height - y)
    yield "the frames are mirrored", at(width - x, y)
    yield "the frames are upside down", at(width - x, height - y)
    yield "the frames are rotated counterclockwise", at(y, height - x)
    yield "the frames are rotated clockwise", at(width - y, x)
    yield "they are percentages of the width and height", at(x * width / 100, y * height / 100)
    for side in (256, 512):
        yield f"they belong to frames of {side} x {side}", at(x * width / side, y * height / side)
    for scale in (0.5, 2, 1.5, 0.67, 0.8, 1.25, 1.1):
        yield f"they belong to frames of {scale:g} times the size", at(x / scale, y / scale)
    for right, down in product((-0.08, -0.04, 0, 0.04, 0.08), repeat=2):
        moved = at(x + width * right, y + height * down)
        yield f"they fit better with an offset of ({right:.0%}, {down:.0%}), as after a crop", moved
    for count in (1, 2, 5):
        length = "a frame" if count == 1 else f"{count} frames"
        yield f"they are {length} late", retimed(clip, times + count)
        yield f"they are {length} early", retimed(clip, times - count)
    if fit(clip).parts.any():  # with labels further apart than GAPS, these would always gain
        in_text = np.array(sorted(times, key=str))
        yield "the frames are sorted alphabetically: 1, 10, 2", retimed(clip, in_text)
        for rate in (2, 0.5):
            what = f"they belong to a video with {rate:g} times the frame rate"
            yield what, retimed(clip, times * rate)


def retimed(clip: Clip, times: np.ndarray) -> Clip:
    """The clip if its frames were taken at these times of the tracks, perhaps between two."""
    there = (times >= 0) & (times <= len(clip.tracks) - 1)
    times = times[there]
    before, after = np.floor(times).astype(int), np.ceil(times).astype(int)
    part = (times - before)[:, None, None]
    tracks = clip.tracks[before] * (1 - part) + clip.tracks[after] * part
    visible = clip.visible[before] & clip.visible[after]
    return clip._replace(frames=clip.frames[there], tracks=tracks, visible=visible)


def linked(clip: Clip) -> Clip:
    """The first frames; their points have the number of the nearest one in the frame before."""
    frames, tracks, visible = clip.frames[:12], clip.tracks[:12].copy(), clip.visible[:12].copy()
    for t in range(1, len(tracks)):
        there = np.where(visible[t][:, None], tracks[t], np.inf)
        nearest = np.square(tracks[t - 1][:, None] - there).sum(-1).argmin(1)
        tracks[t], visible[t] = tracks[t][nearest], visible[t][nearest] & visible[t - 1]
    return clip._replace(frames=frames, tracks=tracks, visible=visible)


def _may_be_renumbered(clip: Clip, relinked: Clip) -> bool:
    """False if `relinked` gains more only because the first frames have most of the motion."""
    count = len(relinked.frames)
    start = Clip(relinked.frames, clip.tracks[:count], clip.visible[:count], clip.size)
    other = fit(relinked)
    return other.gain > fit(start).gain + 0.03 or other.along > fit(clip).along + 0.2


def fit(clip: Clip) -> Fit:
    """How well tracks follow the picture, by up to 500 pairs of patches for each of GAPS."""
    frames, _, visible, size = clip
    tracks = clip.tracks * (frames.shape[2:0:-1] / size)
    pairs = []
    for gap in GAPS:
        times, points = np.nonzero(visible[:-gap] & visible[gap:])
        some = np.random.default_rng(0).permutation(len(times))[:500]
        pairs.append([points[some], times[some], times[some] + gap])
    points, times, later = np.concatenate(pairs, 1)
    count = tracks.shape[1]
    if len(points) < 30:  # too few to say anything
        return Fit(0.0, 0.0, np.zeros(count))
    start, end = tracks[times, points], tracks[later, points]
    patches = cut(frames, np.array([times, later, later]), np.array([start, end, start]))
    along, in_place = correlate(patches[0], patches[1:])
    gain = along - in_place
    parts = np.bincount(points, gain - gain.mean(), count) / len(points)
    is_moving = np.linalg.norm(end - start, axis=-1) >= MOTION
    is_plain = np.einsum("...i,...i", patches[0], patches[0]) < NOISE
    is_outside = ((start < 0) | (start > frames.shape[2:0:-1])).any(-1)
    has_patches = patches[:2].any(-1).all(0)  # near the border there are none
    is_even = np.minimum(along, in_place) > 0.6  # as along an edge, where any place fits
    counts = is_moving & (is_outside | (has_patches & ~is_plain & ~is_even))
    pairs_of = np.bincount(points[counts], minlength=count)
    lead = along - in_place.clip(min=0)  # unlike patches in place are no merit of a track
    follows = np.bincount(points[counts], lead[counts], count) > FOLLOWS * pairs_of
    share = pairs_of[follows].sum() / max(1, counts.sum())
    return Fit(float(gain.mean()), float(along.mean()), parts, int(counts.sum()), float(share))


def cut(frames: np.ndarray, times: np.ndarray, places: np.ndarray) -> np.ndarray:
    """Patches (..., 121) of frames (T, H, W) at places, with mean 0; 0 if a part lies outside."""
    windows = np.lib.stride_tricks.sliding_window_view(frames, (PATCH, PATCH), (1, 2))
    x, y = np.moveaxis(np.floor(places).astype(int), -1, 0) - PATCH // 2
    inside = (x >= 0) & (x < windows.shape[2]) & (y >= 0) & (y < windows.shape[1])
    found = windows[times[inside], y[inside], x[inside]].reshape(-1, PATCH**2)
    found -= found.mean(1, keepdims=True)
    patches = np.zeros((*times.shape, PATCH**2), frames.dtype)
    patches[inside] = found
    return patches


def correlate(one: np.ndarray, other: np.ndarray) -> np.ndarray:
    """Correlation (...) of patches (..., 121); about 0 where they are plain."""
    power = np.einsum("...i,...i", one, one) + NOISE
    power = power * (np.einsum("...i,...i", other, other) + NOISE)
    return np.einsum("...i,...i", one, other) / np.sqrt(power)


def odd_places(clip: Clip) -> str:
    """What is wrong with the places whatever the pictures show; empty if nothing is."""
    frames, tracks, visible, size = clip
    seen = tracks[visible]
    if len(seen) < 8:
        return ""
    begin = tracks[0][visible[0]]
    later = seen if np.ptp(tracks[0], axis=0).any() else tracks  # `convert` hides negative ones
    if len(begin) > 1 and (begin == begin[0]).all() and (later != begin[0]).any():
        return "the positions are relative to the first frame, where all points coincide"
    # A place that several points share stands for hidden ones
    points = np.nonzero(visible)[1]
    each = np.unique(np.column_stack([seen, points]), axis=0)[:, :2]
    shared, counts = np.unique(each, axis=0, return_counts=True)
    x, y = shared[counts.argmax()]
    share = (seen == (x, y)).all(-1).mean()
    if counts.max() > 1 and share > 0.015 and share * len(seen) > 3:
        exchanged = share > 0.5 and not np.isnan(tracks[~visible]).all()
        cause = "visible and hidden are swapped" if exchanged else "is it a placeholder?"
        return f"{share:.0%} of the visible points lie at ({x - 0.5:g}, {y - 0.5:g}): {cause}"
    if np.abs(seen).max() < 2:
        return "the tracks are fractions of the width and height, not pixels"
    # Points that stop dead while the picture goes on. Those that never move are background.
    steps = np.linalg.norm(tracks[1:] - tracks[:-1], axis=-1)
    both = visible[1:] & visible[:-1]
    moves = (both & (steps >= MOTION)).any(0)
    times, points = np.nonzero(both & (steps == 0) & moves)
    small = np.array(frames.shape[2:0:-1])
    there = (tracks[times, points] * small / size).clip(PATCH // 2, small - PATCH // 2 - 1)
    before, after = cut(frames, times, there), cut(frames, times + 1, there)
    differ = np.square(before - after).mean(1) > 100  # 10 grey levels
    changed = (differ & (correlate(before, after) < 0.7)).sum()
    if changed > max(4, 0.015 * len(seen), 0.2 * len(times)):
        share = changed / len(seen)
        return f"hidden points seem to be frozen in place and labelled visible ({share:.0%})"
    return ""


def outside(clip: Clip) -> str:
    """Are many of the visible points outside the frames, or some of them on one side alone?"""
    places = clip.tracks[clip.visible] / clip.size
    sides = np.stack([places < -0.03, places > 1.03])  # rough labels lie nearer
    share = sides.any((0, 2)).mean()
    few, many = np.sort(sides.mean(1), axis=0)
    if share > 0.2 or (share > 0.015 and (few < 0.1 * many).any()):
        cause = "were the frames cropped or resized after tracking?"
        return f"{share:.0%} of the visible points are outside the frames: {cause}"
    return ""


def describe(found: Iterable[Finding]) -> str:
    """How well the tracks of some clips follow the picture."""
    found = list(found)
    along = [finding.fit for finding in found if not math.isnan(finding.fit)]
    where = max((finding.figures for finding in found), default="")
    if not along:
        return f"cannot tell whether the tracks follow the image: too little motion{where}"
    scale = "correct tracks give 0.4 to 0.9, key points on limbs less, unrelated ones 0"
    return f"patch correlation along tracks{where}: {np.mean(along):.2f} ({scale})"
