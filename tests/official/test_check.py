"""check.py (`make test-official`), with stand-ins for the official checkpoints in a Hugging Face
cache, and with networks whose output is known.
"""

import json
import re
import shutil
from functools import cache, partial
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from huggingface_hub import constants
from runs import ROOT, call
from scipy.spatial.transform import Rotation
from tiny_pi3 import X_SIZES, tiny_x

import synth.mvdiff
import synth.stereo
from common.tensors import save_safetensors
from common.weights import read_weights
from pi3.model import Pi3, Pi3X

SCRIPT = ROOT / "tests" / "official" / "check.py"
SCORES = re.compile(r"(?m)^(\w+ \S+): .* (\S+), \w+ (\S+), trivial .*: (passed|FAILED)$")


@pytest.fixture(scope="module")
def program():
    """The script as a module, with less data."""
    spec = spec_from_file_location("official_check", SCRIPT)
    module = module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(ROOT)  # the script replaces the first entry
        spec.loader.exec_module(module)
    module.SCENES = 1
    module.FRAMES = 4
    return module


@pytest.fixture
def check(program, capsys):
    """A function that runs the script, and returns {model: verdict} and the whole output."""

    def start(*words, code):
        program.measure.cache_clear()
        ended = call(program.main, *words)
        output = "".join(capsys.readouterr())
        assert ended == code, output
        return {model: verdict for model, _, _, verdict in SCORES.findall(output)}, output

    return start


@pytest.fixture
def cached(tmp_path, monkeypatch):
    """A function that returns the folder of a repository in an empty cache."""
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)

    def folder_of(repo: str) -> Path:
        model = tmp_path / "hub" / f"models--{repo.replace('/', '--')}"
        snapshot = model / "snapshots" / (40 * "a")
        snapshot.mkdir(parents=True, exist_ok=True)
        (model / "refs").mkdir(exist_ok=True)
        (model / "refs" / "main").write_text(snapshot.name)
        return snapshot

    return folder_of


def included(folder: str, name: str) -> tuple[dict, dict]:
    weights, about = read_weights(ROOT / folder / f"{name}.safetensors")
    return dict(weights), about["config"]


def put_lbm(cached, name: str) -> Path:
    weights, config = included("lbm", name)
    path = cached("ZhengGuangze/LBM") / "lbm.pt"
    torch.save({"model": weights, "config": config}, path)
    return path


def put_pi3(cached, repo: str, weights: dict, config: dict) -> None:
    path = cached(f"yyfz233/{repo}") / "model.safetensors"
    save_safetensors(weights, path, {"config": json.dumps(config)})


def errors_in(output: str) -> list[str]:
    assert "Traceback" not in output
    return [line for line in output.splitlines() if line.startswith("error: ")]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, reference, verdict", [("base", "small", "passed"), ("small", "base", "FAILED")]
)
def test_only_a_better_checkpoint_passes(check, cached, name, reference, verdict):
    put_lbm(cached, name)
    verdicts, _ = check("lbm=official", "--reference", reference, code=int(verdict == "FAILED"))
    assert verdicts == {"lbm official": verdict}


def test_each_failed_or_damaged_download_is_one_line(check, cached):
    path = put_lbm(cached, "small")
    path.write_bytes(path.read_bytes()[:100_000])
    verdicts, output = check("--large", code=1)
    damaged, *missing = errors_in(output)
    assert str(path) in damaged and len(missing) == 8 and "moge=FILE" in missing[0]
    assert not verdicts and "9 of 9 FAILED" in output and "--stereo FILE" in output


@pytest.mark.expensive
def test_what_the_loaders_tolerate_fails(check, cached):
    weights, config = included("pi3", "small")
    put_pi3(cached, "Pi3", weights | {"depth_emb": torch.zeros(1)}, config)
    weights = {key: it for key, it in tiny_x().state_dict().items() if key != "depth_emb"}
    put_pi3(cached, "Pi3X", weights, X_SIZES)
    weights, config = included("mvdiff", "base")
    folder = cached("flamehaze1115/wonder3d-v1.0")
    shutil.copytree(ROOT / "mvdiff/base", folder, dirs_exist_ok=True)
    (folder / "unet/config.json").write_text(json.dumps(config))
    weights = {key: weights[key] for key in weights if "_joint_" not in key}
    torch.save(weights, folder / "unet/diffusion_pytorch_model.bin")
    _, output = check("pi3=official", "pi3=x", "mvdiff=official", code=1)
    faults = "depth_emb is unexpected", "depth_emb is missing", "no cross-domain layers"
    for line, fault in zip(errors_in(output), faults, strict=True):
        assert fault in line


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["lbm", "stereo", "moge", "pi3", "mvdiff"])
def test_a_real_network_is_scored_and_a_tie_fails(check, folder):
    verdicts, _ = check(f"{folder}=small", "--reference", "small", code=1)
    assert verdicts == {f"{folder} small": "FAILED"}


# ------------------------------------------------------------------------------ known outputs


