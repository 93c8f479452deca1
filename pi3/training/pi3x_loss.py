"""Losses of Pi3X, in float32. They reuse the functions and the notation of ../loss.py.

Instead of Pi3's point loss, Pi3X has a ray loss over all pixels and a depth loss. The metric scale
learns to convert the predicted points to metres. Given poses and depth have separate loss terms.
"""

import torch
from torch import Tensor

from .. import loss
from ..loss import (
    best_scale,
    by_spread,
    camera_loss,
    confidence_loss,
    inverse_depth,
    masked_mean,
    mean_distance,
    normal_loss,
    normalise_prediction,
    normalise_truth,
)
from ..nets.conditions import rays_of
from ..nets.geometry import scale_points, scale_poses
from ..nets.host import in_float32


@in_float32
def total_loss(
    out: dict[str, Tensor],
    batch: dict[str, Tensor],
    weights: dict[str, float],
    conf_target: str = "threshold",
) -> dict[str, Tensor]:
    """Returns the weighted loss terms of Pi3 or Pi3X, and their sum as "loss".

    The arguments are the same as for `loss.total_loss`.

    For Pi3X, the batch also has:
    "intrinsics": with pixel centres at integer coordinates.
    "in_metres" (B,): whether a scene's lengths are metric.
    "with_pose" (B, N): the views whose pose was given as an input.
    "with_depth" (B, N, H, W): the pixels whose depth was given as an input.

    Pi3X's result also has "points", the main term of Pi3, for comparison only. Its confidence
    target is always exp(-50 * error), regardless of `conf_target`.
    """
    if "metric" not in out:
        return loss.total_loss(out, batch, weights, conf_target)
    mask = batch["mask"]
    truth, true_poses = normalise_truth(batch["local_points"], batch["poses"], mask)
    # Rescale by the points' mean distance to their own camera, like the prediction
    truth, true_poses = normalise_prediction(truth, true_poses, mask)
    near = inverse_depth(truth, mask)
    points = scale_points(out["local_points"], 1 / out["metric"])  # in the network's own unit
    poses = scale_poses(out["camera_poses"], 1 / out["metric"])
    unit = mean_distance(points, mask)
    points, poses = normalise_prediction(points, poses, mask)
    scale = best_scale(points, truth, near, mask)
    points = scale_points(points, scale)
    poses = scale_poses(poses, scale)
    in_metres = batch["in_metres"]
    if "has_depth" in batch:
        poses, true_poses = by_spread(poses, true_poses, batch["has_depth"])
        in_metres = in_metres & batch["has_depth"]

    xy = out["rays"][..., :2] / out["rays"][..., 2:]
    depth_error = near * (points - truth)[..., 2].abs()
    error = near[..., None] * (points - truth).abs()
    metres = scale * mean_distance(batch["local_points"], mask) / unit  # what "metric" should be
    difference = torch.log1p(out["metric"]) - torch.log1p(metres)
    quality = error.detach().mean(-1)
    # Average the pairs with given poses separately, so that even a few weigh as much as the rest.
    given = batch["with_pose"][:, :, None] & batch["with_pose"][:, None]
    translation, rotation = camera_loss(poses, true_poses, ~given)
    given_translation, given_rotation = camera_loss(poses, true_poses, given)
    terms = {
        "rays": (xy - rays_of(batch["intrinsics"], *mask.shape[-2:])).abs().mean(),
        "depth": masked_mean(depth_error, mask),
        "given_depth": masked_mean(depth_error, mask & batch["with_depth"]),
        "normals": normal_loss(points, truth, mask, batch["has_normals"]),
        "metric": masked_mean(difference.square(), in_metres),
        "confidence": confidence_loss(out["conf"], quality, mask, batch["sky"], "exp"),
        "translation": translation,
        "rotation": rotation,
        "given_translation": given_translation,
        "given_rotation": given_rotation,
    }
    if "confidence" not in weights:  # it is preserved
        del terms["confidence"]
    losses = {name: weights[name] * term for name, term in terms.items()}
    losses["loss"] = torch.stack(list(losses.values())).sum()
    return losses | {"points": masked_mean(error.detach(), mask[..., None])}
