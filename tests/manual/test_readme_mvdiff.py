"""Every command with which the manual runs mvdiff, in small form."""

import json
import shutil

import pytest
from PIL import Image
from runs import ROOT, generated, manual_commands, run, run_small, share_once

from common.config import flatten, read

TRAIN = {
    "data.replay": 0,
    "data.resolution": 32,
    "data.max_objects": 4,
    "val.objects": 1,
    "val.train_objects": 0,
    "val.steps": 1,
    "val.guidance": "[1.0]",
    "model.num_views": 2,
    "batch_size": 1,
    "accumulation": 1,
    "total_batch_size": "null",
    "max_steps": 1,
    "workers": 0,
    "amp": "off",
    "checkpointing": "false",
}
SMALL = [f"--{key}={value}" for key, value in TRAIN.items()]
NARROW = "--model.block_out_channels=16,16,16"
# Eight photographs of a turn; there are no renderings at 135 and 225 degrees
TURN = ("front", "front_right", "right", "back", "back", "back", "left", "front_left")
MESH = """mtllib spot.mtl
v 0 0 0\nv 1 0 0\nv 0 1 0\nv 0 0 1
vt 0 0\nvt 1 0\nvt 0 1
usemtl a
f 1/1 3/3 2/2\nf 1/1 2/2 4/3\nf 1/1 4/3 3/2\nf 2/1 3/2 4/3
"""


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """A folder with everything that the README's commands name, small."""
    here = tmp_path_factory.mktemp("readme")
    renders = generated(tmp_path_factory, "mvdiff", "--scenes", "5", "--size", "32x32")
    shutil.copytree(renders, here / "data")
    start = ["mvdiff/train.py", "--config", "mvdiff/configs/tiny.yaml", *SMALL]
    one = ["--pred_type=mix", "--model.cd_attention_mid=false", "--workspace", here / "one"]
    run(*start, NARROW, "--data.root", here / "data", *one)
    shutil.copytree(here / "one" / "pipeline", here / "weights")  # stand for image variation
    (here / "photos" / "owl").mkdir(parents=True)
    for number, view in enumerate(TURN):
        photo = renders / "000" / "00001" / f"rgb_000_{view}.png"
        shutil.copy(photo, here / "photos" / "owl" / f"{number}.png")
    (here / "pictures").mkdir()
    shutil.copy(renders / "000" / "00001" / "rgb_000_front.png", here / "pictures" / "owl.png")
    Image.new("RGB", (4, 4), (200, 40, 40)).save(here / "red.png")
    (here / "spot.mtl").write_text("newmtl a\nmap_Kd red.png\n")
    for name in ("spot", "avocado"):
        (here / f"{name}.obj").write_text(MESH)
    return here


PLACES = {  # beginning of a word -> what stands there in the test's folder
    "data/tiny/mvdiff": "data",
    "data/mvdiff_prepared": "prepared",
    "data/mvdiff_packed": "packed",
    "data/mvdiff": "data",
    "data/latents": "latents",
    "my_views": "meshes",
    "my_photos": "photos",
    "my_photo_views": "photo_views",
    "wonder3d-v1.0": "one",
    "official": "one",
    "variations": "weights",
    "weights/sd-image-variations": "weights",
    "workspace/mvdiff_joint:20000": "workspace/mvdiff_joint:1",
    "workspace": "workspace",
    "owl.png": "pictures/owl.png",
    "pictures": "pictures",
    "views": "views",
    "check.png": "check.png",
    "scores.json": "scores.json",
    "spot.obj": "spot.obj",
    "avocado.obj": "avocado.obj",
}


def small_form(text: str, place) -> tuple[str, list]:
    """The command with this test's paths, and what makes it small."""
    words = []
    for word in text.split():
        for old, new in PLACES.items():
            if word.startswith(old):
                word = str(place / word.replace(old, new, 1))
                break
        words.append(word)
    text = " ".join(words)
    if "-m synth" in text:
        return text.replace(f"{place}/data", f"{place}/made"), ["--size", "32x32", "--scenes", "2"]
    if "eval.py" in text:
        return text, ["--steps", 1, "--limit", 1, "--picture_dir", place]
    if "infer.py" in text:
        return text, ["--steps", 1]
    if "tools/mesh.py" in text or "data.py pack" in text or "data.py index" in text:
        return text, []
    if "--config" not in text:  # tools/data.py check, convert and prepare
        return text, ["--resolution", 32]
    config = text.split("configs/")[1].split(".yaml")[0]
    extra = list(SMALL)
    if config not in ("tiny", "own"):
        extra.append("--val.objects=0")  # the others have shown a validation
    if config == "tiny":
        extra += ["--data.root", place / "data"]
    if config == "tiny" and "block_out_channels" not in text:
        extra.append(NARROW)
    if config == "joint":
        extra += ["--init", place / "one"]
    if "--workspace" not in text:
        own = [word for word in ("debug", "data.cache") if f"--{word}" in text]
        name = "_".join([config, *own])  # a finished run takes no other options
        extra += ["--workspace", place / "workspace" / f"mvdiff_{name}"]
    return text, extra


def test_every_command_runs(place, monkeypatch):
    monkeypatch.setattr("mvdiff.inference.mesh._fit.COARSE_STEPS", 2)
    monkeypatch.setattr("mvdiff.inference.mesh._fit.FINE_STEPS", 1)
    commands = share_once(manual_commands("mvdiff"))
    assert len(commands) >= 22
    for text in commands:
        run_small(*small_form(text, place))
    assert (place / "check.png").exists() and (place / "prepared" / "pack.json").exists()
    assert (place / "packed" / "00000.tar").exists()
    assert list(place.glob("latents/*/*.npz")) and json.loads((place / "scores.json").read_text())
    assert (place / "meshes" / "spo" / "spot_pose000").is_dir()
    assert (place / "views" / "object.glb").exists() and (place / "views" / "spot.ply").exists()
    assert len(list(place.glob("views/*/normals_000_*.png"))) >= 4


def test_every_option_is_in_help_and_every_alias_means_one():
    text = run("mvdiff/train.py", "--help")
    configs = ROOT / "mvdiff" / "configs"
    options = flatten(read(configs / "default.yaml"))
    for key in options:
        assert f"{key.split('.')[-1]}: " in text, key
    for name, key in flatten(read(configs / "aliases.yaml")).items():
        key = key and key.removesuffix("?")
        known = key is None or key in options or key.rpartition(".")[0] in options
        assert known and name not in options, name