def network(infer, kind=None, **attributes):
    model = mock.NonCallableMock(kind or [])
    model.configure_mock(infer=infer, **attributes)
    return model


def shelf_poses(program) -> np.ndarray:
    """The script's cameras as camera-to-world matrices."""
    poses = np.tile(np.eye(4), (len(program.SHELF), 1, 1))
    poses[1:, :3, :3] = Rotation.from_rotvec(program.ROTATIONS, degrees=True).as_matrix()
    poses[1:, :3, 3] = program.POSITIONS
    return poses


def lbm_with(program, change):
    clip = program.generate_clip(0)
    tracks = change(clip["coords"].swapaxes(0, 1))
    return network(lambda *_: {"tracks": tracks, "visible": change(~clip["occluded"].T)})


def moge_with(program, change, metric=True):
    depths = iter(change(program.read_shelf()[1]))
    return network(lambda *_, **__: {"depth": next(depths)}, scale_head=metric or None)


def pi3_with(program, change, metric=True, cameras=np.copy):
    points = change(program.read_shelf()[1])[..., None].repeat(3, -1)
    out = {"local_points": points, "camera_poses": cameras(shelf_poses(program))}
    return network(lambda _: out, Pi3X if metric else Pi3)


def stereo_with(program, change):
    pair = synth.stereo.pair(0, 0, (256, 320), stream=program.STREAM)
    return network(lambda *_: change(pair["disparity_left"]))


def mvdiff_with(program, change):
    normals = []
    for name, view in synth.mvdiff.views(0, 0, 256, chair=True).items():
        in_front_axes = change(view["normals"]) * ([-1, 1, -1] if name == "back" else 1)
        normals.append(np.uint8(127.5 * (in_front_axes.clip(-1, 1) + 1)))
    return network(lambda *_, **__: {"normal": normals}, unet=SimpleNamespace(steps=1))


STAND_INS = {"lbm": lbm_with, "moge": moge_with, "pi3": pi3_with}
STAND_INS |= {"stereo": stereo_with, "mvdiff": mvdiff_with}
CONSTANT = dict.fromkeys(STAND_INS, lambda truth: np.full_like(truth, np.median(truth)))
CONSTANT["lbm"] = lambda tracks: tracks[:1].repeat(len(tracks), 0)
CONSTANT["mvdiff"] = lambda normals: np.zeros_like(normals) + np.array([0, 0, 1])
RENDERERS = {"synth.stereo.pair": cache(synth.stereo.pair)}
RENDERERS["synth.mvdiff.views"] = cache(synth.mvdiff.views)


@pytest.fixture
def passes(program, monkeypatch, capsys):
    """A function that tells whether a network passes whose output is change(ground truth). Any
    score beats the reference's, so that the other checks decide.
    """
    for name, renderer in RENDERERS.items():
        monkeypatch.setattr(name, renderer)

    def passes(folder: str, change=np.copy, **options) -> bool:
        task = program.TASKS[folder]
        results = {"mine": task.score(STAND_INS[folder](program, change, **options))}
        results["base"] = program.Result(-np.inf if task.higher_is_better else np.inf, 0)
        monkeypatch.setattr(program, "measure", lambda _, name: results[name])
        code = call(program.main, f"{folder}=mine")
        assert capsys.readouterr().out.endswith("FAILED\n" if code else "passed\n")
        return code == 0

    return passes


@pytest.mark.expensive
@pytest.mark.parametrize("folder", STAND_INS)
def test_exact_output_passes_and_constant_output_fails(passes, folder):
    assert passes(folder)
    assert not passes(folder, CONSTANT[folder])


@pytest.mark.expensive
@pytest.mark.parametrize("folder", ["moge", "pi3"])
def test_only_metric_networks_need_the_right_unit(passes, folder):
    for factor, is_close in {0.3: False, 0.4: True, 2.5: True, 1000: False}.items():
        assert passes(folder, partial(np.multiply, factor)) == is_close
    assert passes(folder, partial(np.multiply, 1000), metric=False)


def moved(poses: np.ndarray, factor: float) -> np.ndarray:
    poses = poses.copy()
    poses[:, :3, 3] *= factor
    return poses


WRONG_CAMERAS = {
    "inverted": np.linalg.inv,
    "still": lambda poses: poses[:1].repeat(len(poses), 0),
    "only turning": partial(moved, factor=0),
    "moving backwards": partial(moved, factor=-1),
    "OpenGL's axes": lambda poses: poses * [1, -1, -1, 1],
    "not finite": lambda poses: poses * np.nan,
}


@pytest.mark.expensive
@pytest.mark.parametrize("fault", WRONG_CAMERAS)
def test_wrong_cameras_fail(passes, fault):
    assert not passes("pi3", cameras=WRONG_CAMERAS[fault])


@pytest.mark.expensive
def test_cameras_may_have_any_origin_and_scale(passes):
    assert passes("pi3", metric=False, cameras=lambda poses: poses[2] @ moved(poses, 7))
