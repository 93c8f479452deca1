"""Rotary position embedding (Su et al., arXiv 2104.09864) for the patches of an image.

The first half of a head's channels turns with the token's row, the second with its column. Within a
half, channel j and channel j + head_dim / 4 are the two coordinates that turn.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

Rope = tuple[Tensor, Tensor]  # cosines, and sines with the sign of the turn; each (L, 1, head_dim)


def token_positions(height: int, width: int, registers: int, device=None) -> Tensor:
    """(row, column) of a view's tokens (L, 2): registers at (0, 0), then patches from (1, 1) on."""
    rows = torch.arange(1, height + 1, device=device)
    columns = torch.arange(1, width + 1, device=device)
    patches = torch.cartesian_prod(rows, columns)
    return F.pad(patches, (0, 0, registers, 0))


def rope_tables(
    positions: Tensor,
    head_dim: int,
    base: float = 100.0,
    dtype: torch.dtype = torch.float32,
    angles: str = "float32",
) -> Rope:
    """Tables for the tokens at `positions` (L, 2), in `dtype`.

    angles: "activation" rounds the angles to `dtype` first, as the official code does: in bfloat16
    an angle of 37 is then off by up to 0.125 rad.
    """
    pairs = head_dim // 4
    frequency = base ** (-torch.arange(pairs, device=positions.device) / pairs)
    angle = positions[:, :, None] * frequency  # (L, 2, pairs)
    if angles == "activation":
        angle = angle.to(dtype)
    cos = angle.cos()
    sin = angle.sin()
    cos = torch.stack((cos, cos), 2).view(-1, 1, head_dim)
    sin = torch.stack((-sin, sin), 2).view(-1, 1, head_dim)
    return cos.to(dtype), sin.to(dtype)


def rotate(x: Tensor, rope: Rope) -> Tensor:
    """Turn x (..., L, heads, head_dim) by the tables of its L tokens."""
    cos, sin = rope
    partner = x.unflatten(-1, (2, 2, -1)).flip(-2).flatten(-3)  # the other coordinate of each pair
    return x * cos + partner * sin
