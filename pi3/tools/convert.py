"""Export a checkpoint as a state dict with the official parameter names.

python pi3/tools/convert.py -i outputs/pi3_conf -o pi3.safetensors
python pi3/tools/convert.py -i outputs/pi3_conf -o my_model/     to upload, with a model card
python pi3/tools/convert.py -i outputs/pi3_conf -o mine.safetensors --lora_only    LoRA adapter
python pi3/tools/convert.py -i pi3.safetensors --lora mine.safetensors -o merged.safetensors

The output's extension selects the format. The official example.py takes only .safetensors, as other
files have extra keys. Warnings list the settings that it needs to give the same results.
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

from common import dist, provenance
from common.files.disk import replacing
from common.tensors import save_safetensors
from common.tools import publish

from ..model import Pi3, Pi3X
from ..training.validation import HEAD_LOSSES, table_measures
from ..weights import file_of

# Arguments that only matter in training, and those that `_differences` has a line of its own for
_TRAINING = ("checkpointing", "num_dec_blk_not_to_checkpoint", "checkpoint_heads", "keep_features")
_NAMED = ("train_conf", "use_global_points", "conditions", "rope_base", "rope_angles")
_CODE = "https://github.com/yyfz/Pi3"
_MEASURES = (*table_measures(True), *table_measures(False), *HEAD_LOSSES.values())
_SYSTEM = publish.System(
    "pi3", "Pi3", "camera poses and 3-D points from images", "image-to-3d", _CODE, _MEASURES
)


def main() -> None:
    words = "a .safetensors file, a PyTorch file such as .pt, or FOLDER/ to upload"
    args = publish.parse(__doc__, file_of, words)
    weights, about = publish.read(args)
    weights = {name: value.contiguous() for name, value in weights.items()}
    stored = {key: about[key] for key in ("config", "inference") if key in about}
    lines = _differences(weights, stored.get("config", {}), stored.get("inference", {}))
    with publish.writing(args, "model.safetensors", "config.json") as path:
        if path.suffix == ".safetensors":
            metadata = {key: json.dumps(value) for key, value in stored.items()}
            metadata |= provenance.as_metadata(args.provenance)
            save_safetensors(weights, path, metadata or None)
        else:
            content = weights
            if stored:
                # The official scripts give all of a file to load_state_dict, mostly without
                # `strict`, so the tensors are at the top as well. They are stored once.
                content = weights | {"model": weights} | stored
                content |= {"provenance": args.provenance} if args.provenance else {}
            with replacing(path) as new, open(new, "wb") as file:
                torch.save(content, file)
        if args.to_folder:
            arguments = _official_arguments(weights, stored.get("config", {}))
            path.with_name("config.json").write_text(json.dumps(arguments) + "\n", encoding="utf-8")
    print(f"{args.output}: {len(weights)} tensors")

    name = "Pi3X" if "metric_token" in weights else "Pi3"
    loading = publish.code_block(
        "python",
        f"from pi3.models.{name.lower()} import {name}",
        f'model = {name}.from_pretrained("OWNER/NAME")',
    )
    publish.finish(args, _SYSTEM._replace(title=name), loading, lines)


def _official_arguments(weights: dict[str, Tensor], config: dict) -> dict:
    """config.json: what `from_pretrained` is to give the official class."""
    if "metric_token" in weights:
        return {"use_multimodal": any(name.startswith("depth_encoder.") for name in weights)}
    return {"pos_type": f"rope{config.get('rope_base', _defaults(Pi3)['rope_base']):g}"}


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
    lines = _other_parts(weights, is_x)
    if changed:
        reason = f"The published network differs in {', '.join(changed)}"
        return [f"{publish.CANNOT_LOAD}, and may fail silently: use pi3/infer.py. {reason}", *lines]
    base = config.get("rope_base", published["rope_base"])
    if base != published["rope_base"]:
        remedy = "change the base of its RoPE" if is_x else f'build Pi3(pos_type="rope{base:g}")'
        lines.append(f"WARNING: rope_base is {base:g}, but 100 in the official code: {remedy}")
    if config.get("rope_angles") == "float32":
        fault = "under autocast, the official code rounds the RoPE angles, which this run did not"
        lines.append(f"note: {fault}: run it in float32 for the same results")
    if config.get("resolution"):
        width, height = config["resolution"]
        remedy = f"pass PIXEL_LIMIT={width * height} to the official load_images_as_tensor"
        lines.append(f"note: these weights were trained on {width}x{height} images: {remedy}")
    if inference.get("refine"):
        lines.append("note: the official code has no refinement: its results match --no-refine")
    return lines


def _other_parts(weights: dict[str, Tensor], is_x: bool) -> list[str]:
    """A line for each part that the official class has and the weights lack, or the reverse."""
    has = lambda prefix: any(name.startswith(prefix) for name in weights)
    refused = "WARNING: the official example.py --ckpt rejects weights"
    lines = []
    if not has("conf_head."):
        remedy = "train stage 3 first, or load them with strict=False and ignore its random `conf`"
        silent = "from_pretrained loads them silently and leaves that head random"
        lines.append(f"{refused} without a confidence head; {silent}: {remedy}")
    if has("global_point_head."):
        lines.append(f"{refused} with a global point head: load them with strict=False")
    if is_x and not has("depth_encoder."):
        fault = "these weights lack the layers for conditions"
        remedy = "build it with use_multimodal=False, and pass only images"
        lines.append(f"WARNING: {fault}, which the official Pi3X silently leaves random: {remedy}")
    return lines


def _defaults(network: type) -> dict:
    """The arguments of a network's class, with the values of the published one."""
    arguments = signature(network).parameters.values()
    return {it.name: it.default for it in arguments if it.default is not it.empty}


if __name__ == "__main__":
    dist.run(main)
