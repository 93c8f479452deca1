"""augment.py: views and colours against exact geometry and plain implementations."""

import cv2
import numpy as np
import pytest
import torch
import torchvision.transforms.v2.functional as colours

from moge import augment
from moge.augment import blur_radius, evaluation_sample, shrink_depth, windows
from moge.draw import unproject
from moge.nets.geometry import depth_to_points, points_to_normal
from synth.moge import view

OPTIONS = {"image_augmentation": [], "fov_range_relative": (0.4, 0.9)}
CAMERA = np.array([[1, 0, 0.5], [0, 4 / 3, 0.5], [0, 0, 1]])
KINDS = ["boxes", "noise", "flat", "holes", "sky"]


@pytest.mark.parametrize("roll", [0.0, 20.0])
def test_planes_stay_plane_and_normals_point_at_the_camera(roll):
    """A tilted plane: depth and normals are those of it in the new camera, mirrored too."""
    K = np.array([[0.9, 0, 0.45], [0, 1.2, 0.52], [0, 0, 1]], np.float32)
    normal = np.array([0.3, -0.2, -1.0]) / np.linalg.norm([0.3, -0.2, -1.0])
    rays = unproject(np.ones((150, 200), np.float32), K)
    depth = (-3 / (rays @ normal)).astype(np.float32)
    plane = {"image": np.zeros((150, 200, 3), np.uint8), "depth": depth, "intrinsics": K}
    inner = (slice(3, -3), slice(3, -3))
    flips = set()
    for seed in range(6):
        rng = np.random.default_rng(seed)
        got = augment.training_sample(plane, 120, 100, rng, roll=roll, **OPTIONS)
        assert np.isfinite(got["depth"]).all()
        rng = np.random.default_rng(seed)
        _, R = augment.draw_view(K, 1.2, 0.5, (1, 179), (0.4, 0.9), rng, roll)
        flip = bool(rng.choice([True, False]))
        flips.add(flip)
        turned = R @ normal * ([-1, 1, 1] if flip else [1, 1, 1])
        own = unproject(np.ones((100, 120), np.float32), got["intrinsics"])
        np.testing.assert_allclose(got["depth"][inner], (-3 / (own @ turned))[inner], rtol=2e-3)
        expected = np.broadcast_to(turned, (100, 120, 3))
        np.testing.assert_allclose(got["normal"][inner], expected[inner], atol=2e-3)
    assert flips == {True, False}


def test_fields_of_view_stay_in_their_ranges_and_inside_the_image():
    rng = np.random.default_rng(0)
    for seed in range(40):
        fov = np.deg2rad(rng.uniform(30, 110))
        fx = 0.5 / np.tan(fov / 2)
        fy = fx * rng.uniform(0.6, 1.6)
        K = np.array([[fx, 0, rng.uniform(0.45, 0.55)], [0, fy, 0.5], [0, 0, 1]], np.float32)
        draw = np.random.default_rng(seed)
        new_K, R = augment.draw_view(K, rng.uniform(0.5, 2), 1.0, (10, 60), (0.2, 0.8), draw)
        new_fov = 2 * np.arctan(0.5 / new_K[0, 0])
        assert new_fov <= min(np.deg2rad(60), 0.8 * fov) + 1e-6
        corners = np.array([[u, v, 1] for u in (0, 1) for v in (0, 1)], np.float64)
        place = corners @ np.linalg.inv(new_K.astype(np.float64)).T @ R @ K.T.astype(np.float64)
        assert (place[:, 2] > 0).all()
        uv = place[:, :2] / place[:, 2:]
        assert uv.min() > -1e-4 and uv.max() < 1 + 1e-4


def instance(seed=3, size=(120, 160), **changes):
    v = view(seed, 0, size)
    depth, K = v["depth"].astype(np.float32), v["intrinsics"].astype(np.float32)
    return {"image": v["rgb"], "depth": depth, "intrinsics": K} | changes


def test_the_same_generator_gives_the_same_sample():
    source = instance()
    names = list(augment.AUGMENTATIONS)
    samples = []
    for order in (names, names, names[::-1]):  # their order in the config does not matter
        options = OPTIONS | {"image_augmentation": order}
        rng = np.random.default_rng(9)
        samples.append(augment.training_sample(source, 90, 80, rng, **options))
    for sample in samples[1:]:
        for name, value in samples[0].items():
            np.testing.assert_array_equal(sample[name], value)


