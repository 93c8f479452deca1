"""Images whose colours tell each pixel's position, so that a crop shows where it was cut."""

import numpy as np
import street


def with_ramps(image: np.ndarray) -> np.ndarray:
    """A BGR image whose red and blue tell each pixel's position. Green keeps the texture."""
    y, x = np.indices(image.shape[:2]) + 0.5
    ramps = [20 + 211 * y / len(y), image[..., 1], 20 + 211 * x / x.shape[1]]
    dither = np.random.default_rng(0).random(image.shape)
    return (np.dstack(ramps) + dither).astype(np.uint8)


def origin_of(crop: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """(step, start), each as (x, y): the position p in an RGB crop of `with_ramps` shows the
    position step * p + start of the image, whose sides are 1 long. Black padding is ignored.
    """
    y, x = np.nonzero(street.inner(np.pad(crop[..., 0] > 10, 1), 3)[1:-1, 1:-1])
    y, x = y[::7], x[::7]
    ramps = (crop[y, x, ::2].T - 20.0) / 211
    lines = [np.polyfit(at + 0.5, ramp, 1) for at, ramp in zip((x, y), ramps, strict=True)]
    return tuple(np.transpose(lines))
