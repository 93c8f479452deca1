"""Every command with which the manual runs moge, in small form, one after the other."""

import json
import re
import shutil

import cv2
import numpy as np
import pytest
from runs import ROOT, generated, manual_commands, run, run_small, share_once

from common.config import read
from common.images import read_image, write_image
from moge.readers import read_index

README = ROOT / "moge" / "README.md"
SMALL = """--data.image_sizes [[56,42]] --batch_size 1 --accumulation 1 --max_steps 1 --workers 0
    --val.datasets [] --vis_every 0 --data.replay 0 --val.keep off --val.drawn 1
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
    "--loss.synthetic.patch_64.params.num_patches": "64",
    "--ema": "false",
}


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """A folder with all that the commands name, small: data, RGB-D frames, photos, a panorama."""
    options = ("--scenes", "6", "--val_scenes", "2", "--size", "64x80")
    images = generated(tmp_path_factory, "moge", *options)
    here = tmp_path_factory.mktemp("moge")
    shutil.copytree(images, here / "my_set")
    photo = images / "val" / "0000" / "image.jpg"
    for folder in ("photos", "my_rgbd/color", "my_rgbd/depth"):
        (here / folder).mkdir(parents=True)
    shutil.copy(photo, here / "photos" / "a.jpg")
    shutil.copy(photo, here / "photo.jpg")
    write_image(here / "panorama.jpg", np.tile(read_image(photo), (1, 2, 1))[:, :128])
    for name in ("000", "001"):
        shutil.copy(photo, here / "my_rgbd" / "color" / f"{name}.jpg")
        depth = here / "my_rgbd" / "depth" / f"{name}.png"
        cv2.imwrite(str(depth), np.full((64, 80), 1500, np.uint16))
    camera = [[70, 0, 39.5], [0, 70, 31.5], [0, 0, 1]]
    np.savetxt(here / "my_rgbd" / "intrinsics.txt", camera)
    sets = {"mine": {"path": str(here / "my_set"), "split": ".val.txt", "width": 56, "height": 42}}
    (here / "eval.json").write_text(json.dumps(sets))
    return here


def small_training(text: str, place) -> list:
    """Further arguments of a training command: small data, a small network, one step."""
    extra = SMALL.split()
    if "own.yaml" in text:
        val = {"path": None, "split": ".val.txt", "width": 56, "height": 42}
        extra += ["--val.datasets", json.dumps([val])]
    else:
        entry = {"path": str(place / "my_set"), "label_type": "synthetic"}
        extra += ["--data.datasets", json.dumps([entry])]
    if "v2.json" in text:
        for option, value in V2.items():
            extra += [option, value]
    else:
        extra += ["--model", json.dumps(V1)]
    if re.search(r"v[12]\.json", text):
        extra += ["--backbone_weights", "null", "--allow_random_backbone", "true"]
    if "tiny.yaml" in text:
        extra += ["--workspace", place / "workspace_moge_tiny"]
    return extra


def test_every_command_runs(place):
    paths = {
        "data/tiny/moge": place / "my_set",
        "data/my_set": place / "my_set",
        "data/my_rgbd": place / "my_rgbd",
        "data/own": place / "own",
        "moge/configs/eval.json": place / "eval.json",
        "workspace/": f"{place}/workspace_",
        " model.pt": f" {place}/workspace_moge_tiny",
        "--init official": f"--init {place}/workspace_moge_tiny",
        " photos": f" {place}/photos",
        "--out geometry": f"--out {place}/geometry",
        "-o my_model/": f"-o {place}/my_model/",
        "-o look": f"-o {place}/look",
        "--pictures look": f"--pictures {place}/pictures",
    }
    for name in (
        "check.png",
        "scores.json",
        "results.json",
        "benchmarks.json",
        "panorama.jpg",
    ):
        paths[name] = place / name
    commands = share_once(manual_commands("moge"))
    assert len(commands) >= 17
    for text in commands:
        extra = []
        if "-m synth" in text:
            text = text.replace("data/tiny/moge", str(place / "new"))
            extra = ["--scenes", "1", "--val_scenes", "1", "--size", "32x40"]
        elif "moge/train.py" in text:
            extra = small_training(text, place)
        elif "moge/eval.py" in text:
            extra = ["--limit", "1"]
        elif "moge/infer.py" in text:
            extra = ["--num_tokens", "12"]
        run_small(text, extra, paths)

    assert (place / "workspace_debug/checkpoint/00000001_ema.pt").exists()
    assert (place / "workspace_v2/checkpoint/00000001.pt").exists()
    assert "constant plane" in json.loads((place / "scores.json").read_text())["results"]["my_set"]
    assert "mine" in json.loads((place / "benchmarks.json").read_text())["results"]
    assert (place / "geometry/a/pointcloud.ply").exists()
    assert (place / "geometry/panorama/distance.npy").exists()
    assert (place / "check.png").exists() and list((place / "pictures").glob("*.jpg"))
    assert list((place / "look").rglob("pointcloud.ply"))
    assert read_index(place / "own") == ["my_rgbd/000", "my_rgbd/001"]
    assert (place / "workspace_finetune/checkpoint/00000001.pt").exists()

    # the published form, by the snippet
    snippet = README.read_text().split("```python\n")[1].split("```")[0]
    snippet = snippet.replace('"official"', repr(str(place / "my_model")))
    values = {}
    exec(snippet.replace("photo.jpg", str(place / "photo.jpg")), values)
    assert values["out"]["points"].shape == (64, 80, 3)


def test_help_lists_every_key():
    text = run("moge/train.py", "--help")
    defaults = read(ROOT / "moge" / "configs" / "default.yaml")
    for key in [*defaults, *(f"  {name}" for name in (*defaults.data, *defaults.val))]:
        assert f"\n{key}:" in text, key
