"""Camera simulation: exposure, white balance, contrast, vignetting, sharpness and noise."""

import cv2
import numpy as np

from synth.rooms.shapes import Rng


class Film:
    """Random camera settings, shared by all frames of a clip. Mostly good, occasionally poor."""

    def __init__(self, rng: Rng) -> None:
        # Multiplies the automatic exposure, which maps the mean to middle grey
        self.exposure = float(2 ** rng.normal(0, 0.4))
        # White balance gains for red, green and blue
        self.balance = np.array([2 ** rng.normal(0, 0.13), 1.0, 2 ** rng.normal(0, 0.16)])
        self.contrast = float(rng.uniform(1.05, 1.8))
        self.colour = float(rng.uniform(0.75, 1.2))  # saturation
        self.vignette = float(rng.uniform(0, 0.7) ** 2)
        self.blur = float(rng.choice([0, 0, 0, rng.uniform(0.3, 0.7)]))  # pixels
        self.sharpen = float(rng.uniform(0, 1.6))
        self.noise = float(0.003 + 0.03 * rng.beta(1, 4))  # sensor noise at middle grey
        self.coarse = float(rng.uniform(0, 0.7))  # grain size of the noise, in pixels
        self.dark = float(rng.uniform(0, 0.12))  # fraction of the darkness left uncompensated


def meter(light: np.ndarray, film: Film) -> float:
    """Returns the automatic exposure factor for a linear RGB image `light` (H, W, 3)."""
    grey = light.mean(-1)
    mean = float(np.exp(np.log(grey.clip(1e-4, 30)).mean()))
    bright = float(np.percentile(grey, 85))  # windows may be overexposed, but not walls
    return film.exposure * min(0.19 / mean ** (1 - film.dark), 0.7 / max(bright, 1e-4))


def develop(light: np.ndarray, film: Film, exposure: float, rng: Rng) -> np.ndarray:
    """Converts linear RGB `light` (H, W, 3) to a uint8 photograph with camera settings `film`.

    rng: the generator for the sensor noise.
    """
    h, w = light.shape[:2]
    x = (light * exposure * film.balance).astype(np.float32)
    rows, columns = np.linspace(-0.5, 0.5, h)[:, None], np.linspace(-0.5, 0.5, w)[None]
    x = x * (1 - film.vignette * (rows**2 + columns**2))[..., None].astype(np.float32)
    if film.blur:
        x = cv2.GaussianBlur(x, (0, 0), film.blur)
    grain = rng.normal(size=x.shape).astype(np.float32)
    if film.coarse > 0.3:
        grain = cv2.GaussianBlur(grain, (0, 0), film.coarse)
        grain /= grain.std()
    x = x + film.noise * np.sqrt(x.clip(0) * 0.18 + 0.002) * 1.5 * grain
    grey = x.mean(-1, keepdims=True)
    x = (grey + film.colour * (x - grey)).clip(0)
    # Tone curve: contrast, then a soft shoulder. It is the identity up to 0.18 and saturates at 1
    x = (0.18 * (x / 0.18) ** film.contrast).clip(0)
    x = np.where(x < 0.18, x, 0.18 + 0.82 * np.tanh((x - 0.18) / 0.82))
    x = np.where(x < 0.0031, 12.92 * x, 1.055 * x.clip(1e-6) ** (1 / 2.4) - 0.055)
    if film.sharpen:
        x = x + film.sharpen * (x - cv2.GaussianBlur(x.astype(np.float32), (0, 0), 0.9))
    return (x.clip(0, 1) * 255 + 0.5).astype(np.uint8)
