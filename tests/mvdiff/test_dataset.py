"""dataset.py and augment.py: the entries of a sample, its normals, backgrounds and crops."""

import numpy as np
import pytest
import torch
from mvdiff_spheres import RES, SIZE, make, write_object
from mvdiff_spheres import spheres as spheres

from common import data
from mvdiff.augment import compose
from mvdiff.dataset import MultiViewDataset
from mvdiff.inference.inputs import read_input
from mvdiff.loss import snr_weights
from mvdiff.metrics import ssim
from mvdiff.nets.camera import VIEWS, camera_angles, normal_rotations, view_names
from mvdiff.pictures import background_color


def test_a_sample_has_exactly_the_nine_entries(spheres):
    sample = make(spheres)[0]
    shapes = {"image_cond": (3, RES, RES), "image_target": (6, 3, RES, RES)}
    shapes |= {"normal_target": (6, 3, RES, RES), "image_cond_CLIP": (3, 28, 28)}
    shapes |= {f"{name}_vae": shape for name, shape in shapes.items() if "CLIP" not in name}
    shapes |= {"camera_embed_image": (6, 10), "camera_embed_normal": (6, 10)}
    assert {name: tuple(value.shape) for name, value in sample.items()} == shapes
    raw = ("image_cond", "image_target", "normal_target")
    for name, value in sample.items():
        assert value.dtype == (torch.uint8 if name in raw else torch.float32)
    colors = sample["image_target"].float() / 127.5 - 1
    torch.testing.assert_close(colors, sample["image_target_vae"], atol=0.51 / 127.5, rtol=0)
    # The first five numbers are sines of (0, elevation, azimuth, is normal, is colour).
    flags = torch.eye(2).sin()
    torch.testing.assert_close(sample["camera_embed_normal"][:, 3:5], flags[:1].expand(6, 2))
    torch.testing.assert_close(sample["camera_embed_image"][:, 3:5], flags[1:].expand(6, 2))


def test_a_sample_depends_on_seed_and_position_alone(spheres):
    options = {"background": "random", "augment": True, "crop": "random"}
    for position in (0, 3, 17):
        a, b = make(spheres, **options).read(position), make(spheres, **options).read(position)
        assert all(np.array_equal(a[name], b[name]) for name in a)
    dataset = make(spheres)
    load = dataset.load
    dataset.load = lambda name, rng: name  # what is chosen, without reading it
    epochs = [[dataset.read(p) for p in range(start, start + 5)] for start in (0, 5)]
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(dataset.names)
    assert epochs[0] != epochs[1]
    assert len({dataset.read(3, attempt) for attempt in range(1, 9)}) > 1
    dataset.load = load
    backgrounds = {tuple(dataset.read(p)["background"].tolist()) for p in range(12)}
    assert backgrounds == {(1.0,) * 3, (0.5,) * 3, (0.0,) * 3}


def test_noise_is_like_the_real_samples(spheres):
    noise = MultiViewDataset(None, ["0"], resolution=RES, clip_size=28).read(0)
    real = make(spheres).read(0)
    assert real.keys() == noise.keys()
    for name, value in real.items():
        assert (value.shape, value.dtype) == (noise[name].shape, noise[name].dtype), name


def first(spheres, **options) -> tuple[dict, dict]:
    """The first sample as a batch, and what `compose` makes of it."""
    batch = data.stack([make(spheres, **options).read(0)])
    return batch, compose(batch)


