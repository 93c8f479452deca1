"""A GroupNorm that uses the whole GPU on small batches of large feature maps.

PyTorch's CUDA kernel computes mean and variance in one thread block per image and group. With one
group and two images, that uses 2 of an H100's 132 multiprocessors; `var_mean` uses all of them.
By estimate, this saves a third of a training step of MoGe-1.
"""

from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn


class GroupNorm(nn.GroupNorm):
    """GroupNorm for feature maps (B, C, h, w).

    Falls back to PyTorch's operator on a CPU, when compiling or tracing, and with 16-bit weights.
    """

    def forward(self, input: Tensor) -> Tensor:
        if self._takes_own_moments(input):
            # Use float32 like autocast, and a contiguous layout like PyTorch's kernel
            return self._normalize(input.float().contiguous())
        return F.group_norm(input, self.num_groups, self.weight, self.bias, self.eps)

    def _takes_own_moments(self, x: Tensor) -> bool:
        # A trace with a Python function cannot be saved
        if torch.compiler.is_compiling() or torch.jit.is_tracing():
            return False
        return x.is_cuda and self.affine and self.weight.dtype == torch.float32

    def _normalize(self, x: Tensor) -> Tensor:
        groups = x.detach().unflatten(1, (self.num_groups, -1)).flatten(2)
        variance, mean = torch.var_mean(groups, 2, correction=0)
        factor = (variance + self.eps).rsqrt()
        return cast(Tensor, _Normalize.apply(x, self.weight, self.bias, mean, factor, self.eps))


class _Normalize(torch.autograd.Function):
    """Normalizes x with a precomputed mean and 1 / standard deviation, both (B, groups).

    The backward pass is that of PyTorch's GroupNorm, so it includes the gradient through the mean
    and variance.
    """

    generate_vmap_rule = True

    @staticmethod
    def forward(
        x: Tensor, weight: Tensor, bias: Tensor, mean: Tensor, factor: Tensor, eps: float
    ) -> Tensor:
        groups = mean.shape[1]
        scale = factor[..., None] * weight.view(groups, -1)
        shift = torch.addcmul(bias.view(groups, -1), mean[..., None], scale, value=-1)
        shape = *x.shape[:2], 1, 1
        return torch.addcmul(shift.view(shape), x, scale.view(shape))

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple, output: Tensor) -> None:
        *tensors, ctx.eps = inputs
        ctx.save_for_backward(*tensors)
        ctx.save_for_forward(*tensors)

    @staticmethod
    def jvp(ctx: Any, *tangents: Tensor) -> Tensor:
        x, weight, _, mean, _ = ctx.saved_tensors
        of_x, of_weight, of_bias = tangents[:3]
        plain = lambda x: F.group_norm(x, mean.shape[1], eps=ctx.eps)
        y, pull_back = torch.func.vjp(plain, x)[:2]
        (of_y,) = pull_back(of_x)  # the Jacobian is symmetric
        return of_y * weight[:, None, None] + y * of_weight[:, None, None] + of_bias[:, None, None]

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        x, weight, bias, mean, factor = ctx.saved_tensors
        batch, channels, height, width = x.shape
        groups = mean.shape[1]
        if torch.is_grad_enabled():  # for a second derivative, which the kernel below lacks
            plain = lambda x, weight, bias: F.group_norm(x, groups, weight, bias, ctx.eps)
            return *torch.func.vjp(plain, x, weight, bias)[1](grad), None, None, None
        # The kernel runs one thread block per image and channel, so treat each row as a channel.
        rows = grad.contiguous().flatten(1, 2), x.flatten(1, 2)
        row_weight = weight[:, None].expand(channels, height).flatten().contiguous()
        sizes = batch, channels * height, width, groups
        to_x, *to_rows = torch.ops.aten.native_group_norm_backward(
            *rows, mean, factor, row_weight, *sizes, [True, True, True]
        )
        to_weight, to_bias = (it.view(channels, height).sum(1) for it in to_rows)
        return to_x.view_as(x), to_weight, to_bias, None, None, None
