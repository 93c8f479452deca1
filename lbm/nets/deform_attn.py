"""Multi-scale deformable attention (Zhu et al., Deformable DETR, 2021, section 4.1).

Each query reads K points per level and head from a feature pyramid; where, and with what weight,
are linear functions of the query. It is read by plain PyTorch, Triton or mmcv's CUDA operator.
"""

import functools
import math
import warnings

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from .host import ExactBuffers
from .recompute import recompute

Shapes = tuple[tuple[int, int], ...]  # (h, w) of each level


class Float32Linear(nn.Linear):
    """A linear layer whose result is too large for 16 bits: places."""

    def forward(self, x: Tensor) -> Tensor:
        with torch.autocast(x.device.type, enabled=False):
            return F.linear(x.float(), self.weight.float(), self.bias.float())


class DeformableAttention(ExactBuffers):
    """Attention of queries to a few places of a pyramid. Names of parameters and result are those
    of mmcv's module: the query itself is added to the result.

    shapes: (h, w) of the pyramid's levels, which share one axis. kernel: auto or one of KERNELS.
    """

    def __init__(
        self,
        dim: int,
        heads: int,
        points: int,
        shapes: Shapes,
        dropout: float,
        kernel: str = "auto",
    ):
        super().__init__()
        if kernel not in ("auto", *KERNELS):
            raise ValueError(f"msda {kernel}: it must be auto, {', '.join(KERNELS)}")
        self.heads = heads
        self.points = points
        self.shapes = shapes
        self.kernel = kernel
        places = heads * len(shapes) * points
        self.sampling_offsets = Float32Linear(dim, places * 2)
        self.attention_weights = Float32Linear(dim, places)
        self.value_proj = nn.Linear(dim, dim)
        self.output_proj = nn.Linear(dim, dim)
        self.dropout = nn.Dropout(dropout)
        sizes = torch.tensor(shapes).flip(1).float()[:, None].expand(-1, points, -1)
        self.register_buffer("sizes", sizes.flatten(), persistent=False)  # (levels * points * 2)

        # Head j first looks in direction 2 pi j / heads, 1, 2, ... cells away, weighted alike
        angle = torch.arange(self.heads) * (2 * math.pi / self.heads)
        direction = torch.stack((angle.cos(), angle.sin()), -1)
        direction = direction / direction.abs().amax(-1, keepdim=True)
        distance = torch.arange(1, self.points + 1)
        offsets = direction[:, None, None] * distance[:, None]  # (heads, 1, points, 2)
        offsets = offsets.expand(-1, len(self.shapes), -1, -1)
        with torch.no_grad():
            self.sampling_offsets.bias.copy_(offsets.flatten())
        nn.init.zeros_(self.sampling_offsets.weight)
        nn.init.zeros_(self.attention_weights.weight)
        nn.init.zeros_(self.attention_weights.bias)
        for linear in (self.value_proj, self.output_proj):
            nn.init.xavier_uniform_(linear.weight)
            nn.init.zeros_(linear.bias)

    def forward(self, query: Tensor, reference: Tensor, pyramid: Tensor) -> Tensor:
        """query, result (B, Q, C); reference (B, Q, 2), x, y in [0, 1]; pyramid (B, cells, C)."""
        check_kernel(self.kernel, pyramid.device)
        levels, points = len(self.shapes), self.points
        offsets = self.sampling_offsets(query).unflatten(-1, (self.heads, -1)) / self.sizes
        places = offsets + reference.repeat(1, 1, levels * points)[:, :, None]
        places = places.unflatten(-1, (levels, points, 2))
        weights = self.attention_weights(query).unflatten(-1, (self.heads, levels * points))
        weights = weights.softmax(-1).unflatten(-1, (levels, points))
        # Projected pyramids, if kept for the backward pass, take 4.5 GiB in the published setting
        read = recompute(self.read, pyramid, places, weights, preserve_rng_state=False)
        return self.dropout(self.output_proj(read)) + query

    def read(self, pyramid: Tensor, places: Tensor, weights: Tensor) -> Tensor:
        """Project the pyramid and read it: (B, Q, C)."""
        value = self.value_proj(pyramid).unflatten(-1, (self.heads, -1))
        return sample(value, places, weights, self.shapes, self.kernel).flatten(-2)


def sample(
    value: Tensor, places: Tensor, weights: Tensor, shapes: Shapes, kernel: str = "auto"
) -> Tensor:
    """Weighted sums of bilinear readings, each head from its own map, which is 0 beyond its border.

    value (B, cells, heads, D), places (B, Q, heads, levels, K, 2) in [0, 1] as (x, y), weights (B,
    Q, heads, levels, K). Returns (B, Q, heads, D) in the dtype of `value`, summed in float32.
    """
    if kernel == "auto":
        kernel = best_kernel(value.device)
    if kernel == "triton":
        from .msda_triton import sample_triton

        return sample_triton(value, places, weights, shapes)
    if kernel == "mmcv":
        from .msda_mmcv import sample_mmcv

        return sample_mmcv(value, places, weights, shapes)
    return sample_torch(value, places, weights, shapes)


