"""inference/masks.py: an object is cut out by its background, or by a mask file."""

from unittest import mock

import cv2
import numpy as np
import pytest
from PIL import Image
from runs import ROOT

from common.files import storage
from common.files.images import write_image
from common.images import read_image
from mvdiff.inference import masks
from mvdiff.inference.inputs import read_input
from mvdiff.inference.masks import mask_by_background
from mvdiff.readers import Renderings
from mvdiff.tools import data as tools
from mvdiff.user_data import UserObjects

BOX = np.zeros((240, 320), bool)
BOX[40:200, 100:220] = True
ROWS, COLUMNS = np.indices(BOX.shape)[..., None]
SHADOW = cv2.ellipse(np.zeros(BOX.shape), (210, 195), (85, 25), 0, 0, 360, (1,), -1)
SHADOW = cv2.GaussianBlur(SHADOW, (0, 0), 5)[..., None]
BROWN, DARK = (200, 120, 90), (60, 60, 60)
# {scene: (the object's colours, the background's)}
CLEAR = {
    "plain": (BROWN, 235),
    "light grey": ((215, 215, 215), 245),
    "a light side": (np.where(COLUMNS < 150, (240, 230, 200), DARK), 250),
    "a faint shadow": (DARK, 235 * (1 - 0.12 * SHADOW)),
    "uneven light": (BROWN, 240 - np.hypot(ROWS - 120, COLUMNS - 160) / 6),
    "a table's edge": (BROWN, np.where(ROWS > 232, DARK, 235)),
    "on black": (BROWN, 15),
}
UNCLEAR = {
    "a dark shadow": (DARK, 235 * (1 - 0.6 * SHADOW)),
    "a table behind it": (BROWN, np.where(ROWS > 170, (150, 110, 70), 235)),
    "a room": (BROWN, cv2.resize(read_image(ROOT / "demo/left.jpg"), (320, 240))),
}


@pytest.mark.parametrize("scale", [1, 4])
@pytest.mark.parametrize("scene", CLEAR | UNCLEAR)
def test_an_object_is_cut_out_whole_or_refused(scene, scale):
    pixels = np.where(BOX[..., None], *(CLEAR | UNCLEAR)[scene]).astype(np.float32)
    pixels = cv2.resize(np.broadcast_to(pixels, (*BOX.shape, 3)).copy(), None, fx=scale, fy=scale)
    pixels += np.random.default_rng(0).normal(0, 2, pixels.shape)
    pixels = pixels.clip(0, 255).astype(np.uint8)
    if scene in UNCLEAR:
        with pytest.raises(ValueError, match="background"):
            mask_by_background(pixels)
    else:
        found = mask_by_background(pixels)[::scale, ::scale] > 0
        assert (found & BOX).sum() / (found | BOX).sum() > 0.95


# ------------------------------------------------------------------------------ mask files


def photo(width=64, height=48, seed=0):
    small = np.random.default_rng(seed).integers(0, 256, (12, 16, 3), dtype=np.uint8)
    return cv2.resize(small, (width, height), interpolation=cv2.INTER_CUBIC)


DISC = cv2.circle(np.zeros((96, 128), np.uint8), (64, 48), 30, 255, -1)
PARTS = DISC // 255 * np.uint8(1 + np.arange(128) // 43)  # numbered 1 to 3


