"""common/items.py: the arrays of a user's item, its mistakes, and its further keys."""

import numpy as np
import pytest
import torch
from PIL import Image

from common import data
from common.items import Item, Mistake

RGB = np.random.default_rng(0).integers(0, 256, (6, 8, 3), np.uint8)


def item_of(**values) -> Item:
    return Item({key: Item.loaded(value) for key, value in values.items()}, "mine.py:Set[2]")


@pytest.mark.parametrize(
    "image",
    [
        torch.from_numpy(RGB),
        RGB.astype(np.float64),
        RGB.tolist(),
        Image.fromarray(RGB),
        Image.fromarray(RGB).quantize(method=Image.Quantize.MEDIANCUT),
        np.dstack([RGB, RGB[..., :1]]),
    ],
)
def test_images_that_are_unambiguous(image):
    found = item_of(image=image).image("image")
    assert found.dtype == np.uint8 and np.array_equal(found, RGB)


def test_grey_images_videos_and_maps():
    item = item_of(image=RGB[..., 0], depth=torch.ones(1, 6, 8), video=[Image.fromarray(RGB)] * 2)
    assert np.array_equal(item.image("image"), RGB[..., [0, 0, 0]])
    assert item.array("depth", ("H", "W"), np.float32).shape == (6, 8)
    assert item.image("video", ("T",)).shape == (2, 6, 8, 3)


def test_the_overshoot_of_bicubic_resizing_is_clipped():
    image = RGB.astype(np.float32)
    image[0, 0] = -12, 100, 270
    assert item_of(image=image).image("image")[0, 0].tolist() == [0, 100, 255]
    with pytest.raises(Mistake, match="undo any normalisation"):
        item_of(image=(RGB / 255 - 0.45) / 0.22).image("image")


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"image": None}, "'image' is missing (it has depth)"),
        ({"image": RGB.transpose(2, 0, 1)}, "'image' is channels-first, (3, 6, 8)"),
        ({"image": RGB / 255}, "'image' has values in 0..0.976"),
        ({"image": RGB - 128.0}, "'image' has values in -"),
        ({"image": "a.jpg"}, "'image' is a str"),
        ({"depth": np.ones((8, 6))}, "(8, 6), expected (H, W) = (6, 8) as in 'image'"),
        ({"flow": np.ones((2, 6, 8))}, "'flow' is channels-first, (2, 6, 8), expected (H, W"),
        ({"normal": 1}, "'normal' is a reserved batch key"),
    ],
)
def test_arrays_that_are_wrong(changed, said):
    item = item_of(**{"image": RGB, "depth": np.ones((6, 8))} | changed)
    with pytest.raises(Mistake) as caught:
        item.image("image")
        item.array("depth", ("H", "W"), np.float32)
        item.further(["normal"], [("H", "W")])
    assert str(caught.value).startswith("mine.py:Set[2]: ") and said in str(caught.value)


def test_further_keys_reach_the_batch():
    samples = []
    for count in (1, 2):
        values = {"part": np.ones((1, 6, 8), np.int16), "boxes": np.ones((count, 4))}
        item = item_of(image=RGB, **values, caption="a cat", weight=0.5, name="cat.png")
        item.image("image")
        following, others = item.further(follow=[("H", "W")])
        assert list(following) == ["part"] and item.path == "mine.py:Set[2] (cat.png)"
        samples.append(following | others)
    batch = data.to_device(data.stack(samples), torch.device("meta"))
    assert batch["part"].shape == (2, 6, 8) and batch["part"].dtype == torch.int16
    assert [(len(boxes), boxes.is_meta) for boxes in batch["boxes"]] == [(1, True), (2, True)]
    assert batch["caption"] == ["a cat"] * 2 and batch["weight"].shape == (2,)


def test_tensors_stay_in_lists_and_no_key_is_dropped():
    plain = {"x": torch.ones(2)}
    more = plain | {"part": np.ones(2, np.uint8), "text": "a"}
    for samples, has in ([plain, more], [False, True]), ([more, plain], [True, False]):
        batch = data.stack(samples)
        assert torch.stack(batch["x"]).shape == (2, 2) and batch["has_part"].tolist() == has
        assert batch["part"].dtype == torch.uint8 and batch["part"][:, 0].tolist() == has
        assert batch["text"] == ["a" if flag else None for flag in has]
