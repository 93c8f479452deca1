"""The table "In place of the official code" of docs/copying.md: each row is run as it is written.

A row's check takes the code spans of its right column as arguments, so it fails if they change.
"""

import math
import re
from importlib import import_module

import numpy as np
import pytest
import torch
from runs import section
from tiny_exports import MOGE_V1, MOGE_V2, PI3, STEREO

from common import hub
from moge.model import MoGeV1, MoGeV2
from pi3.model import Pi3, Pi3X
from stereo.model import FoundationStereo, predict_coarse_to_fine

N, H, W = 2, 28, 42
PAIR = ("left", "right")
PI3X = PI3 | {"enc_dim": 32, "dec_dim": 32, "metric_dim": 16, "metric_heads": 2}
PI3X |= {"conv_widths": [32, 32, 32]}
CHECKS = {}  # {(system, a word of the official call): function}


def rows() -> list[list[str]]:
    lines = section("copying", "In place of the official code").splitlines()
    return [line.strip("| ").split(" | ") for line in lines if line.startswith("|")][2:]


def spans(cell: str) -> list[str]:
    return re.findall("`(.*?)`", cell)


def keys_of(row: list[str]) -> list[tuple[str, str]]:
    return [key for key in CHECKS if key[0] == row[0] and key[1] in row[1]]


def row_of(system: str, word: str) -> list[str]:
    (row,) = (it for it in rows() if (system, word) in keys_of(it))
    return row


def checks(system: str, word: str):
    return lambda function: CHECKS.setdefault((system, word), function)


def adding(call: str, option: str) -> str:
    """The call with one more argument."""
    before, _, after = call.rpartition(")")
    return f"{before}, {option}){after}"


def same_weights(a, b) -> bool:
    ours, theirs = a.state_dict(), b.state_dict()
    return ours.keys() == theirs.keys() and all(ours[name].equal(theirs[name]) for name in ours)


def load_pi3x(folder):
    """As users get it: the part for conditions is read by the first call with some."""
    model = Pi3X(**PI3X)
    for name, value in model.named_parameters():
        if name.startswith(("ray_embed", "pose_inject_blk")):  # some begin at 0
            value.normal_(std=0.1)
    torch.save({"model": model.state_dict(), "config": PI3X}, folder / "x.pt")
    return import_module("pi3.weights").load_model(folder / "x.pt")


def stereo_names() -> dict:
    left = 255 * torch.rand(1, 3, 40, 70)  # which needs padding
    model = FoundationStereo(**STEREO).eval()
    return {"model": model, "left": left, "right": left.roll(-2, 3), "torch": torch}


@checks("moge, pi3", "from_pretrained")
def loading(call, *, folder, monkeypatch, **_):
    networks = {"moge": (MoGeV1(**MOGE_V1), "model_config", MOGE_V1)}
    networks["pi3"] = Pi3(**PI3), "config", PI3
    for system, (model, key, sizes) in networks.items():
        file = folder / f"{system}.pt"
        torch.save({"model": model.state_dict(), key: sizes}, file)
        monkeypatch.setattr(hub, "download", lambda *_, file=file, **__: file)
        for name in ("owner/name", file):
            names = vars(import_module(f"{system}.weights")) | {"name": name, "device": "cpu"}
            assert same_weights(eval(call, names), model)


@checks("moge", "infer(")
def inferring(key, **_):
    options = {"fov_x": 60, "resolution_level": 9, "num_tokens": 12, "apply_mask": False}
    options |= {"force_projection": True, "use_fp16": False}
    for model in (MoGeV1(**MOGE_V1), MoGeV2(**MOGE_V2), MoGeV2(**MOGE_V2 | {"normal_head": None})):
        out = model.infer(image=torch.rand(3, H, W), **options)
        assert out[key].shape == out["points"].shape == (H, W, 3)
        assert {"depth", "mask", "intrinsics"} <= out.keys()


