"""The loss: squared error of what the network predicts, weighted by the time step."""

import torch
from torch import Tensor

from .nets.host import in_float32


@in_float32
def total_loss(
    out: dict[str, Tensor],
    batch: dict[str, Tensor],
    prediction_type: str = "epsilon",
    snr_gamma: float | None = None,
    snr_rule: str = "seed",
) -> dict[str, Tensor]:
    """{name: term, "loss": their sum}. batch: "target" (B, D, V, C, h, w) and "snr" (B, D, V).
    snr_gamma, snr_rule: see `snr_weights`; None: all time steps weigh the same.
    """
    error = squared_error(out, batch)
    if snr_gamma is not None:
        error = error * snr_weights(batch["snr"], snr_gamma, prediction_type, snr_rule)
    losses = {"denoising": error.mean()}
    losses["loss"] = sum(losses.values())
    return losses


@torch.no_grad()
def sample_losses(
    out: dict[str, Tensor],
    batch: dict[str, Tensor],
    prediction_type: str = "epsilon",
    snr_gamma: float | None = None,
    snr_rule: str = "seed",
) -> Tensor:
    """For the log: the denoising loss (B,) of each object. Arguments: as of `total_loss`."""
    error = squared_error(out, batch)
    if snr_gamma is not None:
        error = error * snr_weights(batch["snr"], snr_gamma, prediction_type, snr_rule)
    return error.mean((1, 2))


def squared_error(out: dict[str, Tensor], batch: dict[str, Tensor]) -> Tensor:
    """Mean over the latent of each view, (B, D, V) float32."""
    return (out["prediction"].float() - batch["target"]).square().mean((-3, -2, -1))


def snr_weights(snr: Tensor, gamma: float, prediction_type: str, rule: str = "seed") -> Tensor:
    """Min-SNR weights (arXiv 2303.09556) from signal-to-noise ratios of any shape.

    For epsilon min(snr, gamma) / snr, and 1 without a signal. For v-prediction by a rule: "seed"
    min(snr + 1, gamma) / (snr + 1), "paper" min(snr, gamma) / (snr + 1), "wonder3d" as for epsilon.
    """
    if rule not in ["seed", "paper", "wonder3d"]:
        raise ValueError(f"snr_rule {rule} is not seed, paper or wonder3d")
    if prediction_type not in ["epsilon", "v_prediction", "sample"]:
        raise ValueError(f"prediction_type {prediction_type} is unknown: see nets/diffusion.py")
    if prediction_type != "v_prediction" or rule == "wonder3d":
        return torch.where(snr > 0, snr.clamp(max=gamma) / snr, 1.0)
    if rule == "paper":
        return snr.clamp(max=gamma) / (snr + 1)
    return (snr + 1).clamp(max=gamma) / (snr + 1)


@torch.no_grad()
def group_errors(out: dict[str, Tensor], batch: dict[str, Tensor], steps: int) -> dict[str, Tensor]:
    """For the log: squared errors (B, D, V) of normals, of colours, and of each quarter of the time
    steps, NaN where a view does not belong to the group.
    """
    error = squared_error(out, batch)
    is_normal = batch["is_normal"][..., None].expand_as(error)
    groups = {"normal": is_normal, "color": ~is_normal}
    for quarter in range(4):
        groups[f"t{quarter}"] = batch["t"] * 4 // steps == quarter
    return {name: torch.where(mask, error, torch.nan) for name, mask in groups.items()}
