"""A table with all of moge's losses, and batches for it."""

import torch
import torch.nn.functional as F

from moge.nets.geometry import depth_to_points

GLOBAL = {"function": "affine_invariant_global_loss", "weight": 1.0}
GLOBAL["params"] = {"align_resolution": 16}
PATCH = {"function": "affine_invariant_local_loss", "weight": 0.5}
PATCH["params"] = {"level": 4, "align_resolution": 8, "num_patches": 6}
TABLE = {
    "synthetic": {
        "patch_4": PATCH,  # before the one whose scale it goes by
        "global": GLOBAL,
        "normal": {"function": "normal_loss", "weight": 1.0},
        "edge": {"function": "edge_loss", "weight": 1.0},
        "mask": {"function": "mask_bce_loss", "weight": 0.1},
        "scale": {"function": "metric_scale_loss", "weight": 0.1},
        "normal_map": {"function": "normal_map_loss", "weight": 0.1},
    },
    "lidar": {
        "global": GLOBAL | {"weight": 2.0},
        "mask_l2": {"function": "mask_l2_loss", "weight": 1.0},
    },
}


def make_batch(labels, height=40, width=52, seed=0):
    """(output up to scale, shift and noise, batch): a wavy surface with holes and a sky."""
    g = torch.Generator().manual_seed(seed)
    n = len(labels)
    u, v = torch.meshgrid(torch.linspace(0, 1, width), torch.linspace(0, 1, height), indexing="xy")
    depth = 3 + torch.sin(5 * u + torch.rand(n, 1, 1, generator=g) * 6) * torch.cos(4 * v)
    K = torch.tensor([[0.8, 0, 0.5], [0, 0.8 * width / height, 0.5], [0, 0, 1]]).repeat(n, 1, 1)
    points = depth_to_points(depth, K)
    noise = torch.randn(points.shape, generator=g)
    pred = (points - torch.tensor([0, 0, 0.4])) / 1.5 + 0.02 * noise
    depth[torch.rand(depth.shape, generator=g) < 0.1] = torch.nan
    depth[:, :4] = torch.inf
    normal = F.normalize(torch.randn(points.shape, generator=g), dim=-1)
    normal[:, :6] = torch.nan
    output = {
        "points": pred,
        "mask": torch.rand(n, height, width, generator=g),
        "mask_logit": torch.randn(n, height, width, generator=g),
        "normal": F.normalize(torch.randn(points.shape, generator=g), dim=-1),
        "metric_scale": 1 + torch.rand(n, generator=g),
    }
    batch = {
        "depth": depth,
        "intrinsics": K,
        "normal": normal,
        "depth_mask_fin": ~depth.isinf(),
        "depth_mask_inf": depth.isinf(),
        "label_type": list(labels),
        "is_metric": torch.arange(n) % 2 == 0,
    }
    return {name: value.requires_grad_() for name, value in output.items()}, batch
