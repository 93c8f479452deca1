"""Write the weights of a checkpoint as a flat file with the names of the published one.

python pi3/tools/convert.py -i outputs/pi3_conf -o pi3.safetensors
python pi3/tools/convert.py -i outputs/pi3_conf -o mine.safetensors --lora_only    LoRA factors
python pi3/tools/convert.py -i pi3.safetensors --lora mine.safetensors -o merged.safetensors

The suffix of the output chooses its format. Where the official code would compute something else
with these weights, a line says what to set there.
"""

import json
import sys
from importlib.util import spec_from_file_location
from inspect import signature
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    __package__ = f"{Path(__file__).resolve().parents[1].name}.tools"
    __spec__ = spec_from_file_location(f"{__package__}.convert", __file__)

import torch
from torch import Tensor

from common import dist
from common.files.mapped import save_safetensors
from common.files.outputs import replacing
from common.zoo import convert

from ..model import Pi3, Pi3X
from ..weights import file_of

# Arguments that only matter in training, and those that `_differences` has a line of its own for
_TRAINING = ("checkpointing", "num_dec_blk_not_to_checkpoint", "checkpoint_heads", "keep_features")
_NAMED = ("train_conf", "use_global_points", "conditions", "rope_base", "rope_angles")


def main() -> None:
    args = convert.parse(__doc__, file_of, ".safetensors file, or a PyTorch file such as .pt")
    weights, about = convert.read(args)
    weights = {name: value.contiguous() for name, value in weights.items()}
    stored = {key: about[key] for key in ("config", "inference") if key in about}
    lines = _differences(weights, stored.get("config", {}), stored.get("inference", {}))
    if args.output.suffix == ".safetensors":
        metadata = {key: json.dumps(value) for key, value in stored.items()}
        save_safetensors(weights, args.output, metadata or None)
    else:
        with replacing(args.output) as new, open(new, "wb") as file:
            torch.save({"model": weights} | stored if stored else weights, file)
        if stored:
            lines.append('note: in the official code, load torch.load(FILE)["model"]')
    print(f"{args.output}: {len(weights)} tensors")
    for line in lines:
        print(line)


def _differences(weights: dict[str, Tensor], config: dict, inference: dict) -> list[str]:
    """A line for everything that keeps the official inference code from computing the same."""
    is_x = "metric_token" in weights
    published = _defaults(Pi3) | (_defaults(Pi3X) if is_x else {})
    changed = []
    for key, default in published.items():
        value = config.get(key, default)
        is_same = (tuple(value) if isinstance(value, list) else value) == default
        if not is_same and key not in (*_TRAINING, *_NAMED):
            changed.append(key)
    lines = []
    if changed:
        reason = f"the published network differs in {', '.join(changed)}"
        lines.append(f"WARNING: the official inference code cannot load these weights: {reason}")
    lines += _other_parts(weights, is_x)
    base = config.get("rope_base", published["rope_base"])
    if base != published["rope_base"]:
        remedy = "set that base in its RoPE" if is_x else f'build Pi3(pos_type="rope{base:g}")'
        lines.append(f"WARNING: rope_base is {base:g}, and 100 in the official code: {remedy}")
    if config.get("rope_angles") == "float32":
        fault = "under autocast the official code rounds the rotary angles, unlike this training"
        lines.append(f"note: {fault}: run it in float32 for the same results")
    if config.get("resolution"):
        width, height = config["resolution"]
        remedy = f"pass PIXEL_LIMIT={width * height} to the official load_images_as_tensor"
        lines.append(f"note: these weights were trained on images of {width}x{height}: {remedy}")
    if inference.get("refine"):
        lines.append("note: the official code has no refinement: it computes what --no-refine does")
    return lines


def _other_parts(weights: dict[str, Tensor], is_x: bool) -> list[str]:
    """A line for each part that the official class has and the weights lack, or the reverse."""
    has = lambda prefix: any(name.startswith(prefix) for name in weights)
    refused = "WARNING: the official inference code refuses weights"
    lines = []
    if not has("conf_head."):
        remedy = "train stage 3 first, or load them with strict=False and ignore its random `conf`"
        lines.append(f"{refused} without a confidence head: {remedy}")
    if has("global_point_head."):
        lines.append(f"{refused} with a global point head: load them with strict=False")
    if is_x and not has("depth_encoder."):
        remedy = "load them with strict=False, and give it images alone"
        lines.append(f"{refused} without the layers for conditions: {remedy}")
    return lines


def _defaults(network: type) -> dict:
    """The arguments of a network's class, with the values of the published one."""
    arguments = signature(network).parameters.values()
    return {it.name: it.default for it in arguments if it.default is not it.empty}


if __name__ == "__main__":
    dist.run(main)