@pytest.mark.parametrize(
    ("name", "mask"),
    [
        ("00_mask.png", DISC),
        ("00.jpg.png", DISC),
        ("00_mask.png", DISC // 255),
        ("masks/00.png", DISC),
        ("00_mask.jpg", DISC),
        ("00_mask.png", 255 - DISC),
        ("00_mask.png", PARTS),
        ("00_mask.png", np.uint16(PARTS) ** 8),
        ("00_mask.png", np.uint8([[0, 0, 0], [0, 0, 64], [64, 0, 0], [0, 255, 0]])[PARTS]),
        ("00_mask.png", np.maximum(DISC, np.arange(128, dtype=np.uint8) % 20)),  # a noisy matte
        ("00_mask.png", np.maximum(DISC, 60)),  # false colours
    ],
)
def test_a_mask_beside_a_photograph_is_its_alpha(name, mask, tmp_path):
    write_image(tmp_path / "00.jpg", photo(128, 96))
    write_image(tmp_path / "01.jpg", photo(128, 96, 1))
    write_image(tmp_path / name, mask)
    assert (masks.read_cut_out(tmp_path / "00.jpg")[..., 3] == DISC).all()
    assert masks.read_cut_out(tmp_path / "01.jpg")[..., 3].min() == 255
    condition = read_input(tmp_path / "00.jpg", 32, 32, assume_foreground=False)["condition"]
    assert (condition[:, 16, 2] == 1).all()  # the white background


def test_the_few_levels_of_a_lossy_mask_are_no_parts(tmp_path):
    Image.fromarray(DISC).save(tmp_path / "mask.jpg", quality=98)
    assert 2 < len(np.unique(read_image(tmp_path / "mask.jpg"))) <= 16
    assert (masks.read_mask(tmp_path / "mask.jpg", DISC.shape) == DISC).all()


@pytest.mark.parametrize("quality", [75, 90, 95, 98])
def test_a_mask_that_was_once_a_jpeg_has_no_ringing(quality, tmp_path):
    Image.fromarray(DISC).save(tmp_path / "mask.jpg", quality=quality)
    Image.open(tmp_path / "mask.jpg").save(tmp_path / "mask.png")
    assert (masks.read_mask(tmp_path / "mask.png", DISC.shape) == DISC).all()


@pytest.mark.parametrize("numbers", [(1, 2, 255), (1, 128, 255), (85, 254, 255)])
def test_parts_beside_a_white_one_are_no_ringing(numbers, tmp_path):
    write_image(tmp_path / "mask.png", np.uint8([0, *numbers])[PARTS])
    assert (masks.read_mask(tmp_path / "mask.png", DISC.shape) == DISC).all()


@pytest.mark.parametrize("mask", [DISC, PARTS], ids=["plain", "parts"])
def test_turntable_photographs_are_cut_out_by_their_masks(mask, tmp_path, capsys):
    for i in range(8):
        write_image(tmp_path / "box" / f"{i}.jpg", photo(128, 96, i))
        write_image(tmp_path / "box" / "masks" / f"{i}.png", mask)
    assert tools.convert(tmp_path / "box", tmp_path / "out", 64, False) == []
    alpha = np.array(Image.open(tmp_path / "out/box/box/rgb_000_front.png"))[..., 3]
    assert (alpha > 127).mean() == pytest.approx(np.pi * 0.375**2, rel=0.05)
    assert "WARNING" not in capsys.readouterr().out


@pytest.mark.parametrize(("images", "mask"), [("jpg", "jpg"), ("jpg", "png"), ("png", "webp")])
def test_masks_of_renderings_in_any_format(images, mask, tmp_path):
    disc = DISC[:, 16:-16]
    write_image(tmp_path / "box" / f"rgb_000_front.{images}", photo(96, 96))
    Image.fromarray(disc).save(tmp_path / "box" / f"mask_000_front.{mask}", quality=90)
    renderings = Renderings(tmp_path, ["box"], ("front",), 96)
    assert (renderings.read("box", {"front": ("color",)})["front"]["color"][..., 3] == disc).all()


ONE_OBJECT = """
from pathlib import Path
import numpy as np
from PIL import Image

class Box:
    def __len__(self):
        return 1

    def __getitem__(self, index):
        read = lambda kind: Image.open(Path(__file__).parent / f"box/{kind}_000_front.png")
        return {"color": np.array(read("rgb"))[None], "mask": np.array(read("mask"))[None]}
"""


def alphas_in_training(mask, root):
    """The alpha that a folder of renderings and a data set class make of a 96 x 96 mask."""
    write_image(root / "box/rgb_000_front.png", photo(96, 96))
    write_image(root / "box/mask_000_front.png", mask)
    (root / "one.py").write_text(ONE_OBJECT)
    needed = {"front": ("color",)}
    folder = Renderings(root, ["box"], ("front",), 96).read("box", needed)
    items = UserObjects(f"{root}/one.py:Box", [], ("front",), 96).read("0", needed)
    return np.stack([views["front"]["color"][..., 3] for views in (folder, items)])


@pytest.mark.parametrize("quality", [50, 75, 90, 98])
def test_a_training_mask_that_was_once_a_jpeg_has_no_ringing(quality, tmp_path):
    disc = DISC[:, 16:-16]
    Image.fromarray(disc).save(tmp_path / "mask.jpg", quality=quality)
    assert (alphas_in_training(np.array(Image.open(tmp_path / "mask.jpg")), tmp_path) == disc).all()


@pytest.mark.parametrize("kind", ["soft edge", (1, 2, 255), (85, 254, 255), (1, 2, 3)])
def test_other_training_masks_count_wherever_they_are_not_zero(kind, tmp_path):
    mask = cv2.GaussianBlur(DISC, (5, 5), 0) if kind == "soft edge" else np.uint8([0, *kind])[PARTS]
    mask = mask[:, 16:-16]
    assert (alphas_in_training(mask, tmp_path) == 255 * (mask > 0)).all()


@pytest.mark.parametrize("mask", ["{:02d}_mask.png", "masks/{:02d}.png"])
def test_a_folder_is_listed_once_to_find_its_masks(mask, tmp_path, monkeypatch):
    folder = tmp_path / "photos"
    (folder / "masks").mkdir(parents=True)
    pairs = [(folder / f"{n:02d}.jpg", folder / mask.format(n)) for n in range(30)]
    for image, its_mask in pairs:
        image.touch()
        its_mask.touch()
    monkeypatch.setattr(storage, "list_kinds", listings := mock.Mock(wraps=storage.list_kinds))
    assert [masks.find_mask(image) for image, _ in pairs] == [it for _, it in pairs]
    assert listings.call_count <= 8
    pairs[0][1].unlink()
    assert masks.find_mask(pairs[0][0]) is None


def test_an_image_without_a_mask_does_not_take_that_of_another(tmp_path):
    (tmp_path / "masks").mkdir()
    for name in ("cup", "mug", "left_1", "right_1", "masks/cup", "masks/left_1_mask"):
        (tmp_path / f"{name}.png").touch()
    found = [masks.find_mask(tmp_path / f"{it}.png") for it in ("cup", "mug", "left_1", "right_1")]
    assert found == [tmp_path / "masks/cup.png", None, tmp_path / "masks/left_1_mask.png", None]
