"""nets/panorama.py: the scale, the holes and the memory of merged panoramas."""

import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest
import street

from moge.nets import panorama

CAMERAS = panorama.panorama_cameras()[0]


def room(rays: np.ndarray) -> np.ndarray:
    """The distance to the walls, in lengths of the rays (..., 3), with z up."""
    return 1 / np.max(np.abs(rays) / np.float32([3, 2.5, 1.4]), -1)


class Network:
    """Predicts the views of a scene in turn, exactly but for `factors`, {view: its scale}."""

    def __init__(self, scene, factors=None):
        self.scene = scene
        self.factors = factors or {}
        self.views = enumerate(CAMERAS)

    def infer(self, image, **_):
        number, rotation = next(self.views)
        rays = street.pinhole(*image.shape[:2], focal=0.5)
        depth = self.factors.get(number, 1) * self.scene(rays @ rotation)
        mask = np.isfinite(depth)
        return {"points": rays * street.garbage(depth, ~mask, 30)[..., None], "mask": mask}


def merged(network: Network, width: int, view_size: int) -> dict[str, np.ndarray]:
    return panorama.infer_panorama(network, np.zeros((width // 2, width, 3), np.uint8), view_size)


@pytest.mark.parametrize(
    "factors", [{0: 3}, dict.fromkeys(range(4), 0.5)], ids=["ceiling", "ceiling and floor"]
)
def test_a_few_views_with_a_wrong_scale_change_no_distance(factors):
    found = merged(Network(room, factors), 128, 64)["distance"]
    ratio = found / room(panorama.panorama_directions(128, 64))
    assert np.median(ratio) == pytest.approx(1, abs=0.002)
    assert np.abs(ratio - 1).max() < 0.02


def test_a_panorama_of_nothing_but_sky():
    out = merged(Network(lambda rays: np.inf * room(rays)), 64, 16)
    assert not out["mask"].any() and np.isposinf(out["distance"]).all()


def test_a_large_panorama_needs_little_more_memory_than_its_result(monkeypatch):
    """A tenth of 7,680 pixels, and of the limit. Merging at full size needs 19 times the result."""
    monkeypatch.setattr(panorama, "MERGE_WIDTH", panorama.MERGE_WIDTH // 10)
    tracemalloc.start()
    try:
        out = merged(Network(room), 768, 52)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak / sum(it.nbytes for it in out.values()) < 5
    true = room(panorama.panorama_directions(768, 384))
    assert np.abs(out["distance"] / true - 1).mean() < 0.002


def outdoors(rays: np.ndarray) -> np.ndarray:
    return street.cast(rays, street.turned(np.eye(3))).depth


@pytest.mark.expensive
def test_enlarging_a_panorama_puts_no_points_between_surfaces(monkeypatch):
    monkeypatch.setattr(panorama, "MERGE_WIDTH", 480)
    view, out = street.panorama(960), merged(Network(outdoors), 960, 192)
    assert not out["mask"][street.inner(view.sky, 3)].any()
    assert out["mask"][street.inner(~view.sky, 3)].all()
    for number in (street.HILLS, street.SIGN, street.LAMP):
        inside = street.inner(view.ids == number, 3)
        assert inside.any() and np.allclose(out["distance"][inside], view.depth[inside], rtol=0.05)
    above = np.s_[:236]  # the rows without road
    assert street.floating(out["distance"][above], view.depth[above], reach=3).sum() == 0


def test_a_panorama_through_a_model():
    """A stand-in that reads the distance from the brightness gives back the box, with a hole."""

    def infer(image, fov_x, apply_mask, num_tokens):
        assert fov_x == 90 and not apply_mask and num_tokens == 5
        distance = image[..., 0] / 255 * 5
        points = np.stack([0 * distance, 0 * distance, distance * distance.mean()], -1)
        return {"points": points, "mask": image[..., 1] > 127}

    true = room(panorama.panorama_directions(320, 160))
    image = np.zeros((160, 320, 3), np.uint8)
    image[..., 0] = np.round(true / 5 * 255)
    image[13:, :, 1] = 255  # but for the zenith
    got = panorama.infer_panorama(SimpleNamespace(infer=infer), image, view_size=64, num_tokens=5)
    assert got["distance"].shape == (160, 320) and got["points"].shape == (160, 320, 3)
    assert not got["mask"][:8].any() and got["mask"][21:].all()
    ratio = np.log(got["distance"] / true)[21:]
    assert np.abs(ratio - np.median(ratio)).mean() < 0.03  # whatever the factor of each view
    length = np.linalg.norm(got["points"], axis=-1)
    np.testing.assert_allclose(length, got["distance"], rtol=1e-5)


def test_a_part_of_a_panorama_is_refused():
    with pytest.raises(ValueError, match="2:1"):
        panorama.infer_panorama(Network(room), np.zeros((16, 24, 3), np.uint8))


def test_directions_and_places_are_inverse():
    directions = panorama.panorama_directions(10, 5)
    uv = panorama.directions_to_uv(3 * directions)
    np.testing.assert_allclose(uv[0, :, 0], (np.arange(10) + 0.5) / 10, atol=1e-6)
    np.testing.assert_allclose(uv[:, 0, 1], (np.arange(5) + 0.5) / 5, atol=1e-6)
