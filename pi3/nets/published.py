"""The published weights of VGGT, which the training of Pi3 starts from."""

import re

from torch import Tensor, nn


def from_vggt(weights: dict[str, Tensor], model: nn.Module) -> dict[str, Tensor]:
    """Renames VGGT's weights for the encoder and decoder of a Pi3 `model`.

    VGGT's frame and global blocks become alternating blocks of the decoder.
    """
    own = model.state_dict()
    renamed = {}
    for name, value in weights.items():
        name = name.replace("aggregator.patch_embed.", "encoder.")
        block = re.fullmatch(r"aggregator\.(frame|global)_blocks\.(\d+)\.(.+)", name)
        if block:
            name = f"decoder.{2 * int(block[2]) + (block[1] == 'global')}.{block[3]}"
        if name in own:  # VGGT has more blocks than are used
            renamed[name] = value
    return renamed