def sample_torch(value: Tensor, places: Tensor, weights: Tensor, shapes: Shapes) -> Tensor:
    """`sample` in plain PyTorch: one embedding_bag with the cells of each query and head."""
    batch, cells, heads, channels = value.shape
    options = {"dtype": torch.int32, "device": value.device}
    levels, begin = [], 0
    for height, width in shapes:  # made on the device: a CUDA graph cannot copy from the host
        level = [torch.full(places.shape[4:5], n, **options) for n in (width, height, begin)]
        levels.append(torch.stack(level))
        begin += height * width
    levels = torch.cat(levels, 1)  # (3, levels * K)
    sizes = levels[:2, None, None, None]
    # (2, B, Q, heads, levels * K): in cells, from the first one's centre; outside if not finite
    place = places.flatten(3, 4).movedim(-1, 0).contiguous() * sizes - 0.5
    place = place.nan_to_num(-2.0, -2.0, -2.0)
    first = place.detach().floor()
    rest = place - first
    around = []  # the column and row before each place, and those behind it, with their shares
    for cell, share in ((first, 1 - rest), (first + 1, rest)):
        inside = (cell >= 0) & (cell < sizes)
        around.append((*torch.where(inside, cell, 0.0).int(), *torch.where(inside, share, 0.0)))
    rows, shares = [], []
    for column, _, across, _ in around:
        across = across * weights.flatten(3)
        for _, row, _, down in around:
            rows.append(levels[2] + row * levels[0] + column)
            shares.append(across * down)

    batch_index = torch.arange(batch, **options).view(-1, 1, 1, 1, 1)
    head_index = torch.arange(heads, **options).view(-1, 1, 1)
    row = (batch_index * cells + torch.stack(rows, -1)) * heads + head_index
    row = row.flatten(3).flatten(0, 2)  # (B * Q * heads, levels * K * 4)
    share = torch.stack(shares, -1).flatten(3).flatten(0, 2)
    table = value.float().reshape(-1, channels)
    out = F.embedding_bag(row, table.detach(), per_sample_weights=share, mode="sum")
    if table.requires_grad:
        out = TableGradient.apply(out, table, row, share)
    return out.view(*places.shape[:3], channels).to(value.dtype)


class TableGradient(torch.autograd.Function):
    """The gradient of an embedding_bag's table, itself an embedding_bag: each row sums those of the
    bags that it is in. With PyTorch's own a training step takes a CPU 12 % longer.
    """

    @staticmethod
    def forward(ctx, out: Tensor, table: Tensor, rows: Tensor, share: Tensor) -> Tensor:
        ctx.save_for_backward(rows, share)
        ctx.size = len(table)
        return out.view_as(out)

    @staticmethod
    def backward(ctx, grad: Tensor) -> tuple[Tensor | None, ...]:
        rows, share = ctx.saved_tensors
        ascending, order = rows.flatten().sort()
        every_row = torch.arange(ctx.size, dtype=rows.dtype, device=rows.device)
        begin = torch.searchsorted(ascending, every_row)
        share = share.flatten()[order]
        bags = order // rows.shape[1]
        to_table = F.embedding_bag(bags, grad, begin, per_sample_weights=share, mode="sum")
        return grad, to_table, None, None


KERNELS = ("mmcv", "triton", "torch")  # the first that works is taken


def best_kernel(device: torch.device) -> str:
    """The first of KERNELS that works on a device. Only plain PyTorch sums in a fixed order."""
    if torch.are_deterministic_algorithms_enabled():
        return "torch"
    return _best_kernel(device)


def check_kernel(msda: str, device: torch.device) -> None:
    """ValueError if a named kernel does not work. mmcv built for another GPU only returns zeros."""
    if msda in ("mmcv", "triton") and (reason := why_not(msda, device)):
        remedy = f"install {msda} with kernels for this device, or set msda: auto"
        raise ValueError(f"msda {msda} does not work on {device} ({reason}): {remedy}")


# As torch.compiler.assume_constant_result does, but that imports torch._dynamo, which takes seconds
best_kernel._dynamo_marked_constant = True
check_kernel._dynamo_marked_constant = True


@functools.cache  # apart: torch.compile looks into a cached function instead of calling it
def _best_kernel(device: torch.device) -> str:
    if device.type != "cuda":
        return "torch"
    for kernel in ("mmcv", "triton"):
        if not why_not(kernel, device):
            return kernel
    warnings.warn(describe_kernel("auto", device), stacklevel=1)
    return "torch"


def describe_kernel(msda: str, device: torch.device) -> str:
    """A line for the log: the kernel that `msda` selects on a device, and why no faster one."""
    check_kernel(msda, device)
    if msda != "auto":
        return f"attention kernel: {msda}, set by msda"
    if device.type != "cuda":
        return "attention kernel: torch; mmcv and triton need a GPU"
    if torch.are_deterministic_algorithms_enabled():
        return "attention kernel: torch; mmcv and triton are not deterministic"
    reasons = ""
    for kernel in ("mmcv", "triton"):
        reason = why_not(kernel, device)
        if not reason:
            return f"attention kernel: {kernel}{reasons}"
        reasons += f"; not {kernel} ({reason})"
    return f"attention kernel: torch, the slowest{reasons}"


@functools.cache
@torch.inference_mode(False)
def why_not(kernel: str, device: torch.device) -> str:
    """Why a kernel does not work on a device: tried on a small example. Empty if it does.

    The first forward pass of a network calls it, perhaps in inference mode or inside `checkpoint`.
    """
    value = torch.ones(1, 4, 1, 16, device=device, requires_grad=True)
    places = torch.full((1, 1, 1, 1, 1, 2), 0.5, device=device)
    weights = torch.ones(1, 1, 1, 1, 1, device=device)
    # With the hooks of `checkpoint`, this backward pass would run the caller again
    own_hooks = torch.autograd.graph.saved_tensors_hooks(Tensor.detach, Tensor.detach)
    try:
        with torch.enable_grad(), own_hooks:
            out = sample(value, places, weights, ((2, 2),), kernel)
            out.sum().backward()
    except Exception as error:  # a missing package, an old driver, a failing compiler ...
        cause = error.__cause__ or error
        return f"{type(cause).__name__}: {cause}".splitlines()[0]
    ones = torch.cat((out.flatten(), 4 * value.grad.flatten()))
    return "" if torch.allclose(ones, torch.ones_like(ones)) else "incorrect results"
