"""A small LBM, a batch for it, and inputs for its deformable attention."""

from collections import defaultdict
from functools import partial

import torch

from lbm import loss
from lbm.model import LBM
from lbm.nets.deform_attn import DeformableAttention, sample

SIZE = (64, 96)
SMALL = {"input_size": SIZE, "embed_dim": 32, "num_layers": 2, "num_neighbors": 3}
SMALL |= {"top_k_regions": 3, "memory_size": 3}
WEIGHTS = {"classification": 3.0, "visibility": 1.0, "regression": 1.0, "uncertainty": 1.0}
WEIGHTS |= {"candidates": 1.0}


def small(seed=0, **config) -> LBM:
    """A small model whose attention offsets are not all equal and whose position embedding tells
    places apart.
    """
    torch.manual_seed(seed)
    model = LBM(**(SMALL | {"visibility_threshold": 0.45} | config))
    with torch.no_grad():
        model.backbone.frame_pos_embedding.normal_(std=0.5)
        for module in model.modules():
            if isinstance(module, DeformableAttention):
                module.sampling_offsets.weight.normal_(std=0.02)
                module.attention_weights.weight.normal_(std=0.05)
    return model


def clip(b=2, t=4, n=6, seed=1) -> dict:
    """A batch of random content, as the training has it; the video as the network takes it."""
    g = torch.Generator().manual_seed(seed)
    tracks = torch.rand(b, t, n, 2, generator=g) * torch.tensor(SIZE[::-1])
    time = torch.randint(0, 2, (b, n), generator=g)
    place = tracks.gather(1, time[:, None, :, None].expand(-1, 1, -1, 2)).squeeze(1)
    return {
        "video": torch.randint(0, 256, (b, t, 3, *SIZE), generator=g, dtype=torch.uint8),
        "queries": torch.cat((time[..., None].float(), place), -1),
        "tracks": tracks,
        "visible": torch.rand(b, t, n, generator=g) > 0.3,
        "valid": torch.ones(b, n, dtype=torch.bool),
    }


def forward_pass(model, batch) -> tuple[dict, dict]:
    """The network's output and the losses."""
    out = model(batch["video"], batch["queries"], batch["tracks"])
    return out, loss.total_loss(out, batch, defaultdict(float, WEIGHTS))


def assert_same(got, want, tol):
    """Two lists of tensors. The tolerance is relative to the largest value, or to 1."""
    for a, b in zip(got, want, strict=True):
        assert (a - b).abs().max() <= tol * max(1.0, b.abs().max().item())


def reading(
    device="cpu", dtype=torch.float32, queries=5, heads=2, channels=6, shapes=((5, 6), (2, 3))
):
    """Arguments of `sample`, places on all sides of the borders."""
    torch.manual_seed(0)
    cells = sum(h * w for h, w in shapes)
    value = torch.randn(2, cells, heads, channels, device=device).to(dtype)
    places = torch.rand(2, queries, heads, len(shapes), 3, 2, device=device) * 1.4 - 0.2
    return value, places, torch.rand(places.shape[:-1], device=device), shapes


def values_and_gradients(read, value, places, weights, shapes) -> list:
    leaves = [x.clone().requires_grad_() for x in (value, places, weights)]
    out = read(*leaves, shapes)
    factor = torch.linspace(-1, 1, out.numel(), device=out.device).view_as(out)
    return [x.float() for x in (out, *torch.autograd.grad((out * factor).sum(), leaves))]


def check_infinite_places(kernel, **sizes):
    """Neither the sums nor the gradients get anything from there."""
    value, places, weights, shapes = reading(**sizes)
    places[0, 0], places[0, 1], places[0, 2, ..., 0] = float("nan"), float("inf"), -float("inf")
    read = partial(sample, kernel=kernel)
    out, to_value, *others = values_and_gradients(read, value, places, weights, shapes)
    for got in (out, *others):
        assert not got[0, :3].any() and got[0, 3:].any() and got.isfinite().all()
    assert to_value.isfinite().all()
