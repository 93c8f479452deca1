"""What differs between the oldest and the newest libraries, on which `make test-versions` runs."""

import argparse
import io
import re
import shlex
import sys
import warnings
import zipfile

import numpy as np
import pytest
import torch
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from PIL import Image
from runs import ROOT, run, script
from torch.torch_version import TorchVersion
from videos import make_video

from common import gpu, system, weights
from common.compiling import can_compile
from common.files.depth import decode_floats
from common.files.video import VideoReader
from common.images import read_image


@pytest.mark.parametrize("module", [b"numpy.core", b"numpy._core"])
def test_training_files_of_either_numpy_load(module, tmp_path):
    content = {"model": {"w": torch.ones(2)}, "args": argparse.Namespace(lr=1)}
    torch.save(content | {"config": {"score": np.float64(0.5)}}, saved := io.BytesIO())
    with zipfile.ZipFile(saved) as old, zipfile.ZipFile(tmp_path / "w.pt", "w") as new:
        for name in old.namelist():
            new.writestr(name, re.sub(rb"numpy\._?core", module, old.read(name)))
    found, about = weights.read_weights(tmp_path / "w.pt")
    assert found["w"].tolist() == [1, 1] and about.get("config", about) == {"score": 0.5}


def test_the_format_of_pytorch_1_5_loads_or_converts_as_advised(tmp_path):
    path = tmp_path / "w.pth"
    torch.save({"w": torch.ones(2)}, path, _use_new_zipfile_serialization=False)
    try:
        found, _ = weights.read_weights(path)
    except ValueError as error:
        assert "format of PyTorch 1.5" in str(error)
        run(*shlex.split(str(error).partition(": python ")[2]), cwd=tmp_path)
        found, _ = weights.read_weights(tmp_path / "converted.pt")
    assert found["w"].tolist() == [1, 1]
    path.write_bytes(b"something else" * 9)
    with pytest.raises(ValueError, match="damaged"):
        weights.read_weights(path)


def test_pytorch_before_2_6_loads_no_pickle(tmp_path, monkeypatch):
    """A program that imports the project is not stopped by the floor."""
    torch.save({"w": torch.ones(2)}, tmp_path / "w.pt")
    monkeypatch.setattr(torch, "__version__", TorchVersion("2.5.1"))
    assert weights.read_weights(ROOT / "moge" / "small.safetensors")[0]
    with pytest.raises(ValueError, match="CVE-2025-32434"):
        weights.read_weights(tmp_path / "w.pt")


def test_a_truncated_jpeg_is_refused(tmp_path):
    content = (ROOT / "demo" / "cup.jpg").read_bytes()
    (tmp_path / "half.jpg").write_bytes(content[: len(content) // 2])
    with pytest.raises(ValueError, match=r"half\.jpg"):
        read_image(tmp_path / "half.jpg")
    (tmp_path / "more.jpg").write_bytes(content + b"a phone's video \xff\xda")
    assert np.array_equal(read_image(tmp_path / "more.jpg"), read_image(ROOT / "demo" / "cup.jpg"))


@pytest.mark.parametrize("suffix", ["webp", "png"])
def test_the_exif_orientation_counts(suffix, tmp_path):
    stored = np.random.default_rng(0).integers(0, 256, (4, 6, 3), np.uint8)
    exif = Image.Exif()
    exif[274] = 6
    Image.fromarray(stored).save(path := tmp_path / f"a.{suffix}", exif=exif, lossless=True)
    assert np.array_equal(read_image(path), np.rot90(stored, -1))
    assert np.array_equal(read_image(path, oriented=False), stored)


def test_a_video_opens_without_a_warning(tmp_path):
    path = make_video(tmp_path / "50%d.mp4", [np.zeros((16, 16, 3), np.uint8)] * 3)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert VideoReader(path).count() == 3


@pytest.mark.parametrize("module", system.FLOOR)
def test_a_library_below_the_floor_is_named(module, monkeypatch):
    name, needed = system.FLOOR[module]
    assert f">={needed}\n" in (ROOT / "requirements.txt").read_text()
    script("moge/infer.py", "--help")
    monkeypatch.setattr(sys.modules[module], "__version__", TorchVersion("1.9.0"))
    (line,) = script("moge/infer.py", "--help", code=2).splitlines()
    assert line.startswith(f"error: {name} {needed} or newer is required, found 1.9.0")


def test_compiling_says_what_it_needs(monkeypatch):
    def refuse(**options):
        raise RuntimeError("torch.compile is not supported on Python 3.15+")

    lines = []
    monkeypatch.setattr(torch, "compile", refuse)
    assert not can_compile(lines.append)
    assert "Python 3.15" in lines[0]


def test_the_advised_build_fits_the_card():
    with pytest.raises(ValueError, match=r"pip uninstall.*cu126"):
        gpu.check_code("Tesla V100", (7, 0), ["sm_75", "sm_120"])
    with pytest.raises(ValueError, match=r"CUDA 12\.8 or later: `.* install torch torchvision`"):
        gpu.check_code("RTX 5090", (12, 0), ["sm_70", "sm_90"])


def test_hdf5_names_its_package(monkeypatch):
    monkeypatch.setitem(sys.modules, "h5py", None)
    with pytest.raises(ValueError, match="pip install h5py"):
        decode_floats(b"", "disparity")


def requirements_in(name):
    for line in (ROOT / name).read_text().splitlines():
        if line.startswith("-r "):
            yield from requirements_in(line[3:])
        elif not line.startswith("#"):
            yield Requirement(line)  # which refuses an index


@pytest.mark.rule
@pytest.mark.parametrize("minor", range(10, 16))
def test_the_constraints_pin_every_requirement(minor):
    python = {"python_version": f"3.{minor}", "python_full_version": f"3.{minor}.2"}
    pinned = {}
    for pin in requirements_in("constraints.txt"):
        if not pin.marker or pin.marker.evaluate(python):
            pinned[pin.name] = str(pin.specifier).removeprefix("==")
    for needed in requirements_in("requirements-dev.txt"):
        assert pinned[canonicalize_name(needed.name)] in needed.specifier, "run make constraints"
        assert all(bound.operator == ">=" for bound in needed.specifier)


def test_an_installed_build_for_cuda_12_is_not_replaced():
    """Each build of PyTorch requires its own versions of these two."""
    pinned = {pin.name for pin in requirements_in("constraints.txt")}
    recipe = (ROOT / "Makefile").read_text().split("\nconstraints:")[1].split("\n\n")[0]
    assert "torch" in pinned
    for name in ("cuda-toolkit", "cuda-bindings"):
        assert name not in pinned and f"--no-emit-package {name}" in recipe


@pytest.mark.parametrize("module", system.FLOOR)
def test_only_an_old_opencv_is_uninstalled_first(module, monkeypatch):
    """Its four packages write the same files, so pip takes the overwritten one for installed."""
    monkeypatch.setattr(sys.modules[module], "__version__", TorchVersion("1.9.0"))
    *before, install = system.too_old().rpartition(": ")[2].split(" && ")
    assert install == "pip install -r requirements.txt"
    kinds = [f"opencv{a}-python{b}" for a in ("", "-contrib") for b in ("", "-headless")]
    expected = [{"pip", "uninstall", "-y", *kinds}] if module == "cv2" else []
    assert [set(command.split()) for command in before] == expected
