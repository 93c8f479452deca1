"""Cameras and point maps.

Poses (..., 4, 4) are camera-to-world. Axes are OpenCV's: x right, y down, z forward. Pixel centres
are at whole numbers. A point map (..., H, W, 3) holds a point for each pixel.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

Window = tuple[float, float, float, float]  # left, top, right, bottom, in pixels of an image


def make_poses(rotation: Tensor, translation: Tensor) -> Tensor:
    """Rotations (..., 3, 3) and translations (..., 3) -> poses (..., 4, 4)."""
    # Assigning to slices would export as ScatterND, in a form that TensorRT 10.1 refuses.
    batch = translation.shape[:-1]
    rotation = rotation.to(translation).expand(*batch, 3, 3)
    upper = torch.cat([rotation, translation[..., None]], -1)
    last_row = torch.eye(4, dtype=upper.dtype, device=upper.device)[3:]
    return torch.cat([upper, last_row.expand(*batch, 1, 4)], -2)


def inverse_poses(poses: Tensor) -> Tensor:
    """World-to-camera matrices (..., 4, 4) of poses, and the other way round."""
    rotation = poses[..., :3, :3].mT
    translation = -rotation @ poses[..., :3, 3:]
    return make_poses(rotation, translation[..., 0])


def scale_poses(poses: Tensor, factor: Tensor) -> Tensor:
    """Poses (B, N, 4, 4) with the translations of each scene times its factor (B,)."""
    return make_poses(poses[..., :3, :3], poses[..., :3, 3] * factor[:, None, None])


def scale_points(points: Tensor, factor: Tensor) -> Tensor:
    """Point maps times a factor (B,) for each scene."""
    return points * factor[:, None, None, None, None]


def transform(poses: Tensor, points: Tensor) -> Tensor:
    """Point maps (..., H, W, 3), each moved by its pose (..., 4, 4)."""
    flat = points.flatten(-3, -2)  # one matrix product for each map
    moved = flat @ poses[..., :3, :3].mT + poses[..., None, :3, 3]
    return moved.view_as(points)


def unproject(depth: Tensor, intrinsics: Tensor) -> Tensor:
    """Depth along z (..., H, W) and intrinsics (..., 3, 3) -> points in the camera's frame."""
    height, width = depth.shape[-2:]
    u = torch.arange(width, device=depth.device)
    v = torch.arange(height, device=depth.device)[:, None]
    fx = intrinsics[..., 0, 0, None, None]
    fy = intrinsics[..., 1, 1, None, None]
    cx = intrinsics[..., 0, 2, None, None]
    cy = intrinsics[..., 1, 2, None, None]
    return torch.stack(((u - cx) / fx * depth, (v - cy) / fy * depth, depth), -1)


def nearest_rotation(matrix: Tensor) -> Tensor:
    """The rotation nearest to each matrix (..., 3, 3); NaN for what is not finite. In float64: the
    derivative of an SVD divides by differences of singular values, which are tiny where a matrix is
    almost a rotation. Where they vanish there is none, and it counts as zero.
    """
    if matrix.requires_grad:
        matrix.register_hook(lambda gradient: gradient.nan_to_num(0.0, 0.0, 0.0))
    finite = matrix.nan_to_num(0.0, 0.0, 0.0)  # of anything else there is no SVD, but an error
    if not torch.is_grad_enabled():  # in inference, which also runs on devices without float64
        finite = finite.cpu()
    U, _, Vh = torch.linalg.svd(finite.double())
    mirrored = torch.linalg.det(U @ Vh) < 0
    last = torch.where(mirrored, -1.0, 1.0)[..., None, None]
    rotation = torch.cat((U[..., :2], U[..., 2:] * last), -1) @ Vh
    return rotation.to(matrix.dtype).to(matrix.device) + 0 * matrix