def test_normals_point_where_the_surface_does(spheres):
    """The sphere's colours are its true normals: turned normals must equal them in every view."""
    _, pictures = first(spheres, background="white")
    normals, colors = pictures["targets"][0] / 2 + 0.5
    core = slice(RES // 4, -RES // 4)  # resizing mixes the rim's pixels with the background's
    assert (colors - normals)[..., core, core].abs().max() < 2.5 / 255
    middle = RES // 2
    right = normals[VIEWS.index("right"), :, middle, middle]  # faces the right camera: +x
    torch.testing.assert_close(right, torch.tensor([1.0, 0.5, 0.5]), atol=0.04, rtol=0)
    _, pictures = first(spheres, background="white", condition_view="right")
    facing = pictures["targets"][0, 0, VIEWS.index("right"), :, middle, middle] / 2 + 0.5
    torch.testing.assert_close(facing, torch.tensor([0.5, 0.5, 1.0]), atol=0.04, rtol=0)
    colors = pictures["targets"][0, 1]
    torch.testing.assert_close(pictures["condition"][0], colors[VIEWS.index("right")])


def test_backgrounds_are_where_the_object_is_not(spheres):
    for name, value in (("white", 1.0), ("gray", 0.5), ("black", 0.0), (0.25, 0.25)):
        _, pictures = first(spheres, background=name)
        for image in (pictures["targets"], pictures["condition"]):
            corner = image[..., 0, 0] / 2 + 0.5
            assert torch.equal(corner, torch.full_like(corner, value))
    for wrong in ("mauve", 7, "nan", None, "random"):
        with pytest.raises(ValueError, match=f"background .?{wrong}"):
            background_color(wrong)


def test_clean_normals_have_unit_length_and_no_undefined_values(spheres):
    batch, plain = first(spheres, background="black")
    clean = compose(batch, clean_normals=True)["targets"]
    inside = batch["rgba"][0, 0, ..., 3] > 0
    length = lambda targets: targets[0, 0].norm(dim=1)[inside]
    assert clean.abs().max() <= 1
    error, former = ((length(x) - 1).abs().max() for x in (clean, plain["targets"]))
    assert error < 1e-3 and former > 0.05


@pytest.mark.expensive
def test_one_domain_at_a_time(spheres):
    joint = make(spheres, background="white")
    for pred_type, expected in (("mix", {True, False}), ("color", {False}), ("normal", {True})):
        dataset = make(spheres, pred_type=pred_type, background="white")
        samples = [dataset.read(position) for position in range(10)]
        assert {bool(sample["is_normal"][0]) for sample in samples} == expected
        for position, sample in enumerate(samples):
            both = joint.read(position)
            domain = 0 if sample["is_normal"][0] else 1
            assert np.array_equal(sample["rgba"][0], both["rgba"][domain])
            assert np.array_equal(sample["camera"][0], both["camera"][domain])
            assert np.array_equal(sample["condition"], both["condition"])  # always colours
        dataset.set_epoch(0)
        joint.set_epoch(0)
        entries, both = dataset[0], joint[0]
        assert len(entries) == 6  # three of them the input picture's
        assert all(torch.equal(value, both[key]) for key, value in entries.items())


def test_fewer_views(spheres):
    assert view_names(4) == ("front", "right", "back", "left")
    assert view_names(2) == ("front", "front_right")
    few, all_views = make(spheres, num_views=4).read(0), make(spheres).read(0)
    chosen = [VIEWS.index(view) for view in view_names(4)]
    for name in ("rgba", "camera"):
        assert np.array_equal(few[name], all_views[name][:, chosen])
    assert np.allclose(normal_rotations("front", ("right",))[0] @ [0, 0, 1], [1, 0, 0], atol=1e-6)
    assert camera_angles("right")[VIEWS.index("right")].tolist() == [0, 0, 0]
    with pytest.raises(ValueError, match="num_views is 7"):
        view_names(7)


def test_the_picture_for_clip_is_the_input_picture(spheres):
    batch, pictures = first(spheres, background="gray", clip_size=20)
    white = read_input(spheres / "aaa" / "aaa0" / "rgb_000_front.png", RES, 20)
    assert white["clip"].shape == pictures["clip"][0].shape
    smooth = compose(batch, clip_resize="tensor_noaa")["clip"]
    gap = (smooth - pictures["clip"]).abs().mean()
    assert 0 < gap < 0.3  # the same picture, resized in another way


def test_crops_take_one_window_per_object(tmp_path):
    write_object(tmp_path, "aaa0", size=(SIZE * 2, SIZE))
    middle, window = make(tmp_path, crop="center"), make(tmp_path, crop="random")
    masks = window.read(0)["rgba"][..., 3]
    assert all(np.array_equal(masks[0, 0], mask) for views in masks for mask in views)
    assert len({window.read(position)["rgba"].tobytes() for position in range(4)}) > 1
    assert np.array_equal(middle.read(0)["rgba"], middle.read(5)["rgba"])


def test_epochs_differ_until_one_is_set(tmp_path):
    write_object(tmp_path, "owl")
    dataset = make(tmp_path, background="random")
    assert not dataset[0]["image_cond"].equal(dataset[0]["image_cond"])
    dataset.set_epoch(0)
    assert dataset[0]["image_cond"].equal(dataset[0]["image_cond"])


def test_misspelt_arguments_are_refused(tmp_path):
    write_object(tmp_path, "owl")
    for name, value in (("crop", "centre"), ("pred_type", "colour")):
        with pytest.raises(ValueError, match=name):
            make(tmp_path, **{name: value})
    with pytest.raises(ValueError, match="snr_rule"):
        snr_weights(torch.ones(1), 5, "v_prediction", "papers")
    with pytest.raises(ValueError, match="prediction_type"):
        snr_weights(torch.ones(1), 5, "v")
    with pytest.raises(ValueError, match="window"):
        ssim(torch.ones(1, 3, 16, 16), torch.ones(1, 3, 16, 16), "gauss")
