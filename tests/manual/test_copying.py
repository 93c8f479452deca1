"""docs/copying.md: a folder inside another project, and each call that replaces an official one."""

import math
import re
import shutil
import subprocess
from importlib import import_module

import numpy as np
import pytest
import torch
from runs import ROOT, metrics, readme_commands, run, section
from systems import SYSTEMS
from tiny_exports import MOGE_V1, MOGE_V2, PI3, STEREO

from common import hub
from moge.model import MoGeV1, MoGeV2
from pi3.model import Pi3, Pi3X
from stereo.model import FoundationStereo, predict_coarse_to_fine

N, H, W = 2, 28, 42
PAIR = ("left", "right")
PI3X = PI3 | {"enc_dim": 32, "dec_dim": 32, "metric_dim": 16, "metric_heads": 2}
PI3X |= {"conv_widths": [32, 32, 32]}
HOST_PROJECT = {
    "common/__init__.py": "",
    "common/video.py": "FRAMES = 8\n",
    "datasets/__init__.py": "",
    "datasets/clips.py": """
import numpy as np

from common.video import FRAMES


class Clips:
    def __len__(self):
        return 4

    def __getitem__(self, index):
        rng = np.random.default_rng(index)
        image = rng.integers(0, 256, (96, 128, 3), np.uint8)
        points = rng.uniform(10, 86, (64, 2))
        return {
            "video": np.stack([image] * FRAMES),
            "tracks": np.stack([points] * FRAMES),
            "visible": np.ones((FRAMES, len(points)), bool),
        }
""",
}


@pytest.mark.expensive
def test_a_folder_inside_a_project_with_its_own_common(tmp_path):
    """The page's commands, with few clips and one step; then with the project's data set class."""
    system = SYSTEMS["lbm"]
    for folder in ("lbm", "common", "synth"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    project = tmp_path / "my_project"
    for file, text in HOST_PROJECT.items():
        (project / file).parent.mkdir(parents=True, exist_ok=True)
        (project / file).write_text(text)
    *shell, generate, train = readme_commands(ROOT / "docs/copying.md", "The whole folder")
    subprocess.run(["bash", "-ec", "\n".join(shell)], cwd=tmp_path, check=True)
    assert shell[-1] == f"cd {project.name}"

    few = [f"--{key}={value}" for key, value in system.synth.items()]
    run(*generate.split()[1:], *few, cwd=project)
    small = [f"{key}={value}" for key, value in system.options.items()]
    own = "--data datasets/clips.py:Clips --val null --workspace workspace/clips"
    for name, options in {"lbm_tiny": "", "clips": own}.items():
        run(*train.split()[1:], *options.split(), *small, "max_steps=1", cwd=project)
        assert metrics(project / "workspace" / name)[1]["loss/loss"] > 0


# ------------------------------------------------------------------------------ official calls


@pytest.fixture(autouse=True)
def no_gradients():
    torch.manual_seed(0)
    with torch.no_grad():
        yield


def row(official: str) -> list[str]:
    """The cells of the table's row that has this text in its official call."""
    lines = section("copying", "In place of the official code").splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines if line.startswith("| ")]
    (found,) = (cells for cells in rows[1:] if official in cells[1])
    return found


def ours(official: str) -> list[str]:
    """The code that the table shows in place of an official call."""
    return re.findall("`(.*?)`", row(official)[2])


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


@pytest.mark.expensive
def test_load_model_takes_a_name_or_a_file(tmp_path, monkeypatch):
    (call,) = ours("from_pretrained")
    networks = {"moge": (MoGeV1(**MOGE_V1), "model_config", MOGE_V1)}
    networks["pi3"] = Pi3(**PI3), "config", PI3
    for system, (model, key, sizes) in networks.items():
        file = tmp_path / f"{system}.pt"
        torch.save({"model": model.state_dict(), key: sizes}, file)
        monkeypatch.setattr(hub, "download", lambda *_, file=file, **__: file)
        for name in ("owner/name", file):
            names = vars(import_module(f"{system}.weights")) | {"name": name, "device": "cpu"}
            assert same_weights(eval(call, names), model)


def test_moge_infers_with_the_official_options():
    (key,) = ours("infer(image")
    options = {"fov_x": 60, "resolution_level": 9, "num_tokens": 12, "apply_mask": False}
    options |= {"force_projection": True, "use_fp16": False}
    for model in (MoGeV1(**MOGE_V1), MoGeV2(**MOGE_V2), MoGeV2(**MOGE_V2 | {"normal_head": None})):
        out = model.infer(image=torch.rand(3, H, W), **options)
        assert out[key].shape == out["points"].shape == (H, W, 3)
        assert {"depth", "mask", "intrinsics"} <= out.keys()


def test_moge_encodes():
    (call,) = ours("return_class_token")
    names = {"model": MoGeV2(**MOGE_V2), "image": torch.rand(2, 3, 50, 60), "rows": 3, "columns": 4}
    features, token = eval(call, names)
    assert features.shape == (2, 32, 3, 4) and token.shape == (2, 16)


def test_pi3_is_called():
    (argument,) = ours("model(imgs)")
    model, imgs = Pi3(**PI3).eval(), torch.rand(1, N, 3, H, W)
    out = model(imgs)
    assert out["points"].shape == (1, N, H, W, 3) and out["camera_poses"].shape == (1, N, 4, 4)
    assert model(**{argument: imgs})["local_points"].equal(out["local_points"])