def intrinsics_from_points(points: Tensor, centred: bool = True) -> Tensor:
    """Least-squares intrinsics (..., 3, 3) in pixels of point maps (..., H, W, 3) in their camera's
    frame, without points that are NaN. centred: with the principal point in the image's middle.
    """
    height, width = points.shape[-3:-1]
    rays = points[..., :2] / (points[..., 2:].abs() + 1e-10)
    u = torch.arange(width, device=points.device).expand(height, width)
    v = torch.arange(height, device=points.device)[:, None].expand(height, width)
    intrinsics = points.new_zeros(*points.shape[:-3], 3, 3)
    for axis, pixel, size in ((0, u, width), (1, v, height)):
        ray = rays[..., axis].flatten(-2)
        offset = pixel.flatten() - (size - 1) / 2
        mean = 0.0 if centred else ray.nanmean(-1, keepdim=True)
        focal = ((ray - mean) * offset).nansum(-1) / (ray - mean).square().nansum(-1)
        centre = (offset - focal[..., None] * ray).nanmean(-1)
        intrinsics[..., axis, axis] = focal
        intrinsics[..., axis, 2] = (size - 1) / 2 if centred else (size - 1) / 2 + centre
    intrinsics[..., 2, 2] = 1
    return intrinsics


def confident(conf: Tensor) -> Tensor:
    """The pixels (..., H, W) that a fit may use, by logits (..., H, W, 1): those with a confidence
    above 0.1, or all of a view in which fewer than 5 % are.
    """
    mask = conf[..., 0].sigmoid() > 0.1
    return mask | (mask.float().mean((-2, -1), keepdim=True) < 0.05)


def inference_size(
    size: tuple[int, int], pixel_limit: int = 255_000, patch: int = 14
) -> tuple[int, int]:
    """The largest (width, height) within the limit, in whole patches, about as wide as high."""
    scale = (pixel_limit / (size[0] * size[1])) ** 0.5
    columns = round(size[0] * scale / patch)
    rows = round(size[1] * scale / patch)
    while columns * rows * patch**2 > pixel_limit:
        if columns / rows > size[0] / size[1]:
            columns -= 1
        else:
            rows -= 1
    return patch * max(1, columns), patch * max(1, rows)


def usual_shape(shapes: Sequence[tuple[int, ...]]) -> tuple[int, ...]:
    """Of the shapes (H, W, ...) of a scene's images, the one that the others are cropped to suit:
    that with the median aspect ratio. Of two in the middle, the one nearer to the first image's.
    """
    ratios = np.log([shape[1] / shape[0] for shape in shapes])
    middle = np.sort(ratios)[[(len(shapes) - 1) // 2, len(shapes) // 2]]
    usual = middle[np.abs(middle - ratios[0]).argmin()]
    return shapes[ratios.tolist().index(usual)]


def window(shape: tuple[int, ...], whole: tuple[int, ...], size: tuple[int, int]) -> Window:
    """What a view of `size`, (width, height), shows of an image (H, W, ...), if it suits one of the
    shape `whole`: all, or the middle if its shape is another one: no camera fits squeezed images.
    """
    height, width = shape[:2]
    if (height, width) == tuple(whole[:2]):
        return 0.0, 0.0, width, height
    aspect = size[0] / size[1]
    across, down = min(width, aspect * height), min(height, width / aspect)
    left, top = (width - across) / 2, (height - down) / 2
    return left, top, left + across, top + down


def scale_intrinsics(K: np.ndarray, x: float, y: float) -> np.ndarray:
    """Those of an image whose sides are resized by these factors."""
    K = K.astype(np.float64)
    K[:2, 2] += 0.5  # the corner of the image stays, not the centre of the first pixel
    K[0] *= x
    K[1] *= y
    K[:2, 2] -= 0.5
    return K


def nearest(count: int, resized: int) -> np.ndarray:
    """Which of `count` pixels OpenCV's nearest neighbour takes for each of `resized` ones."""
    index = np.floor(np.arange(resized) * (1 / (resized / count))).astype(int)
    return np.minimum(index, count - 1)


def weighted_median_ratio(x: Tensor, y: Tensor, weight: Tensor) -> tuple[Tensor, Tensor]:
    """The s (B,) that minimises sum w |s x - y| over the last axis of (B, n), and the index (B,) of
    the y / x that it is. The sum is convex in s, with a kink at each y / x: the slope changes by 2
    w |x| there, and its sign in the middle of them.
    """
    x = x.double()  # the sums are compared with half of their last one
    ratio = y * x.sign() / x.abs().clamp(min=1e-7)
    order = ratio.argsort(dim=-1, stable=True)
    below = (weight * x.abs()).gather(-1, order).cumsum(-1)
    middle = (2 * below >= below[:, -1:]).int().argmax(-1, keepdim=True)
    index = order.gather(-1, middle)
    return ratio.gather(-1, index)[:, 0].to(y.dtype), index[:, 0]
