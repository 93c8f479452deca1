"""Write the published form {"model_config", "model"} from any MoGe checkpoint, for the public code.

python moge/tools/convert.py -i workspace/moge -o model.pt
python moge/tools/convert.py -i workspace/moge -o mine.safetensors --lora_only    LoRA factors
python moge/tools/convert.py -i model.pt --lora mine.safetensors -o merged.pt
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

from ..nets.timm_vit import PREFIX
from ..weights import arguments_of, file_of, refuse_moge3


def _unofficial_parts(arguments: dict) -> list[str]:
    """What a network with these arguments has that the official code does not."""
    encoder = arguments.get("encoder", "")
    section = encoder if isinstance(encoder, dict) else arguments | {"backbone": encoder}
    own = []
    if section.get("encoder_options"):
        own.append("encoder_options")
    if section["backbone"].startswith(PREFIX):
        own.append("an encoder of timm")
    if "neck" in arguments and len(arguments["neck"]["dim_res_blocks"]) != 5:
        own.append("a neck that does not have five levels")
    return own


def main() -> None:
    args = convert.parse(__doc__, file_of, "a file for the public code")
    weights, about = convert.read(args)
    refuse_moge3(weights, about, args.input)
    arguments = arguments_of(about, args.input)
    with replacing(args.output) as new:
        torch.save({"model_config": arguments, "model": weights}, new)
    print(f"{args.output}: {len(weights)} tensors, without optimizer")
    own = _unofficial_parts(arguments)
    if own:
        print(f"WARNING: the official code cannot load these weights: they use {' and '.join(own)}")


if __name__ == "__main__":
    dist.run(main)
