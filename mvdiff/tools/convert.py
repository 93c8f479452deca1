"""Write a weights folder in the layout of diffusion pipelines, from any checkpoint of a run.

python mvdiff/tools/convert.py -i workspace/mvdiff -o released
python mvdiff/tools/convert.py -i workspace/mvdiff -o mine.safetensors --lora_only    LoRA factors
python mvdiff/tools/convert.py -i released --lora mine.safetensors -o merged
"""

import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert", __file__)

from common import dist
from common.weights import fit_weights
from common.zoo import convert

from ..model import UNet
from ..weights import folder_of, folders_of, load_frozen, read_unet, unet_arguments
from ..weights import start_pipeline, write_part


def main() -> None:
    args = convert.parse(__doc__, folder_of, "a weights folder")
    roots = folders_of(args.input)
    weights, unet_config = read_unet(args.input)
    frozen = load_frozen(roots, unet_config.get("prediction_type"))
    if args.lora:
        weights = convert.add_factors(weights, args.lora)
    start_pipeline(args.output, roots, frozen, unet_config)
    unet = UNet(**unet_arguments(unet_config))
    fit_weights(unet, weights, origin=args.input)
    write_part(args.output, "unet", unet_config, unet)
    print(f"{args.output}: a weights folder, its UNet has {len(weights)} tensors")


if __name__ == "__main__":
    dist.run(main)
