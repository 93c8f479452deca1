"""Soft patch correspondences between views, from the similarity of encoder features."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

SHARPNESS = 20.0  # inverse temperature of the softmax over the tokens' cosine similarities
UNIT = 0.1  # unit of the displacements, as a fraction of the longer image side
_PAIRS = 64  # pairs of views compared at once; with more views than this, one view against all


class Matches(nn.Module):
    """Embeds each patch's mean displacement to similar patches in the other views.

    A small network needs thousands of steps to learn to match views, and these displacements give
    it a head start. In a single trial of 600 steps on generated scenes, AUC@30 rose from 7 to 18 %.
    """

    def __init__(self, dim: int):
        super().__init__()
        self.embed = nn.Linear(3, dim)
        self.in_parts = True  # see `displacements`

    def forward(self, patches: Tensor, views: int, h: int, w: int) -> Tensor:
        """The encoder's tokens (B * N, h * w, C) -> (B * N, h * w, dim)."""
        with torch.no_grad(), torch.autocast(patches.device.type, enabled=False):
            moves = displacements(patches.unflatten(0, (-1, views)).float(), h, w, self.in_parts)
        return self.embed(moves.flatten(0, 1).to(patches.dtype))


def displacements(patches: Tensor, h: int, w: int, in_parts: bool = True) -> Tensor:
    """Returns each patch's mean displacement (x, y) to the other views, and a confidence.

    patches: tokens (B, N, L, C). The result is (B, N, L, 3).
    in_parts: compare a few views at a time with all N, so that memory is linear in N.
    """
    y, x = torch.meshgrid(torch.arange(h), torch.arange(w), indexing="ij")
    place = torch.stack((x, y), -1).flatten(0, 1).to(patches) / (UNIT * max(h, w))
    patches = F.normalize(patches - patches.mean((1, 2), keepdim=True), dim=-1)
    views = torch.arange(patches.shape[1], device=patches.device)
    if not in_parts:
        return _displacements_of(views, patches, place)
    parts = views.split(max(1, _PAIRS // len(views)))
    return torch.cat([_displacements_of(part, patches, place) for part in parts], 1)


def _displacements_of(views: Tensor, patches: Tensor, place: Tensor) -> Tensor:
    """Returns the mean displacement and confidence (B, n, L, 3) of the patches in n `views`.

    views: (n,) indices. patches: L2-normalized tokens (B, N, L, C). place: patch positions (L, 2).
    """
    likeness = patches[:, views, None] @ patches[:, None].mT  # (B, n, N, L, L)
    choice = (SHARPNESS * likeness).softmax(-1)
    is_other = views[:, None] != torch.arange(patches.shape[1], device=views.device)
    others = is_other.to(patches)[:, :, None, None]
    weight = choice.amax(-1, keepdim=True) * others
    total = weight.sum(2)
    move = (weight * (choice @ place - place)).sum(2) / total.clamp(min=1e-6)
    return torch.cat((move, total / others.sum(1).clamp(min=1)), -1)  # a single view: zeros
