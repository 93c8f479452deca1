"""Every command with which the manual runs lbm, in small form, one after the other."""

import shutil

import cv2
import lbm_runs
import numpy as np
import pytest
from manual_runs import run_manual, zip_up
from runs import manual_commands, share_once
from videos import make_video

from lbm.readers import load_pickle

SMALL = (
    "--T 4 --N 16 --input_size [64,96] --min_points 4 --max_steps 1 --workers 0 --validate_videos 1"
    " --num_layers 2 --num_neighbors 4 --top_k_regions 4 --memory_size 4 --eval_memory_size 4"
    " --augment false --amp off --data.replay 0 --val.keep off --val.drawn 1"
    " --embed_dim 32 --batch_size 1".split()
)


@pytest.fixture
def place(tmp_path, tmp_path_factory):
    """A folder with everything that the commands name, small: data, a video, points."""
    clips = lbm_runs.clips(tmp_path_factory)
    shutil.copytree(clips / "movi_f", tmp_path / "data/kubric_lbm")
    (tmp_path / "download/tapvid_davis").mkdir(parents=True)
    shutil.copy(clips / "tapvid_davis.pkl", tmp_path / "download/tapvid_davis")
    zip_up(tmp_path / "download", tmp_path / "tapvid_davis.zip")
    for name, sequence in (("one", "0000"), ("two", "0001")):
        folder = tmp_path / "my_clips" / name
        shutil.copytree(clips / "movi_f" / sequence / "frames", folder / "frames")
        truth = np.load(clips / "movi_f" / sequence / f"{sequence}.npy", allow_pickle=True).item()
        np.savez(
            folder / "tracks.npz",
            frames=[f"{t:03d}.png" for t in range(6)],
            tracks=truth["coords"].swapaxes(0, 1) - 0.5,
            visible=~truth["visibility"].T,
        )
    frames = sorted((folder / "frames").iterdir())
    make_video(tmp_path / "clip.mp4", [cv2.imread(str(path))[..., ::-1] for path in frames])
    (tmp_path / "points.csv").write_text("0, 10, 20\n")
    return tmp_path


def small_form(text: str) -> tuple[str, list]:
    text = text.replace(" official", " workspace/lbm_tiny")
    if "-m synth" in text:
        few = "--scenes 2 --frames 8 --points 64 --val_scenes 1 --val_frames 4 --size 64x96"
        return text, few.split()
    if "lbm/train.py" in text:
        extra = [*SMALL, "--total_batch_size", "2" if text.startswith("torchrun") else "null"]
        return text, extra if "own.yaml" in text else [*extra, "--data.check", "false"]
    options = {
        "data.py convert": "--val 1 --frames 6",
        "data.py check": "--T 6 --input_size [64,96]",
        "lbm/eval.py": "--limit 1 --memory_size 4",
        "lbm/infer.py": "--memory_size 4 --max_frames 2 --grid 2",
    }
    return text, next((options[key].split() for key in options if key in text), [])


@pytest.mark.expensive
def test_every_command_runs(place):
    run_manual("lbm", share_once(manual_commands("lbm")), place, small_form)
    assert [path.name for path in (place / "data/lbm_own/kubric").glob("[!.]*")] == ["one_0000"]
    assert list(load_pickle(place / "data/lbm_own/tapvid_davis.pkl")) == ["two"]
    assert (place / "out/lbm_check.png").exists() and (place / "data/packed").is_dir()
