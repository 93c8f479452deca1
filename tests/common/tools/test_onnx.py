"""common/tools/onnx.py: a file is written only if it agrees with PyTorch; a bad one is named."""

import re
import sys
from functools import partialmethod

import pytest
import torch
from tiny_exports import quick_export as quick_export
from torch import nn

from common.tools import onnx as exporting


class Traced(nn.Module):
    """Another function in the file than outside of it."""

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"y": x + 1 if torch.compiler.is_compiling() else x}


class Fixed(nn.Module):
    """A function that is traced for one number of rows."""

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"y": x * len(x.tolist()) if x.shape[0] == 3 else x}


def write(graph: nn.Module, path) -> None:
    x = torch.rand(3, 2)
    checks = [({"x": x[:2]}, {"y": x[:2]})]
    exporting.export(path, graph, {"x": x}, {"x": {0: "rows"}}, checks, {"y": (1e-4, 0)}, {})


@pytest.mark.expensive
def test_a_file_that_differs_is_removed_and_replaces_no_earlier_one(tmp_path):
    earlier = {"x.onnx": b"with weights in x.onnx.data", "x.onnx.data": b"weights"}
    for name, content in earlier.items():
        (tmp_path / name).write_bytes(content)
    with pytest.raises(SystemExit, match=r"x\.onnx") as end:
        write(Traced(), tmp_path / "x.onnx")
    assert re.search(r"y differs from PyTorch by up to 1.0e", end.value.code)  # so it is printed
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == earlier


def test_a_free_axis_that_the_code_fixes_is_an_error(tmp_path):
    with pytest.raises(Exception, match="specialized it to be a constant"):
        write(Fixed(), tmp_path / "x.onnx")


class Weighted(nn.Module):
    """The identity, through weights that are large enough for a second file."""

    def __init__(self):
        super().__init__()
        self.register_buffer("up", torch.eye(2, 65536))

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"y": (x @ self.up)[:, :2]}


@pytest.mark.expensive
def test_a_second_file_of_weights_is_named_and_needed(tmp_path, monkeypatch, capsys):
    path, weights = tmp_path / "out/x.onnx", tmp_path / "out/x.onnx.data"
    with monkeypatch.context() as patch:  # as PyTorch does above 1.5 GiB
        save = partialmethod(torch.onnx.ONNXProgram.save, external_data=True)
        patch.setattr(torch.onnx.ONNXProgram, "save", save)
        write(Weighted().eval(), path)
    assert f"{weights}: 0.5 MiB of weights" in capsys.readouterr().out
    alone = tmp_path / "copy" / "x.onnx"
    alone.parent.mkdir()
    alone.write_bytes(path.read_bytes())
    with pytest.raises(ValueError, match=r"copy x\.onnx\.data"):
        exporting.OnnxFile(alone)
    write(Weighted().eval(), path)  # a small network in its place
    assert not weights.exists() and ".data" not in capsys.readouterr().out


@pytest.mark.parametrize("content", [b"", b"not a network"])
def test_a_damaged_file_is_refused_in_one_line(content, tmp_path):
    (tmp_path / "x.onnx").write_bytes(content)
    with pytest.raises(ValueError, match=r"x\.onnx .* export") as caught:
        exporting.OnnxFile(tmp_path / "x.onnx")
    assert "\n" not in str(caught.value)


def test_missing_packages_are_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    with pytest.raises(ValueError, match="pip install onnx onnxscript onnxruntime"):
        write(Traced(), tmp_path / "x.onnx")
