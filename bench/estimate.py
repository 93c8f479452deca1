"""Estimates the run time on an H100 of the kernels that a Probe has recorded.

    with imagined(), Probe(launches=True) as probe:
        step()
    print(sum(seconds_by_line(probe).values()), narrow_kernels(probe))

The lower bound in imagined_gpu.py assumes that each kernel uses the whole GPU. The rules here add
known extra costs, each with its source. This project has checked none of them on a GPU. Not
modelled: cache hits, the grids of cuBLAS and cuDNN, and costs without a published throughput
(atomic additions, uncoalesced reads, depthwise convolutions).
"""

from collections import Counter
from collections.abc import Iterator
from functools import cache

import torch

from bench.imagined_gpu import GPUS, Probe, bytes_moved, least_seconds
from bench.launches import Call, Launch, Operand

_H100 = GPUS["h100"]
_MULTIPROCESSORS = 132
_LARGE = 64e6  # bytes: a kernel that moves more should use all multiprocessors

# Bytes/s of one block: a multiprocessor's share of the L2 cache's bandwidth (PMC10448217, table 3)
_ONE_BLOCK = 62e9
# Seconds per element that a thread of a _NORM_LOOPS kernel loads. Fitted to timings of
# batch_norm_stats on an H20 (FlagGems #5613), and assumed to hold for the other kernels
_ONE_LOAD = 0.53e-6
# Elements/s of a kernel that computes each element's address, from a broadcast add (TileOPs #537)
_UNVECTORIZED = 0.38e12
# Approximate elements/s of upsampling and replication padding (FlagGems #5167, #5172)
_RESAMPLING = _UNVECTORIZED / 2
# Flop/s of attention. FlashAttention-2 reaches 35 % of the peak (arXiv 2407.08608). The float32
# figure is derived from that: each product takes three TF32 products (CUTLASS's
# OpMultiplyAddFastF32), each at half the throughput
_HALF_ATTENTION = 335e12
_FLOAT32_ATTENTION = _HALF_ATTENTION / 6

# Kernels that launch one block per channel or group: {name: (passes, tensors read or written)}
_NORM_LOOPS = {
    "RowwiseMomentsCUDAKernel": (1, 1),
    "ComputeInternalGradientsCUDAKernel": (1, 2),
    "batch_norm_collect_statistics_kernel": (1, 1),
    "batch_norm_backward_kernel": (2, 5),
    "batch_norm_backward_reduce_kernel": (1, 2),
}
# {operator: number of tensors that it reads twice, the first time to compute statistics}
_READ_TWICE = {"native_batch_norm": 1, "cudnn_batch_norm": 1, "native_group_norm": 1}
_READ_TWICE |= {f"{name}_backward": 2 for name in (*_READ_TWICE, "native_layer_norm")}
_UNVECTORIZED_KERNELS = {
    "elementwise_kernel",
    "unrolled_elementwise_kernel",
    "index_elementwise_kernel",
    "_scatter_gather_elementwise_kernel",
    "CatArrayBatchedCopy",
    "roll_cuda_kernel",
}


def seconds_by_line(probe: Probe) -> Counter:
    """Returns {source line: estimated seconds of the kernels that it launches}."""
    lines: Counter = Counter()
    for call, line in probe.calls:
        lines.update({line: seconds(call)})
    return lines


def narrow_kernels(probe: Probe) -> Counter:
    """Returns {description: count} of the kernels that underuse the GPU.

    These move more than 64 MB with fewer blocks than the GPU has multiprocessors.
    """
    found: Counter = Counter()
    for call, line in probe.calls:
        for launch, moved in _narrow_launches(call):
            if moved > _LARGE:
                work = f"{moved / 1e6:.0f} MB on {launch.blocks} blocks"
                found[f"{line}: {call.name} {_largest(call).shape}, {launch.kernel}: {work}"] += 1
    return found


