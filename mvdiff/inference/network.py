"""Model options and model loading, shared by eval.py and infer.py."""

import argparse

import numpy as np
import torch

from common import config, dist
from common.borrowed import borrowing
from common.settings import fill_in
from common.tools.compare import add_checkpoints
from common.tools.inference import add_device_options
from common.weights import NAMES

from ..speed import for_inference
from ..weights import Networks, check_resolution, load_model
from . import settings


def add_network_options(
    parser: argparse.ArgumentParser, names: str = NAMES, several: bool = False
) -> None:
    """Adds the model options of eval.py and infer.py. several: --checkpoint takes a list."""
    add = parser.add_argument
    count = config.number(int, 1)
    words = f"{names}. A folder with unet/ vae/ image_encoder/ scheduler/ works too"
    if several:
        add_checkpoints(parser, words)
    else:
        add("--checkpoint", default="base", help=words)
    add("--unet", help="load the UNet from another folder or checkpoint")
    add("--variant", help="ignored; .fp16 files are found automatically")
    add("--resolution", type=count, help="image size in pixels; default: as in training")
    add("--steps", type=count, help="sampling steps; default: from the checkpoint, or 50")
    words = "sampler noise, 0 for deterministic; default: from the checkpoint, or 1"
    add("--eta", type=config.number(float, 0, 1), help=words)
    add("--seed", type=int, default=42, help="random seed; default: 42")
    add("--batch", type=count, default=4, help="objects per batch")
    add_device_options(parser, None, "on, if there is a GPU")


def open_networks(
    args: argparse.Namespace, device: torch.device, scoring: bool = False
) -> tuple[Networks, int, torch.dtype | None]:
    """Loads the networks that `args` selects. Returns (networks, image size, autocast dtype).

    scoring: for eval.py, see `for_inference`.
    """
    dtype = dist.inference_dtype(args.amp or ("on" if device.type == "cuda" else "off"), device)
    with borrowing():
        networks = for_inference(load_model(args.checkpoint, args.unet), device, dtype, scoring)
    size = args.resolution or networks.unet.sample_size * networks.frozen.vae.stride
    check_resolution(size, networks.frozen, "--resolution")
    return networks, size, dtype


def choose_settings(args: argparse.Namespace, defaults: dict, stored: dict) -> None:
    """Fills in missing sampling options from the checkpoint or the defaults, and prints them.

    Warns about values that the weights were not trained for.
    """
    lines = [fill_in(args, defaults, stored)]
    for guidance in np.atleast_1d(args.guidance):
        asked = vars(args) | {"guidance": guidance}
        lines += [f"WARNING: {line}" for line in settings.untrained(stored, asked)]
    if dist.is_main():
        print(*dict.fromkeys(lines), sep="\n", flush=True)
