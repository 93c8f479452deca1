"""Triton kernels for the reading step of multi-scale deformable attention, forward and backward.

One program for each (batch item, query) and head reads all its places. Values may be fp16, bf16 or
fp32; places, weights and sums are float32. TRITON_INTERPRET=1 runs the kernels on a CPU.
"""

import functools

import torch
import triton
import triton.language as tl
from torch import Tensor

from .msda_operator import as_operator


@triton.jit
def _corner(x0, y0, fx, fy, dx: tl.constexpr, dy: tl.constexpr, h, w, live):
    """Corner (dx, dy) of the cells that hold the places: number, weight along x and y, and whether
    it lies on the map. The weights are 0 where it does not: the place may be infinite.
    """
    x = x0 + dx
    y = y0 + dy
    inside = live & (x >= 0) & (x < w) & (y >= 0) & (y < h)
    wx = tl.where(inside, fx if dx == 1 else 1 - fx, 0.0)
    wy = tl.where(inside, fy if dy == 1 else 1 - fy, 0.0)
    cell = tl.where(inside, y, 0).to(tl.int32) * w + tl.where(inside, x, 0).to(tl.int32)
    return cell, wx, wy, inside


@triton.jit
def _forward(
    value, places, weights, levels, out,
    Q, S, H: tl.constexpr, L: tl.constexpr, K: tl.constexpr, D: tl.constexpr,
    KP: tl.constexpr, DP: tl.constexpr,
):  # fmt: skip
    query = tl.program_id(0)  # b * Q + q
    head = tl.program_id(1)
    base = (query // Q).to(tl.int64) * S
    point = tl.arange(0, KP)
    channel = tl.arange(0, DP)
    live = point < K
    total = tl.zeros([DP], dtype=tl.float32)
    for l in tl.static_range(L):
        h = tl.load(levels + 3 * l)
        w = tl.load(levels + 3 * l + 1)
        first = base + tl.load(levels + 3 * l + 2)
        sample = ((query * H + head) * L + l) * K + point
        x = tl.load(places + 2 * sample, mask=live, other=0.0) * w - 0.5
        y = tl.load(places + 2 * sample + 1, mask=live, other=0.0) * h - 0.5
        a = tl.load(weights + sample, mask=live, other=0.0)
        x0 = tl.floor(x)
        y0 = tl.floor(y)
        for dy in tl.static_range(2):
            for dx in tl.static_range(2):
                cell, wx, wy, inside = _corner(x0, y0, x - x0, y - y0, dx, dy, h, w, live)
                address = ((first + cell) * H + head) * D
                mask = inside[:, None] & (channel < D)[None, :]
                v = tl.load(value + address[:, None] + channel[None, :], mask=mask, other=0.0)
                v = v.to(tl.float32)
                total += tl.sum((a * wx * wy)[:, None] * v, 0)
    tl.store(out + (query * H + head) * D + channel, total, mask=channel < D)


@triton.jit
def _backward(
    value, places, weights, levels, grad, grad_value, grad_places, grad_weights,
    Q, S, H: tl.constexpr, L: tl.constexpr, K: tl.constexpr, D: tl.constexpr,
    KP: tl.constexpr, DP: tl.constexpr,
):  # fmt: skip
    query = tl.program_id(0)
    head = tl.program_id(1)
    base = (query // Q).to(tl.int64) * S
    point = tl.arange(0, KP)
    channel = tl.arange(0, DP)
    live = point < K
    g = tl.load(grad + (query * H + head) * D + channel, mask=channel < D, other=0.0).to(tl.float32)
    for l in tl.static_range(L):
        h = tl.load(levels + 3 * l)
        w = tl.load(levels + 3 * l + 1)
        first = base + tl.load(levels + 3 * l + 2)
        sample = ((query * H + head) * L + l) * K + point
        x = tl.load(places + 2 * sample, mask=live, other=0.0) * w - 0.5
        y = tl.load(places + 2 * sample + 1, mask=live, other=0.0) * h - 0.5
        a = tl.load(weights + sample, mask=live, other=0.0)
        x0 = tl.floor(x)
        y0 = tl.floor(y)
        sum_a = tl.zeros([KP], dtype=tl.float32)
        sum_x = tl.zeros([KP], dtype=tl.float32)
        sum_y = tl.zeros([KP], dtype=tl.float32)
        for dy in tl.static_range(2):
            for dx in tl.static_range(2):
                cell, wx, wy, inside = _corner(x0, y0, x - x0, y - y0, dx, dy, h, w, live)
                address = ((first + cell) * H + head) * D
                mask = inside[:, None] & (channel < D)[None, :]
                v = tl.load(value + address[:, None] + channel[None, :], mask=mask, other=0.0)
                v = v.to(tl.float32)
                read = tl.sum(v * g[None, :], 1)  # (KP,), 0 outside the map
                sum_a += wx * wy * read
                sum_x += (2 * dx - 1) * wy * read
                sum_y += (2 * dy - 1) * wx * read
                into = (a * wx * wy)[:, None] * g[None, :]
                tl.atomic_add(
                    grad_value + address[:, None] + channel[None, :], into, mask=mask, sem="relaxed"
                )
        tl.store(grad_weights + sample, sum_a, mask=live)
        tl.store(grad_places + 2 * sample, sum_x * a * w, mask=live)
        tl.store(grad_places + 2 * sample + 1, sum_y * a * h, mask=live)


@functools.cache
def _level_table(shapes: tuple[int, ...], device: torch.device) -> Tensor:
    """int32 (levels, 3): height, width and first cell of each level."""
    sizes = torch.tensor(shapes).view(-1, 2)
    cells = sizes.prod(1)
    return torch.column_stack((sizes, cells.cumsum(0) - cells)).int().to(device)


def _sizes(value: Tensor, places: Tensor) -> dict[str, int]:
    """The kernels' size arguments."""
    _, cells, heads, channels = value.shape
    _, queries, _, levels, points, _ = places.shape
    return {
        "Q": queries, "S": cells, "H": heads, "L": levels, "K": points, "D": channels,
        "KP": triton.next_power_of_2(points), "DP": triton.next_power_of_2(channels),
    }  # fmt: skip


def _read(value: Tensor, places: Tensor, weights: Tensor, shapes: list[int]) -> Tensor:
    if not value.is_cuda and isinstance(_forward, triton.JITFunction):
        raise ValueError("msda: triton needs a GPU: set msda: auto")
    sizes = _sizes(value, places)
    out = value.new_empty(*places.shape[:3], value.shape[3])
    levels = _level_table(tuple(shapes), value.device)
    grid = (places.shape[0] * places.shape[1], sizes["H"])
    with torch.cuda.device_of(value):  # Triton launches on the current device
        _forward[grid](value, places, weights, levels, out, num_warps=2, **sizes)
    return out


def _differentiate(
    grad: Tensor, value: Tensor, places: Tensor, weights: Tensor, shapes: list[int]
) -> tuple[Tensor, Tensor, Tensor]:
    sizes = _sizes(value, places)
    levels = _level_table(tuple(shapes), value.device)
    grad_value = torch.zeros_like(value, dtype=torch.float32)  # summed by atomics
    grads = grad_value, torch.empty_like(places), torch.empty_like(weights)
    grid = (places.shape[0] * places.shape[1], sizes["H"])
    with torch.cuda.device_of(value):
        _backward[grid](value, places, weights, levels, grad, *grads, num_warps=2, **sizes)
    return grads


sample_triton = as_operator("triton", _read, _differentiate)
