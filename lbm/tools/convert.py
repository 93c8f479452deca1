"""Write the format of the official weights, {'model': weights}, from any LBM checkpoint: a run, an
official training file, or a state dict. The model's arguments and the settings of its inference are
added if they are known. Warnings say what to set in the official code for the same results. A name
that ends in .safetensors gives that format.

python lbm/tools/convert.py -i checkpoint.pt -o lbm.pt
python lbm/tools/convert.py -i workspace/lbm -o mine.safetensors --lora_only    LoRA factors
python lbm/tools/convert.py -i lbm.pt --lora mine.safetensors -o merged.pt
"""

import json
import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert", __file__)

import torch

from common import dist
from common.files.mapped import save_safetensors
from common.files.outputs import replacing
from common.zoo import convert

from ..model import LBM
from ..weights import file_of

# Arguments of LBM that change its results, and are keys of the official config too. The others
# are fixed there, see `_differences`, or matter only in training; msda only chooses a kernel.
_CONFIGURED = ("input_size", "num_layers", "num_heads", "num_neighbors", "top_k_regions")
_CONFIGURED += ("memory_size", "visibility_threshold")


def main() -> None:
    words = "a .pt file for the public code, or a .safetensors file"
    args = convert.parse(__doc__, file_of, words)
    weights, about = convert.read(args)
    about = {key: about[key] for key in ("config", "inference") if key in about}
    if args.output.suffix == ".safetensors":
        tensors = {name: value.contiguous().clone() for name, value in weights.items()}
        save_safetensors(tensors, args.output, {key: json.dumps(about[key]) for key in about})
    else:
        with replacing(args.output) as new:
            torch.save({"model": weights} | about, new)
    print(f"{args.output}: {len(weights)} tensors, without the optimizer")
    for line in _differences(about.get("config", {}), about.get("inference", {})):
        print(f"WARNING: {line}")


def _differences(config: dict, settings: dict) -> list[str]:
    """Why the official code with its defaults would compute something else, and what to set."""
    published = LBM.__init__.__kwdefaults__ | {"input_size": [384, 512], "backbone_dim": 256}
    ours = published | {"backbone_dim": None} | config
    ours["input_size"] = list(ours["input_size"])
    ours["backbone_dim"] = ours["backbone_dim"] or ours["embed_dim"]
    own = {key: f"{key}: {ours[key]}" for key in published if ours[key] != published[key]}

    lines = []
    fixed = [own[key] for key in ("embed_dim", "backbone_dim", "in_channels") if key in own]
    if fixed:
        fault = "these weights do not fit the official code's default network"
        lines.append(f"{fault}, and it has no option for {', '.join(fixed)}")
    changes = [own[key] for key in _CONFIGURED if key in own]
    if changes:
        lines.append(f"set in the official code's config: {', '.join(changes)}")
    if ours["spatial_penalty"]:
        setting = f"add_spatial_penalty: true, spa_corr_thre: {ours['spatial_penalty']}"
        lines.append(f"for spatial_penalty, the nearest in the official code is {setting}")
    if "memory_size" in settings:
        size = settings["memory_size"]
        lines.append(f"for the memory of the run's validation, call set_memory_size({size}) there")
    if settings.get("refine"):
        lines.append("the official code does not refine by OpenCV: compare it with --no-refine")
    return lines


if __name__ == "__main__":
    dist.run(main)
