"""The files that infer.py writes for a pair, and the pseudo-labels of its --labels.

A later call adds to both folders, but refuses a different input with an existing name.
"""

from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

import numpy as np
from scipy.spatial import cKDTree  # pyright: ignore[reportAttributeAccessIssue]

from common.draw import colorize, sheet
from common.files.depth import encode_fsd, masked, write_ply
from common.files.images import write_image, write_png16
from common.files.outputs import Item, Outputs, content_of
from common.tools.inference import digest_of

from ..codec import encode_kitti, encode_pfm
from ..draw import disparity_limits, unproject
from ..layouts import Pair

Scene = tuple[np.ndarray, np.ndarray, list[np.ndarray]]  # points, colours and poses

TOLERANCE = 1.0  # largest difference in pixels between a point's left and right disparity
_FILES = ("images", "left", "right", "intrinsics")  # options that name inputs, not part of a job


def check_outputs(
    args: Namespace, pairs: list[Pair], pixels: int, weights: str | Path
) -> dict[Pair, list[tuple[Outputs, Item]]]:
    """Checks that the results can be written. Returns {pair: [(output folder, its files), ...]}.

    With --labels, each list starts with the pair's pseudo-labels. Raises if files that infer.py did
    not write would be overwritten, or if the disk is too full.

    pixels: the total over all pairs, to estimate the disk space.
    """
    inputs = [*(file for pair in pairs for file in (pair.left, pair.right)), args.intrinsics]
    results = Outputs(args.out, "stereo/infer.py", inputs, args.overwrite)
    items = [_item(args, pair, weights) for pair in pairs]
    written = {pair: [(results, item)] for pair, item in zip(pairs, items, strict=True)}
    if args.labels:
        labels = Outputs(args.labels, "stereo/infer.py", inputs, args.overwrite, "--labels")
        labelled = [_labels_item(pair, it.job) for pair, it in zip(pairs, items, strict=True)]
        labels.check(labelled)
        for pair, item in zip(pairs, labelled, strict=True):
            written[pair].insert(0, (labels, item))
    results.check(items)
    least = 4 * (args.format == "pfm") + 4 * bool(args.intrinsics)  # bytes per pixel
    remedy = f"use --get_pc 0 or --format {'npz' if args.x_offset else 'png'}"
    results.check_space(items, least * pixels, remedy)
    return written


def write_pair(
    args: Namespace,
    name: str,
    left: np.ndarray,
    disparity: np.ndarray,
    camera: dict[str, float] | None,
    say: Callable[[str], None],
    folder: Path | None = None,
) -> Scene | None:
    """Writes a pair's disparity and a preview.

    With a `camera`, also writes the depth and point cloud, and returns (points, colours, poses).
    say: called with each log line.
    folder: where to write, instead of --out.
    """
    base = (folder or args.out) / name
    base.parent.mkdir(parents=True, exist_ok=True)
    match = np.arange(left.shape[1], dtype=np.float32) - disparity  # column in the right view
    visible = (match >= 0) & (match <= left.shape[1] - 1)
    if args.format == "npz":
        np.savez_compressed(f"{base}.npz", disparity=disparity, visible=visible)
    elif args.format == "png":
        write_png16(f"{base}.png", _png_codes(disparity, name, say), level=1)
    else:
        Path(f"{base}.pfm").write_bytes(encode_pfm(disparity))
    finite = disparity[np.isfinite(disparity)]
    low, high = disparity_limits(disparity)
    if (finite < 0).any():
        low, high = np.percentile(finite, (1, 99))
    values = [f"{value:.3g} px" for value in np.linspace(high, low, 5)]
    preview = colorize(disparity, low, high)
    write_image(f"{base}_disparity.jpg", sheet({name: left, "disparity": preview}, 2, values))
    say(f"{base}.{args.format}: disparities up to {np.percentile(disparity, 99):.1f} px")
    if camera is None:
        return None

    if args.remove_invisible:
        disparity = np.where(visible, disparity, np.nan)
    points = unproject(disparity, camera)
    depth = np.ascontiguousarray(points[..., 2])
    np.save(f"{base}_depth.npy", depth)
    points, colours = masked((depth > 0) & (depth <= args.z_far), points, left)
    left_out = []
    far = depth[depth > args.z_far]
    if far.size:
        beyond = f"beyond {args.z_far:g} m, with a median depth of {np.median(far):.3g} m"
        left_out.append(f"{far.size} {beyond}: raise --z_far to keep them")
    if args.remove_invisible and not visible.all():
        left_out.append(f"{(~visible).sum()} outside the right view (--remove_invisible)")
    if behind := np.count_nonzero(visible & (depth <= 0)):
        left_out.append(f"{behind} without depth, as disparity + doffs is not positive")
    if args.denoise_cloud:
        kept = _has_neighbours(points, args.denoise_nb_points, args.denoise_radius)
        points, colours = points[kept], colours[kept]
        left_out.append(f"{(~kept).sum()} outliers (--denoise_radius)")
    if args.get_pc:
        write_ply(f"{base}.ply", points, colours)
        reasons = f"; points removed: {'; '.join(left_out)}" if left_out else ""
        say(f"{base}.ply: {len(points)} points{reasons}")
    return points, colours, [np.eye(4)]


