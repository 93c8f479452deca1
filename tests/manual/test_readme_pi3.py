"""Every command with which the manual runs pi3, in small form and in its order: stages start from
one another.
"""

import re
import shutil

import cv2
import pi3_downloads
import pytest
import torch
from manual_runs import in_one_process, run_manual, zip_up
from pi3_scenes import small_scenes, write_co3d, write_folder, write_scannet
from pi3_walks import walk, write_colmap
from repetitions import repetition
from runs import manual_commands
from tiny_pi3 import NET, WIDTHS
from videos import make_video

from pi3.model import Pi3, Pi3X
from pi3.nets.segformer import SegFormer

X_WIDTHS = {"metric_dim": 48, "metric_heads": 3, "conv_widths": [16, 16, 16]}
KNOWN = "my_sequences/one/color --conditions my_sequences/one"

SMALL = [
    *NET,
    "max_steps=1",
    "workers=0",
    "val.keep=off",
    "data.replay=0",
    "log_every=1",
    "batch_size=4",
    "data.image_num_range=[2,3]",
    "data.resolution=[56,42]",
    "val.resolution=[56,42]",
    "val.image_num=2",
    "load_vggt=false",
]


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """A folder with everything that the commands name, small."""
    here = tmp_path_factory.mktemp("readme")
    scenes = small_scenes(tmp_path_factory)
    shutil.copytree(scenes, here / "data/tartanair")
    write_scannet(here / "data/scannet")
    co3d = write_co3d(here / "data/co3d")
    shutil.copy(co3d / "apple_train.jgz", co3d / "apple_test.jgz")
    write_folder(here / "my_sequences" / "one")
    photos = here / "photos"
    shutil.copytree(scenes / "scene000/scene000/Easy/P000/image_left", photos)
    frames = [cv2.imread(str(photos / f"{i % 3:06d}_left.png")) for i in range(25)]
    make_video(here / "walk.mp4", [cv2.resize(frame, (96, 64))[..., ::-1] for frame in frames])
    (here / "ckpts").mkdir()
    sky = here / "ckpts" / "segformer.b0.512x512.ade.160k.pth"
    torch.save({"state_dict": SegFormer().state_dict()}, sky)
    weights = Pi3(**WIDTHS, train_conf=True).state_dict()
    torch.save({"model": weights, "config": WIDTHS}, here / "model.pt")
    weights = Pi3X(**WIDTHS, **X_WIDTHS).state_dict()
    torch.save({"model": weights, "config": WIDTHS | X_WIDTHS}, here / "x.pt")
    frames = walk(4)
    write_colmap(here / "my_captures" / "one", frames[:2], "bin")
    write_colmap(here / "my_captures" / "two", frames[2:], "bin")
    pi3_downloads.sintel(here / "depth")
    (here / "images/training").mkdir(parents=True)
    (here / "depth/training/final").rename(here / "images/training/final")
    zip_up(here / "images", here / "MPI-Sintel-training_images.zip")
    zip_up(here / "depth", here / "MPI-Sintel-depth-training-20150305.zip")
    return here


def small_training(text: str) -> list:
    extra = list(SMALL)
    if "train_pi3x" in text:
        extra += ["init=model.pt", *(f"model.{name}={X_WIDTHS[name]}" for name in X_WIDTHS)]
    if "own.yaml" not in text:  # once is enough
        extra += ["data.check=false"]
    if "train_pi3" in text:
        extra += ["val.on_training=true"]  # the test list of this CO3D is its training list
        return [*extra, "val.samples.scannet=1", "val.samples.co3d=1"]
    return [*extra, "val.samples.tartanair=2" if "tiny.yaml" in text else "val.samples.folder=2"]


def small_form(text: str) -> tuple[str, list]:
    text = re.sub(r" (official|model\.safetensors)\b", " model.pt", in_one_process(text))
    text = text.replace("checkpoint x ", "checkpoint x.pt ")
    text = text.replace("photos --conditions my_sequences/NAME", KNOWN)
    if "-m synth" in text:
        return text, "--scenes 1 --val_scenes 1 --frames 4 --size 120x160".split()
    if "pi3/train.py" in text:
        return text, small_training(text)
    options = {
        "pi3/eval.py": "--width 56 --max_points 500 --min_frames 2",
        "demo/": "--pixel_limit 3000 --chunk 2 --overlap 1 --interval 6",  # three of its images
        "pi3/infer.py": "--pixel_limit 3000 --chunk 2 --overlap 1",
    }
    return text, next((options[key].split() for key in options if key in text), [])


@repetition  # of test_readme_lbm.py, with another trainer
def test_every_command_runs(place):
    run_manual("pi3", manual_commands("pi3"), place, small_form)
    assert list((place / "data/tiny/pi3/val").rglob("*_left.png"))
    for name in ("pi3_own", "pi3x", "pi3_lowres", "pi3_highres", "pi3_conf"):
        assert (place / "outputs" / name / "checkpoint" / "00000001.pt").exists(), name
    for file in ("scene/points.ply", "data/pi3_own/one", "data/pi3_own/val/two"):
        assert (place / file).exists(), file
    assert (place / "out/pi3_check.png").exists()
    assert (place / "pictures" / "one_map.png").exists()
