"""pi3/augment.py: crops and their cameras."""

import cv2
import numpy as np
import pytest

from pi3 import augment


def test_crops_keep_the_camera_true():
    """In an image whose colour is a pixel's place, rays of a crop's camera find their colours."""
    width, height = 320, 240
    v, u = np.mgrid[:height, :width].astype(np.float32)
    image = np.stack([u * 255 / width, v * 255 / height, 0 * u], -1).round().astype(np.uint8)
    intrinsics = np.array([[250.0, 0, 150], [0, 260, 125], [0, 0, 1]])
    rng = np.random.default_rng(0)
    for size in ((56, 42), (126, 168), (224, 224), (300, 140)):
        for enlarge in range(0, 16, 5):
            zoom = augment.draw_zoom(rng, 0.9)
            crop = augment.plan_crop((width, height), intrinsics, size, zoom, enlarge)
            cropped = augment.crop_image(image, crop)
            assert cropped.shape == (size[1], size[0], 3)
            x, y = 2 * size[0] // 3, size[1] // 3
            source = intrinsics @ np.linalg.solve(crop.intrinsics, [x, y, 1])
            red, green, _ = cropped[y, x].astype(float)
            assert abs(red * width / 255 - source[0]) < 1.6
            assert abs(green * height / 255 - source[1]) < 1.6
    intrinsics[0, 2] = 20
    with pytest.raises(ValueError, match="principal point"):
        augment.plan_crop((width, height), intrinsics, (56, 42))


def test_nearest_crops_are_those_of_opencv():
    rng = np.random.default_rng(0)
    for _ in range(60):
        width, height, w, h = (int(side) for side in rng.integers(20, 700, 4))
        values = rng.random((height, width)).astype(np.float32)
        crop = augment.Crop((0, 0, width, height), (w, h), (3, 2), (w - 5, h - 4), np.eye(3))
        resized = cv2.resize(values, (w, h), interpolation=cv2.INTER_NEAREST)
        assert np.array_equal(augment.crop_map(values, crop), resized[2 : h - 2, 3 : w - 2])


@pytest.mark.parametrize("size", [(56, 42), (210, 168)])
def test_the_quick_resize_of_training_differs_by_rounding(size, monkeypatch):
    """Whichever this processor would take, for an image that shrinks and one that grows."""
    monkeypatch.setattr(augment, "TORCH_IS_FASTER", augment.HAS_LANCZOS)
    image = np.random.default_rng(0).integers(0, 256, (120, 160, 3), np.uint8)
    crop = augment.plan_crop((160, 120), [[100, 0, 75], [0, 100, 60], [0, 0, 1]], size, 0.9, 5)
    quick, exact = (augment.crop_image(image, crop, exact) for exact in (False, True))
    difference = np.abs(quick.astype(int) - exact)
    assert quick.shape == (*size[::-1], 3) and quick.dtype == np.uint8
    assert difference.max() <= 2 and difference.mean() < 0.02
