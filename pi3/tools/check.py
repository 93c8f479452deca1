"""The `check` command of data.py: reads every frame, compares the labels, and draws samples."""

from argparse import Namespace
from collections.abc import Iterable
from pathlib import Path

import cv2
import numpy as np

from common import data, draw, verdict
from common.errors import noting
from common.images import write_image
from common.tools.check import ALL, Scope, examine, read_all, report

from ..agreement import UNSURE, examine_each
from ..dataset import Mixture, unpack
from ..draw import CHECK_LEGEND, overlap_picture
from ..nets.geometry import transform
from ..readers import Reader

SIZE = (168, 126)  # of the views that are read and drawn


def check_all(readers: Iterable[Reader], args: Namespace, image: Path, scope: Scope) -> list[str]:
    """Check each split, and draw samples into `image`. Returns the problems."""
    problems, pictures = [], []
    for reader in readers:
        if reader.left_out:
            print(reader.left_out)
        problems += check_frames(reader, args.stride, scope)
        faults, pairs = check_agreement(reader, args.samples, scope)
        scope = scope._replace(exclude=None)  # the list is of the first split, which is trained on
        problems += faults
        pictures += [*pairs, *draw_samples(reader, args.samples, args.views)]
    if pictures:
        write_image(image, draw.check_sheet(pictures, 1, CHECK_LEGEND))
        print(f"{args.out}: warped frames, and the overlap between the views of some samples")
    return list(dict.fromkeys(problems))  # a sequence may have one fault in every frame


def check_frames(reader: Reader, stride: int = 1, scope: Scope = ALL) -> list[str]:
    """Read every so-manieth frame of every sequence as training would. A line for each fault."""
    samples = Mixture([reader], [1.0], augment=False, whole_frame=True)

    def read(item: int) -> tuple[list[str], float, float]:
        rng = np.random.default_rng(0)
        problems = []
        nearest, farthest = np.inf, 0.0
        frames = reader.numbers(item)
        if len(frames) < 2:
            problems.append(f"{reader.sequences[item]}: needs 2 usable frames, has {len(frames)}")
        for number in frames[::stride]:
            with noting(problems):
                depth = samples.view(reader, item, number, SIZE, False, rng)["depth"]
                nearest = min(nearest, depth[depth > 0].min(initial=np.inf))
                farthest = max(farthest, depth.max())
        return problems, nearest, farthest

    found, unusable = read_all(len(reader), read, scope, "sequence")
    nearest = min((near for _, near, _ in found), default=np.inf)
    if farthest := max((far for _, _, far in found), default=0.0):
        print(f"{reader.root}: depth from {nearest:.3g} to {farthest:.3g} m")
    return [*unusable.values(), *(line for lines, _, _ in found for line in lines)]


def check_agreement(
    reader: Reader, drawn: int, scope: Scope = ALL
) -> tuple[list[str], list[np.ndarray]]:
    """A line for each sequence whose poses and depth do not fit; pictures of it, and of others."""

    def some(items: list[int]) -> list[verdict.Finding]:
        (finding,) = examine_each(reader, items)
        return [finding if finding.fault or items[0] < drawn else finding._replace(picture=None)]

    findings = examine(len(reader), some, scope)
    fits = {}
    for item, finding in findings.items():
        if not np.isnan(finding.fit):
            fits[reader.name(item)] = finding.fit
        elif not finding.error:
            print(f"{reader.name(item)}: {finding.figures or UNSURE}")
    if fits:
        worst = min(fits, key=lambda name: fits[name])
        share = f"median {np.median(list(fits.values())):.0%}, worst {fits[worst]:.0%} ({worst})"
        compared = (item for item, finding in findings.items() if not finding.error)
        labels = "Reprojection" if any(map(reader.has_depth, compared)) else "Epipolar"
        print(f"{labels} inliers: {share}")
    problems = report(findings, {}, scope, reader.name)
    if len({it.setting for it in findings.values() if not np.isnan(it.fit)}) > 1:
        problems.append("the sequences mix conventions: unify them with `data.py convert`")
    pictures = {item: it.picture for item, it in findings.items() if it.picture is not None}
    return problems, [draw.named(reader.name(item), it) for item, it in pictures.items()]


def draw_samples(reader: Reader, count: int, views: int) -> list[np.ndarray]:
    """Pictures of samples; none where nothing can be read."""
    samples = data.Guarded(Mixture([reader], [1.0], augment=False, whole_frame=True).read)
    pictures = []
    for position in range(count):
        try:
            sample = samples[(position, views, *SIZE)]
        except RuntimeError:
            break
        names = [f"frame {frame}" for frame in sample["frames"]]
        picture = overlap_picture(sample["images"], overlap(sample), names)
        pictures.append(draw.named(sample["sequence"], picture))
    return pictures


def overlap(sample: dict) -> np.ndarray:
    """Mask (N, N, H, W): [i, j] are the pixels of view i whose point view j sees, within 5 %."""
    scene = unpack(data.stack([sample]))
    world = transform(scene["poses"], scene["local_points"])[0].numpy()
    seen = []
    for K, pose, depth in zip(sample["intrinsics"], sample["poses"], sample["depth"], strict=True):
        points = (world - pose[:3, 3]) @ pose[:3, :3]
        z = np.maximum(points[..., 2], 1e-6)
        places = (points @ K[:2].T / z[..., None]).astype(np.float32)
        found = [cv2.remap(depth, it[..., 0], it[..., 1], cv2.INTER_NEAREST) for it in places]
        seen.append((sample["depth"] > 0) & (np.abs(found - z) < 0.05 * z))
    return np.stack(seen, 1)
