"""Measures of relative poses, trajectories, reconstructed points and depth.

The protocols are those of arXiv 2507.13347, section 4. Float64, but for the alignment of depth.
They assume moving cameras and scenes of a room's size in metres. For other data there are
`has_baseline`, `reconstruction_in_any_unit` and the argument `exact` of `depth_errors`.
"""

import math
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import torch
from scipy.optimize import minimize_scalar
from scipy.spatial import cKDTree
from torch import Tensor

THRESHOLDS = (5, 15, 30)  # degrees
DEPTH = ("abs_rel", "sq_rel", "rmse", "log_rmse", "delta1", "delta2", "delta3")
FITTED = 1_000_000  # pixels that scale and shift are fitted on, at most
SAMPLED = 100_000  # points that stand for a larger reconstruction, except in benchmarks
_BLOCK = 100_000  # pixels whose depth errors are computed at a time
_PARALLAX = 1e-3  # baseline over distance: half a pixel at a focal length of 500
_ROUNDING = 4e-6  # of a position in float32 or in a text file, relative to its coordinates


def relative_pose_errors(pred: np.ndarray, truth: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Errors in degrees of rotation and direction of translation, (n,) each, between all n pairs of
    views. pred, truth: world-to-camera matrices (N, 4, 4).
    """
    return motion_errors(motions(pred), motions(truth))


def motions(poses: np.ndarray) -> np.ndarray:
    """From the first to the second camera of all pairs of world-to-camera matrices (N, 4, 4)."""
    first, second = np.triu_indices(len(poses), 1)
    return poses[second] @ np.linalg.inv(poses[first])


def motion_errors(pred: np.ndarray, truth: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Errors in degrees of rotation and direction of translation of motions (n, 4, 4). The sign of
    a direction does not count: its error is at most 90.
    """
    # With q and q' the unit quaternions, this is 1 - (q . q')^2: exact for small angles too.
    sine2 = np.square(pred[:, :3, :3] - truth[:, :3, :3]).sum((1, 2)) / 8
    rotation = np.arccos(1 - 2 * np.clip(sine2, 1e-15, 1))
    unit = lambda way: way / np.maximum(np.linalg.norm(way, axis=1, keepdims=True), 1e-15)
    cosine = (unit(pred[:, :3, 3]) * unit(truth[:, :3, 3])).sum(1)
    translation = np.arccos(np.sqrt(1 - np.clip(1 - cosine**2, 1e-15, 1)))
    return np.degrees(rotation), np.degrees(translation)


def has_baseline(poses: np.ndarray, distance: float = 0.0) -> np.ndarray:
    """Which of the pairs (n,) of `motions` have a direction of translation. poses: camera-to-world
    (N, 4, 4). distance: from the cameras to the scene; 0 if it is unknown.
    """
    places = poses[:, :3, 3].astype(np.float64)
    first, second = np.triu_indices(len(places), 1)
    least = max(_PARALLAX * distance, _ROUNDING * np.abs(places).max())
    return np.linalg.norm(places[second] - places[first], axis=1) > least


def pose_accuracy(
    rotation: np.ndarray, translation: np.ndarray, thresholds: tuple[int, ...] = THRESHOLDS
) -> dict[str, float]:
    """Per cent of the pairs with errors below t degrees: rra@t of the rotation, rta@t of the
    translation; auc@t: area under that curve for the larger of both, in steps of a degree.
    """
    larger = np.maximum(rotation, translation)
    result = {}
    for t in thresholds:
        shares = np.histogram(larger, bins=np.arange(t + 1))[0] / len(larger)
        result[f"rra@{t}"] = 100 * float(np.mean(rotation < t))
        result[f"rta@{t}"] = 100 * float(np.mean(translation < t))
        result[f"auc@{t}"] = 100 * float(np.mean(np.cumsum(shares)))
    return result


def umeyama(
    source: np.ndarray, target: np.ndarray, with_scale: bool = True
) -> tuple[float, np.ndarray, np.ndarray]:
    """scale, R (3, 3), t (3,) of the similarity target = scale * R source + t that fits points (n,
    3) best (Umeyama 1991). R is never a reflection. ValueError where there is no solution.
    """
    source = source.astype(np.float64, order="F")  # NumPy is slow along an axis of 3
    target = target.astype(np.float64, order="F")
    if len(source) < 3:
        raise ValueError(f"similarity alignment needs 3 or more point pairs, got {len(source)}")
    source_mean = source.mean(0)
    target_mean = target.mean(0)
    source -= source_mean
    target -= target_mean
    variance = np.square(source).sum() / len(source)
    if not variance > 0:
        raise ValueError("similarity alignment needs points that do not coincide")
    U, S, Vt = np.linalg.svd(target.T @ source / len(source))
    sign = np.array([1.0, 1.0, np.sign(np.linalg.det(U) * np.linalg.det(Vt))])
    R = U * sign @ Vt
    scale = float((S * sign).sum() / variance) if with_scale else 1.0
    return scale, R, target_mean - scale * R @ source_mean


def align_poses(poses: np.ndarray, scale: float, R: np.ndarray, t: np.ndarray) -> np.ndarray:
    """Camera-to-world poses (N, 4, 4), moved by a similarity."""
    moved = poses.astype(np.float64)
    moved[:, :3, :3] = R @ moved[:, :3, :3]
    moved[:, :3, 3] = scale * moved[:, :3, 3] @ R.T + t
    return moved


def trajectory_errors(
    pred: np.ndarray, truth: np.ndarray, with_scale: bool = True
) -> dict[str, float]:
    """Errors of camera-to-world poses (N, 4, 4) after the best similarity, or rigid motion. ate:
    RMSE of the positions; rpe_trans, rpe_rot_deg: of the motion from each frame to the next.
    """
    truth = truth.astype(np.float64)
    pred = align_poses(pred, *umeyama(pred[:, :3, 3], truth[:, :3, 3], with_scale))
    ate = rms(np.linalg.norm(pred[:, :3, 3] - truth[:, :3, 3], axis=1))
    return {"ate": ate} | step_errors(pred, truth)


def step_errors(pred: np.ndarray, truth: np.ndarray) -> dict[str, float]:
    """rpe_trans and rpe_rot_deg of `trajectory_errors`, without any alignment."""
    pred, truth = pred.astype(np.float64), truth.astype(np.float64)
    steps = np.linalg.inv(pred[:-1]) @ pred[1:]
    true_steps = np.linalg.inv(truth[:-1]) @ truth[1:]
    errors = np.linalg.inv(true_steps) @ steps
    cosine = (np.trace(errors[:, :3, :3], axis1=1, axis2=2) - 1) / 2
    angle = np.degrees(np.arccos(np.clip(cosine, -1, 1)))
    return {"rpe_trans": rms(np.linalg.norm(errors[:, :3, 3], axis=1)), "rpe_rot_deg": rms(angle)}


def rms(values: np.ndarray) -> float:
    """Root of the mean square; 0 for no values."""
    return float(np.sqrt(np.square(values).sum() / max(len(values), 1)))


def _tree(points: np.ndarray | cKDTree) -> cKDTree:
    """A search tree. With SciPy's defaults, queries off the surface take up to 5 times as long."""
    if isinstance(points, cKDTree):
        return points
    return cKDTree(points, leafsize=32, balanced_tree=False, compact_nodes=False)


def icp(
    source: np.ndarray,
    target: np.ndarray | cKDTree,
    max_distance: float,
    max_iterations: int = 30,
    relative_fitness: float = 1e-6,
    relative_rmse: float = 1e-6,
) -> tuple[np.ndarray, float, float]:
    """Rigid point-to-point ICP: the motion (4, 4) of `source` (n, 3); the share of its points with
    a target point within `max_distance`, and their RMSE. Ends when both change too little.
    """
    tree = _tree(target)
    motion = np.eye(4)
    points = source[_tree(source).indices].astype(np.float64)  # tree order: fewer cache misses
    fitness = rmse = math.inf
    for iteration in range(max_iterations + 1):
        distance, nearest = tree.query(points, distance_upper_bound=max_distance, workers=-1)
        matched = np.isfinite(distance)
        before = (fitness, rmse)
        fitness, rmse = float(matched.mean()), rms(distance[matched])
        changes = abs(fitness - before[0]), abs(rmse - before[1])
        ended = changes[0] < relative_fitness and changes[1] < relative_rmse
        if ended or iteration == max_iterations or matched.sum() < 3:
            break
        partners = tree.data.take(nearest[matched], 0)
        _, R, t = umeyama(points.compress(matched, 0), partners, with_scale=False)
        points = points @ R.T + t
        motion = align_poses(motion[None], 1.0, R, t)[0]
    return motion, fitness, rmse


def estimate_normals(points: np.ndarray, neighbours: int = 30) -> np.ndarray:
    """Unit normals (n, 3), up to their sign: where the nearest points vary least."""
    return _normals_at(points, _tree(points), neighbours)


def _normals_at(places: np.ndarray, cloud: cKDTree, neighbours: int = 30) -> np.ndarray:
    """`estimate_normals` of a cloud at some of its points (n, 3)."""

    def normals_of(part: np.ndarray) -> np.ndarray:
        _, nearest = cloud.query(part, k=min(neighbours, cloud.n))
        near = cloud.data.take(nearest, 0).swapaxes(1, 2).copy()  # (n, 3, k)
        near -= near.mean(2, keepdims=True)
        _, axes = np.linalg.eigh(near @ near.swapaxes(1, 2))
        return axes[..., 0]

    parts = np.array_split(places, len(places) // 5000 + 1)
    with ThreadPoolExecutor() as pool:
        return np.concatenate(list(pool.map(normals_of, parts)))


def reconstruction_errors(
    pred: np.ndarray, truth: np.ndarray, pred_normals: np.ndarray, true_normals: np.ndarray
) -> dict[str, float]:
    """Accuracy, completeness and normal consistency of points (n, 3) and (m, 3).

    acc: mean distance of a predicted point to the nearest true one; comp: of a true point to the
    nearest predicted one. nc1, nc2: mean |cosine| of their normals, nc: of both. NAME_med: medians.
    """
    acc, nearest_true = _tree(truth).query(pred, workers=-1)
    comp, nearest_pred = _tree(pred).query(truth, workers=-1)
    nc1 = _consistency(pred_normals, true_normals[nearest_true])
    nc2 = _consistency(true_normals, pred_normals[nearest_pred])
    return _averages({"acc": acc, "nc1": nc1, "comp": comp, "nc2": nc2})


def _sampled_errors(pred: cKDTree, truth: cKDTree, sample: np.ndarray) -> dict[str, float]:
    """`reconstruction_errors` of the points with the indices `sample` in both clouds. Neighbours
    are found among all points: thinning the clouds would add their spacing to the distances.
    """

    def compare(cloud: cKDTree, other: cKDTree) -> tuple[np.ndarray, np.ndarray]:
        points = cloud.data[sample]
        distance, nearest = other.query(points, workers=-1)
        normals = _normals_at(points, cloud)
        other_normals = _normals_at(other.data[nearest], other)
        return distance, _consistency(normals, other_normals)

    acc, nc1 = compare(pred, truth)
    comp, nc2 = compare(truth, pred)
    return _averages({"acc": acc, "nc1": nc1, "comp": comp, "nc2": nc2})


def _consistency(normals: np.ndarray, others: np.ndarray) -> np.ndarray:
    return np.abs((normals * others).sum(1))


def _averages(values: dict[str, np.ndarray]) -> dict[str, float]:
    """The scores of `reconstruction_errors` from each point's acc, comp, nc1 and nc2."""
    result = {name: float(np.mean(value)) for name, value in values.items()}
    result |= {f"{name}_med": float(np.median(value)) for name, value in values.items()}
    result["nc"] = (result["nc1"] + result["nc2"]) / 2
    result["nc_med"] = (result["nc1_med"] + result["nc2_med"]) / 2
    return result


def random_sample(total: int, count: int) -> np.ndarray:
    """`count` different indices below `total`, in rising order, and the same in each call."""
    return np.sort(np.random.default_rng(0).choice(total, count, replace=False))


def evaluate_reconstruction(
    pred: np.ndarray, truth: np.ndarray, max_distance: float = 0.1, most: int | None = None
) -> dict[str, float]:
    """All steps for corresponding points (n, 3): similarity, ICP, errors. max_distance: DTU 100.

    most: of more points than this, ICP and the errors take a `random_sample` of that size, which is
    returned as "sampled_points". The official code takes all points.
    """
    scale, R, t = umeyama(pred, truth)
    pred = scale * pred.astype(np.float64) @ R.T + t
    sample = random_sample(len(pred), most) if most and len(pred) > most else None
    true_tree = _tree(truth)
    motion, _, _ = icp(pred if sample is None else pred[sample], true_tree, max_distance)
    pred = pred @ motion[:3, :3].T + motion[:3, 3]
    if sample is None:
        return reconstruction_errors(pred, truth, estimate_normals(pred), estimate_normals(truth))
    return _sampled_errors(_tree(pred), true_tree, sample) | {"sampled_points": len(sample)}


def reconstruction_in_any_unit(
    pred: np.ndarray, truth: np.ndarray, share: float = 0.1, most: int | None = None
) -> dict[str, float]:
    """`evaluate_reconstruction`, where ICP reaches this share of the true points' mean distance
    from their centre. Distances are returned in the unit of the ground truth.
    """
    if len(truth) < 3 or (truth == truth[0]).all():
        raise ValueError("it needs at least 3 distinct ground-truth points")
    truth = truth - truth.mean(0, dtype=np.float64)
    spread = float(np.linalg.norm(truth, axis=1).mean())
    errors = evaluate_reconstruction(pred, truth / spread, share, most)
    return errors | {name: spread * errors[name] for name in ("acc", "acc_med", "comp", "comp_med")}


def point_error(pred: np.ndarray, truth: np.ndarray, most: int = 20_000) -> float:
    """Mean distance of corresponding points (n, 3) after the best similarity, relative to the
    spread of the true ones; NaN where there is no similarity. At most `most` points count.
    """
    chosen = np.linspace(0, len(truth) - 1, min(most, len(truth))).astype(int)
    pred = pred[chosen].astype(np.float64)
    truth = truth[chosen].astype(np.float64)
    try:
        scale, R, t = umeyama(pred, truth)
    except ValueError:
        return float("nan")
    error = np.linalg.norm(scale * pred @ R.T + t - truth, axis=1).mean()
    return float(error / np.linalg.norm(truth - truth.mean(0), axis=1).mean())


def align_depth(
    pred: np.ndarray, truth: np.ndarray, method: str, lr: float = 1e-4, most: int = FITTED
) -> tuple[float, float]:
    """Scale and shift that bring predicted to true depth, both (n,).

    l1_scale: least absolute error, by ten reweighted least squares. l1_scale_shift: the same with a
    shift, by at most 1000 Adam steps of size `lr` on at most `most` values, or all if that is 0.
    median: ratio of the medians. lstsq: least squares. metric: 1 and 0. The l1 methods amplify
    rounding: float32, as officially.
    """
    if method == "metric":
        return 1.0, 0.0
    if method == "lstsq":
        return tuple(np.polyfit(pred.astype(np.float64), truth.astype(np.float64), 1).tolist())
    pred = torch.from_numpy(pred).float()
    truth = torch.from_numpy(truth).float()
    if method == "median":  # of an even number of values the lower one in the middle
        return float(truth.median() / pred.median()), 0.0
    if method == "l1_scale":
        scale = truth.mean() / pred.mean()
        for _ in range(10):
            weight = 1 / ((scale * pred - truth).abs() + 1e-8)
            scale = (weight * pred * truth).sum() / (weight * pred.square()).sum()
            scale = scale.clamp(min=1e-3)
        return float(scale), 0.0
    if method != "l1_scale_shift":
        known = "l1_scale, l1_scale_shift, median, lstsq, metric"
        raise ValueError(f"alignment {method!r} is not one of {known}")
    return adam_scale_shift(pred, truth, lr, most)


def adam_scale_shift(
    pred: Tensor, truth: Tensor, lr: float, most: int = FITTED
) -> tuple[float, float]:
    """Scale and shift by Adam on the sum of absolute errors, from the ratio of the medians."""
    step = math.ceil(len(truth) / most) if most else 1
    pred, truth = pred[::step], truth[::step]
    x = torch.tensor([truth.median() / pred.median(), 0.0])
    adam = torch.optim.Adam([x], lr)
    last = math.inf
    for _ in range(1000):
        error = x[0] * pred + x[1] - truth
        loss = float(error.abs().sum())
        if abs(last - loss) < 1e-6:
            break
        last = loss
        sign = error.sign()
        x.grad = torch.stack([(sign * pred).sum(), sign.sum()])
        adam.step()
    return float(x[0]), float(x[1])


def _least_absolute(
    pred: np.ndarray, truth: np.ndarray, with_shift: bool, most: int
) -> tuple[float, float]:
    """The scale, not negative, and the shift with the least absolute error, on at most `most`
    values. The best shift for a scale is a median, and what remains is convex in the scale.
    """
    step = math.ceil(len(truth) / most) if most else 1
    pred = pred[::step].astype(np.float64)
    truth = truth[::step].astype(np.float64)
    shift_of = lambda values: float(np.median(values)) if with_shift else 0.0
    cost = lambda values: float(np.abs(values - shift_of(values)).mean())
    scale = 0.0
    if cost(pred) > 0:
        unit = cost(truth) / cost(pred)  # beyond twice this, a scale of 0 would fit better
        remaining = lambda factor: cost(truth - factor * unit * pred)
        scale = unit * float(minimize_scalar(remaining, bounds=(0, 2), options={"xatol": 1e-8}).x)
    return scale, shift_of(truth - scale * pred)


def depth_errors(
    pred: np.ndarray,
    truth: np.ndarray,
    method: str = "l1_scale_shift",
    max_depth: float | None = None,
    clip: float | None = None,
    lr: float = 1e-4,
    most: int = FITTED,
    exact: bool = False,
) -> dict[str, float]:
    """Errors of depth maps of equal shape after one alignment, over pixels with 0 < truth <
    max_depth: `DEPTH` and valid_pixels, their number. clip: upper bound of the aligned prediction.
    lr, most: see `align_depth`. exact: solve the l1 alignments exactly, so that no relative error
    depends on the unit. ValueError without a valid pixel.
    """
    valid = (truth > 0) & (truth < (max_depth or math.inf))
    if not valid.any():
        raise ValueError("no valid depth")
    pred = pred[valid]
    truth = truth[valid]
    if exact and method in ("l1_scale", "l1_scale_shift"):
        scale, shift = _least_absolute(pred, truth, method == "l1_scale_shift", most)
    else:
        scale, shift = align_depth(pred, truth, method, lr, most)
    nearest = 1e-5 * (float(truth.min()) if exact else 1.0)
    sums = np.zeros(len(DEPTH))
    for start in range(0, len(truth), _BLOCK):  # at once, a video's pixels would take gigabytes
        block = slice(start, start + _BLOCK)
        aligned = np.minimum(scale * pred[block].astype(np.float64) + shift, clip or math.inf)
        sums += _depth_sums(aligned, truth[block].astype(np.float64), nearest)
    errors = dict(zip(DEPTH, (sums / len(truth)).tolist(), strict=True))
    roots = {name: math.sqrt(errors[name]) for name in ("rmse", "log_rmse")}
    return errors | roots | {"valid_pixels": len(truth)}


def _depth_sums(pred: np.ndarray, truth: np.ndarray, nearest: float) -> list[float]:
    """The sums over pixels (n,) that give the errors of DEPTH, in that order."""
    in_front = np.maximum(pred, nearest)  # what lies behind the camera is wrong at any threshold
    ratio = np.maximum(in_front / truth, truth / in_front)
    error = pred - truth
    terms = {
        "abs_rel": np.abs(error) / truth,
        "sq_rel": error**2 / truth,
        "rmse": error**2,
        "log_rmse": (np.log(in_front) - np.log(truth)) ** 2,
        "delta1": ratio < 1.25,
        "delta2": ratio < 1.25**2,
        "delta3": ratio < 1.25**3,
    }
    return [float(terms[name].sum()) for name in DEPTH]