@pytest.mark.parametrize("name", augment.AUGMENTATIONS)
def test_every_augmentation_changes_the_image_half_the_time(name):
    source = instance()
    image, depth = source["image"], source["depth"]
    changed = 0
    for seed in range(8):
        out = augment.augment_colors(image, depth, [name], np.random.default_rng(seed))
        assert out.shape == image.shape and out.dtype == np.uint8
        changed += (out != image).any()
    assert changed == 8 if name == "jittering" else 1 <= changed <= 7


def test_colours_are_torchvisions():
    image = np.random.default_rng(0).integers(0, 256, (120, 160, 3), np.uint8)
    image[:60] = image[:60, :, :1]  # grey ones too
    names = ("brightness", "contrast", "saturation", "hue", "gamma")
    for values in ((0.91, 1.08, 1.1, -0.05, 0.9), (1.1, 0.92, 0.9, 0.04, 1.1)):
        want = torch.from_numpy(image).permute(2, 0, 1)
        for name, value in zip(names, values, strict=True):
            want = getattr(colours, f"adjust_{name}")(want, value)
        difference = augment.jitter(image, values).astype(int) - want.permute(1, 2, 0).numpy()
        assert (difference != 0).mean() < 0.02 and np.abs(difference).max() <= 3


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_instances_without_depth(value):
    empty = instance(depth=np.full((120, 160), value, np.float32))
    got = augment.training_sample(empty, 64, 48, np.random.default_rng(0), **OPTIONS)
    assert not got["shows_depth"] and (got["depth"] == 1).all() and not got["depth_mask_inf"].any()
    with pytest.raises(ValueError, match="no depth"):
        augment.evaluation_sample(empty, 40, 30)


def test_units_limits_and_masks():
    depth = np.full((100, 100), 2.0, np.float32)
    depth[40:60, 40:60] = 5000
    depth[:10] = np.inf
    depth[90:] = np.nan
    K = np.array([[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]], np.float32)
    flat = {"image": np.zeros((100, 100, 3), np.uint8), "depth": depth, "intrinsics": K}
    options = {"image_augmentation": [], "fov_range_relative": (1, 1), "center_augmentation": 0}
    options["depth_unit"] = 0.5
    got = augment.training_sample(flat, 100, 100, np.random.default_rng(0), **options)
    assert got["is_metric"] and got["depth"][30, 50] == pytest.approx(1, rel=1e-4)
    assert got["depth"][50, 50] == pytest.approx(1000, rel=1e-3)  # cut off
    unknown = np.isnan(got["depth"])
    assert 0.05 < unknown.mean() < 0.15
    assert got["depth_mask_fin"][unknown].all()
    options["finite_depth_mask"] = "only_known"
    got = augment.training_sample(flat, 100, 100, np.random.default_rng(0), **options)
    assert not got["depth_mask_fin"][unknown].any() and not got["depth_mask_inf"][unknown].any()


@pytest.mark.expensive
def test_evaluation_sample():
    source = instance(size=(180, 240))
    segmentation = np.ones((180, 240), np.uint8)
    segmentation[:, 100:] = 2
    segmentation[:5, :5] = 3
    source |= {"segmentation": segmentation, "labels": {"wall": 1, "sky": 2, "tiny": 3}}
    got = augment.evaluation_sample(source, 120, 90, depth_unit=2.0)
    assert got["labels"] == {"wall": 1} and got["is_metric"]
    assert got["segmentation"].shape == (90, 120)
    inside = got["depth_mask"]
    points = unproject(got["depth"], got["intrinsics"])
    np.testing.assert_allclose(got["points"][inside], points[inside], rtol=1e-4, atol=1e-4)
    typical = np.median(source["depth"][np.isfinite(source["depth"])])
    assert np.median(got["depth"][inside]) == pytest.approx(2 * typical, rel=0.1)
    crops = []
    for seed in (1, 1, 2):
        crop = augment.evaluation_sample(source, 120, 90, rng=np.random.default_rng(seed))
        crops.append(crop["intrinsics"][0, 0])
    assert got["intrinsics"][0, 0] <= crops[0] == crops[1] != crops[2]


