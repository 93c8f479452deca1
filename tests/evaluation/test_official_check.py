"""`make test-official`, with stand-ins for the official checkpoints in a Hugging Face cache.

Only in stereo does a stand-in that is quick to make beat `base`. The other passing ones hold the
weights of `base`, and are compared with `small`.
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
import yaml
from huggingface_hub import constants
from repetitions import repetition
from runs import ROOT, call, run
from scipy.spatial import KDTree
from scipy.spatial.transform import Rotation

import synth.mvdiff
import synth.stereo
from common.pretrained import ENCODER
from common.tensors import save_safetensors
from common.weights import NoRandomInit, read_weights
from lbm.model import LBM
from mvdiff.weights import Networks
from pi3.model import Pi3, Pi3X
from pi3.weights import new_network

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


@pytest.fixture
def with_encoder(fetch, request):
    """`cached`, with the encoder that `base` of moge and pi3 needs."""
    encoder = fetch(ENCODER)
    cached = request.getfixturevalue("cached")
    (cached(ENCODER) / encoder.name).symlink_to(encoder)
    return cached


@pytest.fixture
def one_image(program, monkeypatch):
    """Enough for moge, which scores each image by itself."""
    monkeypatch.setattr(program, "SHELF", program.SHELF[:1])


def included(folder: str, name: str) -> tuple[dict, dict]:
    weights, about = read_weights(ROOT / folder / f"{name}.safetensors")
    return dict(weights), about["config"]


def put_lbm(cached, name: str) -> Path:
    weights, config = included("lbm", name)
    path = cached("ZhengGuangze/LBM") / "lbm.pt"
    torch.save({"model": weights, "config": config}, path)
    return path


def put_moge(cached, repo: str, weights: dict, config: dict) -> None:
    torch.save({"model_config": config, "model": weights}, cached(f"Ruicheng/{repo}") / "model.pt")


def put_pi3(cached, repo: str, weights: dict, config: dict) -> None:
    path = cached(f"yyfz233/{repo}") / "model.safetensors"
    save_safetensors(weights, path, {"config": json.dumps(config)})


def put_mvdiff(cached, weights: dict, config: dict) -> None:
    folder = cached("flamehaze1115/wonder3d-v1.0")
    shutil.copytree(ROOT / "mvdiff" / "base", folder, dirs_exist_ok=True)
    (folder / "unet" / "config.json").write_text(json.dumps(config))
    torch.save(weights, folder / "unet" / "diffusion_pytorch_model.bin")


def tiny_pi3x() -> tuple[dict, dict]:
    config = yaml.safe_load((ROOT / "pi3" / "configs" / "tiny_x.yaml").read_text())["model"]
    torch.manual_seed(0)
    return new_network(config).state_dict(), config | {"resolution": [112, 84]}


def errors_in(output: str) -> list[str]:
    assert "Traceback" not in output
    return [line for line in output.splitlines() if line.startswith("error: ")]


@pytest.mark.expensive
def test_better_checkpoints_pass(check, with_encoder, one_image):
    put_lbm(with_encoder, "base")
    put_moge(with_encoder, "moge-2-vits-normal", *included("moge", "base"))
    verdicts, output = check("--reference", "small", code=0)
    assert verdicts == {"lbm official": "passed", "moge official": "passed"}
    tracking, depth = SCORES.findall(output)
    assert float(tracking[1]) > float(tracking[2]) and float(depth[1]) < float(depth[2])
    assert output.splitlines()[2:] == ["test-official: passed"]


@pytest.mark.expensive
def test_a_checkpoint_below_base_fails(check, cached):
    put_lbm(cached, "small")
    verdicts, output = check("lbm=official", code=1)
    assert verdicts == {"lbm official": "FAILED"}
    score, base = re.search(r"AJ \(%\) (\S+), base (\S+),", output).groups()
    assert 0 < float(score) < float(base)


@pytest.mark.expensive
def test_a_failed_download_is_one_line_and_the_next_model_is_checked(
    check, with_encoder, one_image
):
    put_moge(with_encoder, "moge-2-vits-normal", *included("moge", "base"))
    verdicts, output = check("--reference", "small", code=1)
    (line,) = errors_in(output)
    assert line.startswith("error: lbm official: ZhengGuangze/LBM/lbm.pt ")
    assert line.endswith("retry with internet access, or pass a downloaded file as lbm=FILE")
    assert verdicts == {"moge official": "passed"}
    assert len(output.splitlines()) == 3 and "1 of 2 FAILED" in output


def test_a_damaged_download_is_one_line(check, cached):
    path = put_lbm(cached, "small")
    path.write_bytes(path.read_bytes()[:100_000])
    verdicts, output = check("lbm=official", code=1)
    (line,) = errors_in(output)
    assert line.startswith(f"error: lbm official: cannot read weights from {path}")
    assert "download it again" in line and not verdicts


@pytest.mark.expensive
@pytest.mark.parametrize("fault", ["missing", "unexpected"])
def test_a_missing_or_extra_tensor_fails(check, cached, fault):
    """lbm.pt is as published: the full network, and no config."""
    with NoRandomInit():
        tracker = LBM().state_dict()
    geometry, config = included("moge", "small")
    names = []
    for weights in (tracker, geometry):
        if fault == "missing":
            names.append(weights.popitem()[0])
        else:
            names.append("extra.weight")
            weights["extra.weight"] = torch.zeros(1)
    torch.save({"model": tracker}, cached("ZhengGuangze/LBM") / "lbm.pt")
    put_moge(cached, "moge-2-vits-normal", geometry, config)
    verdicts, output = check(code=1)
    for line, name in zip(errors_in(output), names, strict=True):
        assert f"1 difference: {name} is {fault}" in line
    assert not verdicts


@repetition
def test_what_the_loaders_tolerate_fails(check, cached):
    weights, config = included("pi3", "small")
    put_pi3(cached, "Pi3", weights | {"depth_emb": torch.zeros(1)}, config)
    weights, config = tiny_pi3x()
    del weights["depth_emb"]
    put_pi3(cached, "Pi3X", weights, config)
    weights, config = included("mvdiff", "base")
    put_mvdiff(cached, {key: weights[key] for key in weights if "_joint_" not in key}, config)
    _, output = check("pi3=official", "pi3=x", "mvdiff=official", code=1)
    faults = "depth_emb is unexpected", "depth_emb is missing", "no cross-domain layers"
    for line, fault in zip(errors_in(output), faults, strict=True):
        assert fault in line


@repetition
def test_a_tie_and_outputs_that_are_not_finite_fail(check, cached, one_image):
    weights, config = included("moge", "small")
    put_moge(cached, "moge-vitl", weights, config)
    broken = {name: value * torch.nan for name, value in weights.items()}
    put_moge(cached, "moge-2-vitl", broken, config)
    verdicts, _ = check("moge=v1", "moge=vitl-plain", "--reference", "small", code=1)
    assert verdicts == {"moge v1": "FAILED", "moge vitl-plain": "FAILED"}


@repetition
def test_without_a_network_every_download_fails(tmp_path):
    output = run(SCRIPT, "--large", code=1, HF_HUB_CACHE=str(tmp_path), HF_HUB_OFFLINE="1")
    assert len(errors_in(output)) == 9 and "9 of 9 FAILED" in output
    assert output.startswith("stereo is left out: download it from https://github.com/NVlabs/")


@pytest.mark.slow
def test_the_large_models(check, with_encoder):
    put_lbm(with_encoder, "base")
    for repo in ("vits-normal", "vitb-normal", "vitl-normal", "vitl"):
        put_moge(with_encoder, f"moge-2-{repo}", *included("moge", "base"))
    put_moge(with_encoder, "moge-vitl", *included("moge", "small"))
    put_mvdiff(with_encoder, *included("mvdiff", "base"))
    put_pi3(with_encoder, "Pi3", *included("pi3", "base"))
    put_pi3(with_encoder, "Pi3X", *tiny_pi3x())
    verdicts, output = check("--large", "--reference", "small", code=1)
    assert not errors_in(output)
    assert verdicts.pop("moge v1") == "FAILED"  # a tie
    assert verdicts.pop("pi3 x") == "FAILED"  # random weights
    assert verdicts.pop("mvdiff official") == "FAILED"  # on the chair, flat normals beat `base`
    assert list(verdicts.values()) == 6 * ["passed"]


@pytest.mark.slow
def test_stereo_takes_a_file(check, program, cached, tmp_path, monkeypatch):
    """`small` and `base` are level on this pair, so the score to beat is given: half the pixels."""
    measure = program.measure
    half = program.Result(50.0, 100.0)
    given = lambda folder, name: half if name == "base" else measure(folder, name)
    given.cache_clear = measure.cache_clear
    monkeypatch.setattr(program, "measure", given)
    weights, config = included("stereo", "small")
    file = tmp_path / "model_best_bp2.pth"
    torch.save({"model": weights, "global_step": 1, "epoch": 1}, file)
    file.with_name("cfg.yaml").write_text(yaml.safe_dump(config))
    verdicts, output = check("--large", "--stereo", file, code=1)
    assert verdicts == {f"stereo {file}": "passed"}
    assert "left out" not in output and "9 of 10 FAILED" in output


@repetition
def test_the_chair_keeps_its_framing(program, cached, monkeypatch):
    """By default it would be rescaled for weights that, like Wonder3D's, store no object size."""
    put_mvdiff(cached, *included("mvdiff", "base"))
    infer = Networks.infer
    one_step = lambda model, image, **options: infer(model, image, **options | {"steps": 1})
    monkeypatch.setattr(Networks, "infer", one_step)
    monkeypatch.setattr(synth.mvdiff, "views", RENDERERS["synth.mvdiff.views"])
    program.measure.cache_clear()
    assert program.measure("mvdiff", "official") == program.measure("mvdiff", "base")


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


def test_the_stored_cameras_align_the_measured_depth(program):
    to_rays = np.linalg.inv(np.loadtxt(ROOT / "demo/shelf/intrinsics.txt")).T
    clouds = []
    for depth in program.read_shelf()[1]:
        v, u = np.argwhere(depth > 0)[::10].T
        clouds.append(depth[v, u, None] * np.stack([u, v, np.ones_like(u)], 1) @ to_rays)
    first = KDTree(clouds[0])
    gap = lambda points: np.median(first.query(points)[0])
    for cloud, pose in zip(clouds[1:], shelf_poses(program)[1:], strict=True):
        assert gap(cloud @ pose[:3, :3].T + pose[:3, 3]) < min(0.02, gap(cloud) / 2)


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


STAND_INS = {
    "lbm": lbm_with,
    "moge": moge_with,
    "pi3": pi3_with,
    "stereo": stereo_with,
    "mvdiff": mvdiff_with,
}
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


def test_the_help_says_what_is_not_checked(check):
    assert "Not checked: " in check("--help", code=0)[1]
