"""stereo without further options: held-out parts, the scale, and pairs that cannot be matched."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from runs import ROOT, metrics, script

from common.images import write_image
from stereo import model as network
from stereo.dataset import open_held_out
from stereo.inference.results import _png_codes
from stereo.layouts import TEST, TRAIN, VAL, parts_of_folders
from stereo.options import parse
from stereo.readers import list_pairs, original_names
from stereo.tools.data import convert, write_pair
from stereo.tools.textures import textured_pair
from stereo.weights import load_model

pytestmark = pytest.mark.usefixtures("run_opencv_once")

# ------------------------------------------------------------------------------ held-out parts


@pytest.mark.parametrize(
    "parts",
    [
        {"train/a": TRAIN, "test/a": TEST, "val/a": VAL, "more/a": TRAIN},
        {"x/Training": TRAIN, "x/Testing": TEST, "x/VALIDATION": VAL, "y/test": TRAIN},
        {"train2017": TRAIN, "val2017": VAL, "test": TEST},
        {"my_train_set": TRAIN, "my_test_set": TEST},
        {"train": TRAIN, "test_hard": TEST, "valley": TRAIN, "contest": TRAIN},
        {"train-left-image/a": TRAIN, "more/test-left-image/a": TEST},
        {"desk": TRAIN, "test": TRAIN, "val": TRAIN, "train_station": TRAIN},
        {"train/test": TRAIN, "train/desk": TRAIN},
    ],
    ids=" ".join,
)
def test_a_part_is_held_out_only_beside_a_training_part(parts: dict[str, int]):
    assert parts_of_folders(list(parts)) == list(parts.values())


def write_parts(root: Path, *parts: str, largest: float = 24.0, share: float = 1.0) -> Path:
    """Two pairs in each part. share: of the pixels that have a label."""
    rng = np.random.default_rng(0)
    for part in parts:
        for name in "ab":
            left, right, truth = textured_pair(rng, (64, 192), largest)
            write_pair(root / part, name, [left, right], [truth * (rng.random((64, 192)) < share)])
    return root


def test_validation_takes_val_and_training_neither_part(tmp_path: Path):
    write_parts(tmp_path, "Train", "validation", "test")
    parts = lambda **options: {it.split("/")[0] for it in list_pairs(tmp_path, **options).names()}
    assert parts(split="train") == {"Train"} and parts(split="test") == {"validation"}
    assert parts(split="test", index=["test"]) == {"test"} and len(parts()) == 3
    assert parts(split="train", index=["Train", "test"]) == {"Train", "test"}
    assert len(list_pairs(tmp_path / "test", split="train")) == 2
    cfg = parse(["--config", str(ROOT / "stereo/configs/own.yaml"), "--data", str(tmp_path)])
    assert [it.path for it in open_held_out(cfg)] == [f"{tmp_path}/validation"]


@pytest.mark.parametrize("val, held", [(0, "val/a val/b"), (1, "val/a val/b"), (3, None)])
def test_convert_keeps_the_split_of_its_source(val: int, held: str | None, tmp_path: Path):
    source = write_parts(tmp_path / "in", "train", "val", "test")
    for _ in range(2):
        assert convert(list_pairs(source), str(tmp_path / "out"), val) == []
        names = [list(original_names(tmp_path / "out" / it).values()) for it in ("train", "val")]
        assert names[1] == (held or "train/b val/a val/b").split()
        assert sorted(names[0] + names[1]) == ["train/a", "train/b", "val/a", "val/b"]


@pytest.mark.expensive
def test_eval_scores_the_held_out_part_and_says_what_it_scored(tmp_path: Path):
    data = write_parts(tmp_path / "data", "train", "test")
    weights = shutil.copy(ROOT / "stereo/small.safetensors", tmp_path / "weights.safetensors")
    words = "stereo/eval.py", "--checkpoint", weights, "--no_check", "--out", tmp_path / "a.json"
    for root, names in ((data, ["test/a", "test/b"]), (data / "train", ["a", "b"])):
        script(*words, "--data", root)
        result = json.loads((tmp_path / "a.json").read_text())
        assert [row["pair"] for row in result["weights (network)"]["per_pair"]] == names
        assert (result["weights"], result["data"]) == (str(weights), str(root))
        assert result["options"]["iters"] == 1 and result["step"] is result["averaged"] is None


# ------------------------------------------------------------------------------ fine-tuning

TUNE = """stereo/train.py --config stereo/configs/own.yaml --init small --val null --val.keep off
    --data.check false --data.image_sizes [[64,64]] --workers 0 --steps 2 --log_every 1"""


@pytest.mark.expensive
def test_labels_beyond_the_range_of_the_weights_need_a_decision(tmp_path: Path):
    data = write_parts(tmp_path / "data", "", largest=180)
    words = *TUNE.split(), "--data", data, "--data.replay", 0, "--workspace", tmp_path / "run"
    assert "data.max_disparity" in script(*words, code=2).splitlines()[-1]
    assert not (tmp_path / "run").exists()
    script(*words, "--data.max_disparity", 192, "--max_steps", 1)


@pytest.mark.expensive
@pytest.mark.parametrize("share", [0.05, 1.0])
def test_replay_is_weighed_apart_from_sparse_labels(share: float, tmp_path: Path):
    data = write_parts(tmp_path / "data", "", share=share)
    replay = write_parts(tmp_path / "replay", "")
    words = "--data", data, "--data.replay_from", replay, "--workspace", tmp_path / "run"
    for step in (1, 2):
        script(*TUNE.split(), *words, "--batch_size", 4, "--max_steps", step)
        row = metrics(tmp_path / "run")[step]
        assert (row.get("loss/replay.sequence", 0) > 0) == (share < 1)


# ------------------------------------------------------------------------------ the scale


def wall(disparity: int, width: int = 320) -> list[np.ndarray]:
    texture, _, _ = textured_pair(np.random.default_rng(0), (96, width + abs(disparity)), 1.0)
    views = [texture[:, :width], texture[:, abs(disparity) :]]
    return views if disparity > 0 else views[::-1]


@pytest.mark.expensive
def test_model_infer_scales_each_pair_into_the_range():
    model = load_model("small")
    far, near = wall(20), wall(100)
    assert np.array_equal(model.infer(*far), model.infer(*far, scale=1))
    error = lambda **options: np.median(np.abs(model.infer(*near, **options)[:, 100:] - 100))
    assert error() < 3 and error(scale=1) > 20
    lefts, rights = torch.from_numpy(np.stack([far, near], 1)).permute(0, 1, 4, 2, 3)
    for found, pair in zip(model.infer(lefts, rights), (far, near), strict=True):
        np.testing.assert_allclose(found, model.infer(*pair), atol=1e-2)
    with pytest.raises(ValueError, match="scale"):
        model.infer(*far, scale=0)


def test_a_wide_range_and_a_strip_need_no_features(monkeypatch: pytest.MonkeyPatch):
    model = load_model("small")
    assert network.scale_of(model, torch.zeros(2, 3, 2, 6000)) == 1
    monkeypatch.delattr(network, "find_points")
    assert network.scale_of(model, torch.zeros(2, 3, 64, 3 * model.max_disp)) == 1


# ------------------------------------------------------------------------------ infer.py


@pytest.mark.expensive
def test_a_swapped_pair_of_a_folder_fails_and_a_distant_one_does_not(tmp_path: Path):
    for name, disparity in {"a": 20, "b": -20, "c": -1, "d": 20}.items():
        for side, image in zip(("left", "right"), wall(disparity, 160), strict=True):
            write_image(tmp_path / side / f"{name}.png", image)
    words = "stereo/infer.py", tmp_path / "left", tmp_path / "right", "--checkpoint", "small"
    assert "b: " in script(*words, "--scale", 1, "--out", tmp_path / "out", code=2).splitlines()[-1]
    assert sorted(it.stem for it in tmp_path.glob("out/*.pfm")) == ["a", "c", "d"]
    assert "x_offset" in script(*words, "--x_offset", 100, "--out", tmp_path / "far", code=2)
    assert not list(tmp_path.glob("far/*.pfm"))


def test_a_png_stores_a_few_outliers_as_unknown():
    disparity = np.full((20, 20), 2.0, np.float32)
    disparity[0, :3] = 300, -3, -0.1
    assert _png_codes(disparity, "a", print)[0, :4].tolist() == [0, 0, 1, 512]
    disparity[1] = 256
    with pytest.raises(ValueError, match="--format"):
        _png_codes(disparity, "a", print)
