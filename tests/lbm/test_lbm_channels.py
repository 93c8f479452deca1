"""Frames with more channels than OpenCV shrinks at once."""

import numpy as np
import pytest

from lbm.augment import cover, stretch


@pytest.mark.parametrize("resize, shape", [(stretch, (24, 32)), (cover, (56, 32))])
def test_seven_channels_are_resized_like_three(resize, shape):
    frames = np.random.default_rng(0).integers(256, size=(2, 70, 40, 7), dtype=np.uint8)
    tracks = np.zeros((2, 1, 2), np.float32)
    found, _ = resize(frames, tracks, (24, 32))
    assert found.shape == (2, *shape, 7)
    for part in (np.s_[..., :3], np.s_[..., 4:]):
        assert np.array_equal(found[part], resize(frames[part].copy(), tracks, (24, 32))[0])
