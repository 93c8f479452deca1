"""The included networks `small` and `base`: their scores on unseen scenes, their stored settings,
and the scripts that train `base`.
"""

import json
import os
import subprocess
import sys
from functools import partial
from itertools import product
from pathlib import Path

import cv2
import numpy as np
import pytest
from repetitions import repetition
from runs import ROOT, run, script
from short_runs import parse

from common import config, pretrained
from common.images import read_image
from common.weights import read_tensors, weights_digest
from lbm.weights import load_model as load_tracker
from pi3.inference.refine import refine
from pi3.metrics import depth_errors, relative_pose_errors
from pi3.weights import load_model as load_pi3
from stereo.baselines import constant
from stereo.weights import load_model as load_stereo
from synth.collage.lbm import clip
from synth.collage.stereo import collage
from synth.pi3 import views

# {system: (options of synth, options of eval.py)}
UNSEEN = {
    "lbm": ("--scenes 1 --frames 2 --val_scenes 1", "--data {}/tapvid_davis.pkl --baselines"),
    "stereo": ("--scenes 0 --val_scenes 2 --near 0.06 0.3", "--data {}/val --iters 4 --baselines"),
    "moge": (
        "--scenes 0 --val_scenes 4",
        "--data {} --split .val.txt --width 112 --height 84 --baselines",
    ),
    "pi3": (
        "--scenes 0 --val_scenes 2 --frames 6 --size 120x160",
        "--data {}/val --kind tartanair --metrics pose --no-refine",
    ),
    "mvdiff": ("--scenes 3 --size 64x64", "--data {} --guidance 1 --baselines"),
}


def scores_of(name: str, folder: Path, *words, start=script) -> dict:
    """What eval.py says of new scenes. start: the function that runs it."""
    synth, options = UNSEEN[name]
    script("-m", "synth", name, folder / "data", "--seed", 99, *synth.split())
    out = folder / "scores.json"
    start(f"{name}/eval.py", *options.format(folder / "data").split(), *words, "--out", out)
    return json.loads(out.read_text())


def normal_errors(scores: dict) -> list[float]:
    """Of mvdiff, and of normals that face the camera."""
    return [scores[name]["mean"]["normal_deg"] for name in ("guidance 1", "input in every view")]


def marks_of(name: str, card: str | None):
    if card:
        return pytest.mark.expensive if (name, card) == ("pi3", "t4") else pytest.mark.slow
    return repetition if name == "lbm" else pytest.mark.expensive


@pytest.mark.parametrize(
    "name, card",
    [pytest.param(*case, marks=marks_of(*case)) for case in product(UNSEEN, [None, "h100", "t4"])],
)
def test_small_beats_the_baselines(name, card, tmp_path):
    """On the CPU, and with mixed precision on a pretended card."""
    start = partial(run, gpu=card, timeout=800) if card else script
    amp = ["--amp", "on"] if card else []
    scores = scores_of(name, tmp_path, "--checkpoint", "small", *amp, start=start)
    if name == "lbm":
        assert scores["small"]["delta_avg"] > 1.5 * scores["points never move"]["delta_avg"]
    elif name == "stereo":
        ours, best_constant = (scores[it]["per_image"]["epe"] for it in ("small", "best constant"))
        assert ours < 0.5 * best_constant
    elif name == "moge":
        (rows,) = scores["results"].values()
        names = "small", "ramp by row", "constant plane"
        ours, ramp, plane = (rows[it]["depth_affine_invariant.rel"] for it in names)
        assert ours < ramp < plane and ours < 0.8 * plane
    elif name == "pi3":  # without bundle adjustment. Guesses have an AUC of 3 %
        assert scores["all"]["auc@30"] > 20
    else:  # its lead is small, but the ablations show that it uses its input
        ours, facing_the_camera = normal_errors(scores)
        assert ours < facing_the_camera < 50


def test_small_is_under_4_mb():
    assert all((ROOT / name / "small.safetensors").stat().st_size < 4 << 20 for name in UNSEEN)


# ------------------------------------------------------------------------------ base


@pytest.fixture(scope="module")
def photos() -> list[np.ndarray]:
    return [read_image(ROOT / "demo" / name) for name in ("room.jpg", "left.jpg")]


@pytest.mark.expensive
def test_stereos_base_beats_a_constant(photos):
    model = load_stereo("base")
    errors = []
    for seed in range(3):
        views, (truth, _) = collage(np.random.default_rng(seed), photos)
        found = model.infer(*views), constant(*views, truth)
        errors.append([abs(disparity - truth).mean() for disparity in found])
    ours, best_constant = np.mean(errors, 0)
    assert ours < 0.5 * best_constant


@repetition
def test_lbms_base_beats_points_that_never_move(photos):
    model = load_tracker("base")
    video, tracks, hidden = clip(np.random.default_rng(0), photos, 4, (192, 256))
    seen = ~hidden[:, 0] & ~hidden[:, -1]
    first, last = tracks[seen, 0], tracks[seen, -1]
    found = model.infer(video, np.c_[np.zeros(len(first)), first])["tracks"][-1]
    ours, still = (np.median(np.linalg.norm(x - last, axis=-1)) for x in (found, first))
    assert ours < 0.3 * still


