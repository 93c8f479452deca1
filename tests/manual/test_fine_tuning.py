"""The commands of docs/fine-tuning.md, with `small` for all weights and one step of training."""

import json
import re
import shutil
from importlib import import_module

import cv2
import numpy as np
import pytest
import torch
from fine_tunings import DATA, SHORT
from repetitions import LARGEST, one_of
from runs import ROOT, checkpoint, metrics, readme_commands, script
from systems import NAMES, tiny_data

from common import config
from common.files.images import write_png16
from common.images import read_image, write_image
from moge.readers import read_index, read_instance, unit_of
from moge.training.validation import held_out_entries
from moge.weights import load_model

pytestmark = pytest.mark.expensive

TRAIN = "max_steps=1 workers=0 batch_size=1 accumulation=1 data.replay=0 val.keep=off val.drawn=0"
SMALL = {
    "lbm/infer.py": "--grid 4",
    "lbm/tools/data.py": "--frames 6 --stride 2",
    "lbm/train.py": f"data.points=8 {TRAIN}",
    "stereo/infer.py": "--iters 2",
    "stereo/train.py": f"train_iters=1 val.iters=1 {TRAIN}",
    "moge/infer.py": "--no_ply --no_maps",
    "moge/train.py": TRAIN,
    "moge/eval.py": "--limit 1 --out scores.json",
}


def follow(title: str, place, name: str = "moge", inputs: str = "my_photos") -> None:
    """Run a section's commands in a folder, for this system and with these inputs."""
    for folder in (name, "demo"):
        if not (place / folder).exists():
            (place / folder).symlink_to(ROOT / folder)
    for command in readme_commands(ROOT / "docs/fine-tuning.md", title):
        command = command.replace("moge", name).replace("my_photos", inputs)
        _, path, *words = re.sub(" (base|official) ", " small ", command).split()
        small = SMALL.get(path, "").split()
        if "--val.keep" in words:
            small = [it for it in small if not it.startswith(("data.replay=", "val.keep="))]
        script(path, *words, *small, cwd=place)


def assert_trained_and_validated(workspace) -> None:
    logged = metrics(workspace)[1]
    assert logged["loss/loss"] > 0 and any(tag.startswith("val/") for tag in logged)


def demo_image(name: str) -> np.ndarray:
    return cv2.resize(read_image(ROOT / "demo" / name), (160, 120), interpolation=cv2.INTER_AREA)


@pytest.mark.parametrize("name", one_of(NAMES, "moge", long=LARGEST))
def test_a_run_with_replay_is_scored_before_and_after(name, tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, name)
    last = 2 if name == "mvdiff" else 1  # its first step has a rate of 0
    words = [f"{name}/train.py", "--config", f"{name}/configs/own.yaml", "--init", "small"]
    words += [*DATA[name].replace("{}", str(data)).split(), *SHORT.split(), "accumulation=1"]
    shutil.copytree(data, tmp_path / "replay")  # as if generated before
    (tmp_path / "replay" / "done").touch()
    output = script(*words, f"workspace={tmp_path}", f"max_steps={last}", "data.replay=0.5")
    assert "generated scenes" in (tmp_path / "log.txt").read_text()

    progress = json.loads((tmp_path / "progress.json").read_text())
    before, after = progress["scores"]["0"]["own"], progress["scores"][f"{last}"]["own"]
    assert before and before.keys() == after.keys() and before != after
    assert "before" in output and progress["verdict"] in output
    assert (tmp_path / f"vis/step_{last:08d}/val_before_best_last.png").stat().st_size > 0
    loaded = import_module(f"{name}.weights").load_model(tmp_path)
    network = loaded[0] if name == "mvdiff" else loaded
    best = torch.load(tmp_path / "checkpoint" / "best.pt", weights_only=True)["model"]
    for key, value in network.state_dict().items():
        assert value.equal(best[key]), key


def test_the_worked_example(tmp_path):
    follow("A worked example", tmp_path)
    parts = [read_index(tmp_path / "data/shelf", name) for name in (".train.txt", ".val.txt")]
    assert list(map(len, parts)) == [10, 5]
    assert_trained_and_validated(tmp_path / "out/shelf")
    assert json.loads((tmp_path / "scores.json").read_text())["results"]
    assert (tmp_path / "out/shelf_model/model.pt").exists()

    trial = f"--config moge/configs/own.yaml --init small --data data/shelf {TRAIN} --val null"
    script("moge/train.py", *trial.split(), "data.check=false", "workspace=trial", cwd=tmp_path)
    logged = metrics(tmp_path / "trial")
    assert list(logged) == [1] and not (tmp_path / "trial/replay").exists()
    assert not [tag for tag in logged[1] if tag.startswith(("val/", "reference/"))]


