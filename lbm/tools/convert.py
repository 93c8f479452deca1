"""Write the format of the official weights, {'model': weights}, from any LBM checkpoint: a run, an
official training file, or a state dict. The model's arguments are added if they are known.

python lbm/tools/convert.py -i checkpoint.pt -o lbm.pt
python lbm/tools/convert.py -i workspace/lbm -o mine.safetensors --lora_only    LoRA factors
python lbm/tools/convert.py -i lbm.pt --lora mine.safetensors -o merged.pt
"""

import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert", __file__)

import torch

from common import dist
from common.files.outputs import replacing
from common.zoo import convert

from ..model import LBM
from ..weights import file_of

_SIZES = ("input_size", "embed_dim", "num_layers", "num_heads", "num_neighbors", "memory_size")


def main() -> None:
    args = convert.parse(__doc__, file_of, "a file for the public code")
    weights, about = convert.read(args)
    config = {"config": about["config"]} if "config" in about else {}  # the model's arguments
    with replacing(args.output) as new:
        torch.save({"model": weights} | config, new)
    print(f"{args.output}: {len(weights)} tensors, without the optimizer")
    published = LBM.__init__.__kwdefaults__
    arguments = published | about.get("config", {})
    arguments["input_size"] = tuple(arguments["input_size"])
    own = [key for key in _SIZES if arguments[key] != published[key]]
    if arguments["backbone_dim"] not in (None, arguments["embed_dim"]):
        own.append("backbone_dim")
    if own:
        reason = f"the published network differs in {', '.join(own)}"
        print(f"WARNING: these weights do not fit the official code's default network: {reason}")


if __name__ == "__main__":
    dist.run(main)
