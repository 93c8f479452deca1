"""Losses of disparities, all computed in float32.

A config's `loss` names them: {label type of a data set: {name: {function, weight, params}}}. Each
function takes the network's output, the truth (B, H, W) in pixels, which may be NaN outside of the
mask (B, H, W), and its params. An empty mask gives a zero that still has a graph. The whole batch,
with the images and a data set's further keys, is in out["batch"].
"""

import math
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor

from .nets.host import in_float32


class _MissingKey(ValueError, KeyError):
    """A loss reads a key that neither the network nor the data gives."""

    __str__ = Exception.__str__  # without the quotes of a KeyError


@in_float32
def total_loss(out: dict, batch: dict[str, Tensor], table: dict) -> dict[str, Tensor]:
    """{name: weighted term, "loss": their sum}.

    out: of the network. batch: "disparity" and "disparity_mask" (B, H, W), and "label" (B,), the
    place of each sample's label type in the table. A term counts by the share of its samples.
    """
    out = out | {"init": out["init"].float(), "preds": [pred.float() for pred in out["preds"]]}
    out["batch"] = batch
    losses = {}
    for number, (label, terms) in enumerate(table.items()):
        mine = batch["label"] == number
        mask = batch["disparity_mask"] & mine[:, None, None]
        for name, term in terms.items():
            function = FUNCTIONS[term["function"]]
            try:
                value = function(out, batch["disparity"], mask, **term.get("params", {}))
            except KeyError as error:
                known = f"`out` has {', '.join(out)}, and out['batch'] has {', '.join(batch)}"
                raise _MissingKey(f"loss.{label}.{name} reads {error}, but {known}") from error
            tag = name if label == "stereo" else f"{label}.{name}"
            losses[tag] = term.get("weight", 1.0) * mine.float().mean() * value
    nothing = 0.0 * (out["init"].sum() + out["preds"][-1].sum())  # a gradient for every parameter
    losses["loss"] = sum(losses.values()) + nothing
    return losses


def masked_mean(value: Tensor, mask: Tensor) -> Tensor:
    """Mean of `value` where `mask` is True."""
    return torch.where(mask, value, 0.0).sum() / mask.sum().clamp(min=1)


def mean_error(pred: Tensor, truth: Tensor, mask: Tensor, beta: float = 0.0) -> Tensor:
    """Mean absolute error; with beta squared and halved below it, Huber's way."""
    truth = torch.where(mask, truth, 0.0)  # a masked NaN would come back in the gradient
    return masked_mean(F.smooth_l1_loss(pred, truth, reduction="none", beta=beta), mask)


@in_float32
def disparity_smooth_l1_loss(
    out: dict,
    truth: Tensor,
    mask: Tensor,
    beta: float = 1.0,
    max_disparity: float = math.inf,
    clamp_prediction: bool = False,
) -> Tensor:
    """Smooth L1 error of the last disparity. Truth from `max_disparity` on does not count; or with
    `clamp_prediction` it does, and the prediction is clamped to the range, without a gradient.
    """
    pred = out["preds"][-1].squeeze(1)
    if clamp_prediction:
        return mean_error(pred.clamp(0, max_disparity), truth, mask, beta)
    return mean_error(pred, truth, mask & (truth < max_disparity), beta)


def disparity_l1_loss(out: dict, truth: Tensor, mask: Tensor, **params) -> Tensor:
    """L1 error of the last disparity. params: of `disparity_smooth_l1_loss`, but for beta."""
    return disparity_smooth_l1_loss(out, truth, mask, beta=0.0, **params)


@in_float32
def multi_scale_loss(
    out: dict,
    truth: Tensor,
    mask: Tensor,
    weights: list[float],
    loss_type: str = "smooth_l1",
    beta: float = 1.0,
    max_disparity: float = math.inf,
    clamp_prediction: bool = False,
) -> Tensor:
    """Weighted errors of several maps, each against the truth at its size and in its pixels.

    With three weights the maps are the last disparity at 1/4, 1/2 and all of its size; else they
    are those of the iterations. loss_type: smooth_l1 | l1. Others: see `disparity_smooth_l1_loss`.
    """
    maps = out["preds"]
    if len(weights) == 3:
        maps = [F.avg_pool2d(maps[-1], size) / size for size in (4, 2, 1)]
    if loss_type not in ("smooth_l1", "l1"):
        raise ValueError(f"loss_type '{loss_type}' must be smooth_l1 or l1")
    if loss_type == "l1":
        beta = 0.0
    loss = 0.0
    for pred, weight in zip(maps, weights, strict=True):
        scale = pred.shape[-1] / truth.shape[-1]
        resize = partial(F.interpolate, size=pred.shape[-2:], mode="nearest")
        small = scale * resize(truth[:, None]).squeeze(1)
        counts = resize(mask[:, None].float()).squeeze(1) > 0
        options = (beta, scale * max_disparity, clamp_prediction)
        error = disparity_smooth_l1_loss({"preds": [pred]}, small, counts, *options)
        loss = loss + weight * error
    return loss


