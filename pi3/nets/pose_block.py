"""The pose block of Pi3X: attention among views whose cameras are known, after PRoPE.

Half of the channels of each head are vectors of four numbers, which the matrix of the token's
camera transforms. So queries meet keys by how two cameras stand to each other, in any frame.
"""

import torch
from torch import Tensor, nn

from .blocks import Attention, DecoderBlock, attend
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
        with torch.autocast(x.device.type, enabled=False):  # 16 bits would round places
            world_to_camera = inverse_poses(poses)
            q = transformed(q, world_to_camera.mT, turn).to(dtype)
            k = transformed(k, poses, turn).to(dtype)
            v = transformed(v.float(), poses, turn).to(dtype)
        out = attend_within(q, k, v, counts)
        with torch.autocast(x.device.type, enabled=False):
            out = transformed(out.float(), world_to_camera, (cos, -sin)).to(dtype)
        return self.proj(out.flatten(2))


class PoseBlock(DecoderBlock):
    """What known cameras add to the tokens. Both branches see the same x, and none skips them."""

    def __init__(self, dim: int, num_heads: int):
        super().__init__(dim, num_heads)
        self.attn = PoseAttention(dim, num_heads, qk_norm=True)
        self.attn.q_norm = nn.LayerNorm(dim // num_heads)  # plain: the poses act in float32
        self.attn.k_norm = nn.LayerNorm(dim // num_heads)

    def compile(self, *args: object, **options: object) -> None:
        """Not: `counts` changes in every step, and each would have a graph of its own."""

    def forward(self, x: Tensor, poses: Tensor, turn: Rope, counts: list[int]) -> Tensor:
        """Patch tokens (n, h * w, C) of n views, scene after scene; their poses (n, 4, 4),
        camera-to-world; `turn_by_place`; the number of these views in each scene.
        """
        attended = self.attn(self.norm1(x), poses, turn, counts)
        return self.ls1(attended) + self.ls2(self.mlp(self.norm2(x)))


def transformed(x: Tensor, matrices: Tensor, turn: Rope) -> Tensor:
    """x (n, L, heads, d): in the first half of the channels each four numbers times their view's
    matrix (n, 4, 4), in the second half turned by the token's place.
    """
    vectors, others = x.chunk(2, -1)
    moved = vectors.reshape(len(x), -1, 4) @ matrices.mT
    return torch.cat((moved.view_as(vectors), rotate(others, turn)), -1)


def turn_by_place(h: int, w: int, head_dim: int, device: torch.device) -> Rope:
    """As in the decoder, but columns come first, and the angles have the opposite sign."""
    places = token_positions(h, w, 0, device)
    return rope_tables(-places.flip(-1), head_dim // 2)


def attend_within(q: Tensor, k: Tensor, v: Tensor, counts: list[int]) -> Tensor:
    """Attention within each scene, whose views follow each other: all (n, L, heads, d)."""
    out = []
    for scene in zip(*(part.split(counts) for part in (q, k, v)), strict=True):
        out.append(attend(*(part.flatten(0, 1)[None] for part in scene))[0])
    return torch.cat(out).view_as(q)
