"""The pose block of Pi3X: attention among views whose cameras are known, after PRoPE.

Half of each head's channels form 4-vectors, which are multiplied by the token's camera matrix.
Attention therefore depends on the relative pose of two cameras, but not on the world frame.
"""

import torch
from torch import Tensor, nn

from .blocks import Attention, DecoderBlock, attend_heads
from .geometry import inverse_poses
from .rope import Rope, rope_tables, rotate, token_positions


class PoseAttention(Attention):
    """Self-attention over the patches of all views of a scene."""

    def forward(self, x: Tensor, poses: Tensor, turn: Rope, counts: list[int]) -> Tensor:
        q, k, v = self.qkv(x).unflatten(-1, (3, self.num_heads, -1)).unbind(2)  # (n, L, heads, d)
        dtype = v.dtype
        cos, sin = turn
        poses = poses.float()
        q = self.q_norm(q).float()
        k = self.k_norm(k).float()
        with torch.autocast(x.device.type, enabled=False):  # camera positions need float32
            world_to_camera = inverse_poses(poses)
            q = transformed(q, world_to_camera.mT, turn).to(dtype)
            k = transformed(k, poses, turn).to(dtype)
            v = transformed(v.float(), poses, turn).to(dtype)
        out = attend_within(q, k, v, counts)
        with torch.autocast(x.device.type, enabled=False):
            out = transformed(out.float(), world_to_camera, (cos, -sin)).to(dtype)
        return self.proj(out.flatten(2))


class PoseBlock(DecoderBlock):
    """Computes the update that known camera poses add to the tokens.

    Attention and MLP both read the same input, and the block has no skip connection.
    """

    def __init__(self, dim: int, num_heads: int):
        super().__init__(dim, num_heads)
        self.attn = PoseAttention(dim, num_heads, qk_norm=True)
        # Plain LayerNorm instead of HeadNorm, because the poses are applied in float32
        self.attn.q_norm = nn.LayerNorm(dim // num_heads)
        self.attn.k_norm = nn.LayerNorm(dim // num_heads)

    def compile(self, *args: object, **options: object) -> None:
        """Does nothing: the view counts change in every step, which would force recompilation."""

    def forward(self, x: Tensor, poses: Tensor, turn: Rope, counts: list[int]) -> Tensor:
        """Returns the update for the patch tokens `x` (n, h * w, C) of n views, ordered by scene.

        poses: (n, 4, 4), camera-to-world. turn: the RoPE tables from `turn_by_place`.
        counts: the number of these views in each scene.
        """
        attended = self.attn(self.norm1(x), poses, turn, counts)
        return self.ls1(attended) + self.ls2(self.mlp(self.norm2(x)))


def transformed(x: Tensor, matrices: Tensor, turn: Rope) -> Tensor:
    """Applies the camera transform and RoPE to `x` (n, L, heads, d).

    In the first half of the channels, each 4-vector is multiplied by its view's matrix (n, 4, 4).
    The second half is rotated according to the token's position.
    """
    vectors, others = x.chunk(2, -1)
    moved = vectors.reshape(len(x), -1, 4) @ matrices.mT
    return torch.cat((moved.view_as(vectors), rotate(others, turn)), -1)


def turn_by_place(h: int, w: int, head_dim: int, device: torch.device) -> Rope:
    """Returns the RoPE tables for an h x w grid of patches.

    Compared with the decoder's tables, rows and columns are swapped and the angles are negated.
    """
    places = token_positions(h, w, 0, device)
    return rope_tables(-places.flip(-1), head_dim // 2)


def attend_within(q: Tensor, k: Tensor, v: Tensor, counts: list[int]) -> Tensor:
    """Runs attention separately for each scene, which has `counts[i]` consecutive views.

    q, k, v and the result are (n, L, heads, d).
    """
    out = []
    for scene in zip(*(part.split(counts) for part in (q, k, v)), strict=True):
        out.append(attend_heads(*(part.flatten(0, 1)[None] for part in scene))[0])
    return torch.cat(out).view_as(q)
