"""Files of tensors: those of other versions load, none runs code, and wrong content is named."""

import argparse
import errno
import io
import json
import mmap
import re
import shlex
import struct
import subprocess
import sys
import zipfile
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import safetensors.torch
import torch
from runs import ROOT, run
from torch.torch_version import TorchVersion

from common import checkpoint, tensors
from common.files import disk, storage
from common.files.packed import Lines
from common.system import command
from common.tensors import load_torch, read_metadata
from common.tools.onnx import OnnxFile
from common.weights import describe, read_weights


@pytest.mark.parametrize("module", [b"numpy.core", b"numpy._core"])
def test_training_files_of_either_numpy_load(module, tmp_path):
    content = {"model": {"w": torch.ones(2)}, "args": argparse.Namespace(lr=1)}
    torch.save(
        content | {"config": {"score": np.float64(0.5), "step": np.int64(5)}}, saved := io.BytesIO()
    )
    with zipfile.ZipFile(saved) as old, zipfile.ZipFile(tmp_path / "w.pt", "w") as new:
        for name in old.namelist():
            new.writestr(name, re.sub(rb"numpy\._?core", module, old.read(name)))
    found, about = read_weights(tmp_path / "w.pt")
    assert found["w"].tolist() == [1, 1] and about.get("config", about) == {"score": 0.5, "step": 5}


def test_the_format_of_pytorch_1_5_loads_or_converts_as_advised(tmp_path):
    path = tmp_path / "w.pth"
    torch.save({"w": torch.ones(2)}, path, _use_new_zipfile_serialization=False)
    try:
        found, _ = read_weights(path)
    except ValueError as error:
        assert "format of PyTorch 1.5" in str(error)
        run(*shlex.split(str(error).partition(": python ")[2]), cwd=tmp_path)
        found, _ = read_weights(tmp_path / "converted.pt")
    assert found["w"].tolist() == [1, 1]
    path.write_bytes(b"something else" * 9)
    with pytest.raises(ValueError, match="damaged"):
        read_weights(path)


def test_pytorch_before_2_6_loads_no_pickle(tmp_path, monkeypatch):
    """A program that imports the project is not stopped by the floor."""
    torch.save({"w": torch.ones(2)}, tmp_path / "w.pt")
    monkeypatch.setattr(torch, "__version__", TorchVersion("2.5.1"))
    assert read_weights(ROOT / "moge" / "small.safetensors")[0]
    with pytest.raises(ValueError, match="CVE-2025-32434"):
        read_weights(tmp_path / "w.pt")


@pytest.mark.parametrize("name", ['-it\'s $a `b` "c".pth', "-run"])
def test_the_advice_for_an_old_file_can_be_pasted(name, tmp_path, monkeypatch):
    """With a stand-in for torch, which prints the path that it is to load."""
    monkeypatch.chdir(tmp_path)
    torch.save({}, name, _use_new_zipfile_serialization=False)
    Path("torch.py").write_text("load = lambda path, *_, **__: path\nsave = print\n")
    advice = tensors.old_format_advice(Path(name), RuntimeError("zipfile format"))
    line = command(sys.executable) + advice.partition(": python")[2]
    output = subprocess.check_output(line, shell=True, text=True)
    assert output.removeprefix("./") == f"{name} converted.pt\n"


def test_a_file_that_was_zipped_again_with_compression_loads_exactly(tmp_path):
    weights = {"a": torch.arange(1000.0), "b": torch.rand(5000)}
    torch.save(weights, tmp_path / "saved.pt")
    with (
        zipfile.ZipFile(tmp_path / "saved.pt") as old,
        zipfile.ZipFile(tmp_path / "zipped.pt", "w", zipfile.ZIP_DEFLATED) as new,
    ):
        for name in old.namelist():
            new.writestr(name, old.read(name))
    torch.testing.assert_close(load_torch(tmp_path / "zipped.pt"), weights, rtol=0, atol=0)


