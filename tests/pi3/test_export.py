"""pi3/export.py: an ONNX file has the unit and the settings of its weights."""

import json

import numpy as np
import onnx
import pytest
import runs
from repetitions import one_of
from tiny_pi3 import NARROW

from pi3 import export
from pi3.inference.chunks import most_images
from pi3.model import Pi3, Pi3X


def metadata_of(network: str, monkeypatch) -> dict:
    """What export.py stores, without the minutes of an export."""
    model = Pi3X(16, 1, (16, 16, 16), **NARROW) if network == "Pi3X" else Pi3(**NARROW)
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
