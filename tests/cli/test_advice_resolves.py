"""Following the advice of an error works."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from runs import ROOT, generated, script
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from test_lbm_convert_again import write_videos

from common import config
from common.images import write_image
from common.rgbd.scenes import WAI
from common.weights import fit_weights
from lbm.dataset import open_data, training_data
from lbm.readers import list_sequences
from moge.readers import read_index
from mvdiff.readers import list_objects


def error_of(function, *arguments) -> str:
    with pytest.raises((ValueError, FileNotFoundError)) as caught:
        function(*arguments)
    return str(caught.value)


def convert_as_advised(error: str, source: Path, *options) -> Path:
    """Runs the `convert` that an error names, and returns its output folder."""
    tool = re.search(r"(\w+/tools/data\.py) convert", error)
    assert tool, error
    out = source.with_name("converted")
    script(tool[1], "convert", source, out, *options)
    return out


@pytest.fixture
def frames(tmp_path) -> Path:
    """Two colour and depth frames of a floor."""
    folder = tmp_path / "frames"
    rng = np.random.default_rng(0)
    for name in ("0.png", "1.png"):
        write_image(folder / "color" / name, rng.integers(0, 256, (24, 32, 3), np.uint8))
        write_image(folder / "depth" / name, np.linspace([3000] * 32, 1000, 24).astype(np.uint16))
    (folder / "intrinsics.txt").write_text("30 30 15.5 11.5")
    return folder


def test_moge_names_convert_for_colour_and_depth_frames(frames):
    assert "data.py convert" in script("moge/tools/data.py", "index", frames, code=2)
    out = convert_as_advised(error_of(read_index, frames), frames)
    assert len(read_index(out)) == 2


def test_moge_advises_index_only_where_it_helps(frames, tmp_path):
    out = tmp_path / "set"
    script("moge/tools/data.py", "convert", frames, out)
    for file in out.glob(".*.txt"):
        file.unlink()
    assert "data.py index" in error_of(read_index, out)
    script("moge/tools/data.py", "index", out)
    first, _ = read_index(out)
    error = error_of(read_index, out, ".val.txt")
    assert ".index.txt" in error and "data.py" not in error
    (out / ".val.txt").write_text(first)
    assert read_index(out, ".val.txt") == [first]
    assert "`path`" in error_of(read_index, tmp_path / "misspelt")


@pytest.mark.parametrize("given", ["videos", "videos/one"])
def test_lbm_names_convert_for_frames_and_tracks(given, tmp_path):
    write_videos(tmp_path / "videos", "one")
    source = tmp_path / given
    out = convert_as_advised(error_of(list_sequences, source), source, "--frames", 6)
    assert len(list_sequences(out / "kubric")) == 1


@pytest.mark.expensive
def test_mvdiff_names_convert_for_photos_but_not_for_lists(tmp_path):
    photos = tmp_path / "photos"
    photos.mkdir()
    for number in range(8):
        shutil.copy(ROOT / "demo/object.png", photos / f"{number}.png")
    error = error_of(list_objects, photos)
    out = convert_as_advised(error, photos, "--resolution", 32, "--clockwise")
    names = list(list_objects(out))
    (tmp_path / "all.json").write_text(json.dumps(names))
    error = error_of(list_objects, out, None, str(tmp_path / "all.json"))
    assert "data.py convert" not in error


def test_a_scene_without_depth_names_its_file(tmp_path):
    frame = {"frame_name": "0", "image": "0.png", "transform_matrix": np.eye(4).tolist()}
    file = tmp_path / "scene_meta.json"
    file.write_text(json.dumps({"camera_convention": "opencv", "frames": [frame]}))
    assert str(file) in error_of(WAI, tmp_path)


@pytest.mark.parametrize("steps, unit", [(346, 5000), (920 * 0.055 * 32, 1000)])
def test_moge_offers_the_unit_of_a_kinect_and_takes_that_of_another_camera(steps, unit, frames):
    """steps: focal length x baseline x subpixel steps, of a Kinect and of a RealSense D415."""
    metres = np.geomspace(0.6, 4, 120 * 160).reshape(120, 160)
    stored = np.round(unit * steps / np.round(steps / metres)).astype(np.uint16)
    for name in ("0.png", "1.png"):
        write_image(frames / "color" / name, np.zeros((120, 160, 3), np.uint8))
        write_image(frames / "depth" / name, stored)
    (frames / "intrinsics.txt").write_text("150 150 79.5 59.5")
    command = "moge/tools/data.py", "convert", frames, frames.with_name("out")
    offered = re.findall(r"--depth_scale (\d+)", script(*command, code=2))
    assert offered == ["5000"]
    median = re.search(r"median depth ([\d.]+)", script(*command, "--depth_scale", unit))
    assert float(median[1]) == pytest.approx(np.median(metres), rel=0.05)


@pytest.mark.parametrize("fitting, is_advised", [(0, False), (9, False), (10, True), (300, True)])
def test_init_allow_is_advised_only_if_a_hundredth_of_the_weights_fit(fitting, is_advised):
    model = torch.nn.ParameterDict({"encoder": torch.zeros(fitting), "head": torch.zeros(5)})
    weights = {"encoder": torch.ones(fitting), "head": torch.ones(1000 - fitting)}
    error = error_of(fit_weights, model, weights, (), "a.pt", "init_allow")
    assert "do not match" in error and ("init_allow" in error) == is_advised


def test_moge_names_the_option_that_shrinks_the_network(tmp_path, monkeypatch):
    attention = torch.nn.functional.scaled_dot_product_attention

    def on_a_small_gpu(query, *more, **options):
        if query.shape[-2] > 40:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return attention(query, *more, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", on_a_small_gpu)
    small, weights = ROOT / "moge/small.safetensors", tmp_path / "model.safetensors"
    sizes = json.loads(safe_open(small, "pt").metadata()["config"]) | {"num_tokens_range": [20, 60]}
    save_file(load_file(small), weights, {"config": json.dumps(sizes)})
    command = "moge/infer.py", "demo/cup.jpg", "--resize", 64, "--checkpoint", weights
    command += "--out", tmp_path / "out"
    assert "lower --resolution_level from 9" in script(*command, code=2)
    script(*command, "--resolution_level", 0)


@pytest.mark.expensive
def test_pi3_s_evaluation_says_how_it_takes_a_key_of_training(tmp_path_factory, tmp_path):
    options = "--scenes 1 --val_scenes 0 --frames 8 --fov 60 60 --size 120x160".split()
    data = shutil.copytree(generated(tmp_path_factory, "pi3", *options), tmp_path / "data")
    for path in data.glob("*/pose/*.txt"):
        np.savetxt(path, np.linalg.inv(np.loadtxt(path)))
    command = "pi3/eval.py", "--data", data, *"--checkpoint small --metrics pose --width 56".split()
    error = script(*command, code=2)
    assert "data.folder.poses=world_to_camera" in error and "data.folder.KEY as --KEY" in error
    script(*command, "--poses", "world_to_camera")


@pytest.mark.parametrize("has_own_clips", [False, True])
def test_lbm_replays_the_folder_that_convert_writes(has_own_clips, tmp_path):
    """Stored runs have replayed a folder's own clips, so these take priority."""
    clips = ROOT / "tests/released/data/lbm/movi_f"
    shutil.copytree(clips, tmp_path / "kubric")
    if has_own_clips:
        shutil.copytree(clips / "0000", tmp_path / "0000")
    cfg = config.read(ROOT / "lbm/configs/default.yaml")
    cfg.data.update(root=str(clips), frames=2, check=False, replay=0.5, replay_from=str(tmp_path))
    replayed = training_data(open_data(cfg), cfg).replay
    assert Path(replayed.root) == (tmp_path if has_own_clips else tmp_path / "kubric")
