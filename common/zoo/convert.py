"""What the folders' tools/convert.py share: the command line, and LoRA factors in files of their
own.
"""

import argparse
import json
from collections.abc import Callable
from pathlib import Path

from torch import Tensor

from ..config import parser
from ..files.mapped import save_safetensors
from ..files.outputs import add_overwrite, check_file
from ..weights import read_tensors, read_weights
from . import lora
from .find import find_weights


def parse(
    doc: str | None, file_of: Callable[[str], str | Path], output: str, is_folder: bool = False
) -> argparse.Namespace:
    """The arguments of a tools/convert.py. file_of: what names such as `small` stand for.
    is_folder: the output is a folder. With --lora_only the factors are written here, and the script
    ends.
    """
    options = parser(doc)
    add = options.add_argument
    add("-i", "--input", "--ckpt", required=True, help="weights, named as for infer.py")
    add("-o", "--output", "--export", required=True, type=Path, help=output)
    add("--lora", type=Path, metavar="FILE", help="merge these LoRA factors into the weights")
    add("--lora_only", action="store_true", help="write only the LoRA factors, a .safetensors file")
    if is_folder:
        add_overwrite(options)
    args = options.parse_args()
    args.input = file_of(args.input)
    if args.lora_only or not is_folder:
        check_file(args.output, [find_weights(args.input), args.lora])
    args.output.parent.mkdir(parents=True, exist_ok=True)
    if args.lora_only:
        write_factors(args.input, args.output)
        raise SystemExit
    return args


def read(args: argparse.Namespace) -> tuple[dict[str, Tensor], dict]:
    """What `read_weights` finds in the input, with the factors of `--lora` merged."""
    weights, about = read_weights(args.input)
    if args.lora:
        weights = add_factors(weights, args.lora)
        if config := changed_config(args.lora):
            about["config"] = config
    return weights, about


def changed_config(path: Path) -> dict:
    """The model's arguments, if a file of LoRA factors also has new parts; else {}."""
    return read_tensors(find_weights(path))[1]["config"].get("model", {})


def add_factors(weights: dict[str, Tensor], path: Path) -> dict[str, Tensor]:
    """Plain weights with the LoRA factors of a file merged into them."""
    factors, about = read_tensors(find_weights(path))
    norms = about.get("config", {}).get("norms")
    if norms is None:
        raise ValueError(f"{path} holds no LoRA factors: tools/convert.py --lora_only writes them")
    for layer, norm in norms.items():
        weight = weights.get(f"{layer}.weight")
        if weight is None or abs(weight.float().norm().item() - norm) > norm / 100:
            raise ValueError(f"{path} was trained on other weights than these: {layer} differs")
    return lora.merge(weights | factors)


def write_factors(name: str | Path, path: Path) -> None:
    """Write a checkpoint's LoRA factors in 16 bits, with the norms that `add_factors` compares, and
    any layers that the run has added to its initial weights.
    """
    weights, about = read_tensors(find_weights(name))
    whole = about.get("trained_whole", [])
    # With their buffers
    layers = tuple(key.removesuffix("weight") for key in whole)
    new = {key: value.clone() for key, value in weights.items() if key.startswith(layers)}
    factors = {}
    norms = {}
    for key, value in weights.items():
        if lora.is_factor(key):
            factors[key] = value.half().contiguous()
            layer = key.rpartition(".lora_")[0]
            if f"{layer}.weight" not in new:
                norms[layer] = weights[f"{layer}.weight"].float().norm().item()
    if not factors:
        raise ValueError(f"{name} has no LoRA factors: train with --lora 8")
    config = {"norms": norms} | ({"model": about["config"]} if new else {})
    save_safetensors(new | factors, path, {"config": json.dumps(config)})
    content = f"{len(factors) // 2} layers" + (f" and {len(whole)} new tensors" if new else "")
    print(f"{path}: LoRA factors of {content}, {path.stat().st_size / 1000:.0f} kB")