def _png_codes(disparity: np.ndarray, name: str, say: Callable[[str], None]) -> np.ndarray:
    """Returns (H, W) uint16. A few values that it cannot hold become unknown; more are an error."""
    is_outside = (disparity < -0.5) | (disparity >= 256)
    fault = f"{100 * is_outside.mean():.3g} % of the disparities are outside a PNG's 0 to 256 px"
    if is_outside.mean() > 0.01:
        raise ValueError(f"{fault}: use --format pfm or npz")
    if is_outside.any():
        say(f"{name}: {fault}, and are stored as unknown")
    codes = encode_kitti(disparity).clip(min=1)  # 1 is the nearest code that does not mean unknown
    codes[is_outside] = 0
    return codes


def _has_neighbours(points: np.ndarray, count: int, radius: float) -> np.ndarray:
    """Mask of the points (N, 3) that have `count` others within a radius."""
    bound = np.nextafter(radius, np.inf)
    last = [max(count, 0) + 1]  # the nearest is the point itself
    distances, _ = cKDTree(points).query(points, last, distance_upper_bound=bound)
    return np.isfinite(distances[:, 0])


def _item(args: Namespace, pair: Pair, weights: str | Path) -> Item:
    name = pair.name
    files = [f"{name}.{args.format}", f"{name}_disparity.jpg"]
    if args.intrinsics:
        files += [f"{name}_depth.npy"] + [f"{name}.ply"] * bool(args.get_pc)
    job = digest_of(args, [weights, pair.left, pair.right, args.intrinsics], _FILES)
    return Item(name, files, job=job, source=pair.left, content=content_of(pair.left))


def _labels_item(pair: Pair, job: str) -> Item:
    name = pair.name
    files = [f"{part}/{name}.png" for part in ("left/rgb", "right/rgb", "left/disparity")]
    # Training would pair such leftover files with the new ones
    files += [f"left/rgb/{name}.jpg", f"right/rgb/{name}.jpg", f"right/disparity/{name}.png"]
    return Item(name, files, job=job, source=pair.left, content=content_of(pair.left))


# ------------------------------------------------------------------------------ pseudo-labels


def consistent(disparity: np.ndarray, of_right: np.ndarray) -> np.ndarray:
    """The left-right check: pixels (H, W) whose match in the right view leads back to them."""
    columns = np.rint(np.arange(disparity.shape[1]) - disparity).astype(int)
    back = np.take_along_axis(of_right, columns.clip(0, disparity.shape[1] - 1), 1)
    return (columns >= 0) & (disparity >= 0) & (np.abs(disparity - back) <= TOLERANCE)


def with_negatives(clipped: np.ndarray, predicted: np.ndarray) -> np.ndarray:
    """Puts clearly negative predictions back, as of converging cameras, so that they are dropped.

    Clipped to 0 in both views, they would pass the left-right check as sky.
    """
    return np.where(predicted < -TOLERANCE, predicted, clipped)


def write_labels(
    folder: Path,
    name: str,
    views: tuple[np.ndarray, np.ndarray],
    disparity: np.ndarray,
    run: Callable[[np.ndarray, np.ndarray], np.ndarray],
) -> str:
    """Writes a pair in the input format of `tools/data.py convert`. Returns a log line.

    Disparities that fail the left-right check, which includes occlusions, are dropped.
    run: the teacher that predicted `disparity`. It is called again for the right view.
    """
    left, right = views
    of_right = run(right[:, ::-1].copy(), left[:, ::-1].copy())[:, ::-1]
    sure = consistent(disparity, of_right)
    write_image(folder / "left" / "rgb" / f"{name}.png", left)
    write_image(folder / "right" / "rgb" / f"{name}.png", right)
    # 0 encodes unknown, so a true disparity of 0 (the sky) is raised to 1e-3
    codes = encode_fsd(np.where(sure, disparity.clip(min=1e-3), 0))
    write_png16(folder / "left" / "disparity" / f"{name}.png", codes)
    return f"{folder}: pseudo-labels for {name}, {1 - sure.mean():.0%} dropped as uncertain"