@checks("moge", "return_class_token")
def encoding(call, **_):
    names = {"model": MoGeV2(**MOGE_V2), "image": torch.rand(2, 3, 50, 60), "rows": 3, "columns": 4}
    features, token = eval(call, names)
    assert features.shape == (2, 32, 3, 4) and token.shape == (2, 16)


@checks("pi3", "model(imgs)")
def calling(argument, *, row, **_):
    model, imgs = Pi3(**PI3).eval(), torch.rand(1, N, 3, H, W)
    out = eval(*spans(row[1]), {"model": model, "imgs": imgs})
    assert out["points"].shape == (1, N, H, W, 3) and out["camera_poses"].shape == (1, N, 4, 4)
    assert model(**{argument: imgs})["local_points"].equal(out["local_points"])


@checks("pi3", "is_training")
def decoding(statement, **_):
    model, images = Pi3(**PI3).eval(), torch.rand(2, N, 3, H, W)
    seen = []
    model.point_decoder.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0]))
    model(images)
    exec(statement, names := {"model": model, "images": images, "N": N, "H": H, "W": W})
    assert names["hidden"].equal(seen[0])


@checks("pi3", "patch_start_idx")
def sizes(expression, *, row, **_):
    model = Pi3(**PI3 | {"dec_dim": 32})
    start, patch, width = eval(row[2].replace("`", ""), {"model": model})
    hidden = model.decode(model.encode(torch.rand(1, N, 3, H, W)), N, 2, 3)
    assert hidden.shape == (N, start + (H // patch) * (W // patch), 2 * width)
    assert eval(expression, {"model": model}) == 32


@checks("pi3", "a hook")
def hooking(name, **_):
    model, images = Pi3(**PI3).eval(), torch.rand(1, N, 3, H, W)
    patches = model.encode(images)
    seen = []
    for module in (model.encoder, model.get_submodule(name)):
        module.register_forward_hook(lambda module, _, out: seen.append((module, out)))
    model(images)
    ((module, tokens),) = seen
    assert module is not model.encoder and tokens[:, -6:].equal(patches)


@checks("pi3", "depth_edge")
def edges(module, absolute, option, *, row, **_):
    depth = torch.tensor([[1.0, 1, 1.1, 1.1, 1.1, 100, 100, 100, 101, 101]])
    names = vars(import_module(module)) | {"depth": depth, "math": math}
    columns = lambda call: eval(call, names)[0].nonzero()[:, 0].tolist()
    assert columns(*spans(row[1])) == [1, 2, 4, 5]
    assert columns(f"depth_edge(depth, {absolute}=0.5, {option})") == [4, 5, 7, 8]


@checks("Pi3X", "depths=d")
def conditioning(call, module, *, folder, **_):
    model, images = load_pi3x(folder), torch.rand(1, N, 3, H, W)
    d = 1 + torch.rand(1, N, H, W)
    K = torch.tensor([[40.0, 0, 20], [0, 40, 14], [0, 0, 1]]).repeat(1, N, 1, 1)
    p = torch.eye(4).repeat(1, N, 1, 1)
    p[0, 1, :3, 3] = 0.3
    masks = {name: np.ones((1, N), bool) for name in ("depths", "rays", "poses")}
    names = {"model": model, "images": images, "masks": masks, "d": d, "K": K, "p": p}
    out = eval(call, vars(import_module(module)) | names | {"H": H, "W": W})
    assert not torch.allclose(out["local_points"], model(images)["local_points"])
    given = import_module("pi3.nets.given").known_views([(H, W)] * N, (W, H), d[0], K[0], p[0])
    expected = model(images, given.conditions(images.device))
    torch.testing.assert_close(out["local_points"], expected["local_points"])


@checks("stereo", "FoundationStereo(cfg)")
def loading_stereo(call, option, *, folder, **_):
    model = FoundationStereo(**STEREO)
    torch.save({"model": model.state_dict(), "config": STEREO}, file := folder / "stereo.pt")
    names = vars(import_module("stereo.weights")) | {"file": file, "device": "cpu"}
    usual, legacy = eval(call, names), eval(adding(call, option), names)
    assert same_weights(usual, model) and same_weights(legacy, model)
    pair = 255 * torch.rand(2, 1, 3, 32, 64)
    assert not usual(*pair, 1)["init"].equal(legacy(*pair, 1)["init"])


@checks("stereo", "InputPadder")
def matching(call, official_option, option, **_):
    names = stereo_names()
    padded = [torch.nn.functional.pad(names[it], (13, 13, 12, 12), "replicate") for it in PAIR]
    expected = names["model"](*padded, iters=32)["preds"][-1][..., 12:-12, 13:-13]
    torch.testing.assert_close(eval(call, names), expected, atol=0.02, rtol=0.01)
    assert official_option == "mixed_precision"
    kinds = set()
    for layer in names["model"].modules():
        if isinstance(layer, torch.nn.Conv2d):
            layer.register_forward_hook(lambda _, __, out: kinds.add(out.dtype))
    half = eval(adding(call.replace("32", "1"), option), names)
    assert torch.float16 in kinds
    assert half.dtype == torch.float32 and half.shape == (1, 1, 40, 70) and half.isfinite().all()


@checks("stereo", "run_hierachical")
def matching_in_two_stages(method, option, **_):
    names = stereo_names()
    call = spans(row_of("stereo", "InputPadder")[2])[0].replace("32", "1")
    assert f"model.{method}(" in call
    expected = predict_coarse_to_fine(names["model"], *(names[it] for it in PAIR), 1)
    torch.testing.assert_close(eval(adding(call, option), names), expected, atol=0.02, rtol=0.01)
    assert not torch.allclose(eval(call, names), expected, atol=0.02, rtol=0.01)


@checks("lbm", "LBM_online")
def tracking(start, step, *keys, **_):
    model = import_module("lbm.weights").load_model("small", "cpu")
    names = {"model": model, "points": torch.tensor([[40.0, 20], [9, 50]])}
    names |= {"frame": torch.randint(256, (1, 3, 64, 96), dtype=torch.uint8)}
    exec(start, names := vars(import_module("lbm.model")) | names)
    out = eval(step, names)
    assert set(out) == set(keys) and (out["points"] - names["points"]).abs().max() < 4


@checks("mvdiff", "from_pretrained")
def loading_mvdiff(call, **_):
    names = vars(import_module("mvdiff.weights")) | {"name": "small", "device": "cpu"}
    assert eval(call, names).unet.num_views == 6


@checks("mvdiff", "guidance_scale")
def generating(call, *keys, **_):
    model = import_module("mvdiff.weights").load_model("small", "cpu")
    rgba = np.pad(np.full((16, 16, 4), 255, np.uint8), [(8, 8), (8, 8), (0, 0)])
    out = eval(call.replace("20", "2"), {"model": model, "rgba": rgba, "torch": torch})
    for views in (out[eval(key)] for key in keys[:2]):
        assert views.dtype == np.uint8 and views.shape == (6, *[views.shape[1]] * 2, 3)


def test_every_row_has_one_check():
    assert sorted(keys_of(row) for row in rows()) == sorted([key] for key in CHECKS)


def case_of(key: tuple[str, str]):
    is_expensive = key[0] in ("stereo", "Pi3X", "moge, pi3", "lbm", "mvdiff")
    return pytest.param(*key, marks=[pytest.mark.expensive] * is_expensive)


@pytest.mark.parametrize(("system", "word"), [case_of(key) for key in CHECKS])
@torch.no_grad()
def test_a_row_does_what_it_says(system, word, tmp_path, monkeypatch):
    torch.manual_seed(0)
    row = row_of(system, word)
    CHECKS[system, word](*spans(row[2]), row=row, folder=tmp_path, monkeypatch=monkeypatch)
