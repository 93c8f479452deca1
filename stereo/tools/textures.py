"""Random textures with exact disparities, for `data.py textures`."""

import cv2
import numpy as np


def textured_pair(
    rng: np.random.Generator, size: tuple[int, int] = (96, 128), largest: float = 24.0
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Left and right (H, W, 3) uint8 and the left disparities (H, W): a wavy ground, and up to two
    rectangles before it. Every left pixel has its match, and textures tell places apart: a network
    without trained weights starts on these within minutes, and on scenes hardly.
    """
    height, width = size
    margin = int(largest) + 1
    texture = 0.0
    for grain, weight in ((1, 0.2), (2, 0.3), (8, 0.5)):
        texture = texture + weight * noise(rng, (height, width + margin, 3), grain, 0, 255)
    texture = texture.clip(0, 255)
    waves = noise(rng, size, 32, -1, 1) * rng.uniform(0, 0.15)
    disparity = (rng.uniform(0.1, 0.7) + waves) * largest
    for _ in range(rng.integers(0, 3)):
        y, x = rng.integers(height - 16), rng.integers(width - 24)
        h, w = rng.integers(12, 32), rng.integers(16, 40)
        disparity[y : y + h, x : x + w] = rng.uniform(0.25, 1) * largest
    disparity = disparity.clip(1, largest).astype(np.float32)
    rows, columns = np.mgrid[:height, :width].astype(np.float32)
    left = cv2.remap(texture, columns + margin - disparity, rows, cv2.INTER_LINEAR)
    right = texture[:, margin:]
    return np.rint(left).astype(np.uint8), np.rint(right).astype(np.uint8), disparity


def noise(rng: np.random.Generator, size: tuple, grain: int, low: float, high: float) -> np.ndarray:
    """Smooth random values (H, W, ...) float32, `grain` pixels from one to the next."""
    coarse = (size[0] // grain + 2, size[1] // grain + 2, *size[2:])
    values = rng.uniform(low, high, coarse).astype(np.float32)
    return cv2.resize(values, size[1::-1], interpolation=cv2.INTER_CUBIC)
