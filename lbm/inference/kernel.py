"""Names the attention kernel that is in use, also for train.py."""

import warnings
from collections.abc import Callable

import torch

from common import dist

from ..nets.deform_attn import describe_kernel


def tell_kernel(msda: str, device: torch.device, say: Callable[[str], None] = print) -> None:
    """Prints each distinct attention kernel that the ranks use. All ranks must call this."""
    warnings.filterwarnings("ignore", "attention kernel")  # the model would repeat it as a warning
    lines = dist.gather(describe_kernel(msda, device))
    if dist.is_main():
        for line in dict.fromkeys(lines):
            say(line)
