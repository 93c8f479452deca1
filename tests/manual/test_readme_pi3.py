"""Every command with which the manual runs pi3, in small form and in its order: stages start from
one another.
"""

import shlex
import shutil

import cv2
import pytest
import torch
from runs import ROOT, manual_commands, run, run_small
from safetensors.torch import save_file
from test_pi3_data import small_scenes, write_co3d, write_folder, write_scannet
from test_pi3_own import walk, write_colmap
from test_pi3_train import NET, WIDTHS, call
from videos import make_video

from common import config
from pi3 import eval as evaluation
from pi3 import infer, train
from pi3.model import Pi3, Pi3X
from pi3.nets.segformer import SegFormer
from pi3.tools import convert, data

SCRIPTS = {
    "pi3/train.py": train,
    "pi3/eval.py": evaluation,
    "pi3/infer.py": infer,
    "pi3/tools/data.py": data,
    "pi3/tools/convert.py": convert,
}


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
    "sky.ckpt=segformer.pth",
]


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """A folder with everything that the commands name, small."""
    here = tmp_path_factory.mktemp("readme")
    scenes = small_scenes(tmp_path_factory)
    for name in ("data/tiny/pi3", "data/tartanair"):
        shutil.copytree(scenes, here / name)
    write_scannet(here / "data/scannet")
    co3d = write_co3d(here / "data/co3d")
    shutil.copy(co3d / "apple_train.jgz", co3d / "apple_test.jgz")
    write_folder(here / "my_sequences" / "one")
    photos = here / "photos"
    shutil.copytree(scenes / "scene000/scene000/Easy/P000/image_left", photos)
    frames = [cv2.imread(str(photos / f"{i % 3:06d}_left.png")) for i in range(25)]
    make_video(here / "walk.mp4", [cv2.resize(frame, (96, 64))[..., ::-1] for frame in frames])
    torch.save({"state_dict": SegFormer().state_dict()}, here / "segformer.pth")
    weights = Pi3(**WIDTHS, train_conf=True).state_dict()
    torch.save({"model": weights, "config": WIDTHS}, here / "model.pt")
    weights = Pi3X(**WIDTHS, **X_WIDTHS).state_dict()
    torch.save({"model": weights, "config": WIDTHS | X_WIDTHS}, here / "x.pt")
    (here / "ckpts" / "Pi3").mkdir(parents=True)
    save_file(Pi3(**WIDTHS).state_dict(), here / "ckpts" / "Pi3" / "model.safetensors")
    write_colmap(here / "my_capture", walk(4), "bin")
    (here / "pi3").symlink_to(ROOT / "pi3")
    (here / "demo").symlink_to(ROOT / "demo")
    return here


def test_every_command_runs(place, monkeypatch):
    monkeypatch.chdir(place)
    for text in manual_commands("pi3"):
        text = text.replace("model.safetensors", "model.pt")  # of small networks
        text = text.replace("checkpoint x ", "checkpoint x.pt ")
        text = text.replace("photos --conditions my_sequences/NAME", KNOWN)
        words = shlex.split(text)
        if "synth" in words:
            few = "--scenes 1 --val_scenes 1 --frames 2 --size 48x64".split()
            run_small(text, few, {"data/tiny/pi3": place / "generated"})
            assert list((place / "generated" / "val").rglob("*_left.png"))
            continue
        script = next(word for word in words if word in SCRIPTS)
        words = words[words.index(script) + 1 :]
        if script == "pi3/train.py":
            words += SMALL
            if "train_pi3x" in text:
                words += ["init=model.pt", *(f"model.{name}={X_WIDTHS[name]}" for name in X_WIDTHS)]
            if "own.yaml" not in text:  # once is enough
                words += ["data.check=false"]
            if "train_pi3" in text:
                words += ["val.samples.scannet=1", "val.samples.co3d=1"]
            else:
                is_own = "my_sequences" in text
                words += ["val.samples.folder=2" if is_own else "val.samples.tartanair=2"]
        elif script == "pi3/eval.py":
            words += ["--width", "56", "--max_points", "500", "--min_frames", "2"]
        elif script == "pi3/infer.py":
            words += ["--pixel_limit", "3000", "--chunk", "2", "--overlap", "1"]
            if "demo/" in text:  # the first command; three of its photographs
                words += ["--interval", "6"]
        call(monkeypatch, SCRIPTS[script], *words)
    for name in ("pi3_own", "pi3x", "pi3_lowres", "pi3_highres", "pi3_conf", "pi3_two_nodes"):
        assert (place / "outputs" / name / "checkpoint" / "00000001.pt").exists(), name
    for file in ("check.png", "scores.json", "pi3.safetensors", "scene/points.ply"):
        assert (place / file).exists(), file
    assert (place / "pictures" / "one_map.png").exists()


def test_help_lists_every_option():
    text = run("pi3/train.py", "--help")
    for key in config.flatten(config.read(train.DEFAULTS)):
        assert f"{key.split('.')[-1]}:" in text, key