@pytest.fixture(scope="module")
def shelf(tmp_path_factory):
    """A folder with data/shelf, of three of the worked example's images."""
    place = tmp_path_factory.mktemp("shelf")
    words = ["convert", ROOT / "demo/shelf", "data/shelf", "--val", 1, "--stride", 5]
    script(str(ROOT / "moge/tools/data.py"), *words, cwd=place)
    return place


def test_a_frozen_encoder_keeps_its_weights(shelf):
    follow("Freeze the encoder", shelf)
    trained = checkpoint(shelf / "out/shelf_frozen", 1)["model"]
    start = load_model("small").state_dict()
    assert {key.split(".")[0] for key in start if not start[key].equal(trained[key])} == {"head"}


def test_a_lora_adapter_is_trained_saved_and_merged(shelf):
    follow("Use LoRA", shelf)
    assert_trained_and_validated(shelf / "out/shelf_lora")
    merged, trained = (load_model(shelf / "out" / it) for it in ("merged.pt", "shelf_lora"))
    torch.testing.assert_close(merged.state_dict(), trained.state_dict(), atol=1e-4, rtol=0)


def test_replay_and_a_reference_set_from_folders(shelf, tmp_path_factory):
    data = tiny_data(tmp_path_factory, "moge")
    for name, part in {"original": "train", "original_held_out": "val"}.items():
        shutil.copytree(data / part, shelf / "data" / name)
        script(str(ROOT / "moge/tools/data.py"), "index", shelf / "data" / name)
    follow("Keep what the model knew", shelf)
    assert any(tag.startswith("reference/") for tag in metrics(shelf / "out/shelf_replay")[1])


def test_depth_of_unknown_scale(shelf):
    follow("Train moge on depth of unknown scale", shelf)
    assert_trained_and_validated(shelf / "out/unscaled")
    cfg = config.read(shelf / "out/unscaled/config.yaml")
    for entry in (*cfg.data.datasets, *held_out_entries(cfg)):
        instance = read_instance(shelf / entry["path"] / read_index(shelf / entry["path"])[0])
        assert instance["metric"] and unit_of(instance, entry["depth_unit"]) is None


def test_lidar(tmp_path):
    road = np.zeros((120, 160), np.uint16)
    rows, columns = np.mgrid[70:120:4, 0:160:3]
    road[rows, columns] = 256 * 1.65 * 150 / (rows - 59.5 + 0.031 * columns)  # it slopes sideways
    (tmp_path / "my_lidar/depth").mkdir(parents=True)
    (tmp_path / "my_lidar/intrinsics.txt").write_text("150 150 79.5 59.5")
    for name in ("cup", "room"):
        write_image(tmp_path / f"my_lidar/color/{name}.jpg", demo_image(f"{name}.jpg"))
        write_png16(tmp_path / f"my_lidar/depth/{name}.png", road)
    follow("Train moge on lidar", tmp_path)
    assert_trained_and_validated(tmp_path / "out/lidar")


@pytest.mark.parametrize("name", one_of(["lbm", "stereo", "moge"], "moge", long=["stereo"]))
def test_a_teachers_labels_train_a_student(name, tmp_path):
    files = {f"my_video/{t:02d}.jpg": f"clip/{t:02d}.jpg" for t in range(9)}
    files |= {f"my_{side}/{it}.png": f"{side}.jpg" for side in ("left", "right") for it in "ab"}
    files |= {f"my_photos/{it}": it for it in ("cup.jpg", "room.jpg")}
    for file, source in files.items():
        top = 4 * file.endswith("b.png")  # a copy of the training pair would be refused
        write_image(tmp_path / file, demo_image(source)[top:])
    inputs = {"lbm": "my_video", "stereo": "my_left my_right", "moge": "my_photos"}[name]
    follow("Train on another network's predictions", tmp_path, name, inputs)
    assert_trained_and_validated(tmp_path / "out/taught")
    if name == "moge":  # the same depth and camera, but for the scale
        label = read_instance(tmp_path / "data/taught" / read_index(tmp_path / "data/taught")[0])
        found = read_instance(tmp_path / "out/geometry/cup")
        np.testing.assert_allclose(label["intrinsics"], found["intrinsics"], atol=1e-5)
        assert np.nanstd(np.log(label["depth"] / found["depth"])) < 1e-3 and not label["metric"]
