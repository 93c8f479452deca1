"""Fixtures that run an eval.py with `small`, and the commands that score each system's tiny set."""

import json
import re

import invariances
import numpy as np
import pytest
import runs
import systems
from scipy.spatial.transform import Rotation

UNITS = (1e-6, 1e3)
SHAPES = ["portrait", "wide"]  # of the changes, all that matters to code that knows no camera
CAMERAS = ["portrait", "off_centre", "fx_not_fy", "unit_0.001", "unit_1000"]
ROOM = invariances.Change(size=(84, 56), focal=(70.0, 70.0))
BENCHMARKS = {
    "lbm": ("--benchmark", "davis"),
    "stereo": ("--benchmark", "kitti15", "--dataset", "folder", "--max_disp", 64),
    "moge": ("--benchmark", "nyuv2", "--width", 64, "--height", 48),
    "pi3": ("--benchmark", "tum", "--stride", 1),
    "mvdiff": ("--benchmark", "gso", "--no-lpips"),
}


@pytest.fixture
def run_benchmark(tmp_path, capsys):
    def run(module, name, data, *words) -> tuple[dict, str]:
        """The result file and the screen of a benchmark."""
        out = tmp_path / "scores.json"
        words = ["--benchmark", name, "--data", data, "--checkpoint", "small", *words]
        assert runs.call(module.main, *words, "--out", out) == 0
        return json.loads(out.read_text()), capsys.readouterr().out

    return run


@pytest.fixture
def run_eval(tmp_path, capsys):
    """Runs an eval.py with `small`; returns its result file and its output, which has no nan."""

    def run(module, data, *options):
        out = tmp_path / "scores.json"
        words = ["--checkpoint", "small", "--device", "cpu", "--no_check", "--out", out]
        capsys.readouterr()
        assert runs.call(module.main, "--data", data, *words, *options) == 0
        screen = capsys.readouterr().out
        assert not re.search(r"\bnan\b", screen)
        return json.loads(out.read_text()), screen

    return run


def ripple(shape):
    """Factors (H, W) that make a map wrong by up to a fifth."""
    rows, columns = np.indices(shape)
    return (1 + 0.2 * np.sin(rows / 9) * np.cos(columns / 13)).astype(np.float32)


def know_disparities(monkeypatch, change, shift=0.0):
    """Let the network find the true disparities of `write_pairs`, plus a shift."""
    pairs = [invariances.pair(change, time) for time in (0.0, 1.0)]

    def match(model, left, *_):
        distance = lambda pair: np.abs(pair[0].image - left.astype(float)).mean()
        return min(pairs, key=distance)[2] + np.float32(shift)

    monkeypatch.setattr("stereo.inference.network.match", match)


def forbidden(*arguments, **options):
    raise AssertionError("a benchmark's ground truth is not checked")


def held_out_data(tmp_path_factory, system):
    """The system's tiny data, with three held-out samples."""
    options = systems.SYSTEMS[system].synth | {"scenes": 2, "val_scenes": 3}
    options |= {"pi3": {"frames": 4}, "lbm": {"val_points": 16, "val_frames": 3}}.get(system, {})
    if system == "mvdiff":
        options = systems.SYSTEMS[system].synth
    words = [f"--{key}={value}" for key, value in options.items()]
    return runs.generated(tmp_path_factory, system, *words)


def write_tum(root):
    """Three sequences of pi3's benchmark `tum`."""
    for number, name in enumerate(("sitting_rpy", "sitting_xyz", "walking_xyz")):
        folder = root / f"rgbd_dataset_freiburg3_{name}"
        images, poses = [], []
        for time, view in enumerate(invariances.views(ROOM._replace(travel=1 + number / 2), 4)):
            invariances.write_image(folder / f"rgb/{time}.png", view.image)
            images.append(f"{time} rgb/{time}.png")
            turn = Rotation.from_matrix(view.pose[:3, :3]).as_quat()
            poses.append([time, *view.pose[:3, 3], *turn])
        (folder / "rgb.txt").write_text("\n".join(images))
        np.savetxt(folder / "groundtruth.txt", poses, "%f")


def eval_command(tmp_path_factory, system, *options) -> list:
    """Scores `small` on three samples. The options may be those of BENCHMARKS."""
    data = held_out_data(tmp_path_factory, system)
    words = {
        "lbm": [data / "tapvid_davis.pkl"],
        "stereo": [data / "val", "--iters", 1, "--scale", 1],
        "moge": [data, "--split", ".val.txt", "--sharp"],
        "pi3": [data / "val", "--kind", "tartanair", "--width", 56, "--max_points", 300],
        "mvdiff": [data, "--limit", 3, "--steps", 2, "--guidance", 1, "--resolution", 32],
    }[system]
    if "tum" in options:
        words = [runs.once(tmp_path_factory, "three_of_tum", write_tum), "--width", 56]
    return [f"{system}/eval.py", "--data", *words, "--checkpoint", "small", "--no_check", *options]
