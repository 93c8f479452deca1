"""Every command with which the manual runs lbm, in small form."""

import shutil

import cv2
import lbm_runs
import numpy as np
import pytest
import torch
from runs import ROOT, manual_commands, run_small, script
from videos import make_video

from common.config import read

SMALL = (
    "--T 4 --N 16 --input_size [64,96] --min_points 4 --max_steps 1 --workers 0 --validate_videos 1"
    " --num_layers 2 --num_neighbors 4 --top_k_regions 4 --memory_size 4 --eval_memory_size 4"
    " --augment false --amp off --data.replay 0 --val.keep off --val.drawn 1"
    " --embed_dim 32".split()
)


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """A folder with everything that the README's commands name, small: data, a trained network, a
    video, points.
    """
    clips = lbm_runs.clips(tmp_path_factory)
    here = tmp_path_factory.mktemp("readme")
    shutil.copytree(clips / "movi_f", here / "kubric_lbm")
    (here / "tapvid_davis").mkdir()
    shutil.copy(clips / "tapvid_davis.pkl", here)
    shutil.copy(clips / "tapvid_davis.pkl", here / "tapvid_davis")
    frames = here / "my_clips" / "one" / "frames"
    frames.mkdir(parents=True)
    images = []
    for t in range(24):
        picture = cv2.imread(str(clips / "movi_f" / "0000" / "frames" / f"{t % 6:03d}.png"))
        cv2.imwrite(str(frames / f"{t:03d}.png"), picture)
        images.append(picture[..., ::-1])
    make_video(here / "clip.mp4", images)
    truth = np.load(clips / "movi_f" / "0000" / "0000.npy", allow_pickle=True).item()
    times = np.arange(24) % 6
    np.savez(
        frames.parent / "tracks.npz",
        frames=[f"{t:03d}.png" for t in range(24)],
        tracks=truth["coords"].swapaxes(0, 1)[times] - 0.5,
        visible=~truth["visibility"].T[times],
    )
    (here / "points.csv").write_text("0, 10, 20\n")
    shutil.copytree(lbm_runs.trained(tmp_path_factory), here / "workspace" / "lbm_tiny")
    shutil.copy(here / "workspace" / "lbm_tiny" / "checkpoint" / "best.pt", here / "lbm.pt")
    return here


def test_every_command_runs(place):
    paths = {
        "data/kubric_lbm": place / "kubric_lbm",
        "data/tapvid_davis/": f"{place}/",
        "data/tapvid_davis": place / "tapvid_davis",
        "data/tiny/lbm/movi_f": place / "kubric_lbm",
        "data/tiny/lbm": place,
        "workspace/lbm_tiny": place / "workspace" / "lbm_tiny",
        "my_clips": place / "my_clips",
        "data/own": place / "own",
        "data/packed": place / "packed",
        "check.png": place / "check.png",
        "lbm.pt": place / "lbm.pt",
        "clip.mp4": place / "clip.mp4",
        "points.csv": place / "points.csv",
        "--out tracks": f"--out {place}/tracks",
        "scores.json": place / "scores.json",
        "released.pt": place / "released.pt",
    }
    commands = manual_commands("lbm")
    assert len(commands) >= 16
    first = next(i for i, text in enumerate(commands) if text.startswith("torchrun"))
    for number, text in enumerate(commands):
        extra = []
        if "-m synth" in text:
            text = text.replace("data/tiny/lbm", str(place / "generated"))
            extra = "--scenes 1 --frames 2 --val_scenes 1 --val_frames 2 --size 64x96".split()
        elif "lbm/train.py" in text:
            extra = [
                *SMALL,
                "--data.root",
                place / "kubric_lbm",
                "--workspace",
                place / f"run{number}",
                "--batch_size",
                "1",
                "--total_batch_size",
                "2" if number == first else "null",
            ]
            if "own.yaml" in text:
                extra += ["--data.root", place / "own" / "kubric"]
                extra += ["--val.root", place / "own" / "tapvid_davis.pkl"]
                extra += ["--val.first", "false"]
            else:  # the check, once
                extra += ["--data.check", "false"]
            if "tiny.yaml" in text:
                extra += ["--val.root", place / "tapvid_davis.pkl"]
        elif "check data/kubric_lbm" in text:
            extra = ["--T", "6"]
        elif "lbm/eval.py" in text:
            extra = ["--limit", "1", "--memory_size", "4"]
        elif "lbm/infer.py" in text:
            extra = "--memory_size 4 --max_frames 2 --grid 2".split()
        if number == first:  # as it stands there; the others in this process
            run_small(text, extra, paths)
            continue
        for old, new in paths.items():
            text = text.replace(old, str(new))
        words = text.split()
        start = next(i for i, word in enumerate(words) if word == "-m" or word.endswith(".py"))
        script(*words[start:], *extra)
    released = torch.load(place / "released.pt", weights_only=True)
    assert set(released) == {"model", "config", "inference", "provenance"}
    assert (
        (place / "check.png").exists()
        and (place / "packed").is_dir()
        and (place / "own" / "kubric").is_dir()
    )


def test_help_lists_every_key():
    text = script("lbm/train.py", "--help")
    for key in read(ROOT / "lbm" / "configs" / "default.yaml"):
        assert f"\n{key}:" in text, key
