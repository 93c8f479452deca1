"""BatchNorm with statistics across all GPUs, without host-device synchronization.

nn.SyncBatchNorm syncs three times per call to find ranks without samples: 447 syncs per step of the
published config. Here every rank has samples. The kernels, and so the results, are the same.
"""

from typing import Any, cast

import torch
import torch.distributed as distributed
from torch import Tensor, nn


class SharedBatchNorm(nn.SyncBatchNorm):
    """A SyncBatchNorm over the default process group, without host-device synchronization.

    Requires affine weights, running statistics and a momentum.
    """

    def forward(self, input: Tensor) -> Tensor:
        if not self.training:
            return super().forward(input)
        assert self.num_batches_tracked is not None
        self.num_batches_tracked.add_(1)
        return cast(Tensor, Normalize.apply(input, self.weight, self.bias, self))


def share_batch_norms(model: nn.Module) -> nn.Module:
    """Replaces each BatchNorm of `model`, which must be on a GPU, with a `SharedBatchNorm`.

    Norms without affine weights, running statistics or a momentum become nn.SyncBatchNorm instead.
    """
    model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
    for module in model.modules():
        if not isinstance(module, nn.SyncBatchNorm):
            continue
        if module.affine and module.track_running_stats and module.momentum is not None:
            module.__class__ = SharedBatchNorm
    return model


class Normalize(torch.autograd.Function):
    """Normalizes x (B, C, ...) by the mean and variance over all ranks. Batch sizes may differ."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor, norm: Any) -> Tensor:
        x = dense(x)
        channels = x.shape[1]
        mean, factor = torch.batch_norm_stats(x, norm.eps)  # factor: 1 / standard deviation
        count = mean.new_full((1,), x.numel() // channels)
        table = mean.new_zeros(distributed.get_world_size(), 2 * channels + 1)
        table[distributed.get_rank()] = torch.cat([mean, factor, count])
        distributed.all_reduce(table)  # acts as an all-gather, and works with any backend
        means, factors, counts = (part.contiguous() for part in table.split(channels, 1))
        running = norm.running_mean, norm.running_var, norm.momentum
        mean, factor = torch.batch_norm_gather_stats_with_counts(
            x, means, factors, *running, norm.eps, counts.flatten()
        )
        ctx.save_for_backward(x, mean, factor, weight, counts.int())
        return torch.batch_norm_elemt(x, weight, bias, mean, factor, norm.eps)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        x, mean, factor, weight, counts = ctx.saved_tensors
        given = _laid_out_as(x, grad), x, mean, factor, weight
        *sums, to_weight, to_bias = torch.batch_norm_backward_reduce(*given, True, True, True)
        sums = torch.stack(sums)
        distributed.all_reduce(sums)  # DDP reduces the weight and bias gradients itself
        to_x = torch.batch_norm_backward_elemt(*given, sums[0], sums[1], counts)
        return to_x, to_weight, to_bias, None


def dense(x: Tensor) -> Tensor:
    """Returns `x` contiguous in channels-first or channels-last order, as the kernels require."""
    for layout in (torch.channels_last, torch.channels_last_3d):
        if x.is_contiguous(memory_format=layout):
            return x
    return x.contiguous()


def _laid_out_as(x: Tensor, grad: Tensor) -> Tensor:
    """Returns `grad` in the memory layout of `x`.

    If the layouts differ, the kernels copy both tensors to channels-first and sum each channel on a
    single multiprocessor.
    """
    return grad if grad.stride() == x.stride() else torch.empty_like(x).copy_(grad)
