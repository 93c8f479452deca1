"""mvdiff gives the right result or refuses, and the ordinary inputs beside each rule still pass."""

import json
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch
from PIL import Image
from runs import ROOT, generated, script
from test_mvdiff_data import make, write_object
from test_mvdiff_train import small

from common.images import read_image
from mvdiff import train, weights
from mvdiff.inference.inputs import frame_object
from mvdiff.inference.masks import mask_by_background
from mvdiff.loss import snr_weights
from mvdiff.metrics import ssim
from mvdiff.readers import list_objects
from mvdiff.tools import data as tools
from mvdiff.training.split import record_split, split_objects

OBJECT = ROOT / "demo/object.png"

# ------------------------------------------------------------------------------ turntables


@pytest.mark.parametrize("count", [7, 8, 9, 12, 16, 18, 24, 30, 35, 36, 37, 72])
def test_a_view_is_at_most_5_degrees_off(count: int, tmp_path: Path) -> None:
    (tmp_path / "cup").mkdir()
    for number in range(count):
        pixels = np.zeros((16, 16, 4), np.uint8)
        pixels[4:12, 4:12] = (number, 90, 200, 255)
        Image.fromarray(pixels).save(tmp_path / f"cup/{number}.png")
    bad = tools.convert(tmp_path / "cup", tmp_path / "out", 16, clockwise=True)
    if count in (7, 9, 12, 18, 30, 35):
        assert str(tmp_path / "cup") in bad[0] and not list(tmp_path.glob("out/cup/cup/*"))
    else:
        number = np.array(Image.open(tmp_path / "out/cup/cup/rgb_000_front_right.png"))[8, 8, 0]
        assert not bad and abs(360 * int(number) / count - 45) <= 5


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
def test_an_object_is_cut_out_whole_or_refused(scene: str, scale: int) -> None:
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


# ------------------------------------------------------------------------------ held-out objects


def test_a_root_with_parts_is_refused_but_not_an_object_named_train(tmp_path: Path) -> None:
    write_object(tmp_path / "parts/train", "owl", letters=0)
    write_object(tmp_path / "parts/val", "valve", letters=0)
    with pytest.raises(ValueError, match="parts/train"):
        list_objects(tmp_path / "parts")
    assert list(list_objects(tmp_path / "parts/train")) == ["owl"]
    for name in ("test", "train"):
        (write_object(tmp_path / "toys", name, letters=0) / "raw").mkdir()
    assert list(list_objects(tmp_path / "toys")) == ["test", "train"]


def test_a_split_moves_only_with_val_objects(tmp_path: Path) -> None:
    def split(count: int, earlier: dict | None) -> list[list[str]]:
        cfg = train.parse([f"data.root={tmp_path}", f"val.objects={count}"])
        return [list(names) for names in split_objects(cfg, None, earlier)]

    for name in ("ant", "bee", "cat_pose0"):
        write_object(tmp_path, name)
    earlier = record_split(train.parse(["val.objects=1"]), split(1, None)[1])
    for name in ("cat_pose1", "dog"):
        write_object(tmp_path, name)
    assert split(1, earlier) == [["ant", "bee", "dog"], ["cat_pose0"]]
    assert split(1, None)[1] == ["dog"]
    assert split(2, earlier) == [["ant", "bee"], ["cat_pose1", "dog"]]


@pytest.mark.expensive
def test_a_resume_and_eval_keep_the_held_out_objects_of_a_run(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    renders = generated(tmp_path_factory, "mvdiff", "--scenes", "5", "--size", "32x32")
    root, run = shutil.copytree(renders, tmp_path / "data"), tmp_path / "run"
    last = shutil.move(root / "000/00004", tmp_path)
    words = small(root, run, val__objects=1, validate_every=1, data__check="false")
    script(*words, "--max_steps=1")
    shutil.move(last, root / "000")
    output = script(*words)
    assert "00003" in output and "00004" not in output

    def scores(checkpoint: object, data: Path, *more: object) -> dict:
        options = ["--steps", 1, "--guidance", 1, "--no_check", "--out", tmp_path / "scores.json"]
        script("mvdiff/eval.py", "--checkpoint", checkpoint, "--data", data, *options, *more)
        content = json.loads((tmp_path / "scores.json").read_text())
        return content | {"names": [row["object"] for row in content["guidance 1"]["objects"]]}

    assert scores(run, root)["names"] == ["00003"]
    found = scores(run / "checkpoint/00000002.pt", root, "--num_validation_samples", 1)
    assert (found["names"], found["step"], found["averaged"]) == (["00003"], 2, True)
    assert found["data"] == str(root) and found["options"]["resolution"] == 32
    assert len(scores(run, root, "--num_validation_samples", 5)["names"]) == 5
    assert len(scores(run, renders)["names"]) == 5  # another set with the same names
    (tmp_path / "list.json").write_text('["00000", "00003"]')
    assert len(scores(run, root, "--object_list", tmp_path / "list.json")["names"]) == 2


# ------------------------------------------------------------------------------ inputs and options


def test_infer_needs_alpha_and_the_right_range() -> None:
    model = weights.load_model("small")
    rgba = np.array(Image.open(OBJECT))
    for wrong, word in ((read_image(OBJECT), "alpha"), (rgba / 255, "0..255")):
        with pytest.raises(ValueError, match=word):
            model.infer(wrong)
    expected = model.infer(OBJECT, steps=1)["color"]
    assert np.array_equal(model.infer(rgba.astype(np.float32), steps=1)["color"], expected)


def test_a_long_strip_keeps_its_framing() -> None:
    alpha = frame_object(Image.new("RGBA", (200_000, 40), "red"), 64)[3]
    assert alpha[31:33].any() and not alpha[:28].any()


@pytest.mark.parametrize(
    "option", ["--resolution 60", "--eta 3", "--guidance nan", "--crop_size -5"]
)
def test_absurd_options_are_refused(option: str, tmp_path: Path) -> None:
    words = ["mvdiff/infer.py", OBJECT, "--checkpoint", "small", "--out", tmp_path / "out"]
    assert option.split()[0] in script(*words, *option.split(), code=2).splitlines()[-1]
    assert not (tmp_path / "out").exists()


def test_misspelt_arguments_are_refused(tmp_path: Path) -> None:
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


def test_epochs_differ_until_one_is_set(tmp_path: Path) -> None:
    write_object(tmp_path, "owl")
    dataset = make(tmp_path, background="random")
    assert not dataset[0]["image_cond"].equal(dataset[0]["image_cond"])
    dataset.set_epoch(0)
    assert dataset[0]["image_cond"].equal(dataset[0]["image_cond"])


@pytest.mark.parametrize(("typed", "views"), [([], 4), (["model.num_views=6"], 6)])
def test_a_named_unet_config_wins_over_defaults(typed: list, views: int, tmp_path: Path) -> None:
    named = weights.read_config(weights.TINY, "unet") | {"num_views": 4, "cd_attention_mid": True}
    weights.write_json(tmp_path / "config.json", named)
    words = [f"init={weights.TINY}", f"parts.unet_config={tmp_path}", "data.pred_type=joint"]
    cfg = train.parse([*words, *typed])
    train.complete(cfg)
    assert (cfg.model.num_views, cfg.model.cd_attention_mid) == (views, True)
