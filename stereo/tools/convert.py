"""Write any checkpoint in the published form, FILE with {"model": weights} and cfg.yaml beside it.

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
from common.zoo import convert

from ..weights import arguments_of, file_of


def main() -> None:
    args = convert.parse(__doc__, file_of, "a file for the public code")
    weights, about = convert.read(args)
    arguments = arguments_of(weights, about, args.input)
    args.output.parent.mkdir(parents=True, exist_ok=True)
    beside = args.output.with_name("cfg.yaml")
    if beside.exists() and yaml.safe_load(beside.read_text(encoding="utf-8")) != arguments:
        raise ValueError(f"{beside} belongs to another network: choose another folder")
    torch.save({"model": weights, "config": arguments}, args.output)
    beside.write_text(yaml.safe_dump(arguments), encoding="utf-8")
    print(f"{args.output}: {len(weights)} tensors, without the optimizer; cfg.yaml is beside it")


if __name__ == "__main__":
    dist.run(main)
