"""Every command with which the manual runs mvdiff, in small form."""

import json
import re
import shutil

import pytest
from manual_runs import run_manual
from PIL import Image
from repetitions import repetition
from runs import ROOT, generated, manual_commands, script, share_once

from common.config import flatten, read

TRAIN = {
    "data.replay": 0,
    "data.resolution": 32,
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


@pytest.fixture
def place(tmp_path, tmp_path_factory):
    """A folder with everything that the commands name, small."""
    renders = generated(tmp_path_factory, "mvdiff", "--scenes", "5", "--size", "32x32")
    shutil.copytree(renders, tmp_path / "data/mvdiff")
    start = ["mvdiff/train.py", "--config", "mvdiff/configs/tiny.yaml", *SMALL]
    one = ["--pred_type=mix", "--model.cd_attention_mid=false", "--workspace", tmp_path / "one"]
    script(*start, NARROW, "--data.root", renders, *one)
    shutil.copytree(tmp_path / "one/pipeline", tmp_path / "weights/sd-image-variations")
    lists = tmp_path / "data_lists"
    lists.mkdir()
    (lists / "lvis_uids_filter_by_vertex.json").write_text('["00000", "00001", "00002", "00003"]')
    (lists / "lvis_invalid_uids_nineviews.json").write_text('["00002"]')
    (tmp_path / "my_photos" / "owl").mkdir(parents=True)
    for number, view in enumerate(TURN):
        photo = renders / "000" / "00001" / f"rgb_000_{view}.png"
        shutil.copy(photo, tmp_path / "my_photos" / "owl" / f"{number}.png")
    (tmp_path / "pictures").mkdir()
    for folder in (tmp_path, tmp_path / "pictures"):
        shutil.copy(renders / "000" / "00001" / "rgb_000_front.png", folder / "owl.png")
    for name in ("my_meshes/avocado.obj", "my_meshes/spot.obj", "gso/bell/meshes/model.obj"):
        mesh = tmp_path / name
        mesh.parent.mkdir(parents=True, exist_ok=True)
        mesh.write_text(MESH)
        mesh.with_name("spot.mtl").write_text("newmtl a\nmap_Kd red.png\n")
        Image.new("RGB", (4, 4), (200, 40, 40)).save(mesh.with_name("red.png"))
    return tmp_path


def small_form(text: str) -> tuple[str, list]:
    text = re.sub(r" variations\b", " weights/sd-image-variations", text)
    text = text.replace(" official", " workspace/mvdiff_tiny")
    if "-m synth" in text:
        return text, ["--size", "32x32", "--scenes", "1" if "--mesh" in text else "5"]
    if "--config" in text:
        extra = list(SMALL)
        if "tiny.yaml" in text:
            extra.append(NARROW)
        elif "own.yaml" not in text:
            extra.append("--val.objects=0")  # the others have shown a validation
        return text, extra
    options = {
        "--benchmark": "--steps 1 --resolution 32 --no-lpips",
        "eval.py": "--steps 1 --limit 1",
        "infer.py": "--steps 1",
        "data.py check": "--resolution 32",
        "data.py convert": "--resolution 32",
        "data.py prepare": "--resolution 32",
    }
    return text, next((options[key].split() for key in options if key in text), [])


@repetition  # of test_readme_lbm.py, with another trainer
def test_every_command_runs(place, monkeypatch):
    monkeypatch.setattr("mvdiff.inference.mesh._fit.COARSE_STEPS", 2)
    monkeypatch.setattr("mvdiff.inference.mesh._fit.FINE_STEPS", 1)
    monkeypatch.setattr("mvdiff.inference.mesh._score.SAMPLES", 1000)
    run_manual("mvdiff", share_once(manual_commands("mvdiff")), place, small_form)
    assert (place / "out/mvdiff_check.png").exists()
    assert (place / "data/mvdiff_prepared/pack.json").exists()
    assert (place / "data/mvdiff_packed/00000.tar").exists()
    assert list(place.glob("data/latents/*/*.npz"))
    assert json.loads((place / "scores.json").read_text())
    assert (place / "views" / "object.glb").exists() and (place / "views" / "spot.ply").exists()
    assert len(list(place.glob("views/*/normals_000_*.png"))) >= 4


def test_every_alias_means_an_option():
    configs = ROOT / "mvdiff" / "configs"
    options = flatten(read(configs / "default.yaml"))
    for name, key in flatten(read(configs / "aliases.yaml")).items():
        key = key and key.removesuffix("?")
        known = key is None or key in options or key.rpartition(".")[0] in options
        assert known and name not in options, name
