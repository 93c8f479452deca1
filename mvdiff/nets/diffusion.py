"""The noise of training (DDPM, arXiv 2006.11239) and its removal (DDIM, arXiv 2010.02502)."""

import numpy as np
import torch
from torch import Tensor

from .host import ExactBuffers


class Diffusion(ExactBuffers):
    """x_t = sqrt(a_t) x_0 + sqrt(1 - a_t) noise, with the arguments of a scheduler_config.json.

    prediction_type: what the network predicts: "epsilon", the noise; "v_prediction", sqrt(a) noise
    - sqrt(1 - a) x_0 (arXiv 2202.00512); or "sample", x_0. Everything here is float32: in half
    precision 1 - a_0 would be wrong by 15 %.
    """

    def __init__(
        self,
        num_train_timesteps: int = 1000,
        beta_start: float = 0.00085,
        beta_end: float = 0.012,
        beta_schedule: str = "scaled_linear",
        trained_betas: list[float] | None = None,
        rescale_betas_zero_snr: bool = False,
        prediction_type: str = "epsilon",
        timestep_spacing: str = "leading",
        steps_offset: int = 1,
        set_alpha_to_one: bool = False,
        clip_sample: bool = False,
        clip_sample_range: float = 1.0,
    ):
        super().__init__()
        if prediction_type not in ("epsilon", "v_prediction", "sample"):
            known = "epsilon, v_prediction or sample"
            raise ValueError(f"prediction_type {prediction_type!r} is not {known}")
        if timestep_spacing not in ("leading", "trailing", "linspace"):
            known = "leading, trailing or linspace"
            raise ValueError(f"timestep_spacing {timestep_spacing!r} is not {known}")
        if trained_betas is not None:
            betas = torch.tensor(list(trained_betas), dtype=torch.float32)
        else:
            betas = make_betas(num_train_timesteps, beta_start, beta_end, beta_schedule)
        if rescale_betas_zero_snr:
            betas = zero_terminal_snr(betas)
        alphas = (1 - betas).cumprod(0)
        self.register_buffer("alphas_cumprod", alphas, persistent=False)  # a_t, (T,)
        last = alphas.new_ones(()) if set_alpha_to_one else alphas[0]
        self.register_buffer("last_alpha", last, persistent=False)
        self.steps = len(betas)
        self.prediction_type = prediction_type
        self.timestep_spacing = timestep_spacing
        self.steps_offset = steps_offset
        self.clip = clip_sample_range if clip_sample else None

    # ------------------------------------------------------------------------------ training

    def scales(self, t: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
        """sqrt(a_t) and sqrt(1 - a_t) for t of any shape, which the first axes of x have."""
        a = self.alphas_cumprod[t].view(*t.shape, *[1] * (x.ndim - t.ndim))
        return a.sqrt(), (1 - a).sqrt()

    def add_noise(self, x0: Tensor, noise: Tensor, t: Tensor) -> Tensor:
        """x_t."""
        signal, sigma = self.scales(t, x0)
        return signal * x0 + sigma * noise

    def target(self, x0: Tensor, noise: Tensor, t: Tensor) -> Tensor:
        """What the network should predict of x_t."""
        if self.prediction_type == "epsilon":
            return noise
        if self.prediction_type == "sample":
            return x0
        signal, sigma = self.scales(t, x0)
        return signal * noise - sigma * x0

    def snr(self, t: Tensor) -> Tensor:
        """Signal-to-noise ratio a / (1 - a)."""
        a = self.alphas_cumprod[t]
        return a / (1 - a)

    # ------------------------------------------------------------------------------ sampling

    def timesteps(self, steps: int) -> list[int]:
        """The time steps of a sampler of so many steps, from noise to image."""
        if not 1 <= steps <= self.steps:
            raise ValueError(f"{steps} sampling steps: must be between 1 and {self.steps}")
        if self.timestep_spacing == "leading":
            times = np.arange(steps)[::-1] * (self.steps // steps) + self.steps_offset
        elif self.timestep_spacing == "trailing":
            times = np.round(self.steps - np.arange(steps) * self.steps / steps) - 1
        else:
            times = np.linspace(0, self.steps - 1, steps).round()[::-1]
        if times[0] >= self.steps:
            fault = "start beyond the last time step: use fewer steps"
            raise ValueError(f"{steps} sampling steps {fault}")
        if self.prediction_type == "epsilon" and self.alphas_cumprod[int(times[0])] == 0:
            fault = "for which prediction_type epsilon does not work"
            raise ValueError(f"this schedule ends in pure noise, {fault}")
        return [int(t) for t in times]

    def step(
        self, output: Tensor, t: int, x: Tensor, steps: int, eta: float, noise: Tensor | None
    ) -> Tensor:
        """From x_t to the step before it: equation 12, with sigma of equation 16 times `eta`.

        output: of the network; steps: of the sampler; noise: of x's shape, where eta is not 0. The
        step before is t - T // steps in every spacing, as in the published sampler.
        """
        before = t - self.steps // steps
        a = self.alphas_cumprod[t]
        a_before = self.alphas_cumprod[before] if before >= 0 else self.last_alpha
        signal = a.sqrt()
        sigma = (1 - a).sqrt()
        if self.prediction_type == "epsilon":
            epsilon = output
            x0 = (x - sigma * output) / signal
        elif self.prediction_type == "sample":
            epsilon = (x - signal * output) / sigma
            x0 = output
        else:
            epsilon = signal * output + sigma * x
            x0 = signal * x - sigma * output
        if self.clip is not None:
            x0 = x0.clamp(-self.clip, self.clip)

        variance = eta**2 * (1 - a_before) / (1 - a) * (1 - a / a_before)
        x = a_before.sqrt() * x0 + (1 - a_before - variance).clamp(min=0).sqrt() * epsilon
        if eta > 0:
            x = x + variance.sqrt() * noise
        return x


def make_betas(steps: int, start: float, end: float, schedule: str) -> Tensor:
    """(T,): linear, or linear in the square root "scaled_linear"."""
    if schedule == "linear":
        return torch.linspace(start, end, steps)
    if schedule == "scaled_linear":
        return torch.linspace(start**0.5, end**0.5, steps) ** 2
    raise ValueError(f"beta_schedule {schedule!r} is not linear or scaled_linear")


def zero_terminal_snr(betas: Tensor) -> Tensor:
    """Betas (T,) after which the last step is pure noise (arXiv 2305.08891, algorithm 1)."""
    root = (1 - betas).cumprod(0).sqrt()
    root = (root - root[-1]) * root[0] / (root[0] - root[-1])
    alphas = root**2
    return 1 - torch.cat((alphas[:1], alphas[1:] / alphas[:-1]))