@cache
def seconds(call: Call) -> float:
    """The estimated time of one call."""
    flops, converted = _with_cudnn(call)
    least = least_seconds(_H100, _moved(call), flops, call.precision)
    time = max(least, 2e-6 * len(call.launches), _at_published_rate(call))
    time += (converted + _copied_by_norm(call)) / _H100.bandwidth
    for launch, moved in _narrow_launches(call):
        passes, _ = _NORM_LOOPS.get(launch.kernel, (0, 0))
        loads = passes * _largest(call).elements / (launch.blocks * launch.threads)
        narrow = max(moved / (launch.blocks * _ONE_BLOCK), loads * _ONE_LOAD)
        time += max(0, narrow - max(moved / _H100.bandwidth, 2e-6))
    return time


def _largest(call: Call) -> Operand:
    return max(call.inputs + call.outputs, key=lambda operand: operand.size)


def _moved(call: Call) -> int:
    """Returns the bytes that an operator reads and writes, excluding layout and dtype copies."""
    name, inputs = call.name, call.inputs
    if name in ("copy_", "fill_", "zero_") or name.endswith("_like") or name.startswith("new_"):
        inputs = inputs[1:]  # not read
    if name.endswith("_") and _scatters(call):  # touches only part of its first input
        return sum(it.size for it in inputs[1:]) + 2 * inputs[-1].size
    again = _READ_TWICE.get(name, 0) * _largest(call).size
    return bytes_moved(name, [it.size for it in inputs + call.outputs]) + again


def _scatters(call: Call) -> bool:
    return call.name.startswith(("scatter", "index_put", "_index_put", "index_add"))


def _narrow_launches(call: Call) -> Iterator[tuple[Launch, float]]:
    """Yields (launch, bytes moved) for each launch with fewer blocks than multiprocessors.

    An operator's bytes are divided among its launches in proportion to their block counts. The
    kernels in _NORM_LOOPS are an exception: that table gives the number of tensors they move.
    """
    blocks = sum(launch.blocks for launch in call.launches)
    for launch in call.launches:
        if not 0 < launch.blocks < _MULTIPROCESSORS:
            continue
        if launch.kernel in _NORM_LOOPS:
            yield launch, _NORM_LOOPS[launch.kernel][1] * _largest(call).size
        else:
            yield launch, _moved(call) * launch.blocks / blocks


def _with_cudnn(call: Call) -> tuple[float, float]:
    """Returns (flops, extra bytes moved), including cuDNN's padding and layout conversions.

    Tensor cores need channels-last tensors with a multiple of 8 channels (4 in TF32). cuDNN
    converts other tensors (NVIDIA's guide to convolutional layers), in at least one pass over each.
    """
    if call.cudnn is None or call.precision == "single":
        return call.flops, 0
    if call.name == "convolution":
        images, weight, result = *call.inputs[:2], call.outputs[0]
    else:
        result, images, weight = call.inputs
    multiple = 8 if call.precision == "half" else 4
    is_first = call.cudnn == torch.contiguous_format
    flops, converted = call.flops, 2 * weight.size * is_first
    for tensor in (images, result):
        channels = tensor.shape[1]
        growth = (channels + -channels % multiple) / channels
        flops *= growth
        if is_first or growth > 1:
            converted += tensor.size * (1 + growth)
    convolutions = sum(len(it.shape) > 1 for it in call.outputs)  # a backward pass may have two
    return flops, convolutions * converted


def _copied_by_norm(call: Call) -> int:
    """Returns the bytes that a normalization layer moves to convert its input's layout or dtype."""
    copies = sum(launch.is_copy for launch in call.launches) if "norm" in call.name else 0
    return 2 * copies * _largest(call).size


def _at_published_rate(call: Call) -> float:
    """Returns the seconds for kernel types known to run below the GPU's peak, or 0 for others."""
    if "attention" in call.name:
        return call.flops / (_HALF_ATTENTION if call.precision == "half" else _FLOAT32_ATTENTION)
    if call.name.startswith(("upsample", "_upsample", "replication_pad")):
        return _largest(call).elements / _RESAMPLING
    if "norm" in call.name or not (call.launches and call.outputs):
        return 0
    if call.launches[-1].kernel not in _UNVECTORIZED_KERNELS:
        return 0
    if call.name in ("slice_backward", "select_backward"):  # the rest is filled with zeros
        return call.inputs[0].elements / _UNVECTORIZED
    return (call.inputs[-1] if _scatters(call) else call.outputs[0]).elements / _UNVECTORIZED