@pytest.mark.parametrize("unit", [1.0, 1000.0])
def test_the_loaders_normals_are_those_of_the_point_map(unit):
    """With a step, a hole and sky; the rows are more than one strip."""
    v, u = np.indices((60, 50))
    depth = np.float32(unit * (2 + 0.3 * np.sin(u / 7) * np.cos(v / 5) + 3 * (u > 35)))
    depth[20:26, 10:14] = np.nan
    depth[:3, 20:] = np.inf
    K = np.float32([[0.9, 0, 0.45], [0, 0.8, 0.55], [0, 0, 1]])
    points = depth_to_points(torch.from_numpy(depth), torch.from_numpy(K))
    normal, known = points_to_normal(points, points.isfinite().all(-1), 88)
    expected = torch.where(known[..., None], normal, torch.nan).numpy()
    found = augment.seen_normals(depth, K, np.eye(3))
    assert 0.02 < np.isnan(found).mean() < 0.2
    np.testing.assert_allclose(found, expected, atol=1e-4)


def test_crops_of_the_paper_are_centred():
    image = np.zeros((61, 81, 3), np.uint8)
    image[27:34, 37:44] = 255
    instance = {"image": image, "depth": np.ones((61, 81), np.float32)}
    instance["intrinsics"] = CAMERA.astype(np.float32)

    def offset(seed, **options):
        crop = evaluation_sample(instance, 81, 61, rng=np.random.default_rng(seed), **options)
        return np.abs(np.argwhere(crop["image"][..., 0] > 127).mean(0) - (30, 40)).max()

    assert max(offset(seed, center_augmentation=0) for seed in range(4)) < 1
    assert max(offset(seed) for seed in range(4)) > 3


# --------------------------------------------------------------- fast functions against plain ones


def depth_map(kind: str) -> np.ndarray:
    rng = np.random.default_rng(0)
    depth = np.kron(rng.uniform(0.5, 6, (5, 6)), np.ones((8, 9)))[:37, :53]
    if kind == "noise":
        depth = rng.uniform(0.5, 6, depth.shape)
    if kind == "flat":
        depth[:] = 2
    if kind == "holes":
        depth[rng.random(depth.shape) < 0.3] = np.nan
        depth[10:25, 10:25] = np.nan
    if kind == "sky":
        depth[:12] = np.inf
    return depth.astype(np.float32)


def plain_blur_radius(depth: np.ndarray, most: int, rng: np.random.Generator) -> np.ndarray:
    """Dilates the disparities themselves, not their rounded radii."""
    disparity = np.nan_to_num(1 / depth)
    top = disparity.max()
    focus = rng.uniform(disparity[np.isfinite(depth)].min(), top) / top
    disparity = cv2.inpaint(disparity, np.isnan(depth).astype(np.uint8), 3, cv2.INPAINT_TELEA)
    disparity = disparity.clip(0, top) / top
    radius = np.uint8(np.abs(disparity - focus) * most)
    for r in range(1, most + 1):
        disc = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (2 * r + 1, 2 * r + 1))
        nearby = cv2.dilate(disparity, disc)
        spread = np.uint8(np.abs(nearby - focus) * most)
        radius = np.where((spread >= r) & (nearby > disparity), np.maximum(spread, radius), radius)
    return np.round(cv2.blur(radius.astype(np.float32), (5, 5))).astype(np.uint8)


@pytest.mark.parametrize("kind", KINDS)
def test_blur_radius(kind):
    depth = depth_map(kind)
    for most in range(13):
        found = blur_radius(depth, most, np.random.default_rng(most))
        expected = plain_blur_radius(depth, most, np.random.default_rng(most))
        np.testing.assert_array_equal(found, expected, strict=True)


@pytest.mark.parametrize("kind", ["noise", "holes", "sky"])
@pytest.mark.parametrize("size", [(7, 11), (18, 20)])
def test_shrink_depth(kind, size):
    depth = depth_map(kind)[:, ::-1]
    rows, down = (x.numpy() for x in windows(depth.shape[0], size[0], "cpu"))
    columns, across = (x.numpy() for x in windows(depth.shape[1], size[1], "cpu"))
    expected = np.empty(size, np.float32)
    for y, x in np.ndindex(size):
        values = depth[np.ix_(rows[y], columns[x])]
        distance = np.where(np.isnan(values), np.inf, down[y][:, None] + across[x])
        expected[y, x] = values.flat[distance.argmin()] if distance.min() < np.inf else np.nan
    np.testing.assert_array_equal(shrink_depth(depth, size), expected, strict=True)
