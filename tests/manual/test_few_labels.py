"""docs/fine-tuning.md: the commands for a teacher and for lidar; and what labels leave out."""

import json
import re
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest
from repetitions import one_of
from runs import ROOT, metrics, script, section

from common.files.images import write_png16
from common.images import read_image, write_image
from lbm.inference import results as lbm_labels
from lbm.tools._source import open_source
from moge.inference import pseudo_labels as moge_labels
from moge.readers import read_index, read_instance
from stereo.inference import results as stereo_labels

PAGE = section("fine-tuning", "Distillation from a teacher's predictions")
PAGE += section("fine-tuning", "From lidar")
BLOCKS = re.findall(r"```bash\n(.*?)```", PAGE, re.S)
TRAIN = "max_steps=1 workers=0 batch_size=1 accumulation=1 data.replay=0 val.keep=off val.drawn=0"
SHORT = {  # `small` stands in for the teacher, which saves most of the time
    "lbm/infer.py": "--checkpoint small --grid 4",
    "stereo/infer.py": "--checkpoint small --iters 2",
    "moge/infer.py": "--checkpoint small --no_ply --no_maps",
    "lbm/train.py": "data.points=8 " + TRAIN,
    "stereo/train.py": "train_iters=1 val.iters=1 " + TRAIN,
    "moge/train.py": TRAIN,
}


@pytest.fixture
def files(tmp_path):
    """What the commands call my_...: small copies of the demo's images."""
    small = lambda path: cv2.resize(read_image(path), (160, 120), interpolation=cv2.INTER_AREA)
    for path in sorted((ROOT / "demo" / "clip").iterdir())[:9]:
        write_image(tmp_path / "my_video" / path.name, small(path))
    for side in ("left", "right"):
        for name in ("a.png", "b.png"):
            write_image(tmp_path / f"my_{side}" / name, small(ROOT / "demo" / f"{side}.jpg"))
    for name in ("cup", "room"):
        write_image(tmp_path / "my_photos" / f"{name}.jpg", small(ROOT / "demo" / f"{name}.jpg"))
    lidar = tmp_path / "my_lidar"
    shutil.copytree(tmp_path / "my_photos", lidar / "color")
    (lidar / "intrinsics.txt").write_text("150 150 79.5 59.5")
    (lidar / "depth").mkdir()
    road = np.zeros((120, 160), np.uint16)
    rows, columns = np.mgrid[70:120:4, 0:160:3]
    road[rows, columns] = 256 * 1.65 * 150 / (rows - 59.5 + 0.031 * columns)  # it slopes sideways
    for name in ("cup", "room"):
        write_png16(lidar / "depth" / f"{name}.png", road)
    return tmp_path


@pytest.mark.expensive
@pytest.mark.parametrize(
    "block",
    one_of(BLOCKS, BLOCKS[2], BLOCKS[3], long=[BLOCKS[1]]),
    ids=["lbm", "stereo", "moge", "lidar"],
)
def test_the_commands_train(block, files):
    for command in block.splitlines():
        command = re.sub(r" (?=my_|out/|labels/|data/)", f" {files}/", command)
        _, name, *words = command.split()
        words += SHORT.get(name, "").split()
        output = script(name, *words)
        assert ("dropped as uncertain" in output) == ("--labels" in words)
    workspace = Path(words[words.index("--workspace") + 1])
    assert metrics(workspace)[1]["loss/loss"] > 0 and "\nval 1/1 " in output
    if "moge/infer.py" in block:  # the same depth and camera, but for the scale
        name = read_index(files / "data" / "taught_moge")[0]
        label = read_instance(files / "data" / "taught_moge" / name)
        found = read_instance(files / "out" / "geometry" / "cup")
        np.testing.assert_allclose(label["intrinsics"], found["intrinsics"], atol=1e-5)
        assert np.nanstd(np.log(label["depth"] / found["depth"])) < 1e-3 and not label["metric"]


@pytest.mark.rule
def test_no_two_trainings_of_the_page_share_a_folder():
    page = (ROOT / "docs" / "fine-tuning.md").read_text()
    for pattern in (r"data\.py convert \S+ (data/\S+)", r"workspace[ =](out/\S+)"):
        folders = re.findall(pattern, page)
        assert folders and len(set(folders)) == len(folders)


def test_uncertain_points_are_unknown_and_hidden_ones_hidden(tmp_path):
    result = {
        "tracks": np.float32([[[3, 4], [5, 6], [7, 2], [np.nan, np.nan]]]),
        "visible": np.array([[True, True, False, False]]),
        "uncertainty": np.float32([[0.1, 0.7, 0.9, np.nan]]),
    }
    lbm_labels.write_labels(tmp_path, [np.zeros((8, 8, 3), np.uint8)], result)
    _, _, visible, known = open_source(tmp_path)
    assert visible.tolist() == [[True, False, False, False]]
    assert known.tolist() == [[True, False, True, False]]


def test_the_left_right_check_drops_what_the_right_camera_does_not_see():
    left = np.float32([[2, 2, 2, 2, 2, 2, 5, 5, 2, 2]])  # an object at columns 6 and 7
    right = np.float32([[2, 5, 5, 2, 2, 2, 2, 2, 2, 2]])
    kept = stereo_labels.consistent(left, right)[0]
    assert np.flatnonzero(~kept).tolist() == [0, 1, 3, 4]  # outside the image, behind the object


def test_depth_is_compared_up_to_scale_and_keeps_its_metres(tmp_path):
    depth = np.float32([[1, 2, 3, 4, np.inf]])
    sure = moge_labels.consistent(depth, np.float32([[3, 6.1, 9, 14, 1]]))
    assert sure.tolist() == [[True, True, True, False, False]]
    out = {"depth": depth, "intrinsics": np.float32([[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])}
    image = np.zeros((1, 5, 3), np.uint8)
    moge_labels.write_labels(tmp_path, "a", image, out, sure, metric=True)
    assert np.load(tmp_path / "depth" / "a.npy").tolist() == [[1, 2, 3, 0, 0]]
    assert not (tmp_path / "scene.json").exists()
    moge_labels.write_labels(tmp_path, "b", image, out, sure, metric=False)
    moge_labels.mark_as_relative(tmp_path)
    assert json.loads((tmp_path / "scene.json").read_text()) == {"metric": False}
