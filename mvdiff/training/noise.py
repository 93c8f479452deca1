"""What a training step draws at random, and the network's inputs that come of it.

Every object has a generator of its own: its numbers are the same whatever else is in the batch, and
on whatever rank. Axes as in model.py: B objects, D domains, V views.
"""

from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor

from common import config, data

from ..model import Frozen
from ..nets.diffusion import Diffusion

# What is dropped together, by its published names
DROP_TYPES = {"drop_as_a_whole": "object", "drop_joint": "pair", "drop_independent": "row"}
# Of a sample of `MultiViewDataset`
_ENTRIES = {"image_cond", "image_cond_vae", "image_cond_CLIP"}
_ENTRIES |= {"image_target", "image_target_vae", "camera_embed_image"}
_ENTRIES |= {"normal_target", "normal_target_vae", "camera_embed_normal"}


@cache
def published_noise() -> config.Config:
    return config.read(Path(__file__).parents[1] / "configs" / "default.yaml").noise


@torch.no_grad()
def noisy_batch(batch: dict[str, Tensor], frozen: Frozen, cfg=None) -> dict[str, Tensor]:
    """Encode a DataLoader's batch of `MultiViewDataset` and add noise, from torch's global seed.
    Returns what `add_noise` does, "camera", and the further keys of a user's data set. cfg:
    section `noise` of a config, or the default.
    """
    cfg = cfg or published_noise()
    domains = [name for name in ("normal", "image") if f"{name}_target_vae" in batch]
    targets = torch.stack([batch[f"{name}_target_vae"] for name in domains], 1)
    camera = torch.stack([batch[f"camera_embed_{name}"] for name in domains], 1)
    side = frozen.image_encoder.image_size
    clip = F.interpolate(batch["image_cond_CLIP"], side, mode="bicubic", antialias=True)
    encoded = frozen.encode(targets, batch["image_cond_vae"], clip)
    seeds = torch.randint(2**62, (len(targets),)).tolist()
    generators = [torch.Generator(targets.device).manual_seed(seed) for seed in seeds]
    draws = draw_step(generators, encoded["mean"], frozen.diffusion.steps, cfg)
    further = {key: value for key, value in batch.items() if key not in _ENTRIES}
    return further | add_noise(encoded, draws, frozen.diffusion, cfg) | {"camera": camera}


def object_generators(seed: int, positions: Tensor, device: torch.device) -> list[torch.Generator]:
    """A generator for each object of a batch, by its position in the run."""
    rngs = [data.rng(seed, position, 0, 1) for position in positions.tolist()]
    return [torch.Generator(device).manual_seed(int(rng.integers(2**63))) for rng in rngs]


def draw(function: Callable, generators: list[torch.Generator], *shape: int) -> Tensor:
    """(B, *shape) from torch.randn, torch.rand or another function of their kind."""
    return torch.stack([function(shape, generator=g, device=g.device) for g in generators])


def shared_shape(unit: str, domains: int, views: int) -> tuple[int, int]:
    """The axes D and V of numbers that a unit shares, with 1 where they are the same.

    unit: "object"; "group", its views in one domain; "pair", a view in both domains; "row", a view.
    """
    shapes = {"object": (1, 1), "group": (domains, 1), "pair": (1, views), "row": (domains, views)}
    return shapes[unit]


def draw_step(generators: list[torch.Generator], mean: Tensor, steps: int, cfg) -> dict:
    """The random numbers of a training step on latents like `mean` (B, D, V, C, h, w), with so many
    time steps to choose from. cfg: section `noise` of the config.
    """
    domains, views, *latent = mean.shape[1:]
    normal = partial(draw, torch.randn, generators)
    draws = {"target": normal(domains, views, *latent), "noise": normal(domains, views, *latent)}
    if cfg.cond_latent == "sample":
        draws["condition"] = normal(*latent)
    if cfg.offset:
        draws["offset"] = normal(domains, views, latent[0], 1, 1)
    if cfg.perturbation:
        draws["perturbation"] = normal(domains, views, *latent)
    time_shape = shared_shape(cfg.timestep_sharing, domains, views)
    draws["t"] = draw(partial(torch.randint, steps), generators, *time_shape)
    if cfg.one_step:
        draws["t"] = torch.full_like(draws["t"], steps - 1)
    drop_shape = shared_shape(DROP_TYPES[cfg.drop_type], domains, views)
    draws["drop"] = draw(torch.rand, generators, *drop_shape)
    return draws


def add_noise(encoded: dict, draws: dict, diffusion: Diffusion, cfg) -> dict[str, Tensor]:
    """The UNet's inputs "noisy", "t", "latent" and "tokens", with noise and some conditions
    dropped; its "target", and the signal-to-noise ratio "snr" (B, D, V).

    encoded: see `Frozen.encode`; draws: see `draw_step`; cfg: section `noise` of the config.
    """
    latents = encoded["mean"] + encoded["std"] * draws["target"]
    noise = draws["noise"]
    if cfg.offset:
        noise = noise + cfg.offset * draws["offset"]
    added = noise
    if cfg.perturbation:  # the target stays as it is (arXiv 2301.11706)
        added = noise + cfg.perturbation * draws["perturbation"]

    latent = encoded["condition_mean"]
    if cfg.cond_latent == "sample":
        latent = latent + encoded["condition_std"] * draws["condition"]
    rate = cfg.drop_rate if cfg.drop_conditions else 0.0
    keep_latent, keep_embedding = keep_conditions(draws["drop"], rate, cfg.drop_rule)
    embedding = encoded["embedding"][:, None, None] * keep_embedding[..., None]

    t = draws["t"].expand(latents.shape[:3])
    return {
        "noisy": diffusion.add_noise(latents, added, t),
        "t": t,
        "latent": latent[:, None, None] * keep_latent[..., None, None, None],
        "tokens": embedding[..., None, :],  # one
        "target": diffusion.target(latents, noise, t),
        "snr": diffusion.snr(t),
    }


def keep_conditions(u: Tensor, rate: float, rule: str) -> tuple[Tensor, Tensor]:
    """1 where the latent and where the embedding of the input picture stay, 0 where they are
    dropped, from uniform numbers u. rule "both": at this rate, together. "separate" (Wonder3D): the
    embedding alone, both, and the latent alone, at this rate each.
    """
    if rule == "both":
        keep = (u >= rate).float()
        return keep, keep
    drop_latent = (u >= rate) & (u < 3 * rate)
    drop_embedding = u < 2 * rate
    return 1 - drop_latent.float(), 1 - drop_embedding.float()
