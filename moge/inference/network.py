"""Model options and model loading, shared by eval.py and infer.py."""

import argparse
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from common import config, dist
from common.borrowed import borrowing
from common.errors import is_exhausted
from common.tools.inference import add_device_options

from ..model import MoGe
from ..speed import for_inference
from ..weights import load_model


def add_model_options(parser: argparse.ArgumentParser, amp: str) -> None:
    """Adds the model options of eval.py and infer.py. `amp` is the default precision."""
    add = parser.add_argument
    add("--version", choices=["v1", "v2"], help="fail unless the weights are this MoGe version")
    level = config.number(float, 0, 9)
    words = "the network's resolution, from 0 (fastest) to 9 (finest); default: 9"
    add("--resolution_level", type=level, default=9, help=words)
    words = "number of patches, instead of --resolution_level; default: the training maximum"
    add("--num_tokens", type=config.number(int, 4), help=words)
    add_device_options(parser, amp)
    for flag, value in (("--fp16", "fp16"), ("--fp32", "off")):
        add(flag, dest="amp", action="store_const", const=value, help=f"the same as --amp {value}")


def open_model(
    args: argparse.Namespace, device: torch.device, dtype: torch.dtype | None = None
) -> MoGe:
    """Loads the model that `args` selects, to run under autocast to `dtype`."""
    with borrowing():
        return for_inference(load_model(args.checkpoint, version=args.version), device, dtype)


def model_options(args: argparse.Namespace, device: torch.device) -> dict:
    """Converts the command-line options to keyword arguments of `MoGe.infer`."""
    dtype = dist.inference_dtype(args.amp, device) if device.type == "cuda" else None
    size = {"resolution_level": args.resolution_level, "num_tokens": args.num_tokens}
    return size | {"use_fp16": False, "dtype": dtype}


@contextmanager
def naming_num_tokens(args: argparse.Namespace) -> Iterator[None]:
    """Turns an out-of-memory error into a ValueError that names --num_tokens, if it was given."""
    try:
        yield
    except Exception as error:
        if args.num_tokens and is_exhausted(error):
            raise ValueError(f"out of memory: lower --num_tokens from {args.num_tokens}") from None
        raise