@in_float32
def gradient_loss(out: dict, truth: Tensor, mask: Tensor, signed: bool = False) -> Tensor:
    """Difference of the steps from pixel to pixel, of their sizes alone unless `signed`."""
    pred = out["preds"][-1].squeeze(1)
    return 0.5 * sum(step_error(pred, truth, mask, axis, signed) for axis in (-1, -2))


def step_error(pred: Tensor, truth: Tensor, mask: Tensor, axis: int, signed: bool) -> Tensor:
    """Mean difference of the steps along an axis, over the steps between two pixels that count."""
    steps = pred.diff(dim=axis)
    true_steps = torch.where(mask, truth, 0.0).diff(dim=axis)
    if not signed:
        steps, true_steps = steps.abs(), true_steps.abs()
    length = mask.shape[axis] - 1
    both = mask.narrow(axis, 0, length) & mask.narrow(axis, 1, length)
    return mean_error(steps, true_steps, both)


@in_float32
def foundation_stereo_loss(
    out: dict,
    truth: Tensor,
    mask: Tensor,
    max_disparity: float = math.inf,
    gamma: float = 0.9,
    gamma_mode: str = "plain",
    init_weight: float = 1.0,
) -> Tensor:
    """The paper's loss, equation 8: smooth L1 of the disparity that the iterations start from, and
    L1 of each iteration, the later the heavier. Truth counts from 0 to `max_disparity`.

    init_weight: 1 in the paper. A larger one helps a network that starts from nothing: until the
    volume finds matches, the iterations have nothing to refine.
    """
    mask = mask & (truth > 0) & (truth < max_disparity)
    start = 4 * F.interpolate(out["init"], size=truth.shape[-2:], mode="bilinear")
    loss = init_weight * mean_error(start.squeeze(1), truth, mask, beta=1.0)
    weights = sequence_weights(len(out["preds"]), gamma, gamma_mode)
    for pred, weight in zip(out["preds"], weights, strict=True):
        loss = loss + weight * mean_error(pred.squeeze(1), truth, mask)
    return loss


def initial_disparity_loss(out: dict, truth: Tensor, mask: Tensor) -> Tensor:
    """The first term of `foundation_stereo_loss`, for losses that read only the iterations."""
    return foundation_stereo_loss(out | {"preds": []}, truth, mask)


def sequence_weights(count: int, gamma: float, mode: str = "plain") -> list[float]:
    """Weights growing by 1 / gamma up to 1; mode adjusted: from gamma^15, as in RAFT-Stereo."""
    if mode not in ("plain", "adjusted"):
        raise ValueError(f"gamma_mode '{mode}' must be plain or adjusted")
    if mode == "adjusted" and count > 1:
        gamma = gamma ** (15 / (count - 1))
    return [gamma ** (count - 1 - i) for i in range(count)]


FUNCTIONS = {
    "disparity_l1_loss": disparity_l1_loss,
    "disparity_epe_loss": disparity_l1_loss,  # the end-point error of disparities
    "disparity_smooth_l1_loss": disparity_smooth_l1_loss,
    "multi_scale_loss": multi_scale_loss,
    "gradient_loss": gradient_loss,
    "foundation_stereo_loss": foundation_stereo_loss,
    "initial_disparity_loss": initial_disparity_loss,
}


def check_losses(table: dict, iters: int) -> None:
    """Try each term on a small map. ValueError names one that cannot be computed."""
    truth = torch.ones(1, 16, 16)
    batch = {"disparity": truth, "disparity_mask": truth > 0, "label": torch.zeros(1)}
    out = {"init": torch.ones(1, 1, 4, 4), "preds": [truth[:, None]] * iters}
    for label, terms in table.items():
        for name, term in terms.items():
            try:
                total_loss(out, batch, {label: {name: term}})
            except _MissingKey:  # it reads an added head, or a key of the data
                continue
            except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
                known = f"available functions: {', '.join(FUNCTIONS)}"
                raise ValueError(f"loss.{label}.{name}: {error!r}; {known}") from None
