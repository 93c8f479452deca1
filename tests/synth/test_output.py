"""What `python -m synth` refuses, and how it treats the output folder."""

import json

import numpy as np
import pytest
import runs
from sources import files_in
from synth_runs import synth

from common.files.disk import replacing
from synth import output

REFUSED = {  # {command: what its message names}
    "moge --size 10000000x10000000": "GB of memory.*lower .*--size",
    "lbm --frames 10000000000000": "GB of memory.*lower .*--frames",
    "lbm --val_frames 10000000000000": "GB of memory.*lower .*--val_frames",
    "mvdiff --mesh absent.obj": "no such mesh",
    "mvdiff --size 32x48": "square",
    "pi3 --size 32x48": "480x640",
    "pi3 --fov 85 45": "smaller one first",
    "pi3 --roll 20": "--roll needs --fov",
    "pi3 --fov 45 85 --roll -3": "at least 0 degrees",
    "pi3 --photos absent": "absent has none",
}


@pytest.mark.parametrize("command", REFUSED)
def test_a_mistake_is_refused_before_anything_is_written(command, tmp_path):
    name, *options = command.split()
    with pytest.raises(SystemExit, match=REFUSED[command]):
        synth(name, tmp_path / "out", *options)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "command, code, named",
    [
        ("lbm out --size big", 2, "HEIGHTxWIDTH"),
        ("lbm out --size 4x4", 2, "4x4"),
        ("tapir out", 2, "tapir"),
        ("pi3 gs://bucket/data --scenes 1 --val_scenes 0 --frames 2 --size 48x64", None, "URL"),
    ],
)
def test_the_command_fails_without_a_traceback(command, code, named, tmp_path):
    words = ["-m", "synth", *command.split()]
    said = runs.run(*words, code=code, cwd=tmp_path, PYTHONPATH=str(runs.ROOT))
    assert named in said.splitlines()[-1] and "Traceback" not in said
    assert not list(tmp_path.iterdir())


def test_own_files_are_not_overwritten(tmp_path):
    (tmp_path / ".index.txt").write_text("my/frames\n")
    with pytest.raises(SystemExit, match="new or empty folder"):
        synth("moge", tmp_path, "--scenes", 1, "--val_scenes", 0, "--size", "32x32")
    assert files_in(tmp_path) == {".index.txt": b"my/frames\n"}


def test_a_run_that_was_killed_while_it_wrote_its_stamp_goes_on(tmp_path):
    with pytest.raises(InterruptedError), replacing(tmp_path / "synth.json") as new:
        raise InterruptedError
    new.parent.mkdir()  # which a kill would have left
    synth("moge", tmp_path, "--scenes", 1, "--val_scenes", 0, "--size", "32x32")
    assert (tmp_path / "train/0000/image.jpg").exists()


def test_failed_scene_leaves_no_folder(tmp_path):
    def fill(folder):
        (folder / "half").write_text("x")
        raise OSError("disk full")

    with pytest.raises(OSError, match="disk full"):
        output.write_folder(tmp_path, "a/0000", fill)
    assert not (tmp_path / "a").exists()


def test_other_photographs_of_the_same_names_are_refused(tmp_path):
    words = ("mvdiff", tmp_path / "out", "--scenes", 0, "--photos", tmp_path / "photos")
    output.write_image(tmp_path / "photos/a.png", np.zeros((8, 8, 3), np.uint8))
    synth(*words)
    output.write_image(tmp_path / "photos/a.png", np.ones((8, 8, 3), np.uint8))
    with pytest.raises(SystemExit, match="photo_digest"):
        synth(*words)
    stamp = json.loads((tmp_path / "out/synth.json").read_text())
    del stamp["photo_digest"]  # as earlier versions wrote it
    (tmp_path / "out/synth.json").write_text(json.dumps(stamp))
    synth(*words)


@pytest.mark.parametrize("name", ["lbm", "stereo", "moge", "pi3", "mvdiff"])
def test_tiny_configs_without_their_data_name_the_command(name, tmp_path):
    config = f"{name}/configs/tiny.yaml"
    command = f"python -m synth {name} data/tiny/{name}"
    assert f"# {command}\n" in (runs.ROOT / config).read_text()
    words = (runs.ROOT / name / "train.py", "--config", config)
    last = runs.run(*words, cwd=tmp_path, code=2).splitlines()[-1]
    assert last.startswith("error: ") and last.endswith(f"; generate it with: {command}")
    if name == "lbm":  # in folders of one's own it is of no use
        last = runs.run(*words, "data.root=mine", cwd=tmp_path, code=2).splitlines()[-1]
        assert last.startswith("error: mine: ") and "synth" not in last
    assert not list(tmp_path.iterdir())