def test_files_are_read_where_they_cannot_be_mapped(tmp_path, monkeypatch, capsys):
    disk.tell_once.cache_clear()
    checkpoint.save(tmp_path, {"step": 2, "about": {}, "model": {"w": torch.ones(2)}})
    torch.save({"model": {"w": torch.ones(2)}, "step": 2}, tmp_path / "best.pt")
    metadata = {"config": '{"width": 3}'}
    safetensors.torch.save_file({"w": torch.ones(2)}, tmp_path / "w.safetensors", metadata)
    np.save(tmp_path / "a.npy", np.arange(3))
    (tmp_path / "lines.txt").write_text("one\ntwo\n")

    by_torch = RuntimeError("unable to mmap 1000 bytes from file <a.pt>: No such device (19)")
    monkeypatch.setattr(mmap, "mmap", mock.Mock(side_effect=OSError(errno.ENODEV, "No device")))
    monkeypatch.setattr(torch.UntypedStorage, "from_file", mock.Mock(side_effect=by_torch))
    assert checkpoint.load_newest(tmp_path, print)["model"]["w"].tolist() == [1, 1]
    assert "step 2 (best so far)" in describe(tmp_path / "best.pt")
    weights, about = read_weights(tmp_path / "w.safetensors")
    assert weights["w"].tolist() == [1, 1] and about == {"config": {"width": 3}}
    assert storage.load_array(tmp_path / "a.npy").tolist() == [0, 1, 2]
    lines = Lines(tmp_path / "lines.txt")
    assert lines[1] == "two" and list(lines) == ["one", "two"]
    output = capsys.readouterr().out
    assert output.count("lacks mmap") == 1 and "damaged" not in output


# ------------------------------------------------------------------------------ other content


class Touch:
    """Unpickled without restriction this would leave a file behind."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


def test_weights_that_lie_are_refused_by_name(tmp_path):
    marker = tmp_path / "marker"
    torch.save({"model": {"w": torch.ones(2)}, "args": Touch(marker)}, tmp_path / "code.pt")
    torch.save({"epoch": 3}, tmp_path / "empty.pt")
    (tmp_path / "noise.pt").write_bytes(np.random.default_rng(0).bytes(200))
    header = b'{"w":{"dtype":"F32","shape":[1000000,1000000],"data_offsets":[0,4000000000000]}}'
    (tmp_path / "huge.safetensors").write_bytes(
        struct.pack("<Q", len(header)) + header + b"\0" * 16
    )
    (tmp_path / "header.safetensors").write_bytes(struct.pack("<Q", 2**60) + b"{}")
    with zipfile.ZipFile(tmp_path / "zip.pt", "w") as file:
        file.writestr("archive/data.pkl", b"cos\nsystem\n(S'touch marker'\ntR.")
        file.writestr("archive/version", b"3")
    for path in sorted(tmp_path.iterdir()):
        with pytest.raises(ValueError, match=path.name):
            read_weights(path)
    with pytest.raises(FileNotFoundError, match=r"gone\.pt: no such file"):
        read_weights(tmp_path / "gone.pt")
    assert not marker.exists()


POINTER = b"version https://git-lfs.github.com/spec/v1\noid sha256:%s\nsize 88\n" % (b"0" * 64)
PLACEHOLDERS = {
    "pointer": (POINTER, "git lfs pull"),
    "page": (b"<!DOCTYPE html><html><body>Download anyway</body></html>", "web page"),
    "page after a mark": (b"\xef\xbb\xbf\r\n <HTML><body>Sign in</body></HTML>", "web page"),
    "error of a bucket": (b'<?xml version="1.0"?><Error>AccessDenied</Error>', "web page"),
    "other text": (b"no weights, and nothing that is known", ""),
}
READERS = {"common": read_weights, "metadata": read_metadata, "onnx": OnnxFile}
READ = [("common", "w.pt"), ("common", "w.safetensors")]
READ += [("metadata", "w.safetensors"), ("onnx", "w.onnx")]


@pytest.mark.parametrize("kind", PLACEHOLDERS)
@pytest.mark.parametrize(("reader", "name"), READ)
def test_what_was_saved_in_place_of_weights_is_recognised(reader, name, kind, tmp_path):
    content, words = PLACEHOLDERS[kind]
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ValueError, match=name) as found:
        READERS[reader](tmp_path / name)
    line = str(found.value)
    assert [it for it in ("git lfs pull", "web page") if it in line] == [words] * bool(words)
    assert "\n" not in line and not (words and "weights_only" in line)


@pytest.mark.parametrize("start", [b"<h", b"<!", b"<?", b"\n<"])
def test_weights_that_begin_like_a_web_page_load(start, tmp_path):
    """A .safetensors file begins with the length of its header."""
    header = {"weight": {"dtype": "F32", "shape": [1, 1], "data_offsets": [0, 4]}}
    text = json.dumps(header | {"__metadata__": {"note": "<html>"}}).encode()
    text = text.ljust(int.from_bytes(start, "little"))
    path = tmp_path / "w.safetensors"
    path.write_bytes(start.ljust(8, b"\0") + text + torch.tensor(7.0).numpy().tobytes())
    assert read_weights(path)[0]["weight"].tolist() == [[7]]
    assert read_metadata(path) == {"note": "<html>"}
