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
from common.zoo import convert

from ..weights import file_of


def main() -> None:
    args = convert.parse(__doc__, file_of, "a file for the public code")
    weights, about = convert.read(args)
    config = {"config": about["config"]} if "config" in about else {}  # the model's arguments
    torch.save({"model": weights} | config, args.output)
    print(f"{args.output}: {len(weights)} tensors, without the optimizer")


if __name__ == "__main__":
    dist.run(main)
