"""Write a weights folder in the layout of diffusion pipelines, from any checkpoint of a run.

python mvdiff/tools/convert.py -i workspace/mvdiff -o released
python mvdiff/tools/convert.py -i workspace/mvdiff -o mine.safetensors --lora_only    LoRA factors
python mvdiff/tools/convert.py -i released --lora mine.safetensors -o merged
"""

import sys
from contextlib import suppress
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert", __file__)

from common import dist
from common.files.outputs import Outputs
from common.weights import fit_weights
from common.zoo import convert
from common.zoo.find import find_checkpoint

from ..model import UNet
from ..weights import folder_of, folders_of, load_frozen, read_unet, unet_arguments
from ..weights import part_folder, pipeline_item, start_pipeline, write_part


def main() -> None:
    args = convert.parse(__doc__, folder_of, "a weights folder", is_folder=True)
    if find_checkpoint(args.output):  # which --checkpoint would load instead
        raise ValueError(f"{args.output} holds a run's checkpoints: choose another folder")
    roots = folders_of(args.input)
    inputs = [args.lora, args.input if Path(args.input).is_file() else None]
    for part, root in roots.items():
        with suppress(FileNotFoundError):  # a file of weights has no such folder
            inputs += part_folder(root, part).glob("*")
    outputs = Outputs(args.output, "convert.py", inputs, args.overwrite, "--output")
    item = pipeline_item(args.output)
    outputs.check([item])
    weights, unet_config = read_unet(args.input)
    frozen = load_frozen(roots, unet_config.get("prediction_type"))
    if args.lora:
        weights = convert.add_factors(weights, args.lora)
    unet = UNet(**unet_arguments(unet_config))
    fit_weights(unet, weights, origin=args.input)
    with outputs.staging(item) as stage:
        start_pipeline(stage, roots, frozen, unet_config)
        write_part(stage, "unet", unet_config, unet)
    print(f"{args.output}: a weights folder, its UNet has {len(weights)} tensors")


if __name__ == "__main__":
    dist.run(main)
