"""Every command with which the manual runs moge, in small form, one after the other."""

import json
import re
import shutil

import cv2
import numpy as np
import pytest
from manual_runs import run_manual, zip_up
from open_scenes import render_scene, write_wai
from repetitions import repetition
from runs import ROOT, generated, manual_commands, share_once

from common.config import read
from common.images import read_image, write_image
from moge.readers import read_index

README = ROOT / "moge" / "README.md"
SMALL = """--data.image_sizes [[56,42]] --batch_size 1 --accumulation 1 --max_steps 1 --workers 0
    --vis_every 0 --data.replay 0 --val.keep off --val.drawn 1
    --total_batch_size null"""
ENCODER = {"embed_dim": 48, "depth": 2, "num_heads": 2, "img_size": 56}
V1 = {
    "encoder": "dinov2_vits14",
    "encoder_options": ENCODER,
    "intermediate_layers": 2,
    "dim_proj": 32,
    "dim_upsample": [32],
    "remap_output": "exp",
    "num_tokens_range": [12, 20],
}
NARROW = "[64,32,16,8,8]"
HEADS = [f"--model.{name}_head" for name in ("points", "normal", "mask")]
V2 = {  # the published network, narrow and on a small encoder
    "--model.encoder.dim_out": "64",
    "--model.neck.dim_in": "[66,2,2,2,2]",
    "--model.neck.dim_res_blocks": NARROW,
    **{f"{head}.{key}": NARROW for head in HEADS for key in ("dim_in", "dim_res_blocks")},
    "--model.encoder.backbone": "dinov2_vits14",
    "--model.encoder.encoder_options": json.dumps(ENCODER),
    "--model.encoder.intermediate_layers": "[0,1]",
    "--model.scale_head.dims": "[48,16,1]",
    "--model.num_tokens_range": "[12,12]",
    "--loss.synthetic.global.params.align_resolution": "16",
    "--loss.synthetic.patch_64.params.num_patches": "64",
    "--ema": "false",
}


@pytest.fixture
def place(tmp_path, tmp_path_factory):
    """A folder with all that the commands name, small: data, RGB-D frames, photos, a panorama."""
    options = ("--scenes", "6", "--val_scenes", "2", "--size", "64x80")
    images = generated(tmp_path_factory, "moge", *options)
    for name in ("data/my_set", "download/iBims-1"):
        shutil.copytree(images, tmp_path / name)
    zip_up(tmp_path / "download", tmp_path / "data/eval/iBims-1.zip")
    write_wai(tmp_path / "data/wai/blendedmvs/yard", render_scene(2))
    for entry in read(ROOT / "moge/configs/public.yaml").data.datasets[1:]:
        shutil.copytree(images, tmp_path / entry.path)
    photo = images / "val" / "0000" / "image.jpg"
    for folder in ("photos", "my_rgbd/color", "my_rgbd/depth"):
        (tmp_path / folder).mkdir(parents=True)
    shutil.copy(photo, tmp_path / "photos" / "a.jpg")
    shutil.copy(photo, tmp_path / "photo.jpg")
    write_image(tmp_path / "panorama.jpg", np.tile(read_image(photo), (1, 2, 1))[:, :128])
    for name in ("000", "001"):
        shutil.copy(photo, tmp_path / "my_rgbd" / "color" / f"{name}.jpg")
        depth = tmp_path / "my_rgbd" / "depth" / f"{name}.png"
        cv2.imwrite(str(depth), np.full((64, 80), 1500, np.uint16))
    camera = [[70, 0, 39.5], [0, 70, 31.5], [0, 0, 1]]
    np.savetxt(tmp_path / "my_rgbd" / "intrinsics.txt", camera)
    sets = {"mine": {"path": "data/my_set", "split": ".val.txt", "width": 56, "height": 42}}
    (tmp_path / "eval.json").write_text(json.dumps(sets))
    return tmp_path


def small_training(text: str) -> list:
    """Further arguments of a training command: small data, a small network, one step."""
    extra = SMALL.split()
    if "own.yaml" not in text:  # once is enough
        extra += ["--data.check", "false", "--val.datasets", "[]"]
    if "v1.json" in text:
        extra += ["--data.datasets", "[{path: data/my_set, label_type: synthetic}]"]
    if "v2.json" in text:
        for option, value in V2.items():
            extra += [option, value]
    else:
        extra += ["--model", json.dumps(V1)]
    if re.search(r"v[12]\.json", text):
        extra += ["--backbone_weights", "null", "--allow_random_backbone", "true"]
    return extra


def small_form(text: str) -> tuple[str, list]:
    text = re.sub(r" (official|model\.pt)\b", " workspace/moge_tiny", text)
    text = text.replace("moge/configs/eval.json", "eval.json")
    if "-m synth" in text:
        return text, "--scenes 4 --val_scenes 1 --size 64x80".split()
    if "moge/train.py" in text:
        return text, small_training(text)
    options = {
        "convert my_rgbd": "--val 1",
        "--benchmark": "--limit 1 --width 12 --height 9",
        "moge/eval.py": "--limit 1",
        "moge/infer.py": "--num_tokens 12",
    }
    return text, next((options[key].split() for key in options if key in text), [])


@repetition  # of test_readme_lbm.py, with another trainer
def test_every_command_runs(place):
    run_manual("moge", share_once(manual_commands("moge")), place, small_form)
    assert (place / "workspace/debug/checkpoint/00000001_ema.pt").exists()
    assert "constant plane" in json.loads((place / "scores.json").read_text())["results"]["moge"]
    assert "mine" in json.loads((place / "benchmarks.json").read_text())["results"]
    assert (place / "geometry/a/pointcloud.ply").exists()
    assert (place / "geometry/panorama/distance.npy").exists()
    assert (place / "out/moge_check.png").exists() and list((place / "look").glob("*.jpg"))
    assert list((place / "look").rglob("pointcloud.ply"))
    assert read_index(place / "data/moge_own", ".train.txt") == ["my_rgbd/000"]
    assert read_index(place / "data/moge_own", ".val.txt") == ["my_rgbd/001"]

    # the published form, by the snippet
    snippet = README.read_text().split("```python\n")[1].split("```")[0]
    snippet = snippet.replace('"official"', repr(str(place / "out/moge_own")))
    values = {}
    exec(snippet.replace("photo.jpg", str(place / "photo.jpg")), values)
    assert values["out"]["points"].shape == (64, 80, 3)
