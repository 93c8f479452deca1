"""stereo's results for other programs: weights for the official code, and what a cloud lacks."""

import numpy as np
import pytest
import torch
import yaml
from runs import script

from stereo.weights import LOOKUP_KERNEL, PATCH_KERNEL, load_model

PAIR = "stereo/infer.py demo/left.jpg demo/right.jpg --checkpoint small --iters 1 --scale 0.25"
VITS = {LOOKUP_KERNEL: torch.zeros(1), PATCH_KERNEL: torch.zeros(384)}  # what tells the network

pytestmark = pytest.mark.usefixtures("run_opencv_once")


def convert(source, target, code=0) -> str:
    return script("stereo/tools/convert.py", "-i", source, "-o", target, code=code)


def test_converted_weights_have_what_the_official_code_reads(tmp_path):
    source, target = tmp_path / "in.pth", tmp_path / "out/model.pth"
    torch.save({"model": VITS, "config": {"max_disp": 192}, "step": 7}, source)
    assert "cannot load" not in convert(source, target)
    expected = {"vit_size": "vits", "max_disp": 192, "corr_levels": 2, "corr_radius": 4}
    expected |= {"hidden_dims": [128] * 3, "n_gru_layers": 3, "n_downsample": 2}
    beside = target.with_name("cfg.yaml")
    assert yaml.safe_load(beside.read_text()) == expected | {"mixed_precision": True}
    stored = torch.load(target, weights_only=True)
    assert (stored["global_step"], stored["epoch"]) == (7, 0)

    # A published file keeps its values, also in a folder that an earlier version has written
    published = expected | {"mixed_precision": False, "valid_iters": 16}
    (tmp_path / "cfg.yaml").write_text(yaml.safe_dump(published))
    torch.save({"model": VITS, "global_step": 9, "epoch": 3}, source)
    beside.write_text("vit_size: vits\nmax_disp: 192\n")
    convert(source, target)
    assert yaml.safe_load(beside.read_text()) == published
    stored = torch.load(target, weights_only=True)
    assert (stored["global_step"], stored["epoch"]) == (9, 3)
    assert "belongs to another network" in convert("small", target, code=2)


@pytest.mark.expensive
def test_a_network_that_the_official_code_lacks_is_named(tmp_path):
    for _ in range(2):
        assert "cannot load these weights" in convert("small", tmp_path / "model.pth")
    assert load_model(tmp_path / "model.pth").max_disp == 64


@pytest.mark.parametrize(
    "config, inference, told",
    [
        ({}, {}, ["attend over disparities"]),
        ({"legacy_head_attention": True, "corr_levels": 4}, {"iters": 32}, ["attend over heads"]),
        ({}, {"iters": 8, "refine": True}, ["disparities", "--valid_iters 8", "--no-refine"]),
        (
            {"hidden_dims": [64] * 3},
            {},
            ["cannot load these weights: it does not support hidden_dims"],
        ),
        (
            {"n_gru_layers": 2},
            {},
            ["cannot load these weights: it does not support n_gru_layers=2"],
        ),
    ],
)
def test_what_the_official_code_does_otherwise_is_told(config, inference, told, tmp_path):
    torch.save({"model": VITS, "config": config, "inference": inference}, tmp_path / "in.pth")
    _, *lines = convert(tmp_path / "in.pth", tmp_path / "out/model.pth").splitlines()
    assert all(words in line for words, line in zip(told, lines, strict=True))


@pytest.mark.expensive
def test_converted_weights_follow_the_suffix_and_keep_their_settings(tmp_path):
    convert("base", tmp_path / "model.pt")
    convert(tmp_path / "model.pt", tmp_path / "again.safetensors")
    base = load_model("base").state_dict()
    for path in (tmp_path / "model.pt", tmp_path / "again.safetensors"):
        model = load_model(path)
        assert model.inference_settings == {"iters": 1, "refine": True}
        assert all(torch.equal(value, base[key]) for key, value in model.state_dict().items())


@pytest.mark.expensive
def test_points_beyond_z_far_are_counted(tmp_path):
    (tmp_path / "K.txt").write_text("720 0 180 0 720 120 0 0 1\n0.54\n")
    words = [*PAIR.split(), "--out", tmp_path, "--intrinsics", tmp_path / "K.txt"]
    output = script(*words)
    depth = np.load(tmp_path / "left_depth.npy")
    assert f"points removed: {(depth > 10).sum()} beyond 10 m" in output and "--z_far" in output
    output = script(*words, "--z_far", "inf")
    assert f"left.ply: {(depth > 0).sum()} points" in output and "--z_far" not in output


@pytest.mark.parametrize(
    "option", ["--baseline 0.1", "--intrinsics_size 9 9", "--z_far -1", "--max_disp 0", "--hiera 2"]
)
def test_options_that_cannot_act_are_refused(option, tmp_path):
    output = script(*PAIR.split(), "--out", tmp_path / "out", *option.split(), code=2)
    assert option.split()[0] in output.splitlines()[-1] and not (tmp_path / "out").exists()
