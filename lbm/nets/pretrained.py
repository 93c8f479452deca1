"""Find, read and load weights without common/, for plain.py. Identical in all five folders.

What is wrong with a file is an OSError or a ValueError of one line. Nothing in a file is executed.
"""

import argparse
import inspect
import json
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import safe_open
from safetensors.torch import load_file
from torch import Tensor, nn

FILES = ("model.safetensors", "model.pt", "pytorch_model.bin")  # in the order of preference
_REMEDY = "name other weights; those of train.py need tools/convert.py first, which merges LoRA"
# Official training files also hold their options and numpy scalars, whose module has had two names
SCALAR = np.float64(0).__reduce__()[0]
HARMLESS: list[Any] = [argparse.Namespace, np.dtype, SCALAR]
HARMLESS += [(SCALAR, "numpy.core.multiarray.scalar")]
HARMLESS += [type(np.dtype(kind)) for kind in "?ilqfd"]


def find_file(name: str | Path, files: Sequence[str] = FILES) -> Path:
    """The file that a name means: itself, or the first of `files` that a folder has. A name that is
    not on disk is downloaded from Hugging Face, as owner/model or owner/model/file.
    """
    path = Path(name)
    if path.is_file():
        return path
    if path.is_dir():
        for file in files:
            if (path / file).is_file():
                return path / file
        raise FileNotFoundError(f"{name}: no {' or '.join(files)} in it: {_REMEDY}")
    on_hub = re.fullmatch(r"(\w[\w.-]*/\w[\w.-]*)(?:/(.+))?", str(name))
    if not on_hub or Path(path.parts[0]).is_dir():
        raise FileNotFoundError(f"{name}: no such file or folder, nor owner/model on Hugging Face")
    return download(on_hub[1], [on_hub[2]] if on_hub[2] else files)


def download(repository: str, files: Sequence[str]) -> Path:
    """The first of `files` that a model on Hugging Face has, in this machine's cache."""
    from huggingface_hub import errors, hf_hub_download, try_to_load_from_cache  # slow to import

    # Cached files first: behind a firewall, asking for another one takes minutes
    is_cached = lambda file: isinstance(try_to_load_from_cache(repository, file), str)
    reason = ""
    for file in sorted(files, key=is_cached, reverse=True):
        try:
            return Path(hf_hub_download(repository, file))
        except Exception as error:  # whatever the HTTP library raises
            reason = type(error).__name__
            if is_cached(file):  # huggingface_hub does not look there when a proxy refuses
                print(f"{repository}: using the cached {file}, as Hugging Face fails ({reason})")
                return Path(hf_hub_download(repository, file, local_files_only=True))
            if not isinstance(error, errors.EntryNotFoundError):
                break
    fault = f"not on disk, and {files[0]} cannot be downloaded from Hugging Face ({reason})"
    raise FileNotFoundError(f"{repository}: {fault}: check the name, or give a local copy")


def read_file(path: Path) -> dict[str, Any]:
    """All that a .pt, .pth, .bin or .safetensors file holds, on the CPU."""
    path.open("rb").close()  # a file that cannot be opened is not damaged
    try:
        if path.suffix == ".safetensors":
            with safe_open(path, "pt") as file:
                metadata = file.metadata() or {}
            content = {"model": load_file(path), "config": json.loads(metadata.get("config", "{}"))}
            if "inference" in metadata:
                content["inference"] = json.loads(metadata["inference"])
            return content
        with torch.serialization.safe_globals(HARMLESS):
            return dict(torch.load(path, map_location="cpu", weights_only=True))
    except Exception as error:  # damaged files raise anything
        fault = f"damaged, or holds more than tensors and plain values ({type(error).__name__})"
        raise ValueError(f"{path}: {fault}: replace or remove it") from error


def read_weights(path: Path) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """A file's state dict, and the arguments of its network; {} where it does not store them."""
    content = read_file(path)
    state = content.get("model") or content.get("state_dict") or content
    weights = {}
    for name, value in state.items():
        if isinstance(value, Tensor):
            weights[name.removeprefix("module.")] = value  # as DistributedDataParallel saves it
    return weights, content.get("config") or content.get("model_config") or {}


def known_arguments(network: type[nn.Module], config: dict[str, Any]) -> dict[str, Any]:
    """The entries of a stored config that a network's constructor takes."""
    names = inspect.signature(network).parameters
    return {name: value for name, value in config.items() if name in names}


def load_weights(
    module: nn.Module, weights: dict[str, Tensor], origin: str | Path, optional: Sequence[str] = ()
) -> None:
    """A strict `load_state_dict`, except that names like `optional` may be missing or left over."""
    own = module.state_dict()
    faults = []
    for name in sorted(own.keys() | weights.keys()):
        if name in own and name in weights:
            if weights[name].shape != own[name].shape:
                faults.append(f"{name} is {list(weights[name].shape)}, not {list(own[name].shape)}")
        elif not any(fnmatchcase(name, pattern) for pattern in optional):
            faults.append(f"{name} is {'missing' if name in own else 'unexpected'}")
    if faults:
        found = f"{len(faults)} differences, the first: {faults[0]}"
        raise ValueError(f"{origin}: weights of another network ({found}): {_REMEDY}")
    module.load_state_dict(weights, strict=False)
