"""Folders for Hugging Face: training a step, converting it, and putting it into the cache."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from fine_tunings import convert
from huggingface_hub import ModelCard, constants
from runs import script
from systems import SYSTEMS, tiny_data

from stereo.weights import LOOKUP_KERNEL, PATCH_KERNEL

KERNELS = {LOOKUP_KERNEL: torch.zeros(1), PATCH_KERNEL: torch.zeros(384)}  # all that stereo needs


def shared(name: str, source, folder: Path, *words) -> ModelCard:
    convert(name, source, f"{folder}/", *words)
    return ModelCard.load(folder / "README.md")


def read_json(path: Path):
    return json.loads(path.read_text())


@pytest.fixture
def publish(tmp_path, monkeypatch):
    """A function that puts a folder into Hugging Face's cache, which is all that tests reach."""
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))

    def put(folder: Path, repo: str) -> Path:
        model = tmp_path / "cache" / f"models--{repo.replace('/', '--')}"
        (model / "refs").mkdir(parents=True)
        (model / "refs" / "main").write_text(40 * "a")
        return shutil.copytree(folder, model / "snapshots" / (40 * "a"))

    return put


@pytest.fixture
def train(tmp_path, tmp_path_factory):
    """A function that trains one step into a folder of `tmp_path`."""

    def run(name: str, folder: str, **options) -> Path:
        system = SYSTEMS[name]
        short = system.one | {"max_steps": 1, "workers": 0, "accumulation": 1}
        script(*system.words(tiny_data(tmp_path_factory, name), tmp_path / folder, short, options))
        return tmp_path / folder

    return run
