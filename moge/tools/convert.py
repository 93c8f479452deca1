"""Export a MoGe checkpoint in the official format, {"model_config", "model"}.

python moge/tools/convert.py -i workspace/moge -o model.pt
python moge/tools/convert.py -i workspace/moge -o my_model/     to upload: model.pt and a model card
python moge/tools/convert.py -i workspace/moge -o mine.safetensors --lora_only    LoRA adapter
python moge/tools/convert.py -i model.pt --lora mine.safetensors -o merged.pt
"""

import sys
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert", __file__)

from common import dist
from common.tools import publish

from ..eval import MEASURES
from ..model import kind_and_arguments
from ..nets.decoder import for_each_level
from ..nets.timm_vit import PREFIX
from ..weights import arguments_of, file_of, refuse_moge3

# The arguments of the official networks
_V1 = "encoder intermediate_layers dim_proj dim_upsample dim_times_res_block_hidden num_res_blocks"
_V1 += " remap_output res_block_norm num_tokens_range trained_area_range last_res_blocks"
_V1 += " last_conv_channels last_conv_size mask_threshold"
_STACKS = ("neck", "points_head", "mask_head", "normal_head")
_OFFICIAL = {*_V1.split(), *_STACKS, "scale_head"}
# Of a stack: the official code has one value for all levels, and takes a list of norms for none
_SINGLE = ("dim_times_res_block_hidden", "res_block_in_norm", "res_block_hidden_norm")
_CODE = "https://github.com/microsoft/MoGe"
_SYSTEM = publish.System(
    "moge", "MoGe", "3-D points from one image", "depth-estimation", _CODE, MEASURES
)


def _in_official_form(arguments: dict) -> dict:
    """The same network, with lists and single values where the official code expects them."""
    arguments = dict(arguments)
    for name in filter(arguments.get, _STACKS):
        stack = arguments[name] = dict(arguments[name])
        levels = len(stack["dim_res_blocks"])
        stack["resamplers"] = for_each_level(stack["resamplers"], levels - 1)
        if isinstance(stack.get("num_res_blocks"), tuple):
            stack["num_res_blocks"] = list(stack["num_res_blocks"])
        for key in _SINGLE:
            if isinstance(stack.get(key), list | tuple) and len(set(stack[key])) == 1:
                stack[key] = stack[key][0]
    return arguments


def _unofficial_parts(arguments: dict) -> list[str]:
    """What a network with these arguments has that the official code does not."""
    encoder = arguments.get("encoder", "")
    section = encoder if isinstance(encoder, dict) else arguments | {"backbone": encoder}
    own = []
    if set(section.get("encoder_options") or {}) - {"trained_blocks"}:  # which only freezes
        own.append("encoder_options")
    if section["backbone"].startswith(PREFIX):
        own.append("a timm encoder")
    if "neck" in arguments and len(arguments["neck"]["dim_res_blocks"]) != 5:
        own.append("a neck that does not have five levels")
    if arguments.get("res_block_norm") in ("instance_norm", "none"):
        own.append(f"res_block_norm {arguments['res_block_norm']}")
    for name in filter(arguments.get, _STACKS):
        lists = [key for key in _SINGLE if isinstance(arguments[name].get(key), list | tuple)]
        own += [f"a {name}.{key} that differs between levels" for key in lists]
    added = arguments.keys() - _OFFICIAL - {"encoder_options"}
    return own + [f"the argument {name}" for name in sorted(added) if arguments[name]]


def main() -> None:
    words = "a .pt file for the official code, a .safetensors file, or FOLDER/ to upload"
    args = publish.parse(__doc__, file_of, words)
    weights, about = publish.read(args)
    refuse_moge3(weights, about, args.input)
    arguments = _in_official_form(arguments_of(about, args.input))
    stored = {"provenance": args.provenance} if args.provenance else {}
    with publish.writing(args, "model.pt") as path:
        content = {"model_config": arguments, "model": weights} | stored
        publish.save(path, weights, stored | {"config": arguments}, content)
    print(f"{args.output}: {len(weights)} tensors, no optimizer state")

    version = kind_and_arguments(arguments)[0].version
    module = f"moge.model.{version}"
    note = f"note: pass --version {version} to the official scripts, or use {module}.MoGeModel"
    if own := _unofficial_parts(arguments):
        note = f"{publish.CANNOT_LOAD}: they use {' and '.join(own)}"
        note += f". {module} may fail silently: use moge/infer.py"
    elif path.suffix == ".safetensors":
        note = "note: the official code cannot read .safetensors: export a .pt file for it"
    loading = publish.code_block(
        "python",
        f"from {module} import MoGeModel  # its scripts need --version {version}",
        'model = MoGeModel.from_pretrained("OWNER/NAME")  # or the path of model.pt',
    )
    publish.finish(args, _SYSTEM, loading, [note])


if __name__ == "__main__":
    dist.run(main)