def test_pi3_encodes_and_decodes():
    (statement,) = ours("is_training")
    model, images = Pi3(**PI3).eval(), torch.rand(2, N, 3, H, W)
    seen = []
    model.point_decoder.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0]))
    model(images)
    exec(statement, names := {"model": model, "images": images, "N": N, "H": H, "W": W})
    assert names["hidden"].equal(seen[0])


def test_pi3s_token_counts():
    model = Pi3(**PI3 | {"dec_dim": 32})
    start, patch, width = eval(row("patch_start_idx")[2].replace("`", ""), {"model": model})
    hidden = model.decode(model.encode(torch.rand(1, N, 3, H, W)), N, 2, 3)
    assert hidden.shape == (N, start + (H // patch) * (W // patch), 2 * width)
    assert width == 32


def test_a_hook_sees_pi3s_patches():
    (name,) = ours("a hook")
    model, images = Pi3(**PI3).eval(), torch.rand(1, N, 3, H, W)
    patches = model.encode(images)
    seen = []
    for module in (model.encoder, model.get_submodule(name)):
        module.register_forward_hook(lambda module, _, out: seen.append((module, out)))
    model(images)
    ((module, tokens),) = seen
    assert module is not model.encoder and tokens[:, -6:].equal(patches)


def test_depth_edges():
    module, absolute, option = ours("depth_edge")
    depth = torch.tensor([[1.0, 1, 1.1, 1.1, 1.1, 100, 100, 100, 101, 101]])
    names = vars(import_module(module)) | {"depth": depth, "math": math}
    columns = lambda call: eval(call, names)[0].nonzero()[:, 0].tolist()
    assert columns(row("depth_edge")[1].strip("`")) == [1, 2, 4, 5]
    assert columns(f"depth_edge(depth, {absolute}=0.5, {option})") == [4, 5, 7, 8]


@pytest.mark.expensive
def test_pi3x_takes_known_inputs(tmp_path):
    call, module = ours("depths=d")
    model, images = load_pi3x(tmp_path), torch.rand(1, N, 3, H, W)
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


@pytest.mark.expensive
def test_stereo_loads_with_either_attention(tmp_path):
    call, option = ours("FoundationStereo(cfg)")
    model = FoundationStereo(**STEREO)
    torch.save({"model": model.state_dict(), "config": STEREO}, file := tmp_path / "stereo.pt")
    names = vars(import_module("stereo.weights")) | {"file": file, "device": "cpu"}
    usual, legacy = eval(call, names), eval(adding(call, option), names)
    assert same_weights(usual, model) and same_weights(legacy, model)
    pair = 255 * torch.rand(2, 1, 3, 32, 64)
    assert not usual(*pair, 1)["init"].equal(legacy(*pair, 1)["init"])


@pytest.mark.expensive
def test_stereo_pads_and_matches():
    call, _, option = ours("InputPadder")
    names = stereo_names()
    padded = [torch.nn.functional.pad(names[it], (13, 13, 12, 12), "replicate") for it in PAIR]
    expected = names["model"](*padded, iters=32)["preds"][-1][..., 12:-12, 13:-13]
    torch.testing.assert_close(eval(call, names), expected, atol=0.02, rtol=0.01)
    kinds = set()
    for layer in names["model"].modules():
        if isinstance(layer, torch.nn.Conv2d):
            layer.register_forward_hook(lambda _, __, out: kinds.add(out.dtype))
    half = eval(adding(call.replace("32", "1"), option), names)
    assert torch.float16 in kinds
    assert half.dtype == torch.float32 and half.shape == (1, 1, 40, 70) and half.isfinite().all()


@pytest.mark.expensive
def test_stereo_matches_from_coarse_to_fine():
    method, option = ours("run_hierachical")
    names = stereo_names()
    call = ours("InputPadder")[0].replace("32", "1")
    assert f"model.{method}(" in call
    expected = predict_coarse_to_fine(names["model"], *(names[it] for it in PAIR), 1)
    torch.testing.assert_close(eval(adding(call, option), names), expected, atol=0.02, rtol=0.01)
    assert not torch.allclose(eval(call, names), expected, atol=0.02, rtol=0.01)


@pytest.mark.expensive
def test_lbm_tracks_online():
    start, step, *keys = ours("LBM_online")
    model = import_module("lbm.weights").load_model("small", "cpu")
    names = {"model": model, "points": torch.tensor([[40.0, 20], [9, 50]])}
    names |= {"frame": torch.randint(256, (1, 3, 64, 96), dtype=torch.uint8)}
    exec(start, names := vars(import_module("lbm.model")) | names)
    out = eval(step, names)
    assert set(out) == set(keys) and (out["points"] - names["points"]).abs().max() < 4


@pytest.mark.expensive
def test_mvdiff_generates():
    call, *keys = ours("guidance_scale")
    model = import_module("mvdiff.weights").load_model("small", "cpu")
    rgba = np.pad(np.full((16, 16, 4), 255, np.uint8), [(8, 8), (8, 8), (0, 0)])
    out = eval(call.replace("20", "2"), {"model": model, "rgba": rgba, "torch": torch})
    for views in (out[eval(key)] for key in keys[:2]):
        assert views.dtype == np.uint8 and views.shape == (6, *[views.shape[1]] * 2, 3)
