"""Every command with which the manual runs stereo, in small form, one after the other."""

import re
import shutil

import numpy as np
import pytest
from runs import ROOT, generated, manual_commands, run, run_small

from common.config import read
from common.images import write_image
from stereo.codes import encode_pfm
from stereo.readers import list_pairs, read_truth, read_views

README = ROOT / "stereo" / "README.md"
SMALL = """--model.vit_size null --model.max_disp 32 --model.hidden_dims [16,16,16]
    --model.volume_dim 8 --model.n_gru_layers 2 --model.cnn_dims [16,24,32,40]
    --model.cnn_depths [1,1,1,1] --data.image_sizes [[64,64]] --accumulation 1 --train_iters 1
    --max_steps 1 --workers 0 --batch_size 1 --val.datasets [] --vis_every 0
    --data.replay 0 --total_batch_size null"""


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """A folder with all that the commands name, small: data, a pair, a calibration."""
    options = ("--scenes", "4", "--val_scenes", "2", "--size", "96x128")
    pairs = generated(tmp_path_factory, "stereo", *options)
    here = tmp_path_factory.mktemp("stereo")
    shutil.copytree(pairs / "val", here / "fsd")
    shutil.copytree(pairs, here / "generated")
    for pair in list_pairs(pairs / "val"):  # the same pairs in Middlebury's form
        folder = here / "middlebury" / pair.name
        truth = read_truth(pair)
        for name, image in zip(("im0", "im1"), read_views(pair), strict=True):
            write_image(folder / f"{name}.png", image)
        (folder / "disp0.pfm").write_bytes(encode_pfm(np.where(truth > 0, truth, np.inf)))
        write_image(folder / "mask0nocc.png", np.where(truth > 3, 255, 128).astype(np.uint8))
    for side in ("left", "right"):
        shutil.copy(pairs / "val" / side / "rgb" / "0000.jpg", here / f"{side}.png")
    yaml = README.read_text().split("```yaml\n")[1].split("```")[0]
    (here / "my_data.yaml").write_text(yaml.replace("data/", f"{here}/"))
    (here / "K.txt").write_text("100 0 63.5 0 100 47.5 0 0 1\n0.1\n")
    return here


def test_every_command_runs(place):
    paths = {
        "data/tiny/stereo": place / "generated",
        "data/fsd": place / "fsd",
        "data/middlebury": place / "middlebury",
        "my_pairs": place / "middlebury",
        "data/converted": place / "converted",
        "data/textures": place / "textures",
        "data/stereo_200": place / "stereo_200",
        "workspace/": f"{place}/workspace_",
        "model_best_bp2.pth": place / "workspace_stereo_tiny",
        "--out disparity": f"--out {place}/disparity",
        "--out cloud": f"--out {place}/cloud",
    }
    for name in (
        "my_data.yaml",
        "check.png",
        "scores.json",
        "bad.txt",
        "left.png",
        "right.png",
        "K.txt",
    ):
        paths[name] = place / name
    commands = manual_commands("stereo")
    assert len(commands) >= 21
    for command in commands:
        extra = []
        text = command.replace("'", "")
        if "data.py textures" in text:
            extra = ["--pairs", "2"]
        elif "-m synth" in text:
            text = text.replace("data/tiny/stereo", str(place / "new"))
            extra = ["--scenes", "1", "--val_scenes", "1", "--size", "64x64"]
        elif "stereo/train.py" in text:
            text = re.sub("^torchrun .*(?=stereo/train)", "python ", text)  # see test_stereo_train
            extra = SMALL.split()
            is_first = text.endswith("tiny.yaml accumulation=2")
            if not is_first:  # once is enough
                extra += ["--data.check", "false"]
            if not is_first and "enable_ema" not in text:  # other commands read the first's average
                extra += ["--ema", "false"]
            if "mixed_precision" not in text:  # as many processors are slow in bf16
                extra += ["--amp", "off"]
            if is_first:
                extra += ["--data.datasets.0.path", place / "generated/train"]
                extra += ["--workspace", place / "workspace_stereo_tiny"]
            elif "own.yaml" in text:
                extra += ["--workspace", place / "workspace_own"]
            elif "v1.json" in text:
                extra += ["--data.datasets.0.path", place / "fsd"]
            elif "--workspace" not in text:  # not into the repository's own
                extra += ["--workspace", place / f"workspace_{commands.index(command)}"]
        elif "eval.py" in text or "infer.py" in text:
            extra = ["--iters", "1"]
            if "demo/" in text:
                extra += ["--scale", "0.5"]
        output = run_small(text, extra, paths)
        if "--dataset middlebury" in text:
            assert "SGBM (OpenCV)" in output and "papers report bp2" in output
    assert (place / "disparity" / "0001.pfm").exists() and (place / "cloud" / "left.ply").exists()
    assert (place / "check.png").exists() and (place / "scores.json").exists()
    assert len(list_pairs(place / "converted", "folder")) == 2
    assert (place / "fsd_packed" / "shards.json").exists()


def test_help_lists_every_key():
    text = run("stereo/train.py", "--help")
    defaults = read(ROOT / "stereo" / "configs" / "default.yaml")
    for key in [*defaults, *(f"  {name}" for name in (*defaults.data, *defaults.model))]:
        assert f"\n{key}:" in text, key
