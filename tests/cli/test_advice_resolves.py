"""Following the advice of an error, or an example at the top of a file, works."""

import json
import re
import shutil
import sys
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
from runs import ROOT, script
from test_lbm_convert_again import write_videos

from common.images import write_image
from common.sets.scenes import WAI
from lbm.readers import list_sequences
from moge import plain
from moge.readers import read_index
from mvdiff.readers import list_objects


@pytest.mark.parametrize("name", ["lbm", "stereo", "moge", "pi3", "mvdiff"])
def test_the_inference_example_of_a_plain_trainer_is_accepted(name, monkeypatch):
    text = import_module(f"{name}.plain").__doc__
    (example,) = re.findall(rf"(?m)^python ({name}/infer\.py(?: \S+)*)", text)
    monkeypatch.setattr(sys, "argv", example.split())
    infer = import_module(f"{name}.infer")
    parse = getattr(infer, "parse_arguments", None) or infer._parse_arguments
    assert parse().checkpoint == "OUT"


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
    assert "convert" in error_of(plain.Samples, frames, (16, 16))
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
