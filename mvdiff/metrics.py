"""How good views are: PSNR, SSIM, angles between normals, overlap of the foregrounds. Also
distances of point sets and overlap of volumes, for shapes that were made of the views.
"""

import numpy as np
import torch
import torch.nn.functional as F
from scipy.spatial import cKDTree
from torch import Tensor


def psnr(images: Tensor, truth: Tensor) -> Tensor:
    """Peak signal-to-noise ratio in dB, at most 100, of images (N, 3, H, W) in [0, 1] -> (N,)."""
    error = (images.double() - truth.double()).square().mean((1, 2, 3))
    return -10 * error.clamp(min=1e-10).log10()


def ssim(images: Tensor, truth: Tensor, window: str = "gaussian") -> Tensor:
    """Structural similarity (Wang et al. 2004) of images (N, C, H, W) in [0, 1] -> (N,).

    window: "gaussian", 11 x 11 with sigma 1.5 and biased covariances, or "uniform", 7 x 7 with
    sample covariances. Only windows inside the image count.
    """
    if window == "gaussian":
        place = torch.arange(-5, 6, dtype=torch.float64)
        line = torch.exp(-(place**2) / (2 * 1.5**2))
        unbias = 1.0
    elif window == "uniform":
        line = torch.ones(7, dtype=torch.float64)
        unbias = 49 / 48
    else:
        raise ValueError(f"window {window!r} is not gaussian or uniform")
    if min(images.shape[2:]) < len(line):
        raise ValueError(f"images of size {tuple(images.shape[2:])} are smaller than SSIM's window")
    line = (line / line.sum()).to(images.device)

    def smooth(x: Tensor) -> Tensor:
        x = F.conv2d(x, line.view(1, 1, -1, 1))
        return F.conv2d(x, line.view(1, 1, 1, -1))

    a = images.double().flatten(0, 1)[:, None]  # every channel alone
    b = truth.double().flatten(0, 1)[:, None]
    mean_a = smooth(a)
    mean_b = smooth(b)
    var_a = unbias * (smooth(a * a) - mean_a**2)
    var_b = unbias * (smooth(b * b) - mean_b**2)
    covariance = unbias * (smooth(a * b) - mean_a * mean_b)
    c1 = 0.01**2
    c2 = 0.03**2
    structure = (2 * covariance + c2) / (var_a + var_b + c2)
    luminance = (2 * mean_a * mean_b + c1) / (mean_a**2 + mean_b**2 + c1)
    return (structure * luminance).mean((1, 2, 3)).unflatten(0, images.shape[:2]).mean(1)


def normal_error(normals: Tensor, truth: Tensor, mask: Tensor) -> dict[str, float] | None:
    """Degrees between normals (3, H, W) of any length where mask (H, W) is True: "mean", "median",
    the shares "within_11.25", "within_22.5", "within_30.0", and "count"; None for an empty mask. A
    predicted normal without length counts as 90 degrees.
    """
    a = normals.double()[:, mask]  # (3, P)
    b = truth.double()[:, mask]
    if a.shape[1] == 0:
        return None
    cosine = F.cosine_similarity(a, b, dim=0, eps=1e-30)
    degrees = torch.rad2deg(cosine.clamp(-1, 1).acos())
    degrees = torch.where(a.norm(dim=0) < 1e-6, 90.0, degrees)
    result = {"mean": degrees.mean().item(), "median": degrees.quantile(0.5).item()}
    result["count"] = degrees.numel()
    for limit in (11.25, 22.5, 30.0):
        result[f"within_{limit}"] = (degrees < limit).double().mean().item()
    return result


def foreground(images: Tensor, background: Tensor | float = 1.0) -> Tensor:
    """Masks (N, H, W) of where images (N, 3, H, W) in [0, 1] differ from the background."""
    background = torch.as_tensor(background, device=images.device).expand(3)
    # On a CPU, `norm` over the channels takes several times as long
    squared_distance = (images - background[:, None, None]).square().sum(1, keepdim=True)
    mask = (squared_distance > 0.1**2).float()
    eroded = -F.max_pool2d(-mask, 3, stride=1, padding=1)
    return F.max_pool2d(eroded, 3, stride=1, padding=1)[:, 0] > 0


def mask_iou(a: Tensor, b: Tensor) -> Tensor:
    """Intersection over union of masks (N, H, W) -> (N,); two empty masks agree."""
    both = (a & b).sum((1, 2))
    either = (a | b).sum((1, 2))
    return torch.where(either > 0, both / either, 1.0)


def chamfer(a: np.ndarray, b: np.ndarray) -> tuple[float, float, float]:
    """Mean distance of points a (N, 3) to the nearest of b (M, 3), of b to a, and their mean."""
    # With SciPy's defaults, queries far from the surface take several times as long
    options = {"leafsize": 64, "balanced_tree": False, "compact_nodes": False}
    tree_a = cKDTree(a, **options)
    tree_b = cKDTree(b, **options)
    # In the order of their own tree, consecutive points visit the same nodes
    to_b = tree_b.query(tree_a.data[tree_a.indices])[0].mean()
    to_a = tree_a.query(tree_b.data[tree_b.indices])[0].mean()
    return float(to_b), float(to_a), float((to_b + to_a) / 2)


def volume_iou(a: np.ndarray, b: np.ndarray) -> float:
    """Intersection over union of two occupancy grids; two empty ones agree."""
    either = np.logical_or(a, b).sum()
    if either == 0:
        return 1.0
    return float(np.logical_and(a, b).sum() / either)
