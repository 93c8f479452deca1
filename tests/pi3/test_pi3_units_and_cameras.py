"""Transposed cameras, sizes in pixels, and the unit of an ONNX file."""

import json
import warnings

import numpy as np
import onnx
import pytest
import runs
import torch
from repetitions import one_of
from scipy.spatial.transform import Rotation
from tiny_exports import PI3

from pi3 import export
from pi3.inference.chunks import most_images
from pi3.model import Pi3, Pi3X
from pi3.nets.given import known_views

K = np.array([[500.0, 0, 320], [0, 500, 240], [0, 0, 1]])
POSE = np.eye(4)
POSE[:3] = np.c_[Rotation.from_rotvec([0.1, 0.2, 0.3]).as_matrix(), [0.3, -0.1, 0.2]]
TURN = POSE * [1, 1, 1, 0] + np.diag([0, 0, 0, 1])
NOISE = 1e-6 * np.random.default_rng(0).normal(size=(4, 4))


def warnings_of(**given) -> list[str]:
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        known_views([(480, 640, 3)] * 2, (28, 14), **given)
    return [str(it.message) for it in said]


@pytest.mark.parametrize(("name", "matrix"), [("intrinsics", K), ("poses", POSE)])
def test_a_transposed_camera_is_refused(name, matrix):
    with pytest.raises(ValueError, match=rf"{name}\[1\].*transposed"):
        warnings_of(**{name: [matrix, matrix.T]})


@pytest.mark.parametrize("focal", [0.8, 12])
def test_normalised_intrinsics_are_refused(focal):
    with pytest.raises(ValueError, match=r"intrinsics\[0\].*pixels"):
        warnings_of(intrinsics=[[[focal, 0, 0.5], [0, focal, 0.5], [0, 0, 1]], K])


def test_unusual_cameras_get_no_warning():
    padded = np.r_[POSE[:3], np.ones((1, 4))]
    for pose in (POSE, POSE[:3], np.eye(4), TURN, TURN + NOISE, padded, None):
        assert warnings_of(poses=[POSE, pose]) == []
    tile = [[500, 0, 0.5], [0, 500, 0.5], [0, 0, 1]]
    for camera in (K, tile, K + 3 * np.eye(3, k=1), K + NOISE[:3, :3], None):
        assert warnings_of(intrinsics=[K, camera]) == []


class WithSummary(Pi3):
    """Puts one more token before the patches, at the position of the registers."""

    def encode(self, images, given=None):
        patches = super().encode(images, given)
        return torch.cat([patches.mean(1, keepdim=True), patches], 1)

    def rope(self, h, w, head_dim):
        return tuple(torch.cat([table[:1], table]) for table in super().rope(h, w, head_dim))


@torch.no_grad()
def test_decode_refuses_sizes_in_pixels():
    model = Pi3(**PI3).eval()
    with pytest.raises(ValueError, match=r"pixels.*28 and 42"):
        model.decode(model.encode(torch.rand(1, 2, 3, 28, 42)), 2, 28, 42)


@torch.no_grad()
def test_decode_takes_the_further_tokens_of_a_subclass():
    model = WithSummary(**PI3).eval()
    hidden = model.decode(model.encode(torch.rand(1, 2, 3, 28, 42)), 2, 2, 3)
    assert hidden.shape[:2] == (2, 5 + 1 + 6)


def metadata_of(network: str, monkeypatch) -> dict:
    """What export.py stores, without the minutes of an export."""
    sizes = PI3 | {"enc_dim": 32, "dec_dim": 32}
    model = Pi3(**sizes)
    if network == "Pi3X":
        model = Pi3X(**sizes, metric_dim=16, metric_heads=2, conv_widths=(32, 32, 32))
    stored = {}
    monkeypatch.setattr(export, "export", lambda *arguments: stored.update(arguments[-1]))
    export.export_model(model, "unused.onnx", (42, 56))
    return stored


def write_wall(path, about: dict) -> None:
    """An ONNX file that sees a wall in each of three views."""
    v, u = np.mgrid[:42, :56]
    wall = np.stack([(u - 27.5) / 25, (v - 20.5) / 25, np.full_like(u, 2)], -1)
    points = np.tile(wall, (1, 3, 1, 1, 1))
    out = {"points": points, "local_points": points}
    out["camera_poses"] = np.tile(np.eye(4), (1, 3, 1, 1))
    make = onnx.helper
    slot = lambda name, shape: make.make_tensor_value_info(name, onnx.TensorProto.FLOAT, shape)
    tensors = {name: onnx.numpy_helper.from_array(np.float32(it)) for name, it in out.items()}
    nodes = [make.make_node("Constant", [], [name], value=it) for name, it in tensors.items()]
    outputs = [slot(name, it.shape) for name, it in out.items()]
    graph = make.make_graph(nodes, "wall", [slot("images", [1, 3, 3, 42, 56])], outputs)
    model = make.make_model(graph, ir_version=8, opset_imports=[make.make_opsetid("", 18)])
    make.set_model_props(model, {name: json.dumps(value) for name, value in about.items()})
    onnx.save(model, path)


@pytest.mark.expensive
@pytest.mark.parametrize("network", one_of(["Pi3X", "Pi3", "older file"], "Pi3X"))
def test_only_the_file_of_pi3x_is_in_metres(network, tmp_path, monkeypatch):
    about = metadata_of(network, monkeypatch)
    if network == "older file":
        about = {key: about[key] for key in ("checkpoint", "size", "pixel_limit")}
    write_wall(tmp_path / "model.onnx", about)
    words = ["demo/shelf/color", "--interval", 7, "--onnx", tmp_path / "model.onnx"]
    output = runs.script("pi3/infer.py", *words, "--out", tmp_path / "out")
    (line,) = (it for it in output.splitlines() if it.startswith("lengths"))
    assert ("metres" in line) == (network == "Pi3X")


def test_a_file_has_the_settings_of_its_weights(tmp_path, monkeypatch):
    monkeypatch.setattr(Pi3, "inference_settings", {"refine": True, "edge": "none"})
    write_wall(tmp_path / "model.onnx", metadata_of("Pi3", monkeypatch))
    assert export.OnnxPi3(tmp_path / "model.onnx").inference_settings == Pi3.inference_settings


def test_the_chunks_of_a_file_leave_room_for_its_attention(tmp_path):
    """The published network has 16 heads, and 1,296 tokens for each image."""
    write_wall(tmp_path / "model.onnx", {})
    count = most_images(export.OnnxPi3(tmp_path / "model.onnx"), 504 * 504, 16e9)
    assert 12e9 < 4 * 16 * (1296 * count) ** 2 < 16e9