@repetition
def test_mvdiffs_base_beats_normals_that_face_the_camera(tmp_path):
    ours, facing_the_camera = normal_errors(scores_of("mvdiff", tmp_path))
    assert ours < 0.7 * facing_the_camera


@pytest.mark.expensive
def test_pi3_base_finds_cameras_of_a_new_scene(fetch):
    fetch(pretrained.ENCODER)
    frames = views(5, 0, frames=4, size=(240, 320), fov=(60.0, 60.0))
    images = [frame["rgb"] for frame in frames]
    truth = np.linalg.inv([frame["cam_to_world"] for frame in frames])
    out = load_pi3("base").infer(images)
    poses = np.linalg.inv(refine(images, out)["camera_poses"].astype(float))
    rotation, translation = relative_pose_errors(poses, truth)
    assert np.median(rotation) < 5 and np.median(translation) < 15
    size = out["local_points"].shape[2:0:-1]
    depth = np.stack([cv2.resize(frame["depth"], size, interpolation=0) for frame in frames])
    depth = np.where(depth < 20, depth, 0)
    found, plane = (
        depth_errors(z, depth, "median")["abs_rel"]
        for z in (out["local_points"][..., 2], np.ones_like(depth))
    )
    assert found < 0.6 * plane


# ------------------------------------------------------------------------------ settings


@pytest.mark.parametrize(
    "file, settings, digest",
    [
        ("stereo/small", {"iters": 1}, "4d8530a7ef7914d1"),
        ("stereo/base", {"iters": 1, "refine": True}, "d277a384ad70962d"),
        ("mvdiff/small", {"steps": 5, "guidance": 1.0, "crop_size": 0.54}, "b20a724534118719"),
    ],
)
def test_stored_settings_and_tensors(file, settings, digest):
    """Users' runs know their initial weights by this digest."""
    path = ROOT / f"{file}.safetensors"
    assert read_tensors(path)[1]["inference"] == settings
    assert weights_digest(path) == digest


@pytest.mark.parametrize(
    "name, init, key, value",
    [
        ("stereo", "small", "train_iters", 1),
        ("stereo", "base", "val.iters", 1),
        ("mvdiff", "small", "val.steps", 5),
    ],
)
def test_a_fine_tuning_has_the_stored_iterations(name, init, key, value, tmp_path):
    words = f"--config {name}/configs/own.yaml --init {init} --workspace".split()
    assert config.find(parse(name, *words, tmp_path), key) == value


# ------------------------------------------------------------------------------ configs/base.sh


# The shell starts Python, because a path after #! cannot contain a space
NOTE = f"""#!/bin/sh
"exec" "{sys.executable}" "$0" "$@"
import json, os, sys
with open("calls", "a") as file:
    print(json.dumps(sys.argv[1:]), file=file)
if "synth.collage" in sys.argv:
    os.makedirs(sys.argv[4])
"""


def run_recipe(recipe: Path, folder: Path, pythons: dict[str, str]) -> int:
    """Returns its exit code. pythons: {a place below the folder: the script that is its python}."""
    for place, text in pythons.items():
        (folder / place).mkdir(parents=True)
        (folder / place / "python").write_text(text)
        (folder / place / "python").chmod(0o755)
    environment = os.environ | {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}"}
    return subprocess.call(["bash", recipe, "photos"], cwd=folder, env=environment)


@pytest.mark.parametrize("system", ["lbm", "stereo", "moge", "pi3", "mvdiff"])
def test_each_step_has_what_it_starts_from(system, tmp_path):
    recipe = ROOT / system / "configs" / "base.sh"
    assert run_recipe(recipe, tmp_path, {"bin": NOTE}) == 0
    calls = [json.loads(line) for line in (tmp_path / "calls").read_text().splitlines()]

    made = [word for call in calls for word in call if word.startswith("data/base/")]
    runs = ["small", "mvdiff/base", None]  # what is there before
    for call in calls:
        if call[0] != f"{system}/train.py":
            continue
        words = [str(ROOT / word) if word.endswith(".yaml") else word for word in call[1:]]
        cfg = parse(system, *words)
        assert cfg.init in runs
        assert cfg.workspace not in runs
        runs.append(cfg.workspace)
        for place in data_of(cfg):
            assert any(f"{place}/".startswith(f"{name.removesuffix('.part')}/") for name in made)
    assert len(runs) > 3 and calls[-1][0] in ("-c", "-")
    assert runs[-1] in (calls[-1][1] if calls[-1][0] == "-c" else recipe.read_text())


@pytest.mark.parametrize("system", ["stereo", "moge", "pi3"])
def test_rooms_are_rendered_first_and_in_their_own_environment(system, tmp_path):
    recipe = ROOT / system / "configs" / "base.sh"
    pythons = {"bin": "#!/bin/sh\nexit 3\n", "rooms_env/bin": '#!/bin/sh\necho "$@" >> calls\n'}
    assert run_recipe(recipe, tmp_path, pythons) == 3
    rendered = (tmp_path / "calls").read_text().count("-m synth rooms")
    assert rendered == recipe.read_text().count("-m synth rooms") > 0


def data_of(value) -> list[str]:
    """Places under data/base that a configuration names."""
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return [place for item in value for place in data_of(item)]
    return [value] if isinstance(value, str) and value.startswith("data/base/") else []
