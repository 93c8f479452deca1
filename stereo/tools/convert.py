"""Write any checkpoint in the published form: FILE with model, global_step and epoch, and cfg.yaml.

python stereo/tools/convert.py -i workspace/stereo -o released/model.pth
python stereo/tools/convert.py -i workspace/stereo -o mine.safetensors --lora_only    LoRA factors
python stereo/tools/convert.py -i model.pth --lora mine.safetensors -o merged/model.pth
"""

import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert", __file__)

import torch
import yaml

from common import dist
from common.files.outputs import replacing
from common.zoo import convert
from common.zoo.find import find_weights

from ..model import FoundationStereo
from ..weights import arguments_of, file_of

_DEFAULTS = yaml.safe_load(yaml.safe_dump(FoundationStereo.__init__.__kwdefaults__))  # with lists
# The official code reads these from cfg.yaml and has no defaults for them
_SIZES = ("max_disp", "corr_levels", "corr_radius", "hidden_dims", "n_gru_layers")
_REQUIRED = {key: _DEFAULTS[key] for key in _SIZES} | {"n_downsample": 2, "mixed_precision": True}


def _read_config(path: Path) -> dict:
    """The content of a cfg.yaml, empty if there is none."""
    if not path.is_file():
        return {}
    return yaml.safe_load(path.read_text(encoding="utf-8")) or {}


def _network(cfg: dict) -> dict:
    """All arguments of the network that a cfg.yaml describes."""
    return {key: cfg.get(key, default) for key, default in _DEFAULTS.items()}


def main() -> None:
    args = convert.parse(__doc__, file_of, "a file for the public code")
    weights, about = convert.read(args)
    arguments = yaml.safe_load(yaml.safe_dump(arguments_of(weights, about, args.input)))
    beside = args.output.with_name("cfg.yaml")
    existing = _read_config(beside)
    if existing and _network(existing) != _network(arguments):
        raise ValueError(f"{beside} belongs to another network: choose another folder")
    original = _read_config(find_weights(args.input).with_name("cfg.yaml"))
    cfg = _REQUIRED | original | existing | arguments
    step = about.get("global_step", about.get("step", 0))
    progress = {"global_step": int(step), "epoch": int(about.get("epoch", 0))}
    with replacing(args.output) as new:
        torch.save({"model": weights, "config": arguments} | progress, new)
    if cfg != existing:
        beside.write_text(yaml.safe_dump(cfg), encoding="utf-8")
    print(f"{args.output}: {len(weights)} tensors, without the optimizer; cfg.yaml is beside it")
    fixed = ("volume_dim", "cnn_dims", "cnn_depths")
    own = [key for key in fixed if _network(cfg)[key] != _DEFAULTS[key]]
    if cfg["vit_size"] is None:
        own.append("vit_size")
    if own:
        settings = ", ".join(f"{key}={cfg[key]}" for key in own)
        print(f"WARNING: the official code cannot load these weights: it has no {settings}")


if __name__ == "__main__":
    dist.run(main)
