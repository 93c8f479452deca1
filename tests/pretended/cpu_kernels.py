"""The kernels of the pretended GPU (../pretended_gpu.py): the CPU's, on the device's memory."""

import os
import re
import warnings
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor
from torch._ops import OpOverload

HALF = (torch.float16, torch.bfloat16)
CPU = torch.device("cpu")
aten = torch.ops.aten
WRONG_KERNEL = os.environ.get("WRONG_KERNEL")  # an operator to spoil in 16 bits, for `make gpu`

# CUDA "kernels" that only allocate or describe memory. They stay, as do those of views.
KEPT = {"empty", "empty_strided", "resize_", "set_", "is_set_to", "record_stream"}
KEPT |= {"_local_scalar_dense", "_efficientzerotensor"}
# Operators for all devices that launch CUDA kernels without asking the dispatcher
ALSO_REPLACED = {"copy_", "convolution", "convolution_backward"}
# Operators that take a GPU's tensor together with these arguments on the CPU
ON_EITHER_DEVICE = {
    "copy_": ("self", "src"),
    "_foreach_copy_": ("self", "src"),
    "index": ("indices",),
    "_index_put_impl_": ("indices",),
}
# A number arrives in place of one of their tensors, which only another overload accepts
WITH_NUMBERS = {"remainder", "fmod", "xlogy", "bitwise_and", "bitwise_or", "bitwise_xor"}
# CUDA's kernels that add in a random order, and have no deterministic form
NOT_DETERMINISTIC = re.compile(
    r"(_?upsample_(bi|tri)?(linear|cubic)|grid_sampler|_adaptive_avg_pool|adaptive_max_pool"
    r"|avg_pool3d|re(flection|plication)_pad).*_backward"
)
# A GPU sums their 16-bit inputs in float32. A CPU's 16-bit kernels for them are slow, or missing.
IN_FLOAT32 = {"mm", "bmm", "addmm", "baddbmm", "convolution", "convolution_backward"}


# ------------------------------------------------------------------------------ memory


def map_tensors(function: Callable, value):
    """`value`, with the function applied to a tensor or to those in a list or tuple."""
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, list):
        return [map_tensors(function, item) for item in value]
    if isinstance(value, tuple):
        return tuple(map_tensors(function, item) for item in value)
    return value


def host_view(tensor: Tensor) -> Tensor:
    """A CPU tensor on the same memory."""
    view = torch.empty(0, dtype=tensor.dtype, device=CPU)
    if tensor.numel() == 0:
        return view.resize_(tensor.shape)  # with memory of its own, so that `out=` can resize it
    storage = tensor.untyped_storage()
    address = storage.data_ptr()
    memory = torch._C._construct_storage_from_data_pointer(address, CPU, storage.nbytes())
    return view.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())


def gpu_copy(tensor: Tensor) -> Tensor:
    copy = torch.empty_like(tensor, device="cuda")
    host_view(copy).copy_(tensor)
    return copy


# ------------------------------------------------------------------------------ kernels


class Kernel:
    """The CUDA kernel of an operator: checks the devices, and computes on the CPU."""

    def __init__(self, operator: OpOverload):
        self.name = operator.overloadpacket.__name__
        self.names = [argument.name for argument in operator._schema.arguments]
        self.written = [it.name for it in operator._schema.arguments if it.is_write]
        self.compute = GPU_ONLY.get(self.name, operator)
        if self.name in WITH_NUMBERS:
            self.compute = operator.overloadpacket
        if self.name in IN_FLOAT32 and not self.written:
            self.compute = partial(in_float32, operator)
        if torch.Tag.nondeterministic_seeded in operator.tags:
            self.compute = partial(with_gpu_generator, operator)

    def __call__(self, *args, **kwargs):
        if torch.get_deterministic_debug_mode() == 2 and NOT_DETERMINISTIC.match(self.name):
            raise RuntimeError(f"{self.name} does not have a deterministic implementation, but ...")
        written = {}  # {id of a view: (the view, the argument)}

        def to_host(name: str, tensor: Tensor) -> Tensor:
            if not tensor.is_cuda:
                self.check_cpu_argument(name, tensor)
                return tensor
            view = host_view(tensor)
            if name in self.written:
                written[id(view)] = view, tensor
            return view

        def to_gpu(result: Tensor) -> Tensor:
            return written[id(result)][1] if id(result) in written else gpu_copy(result)

        named = zip(self.names, args, strict=False)
        args = [map_tensors(partial(to_host, name), value) for name, value in named]
        kwargs = {name: map_tensors(partial(to_host, name), it) for name, it in kwargs.items()}
        if "device" in kwargs:
            kwargs["device"] = CPU
        result = self.compute(*args, **kwargs)
        if self.name == WRONG_KERNEL and result.dtype in HALF:
            result = result.roll(1, -1)
        for view, tensor in written.values():
            if view.shape != tensor.shape:  # an empty `out`
                host_view(tensor.resize_(view.shape)).copy_(view)
        if self.name == "copy_" and not written:  # to the CPU
            return result
        return map_tensors(to_gpu, result)

    def check_cpu_argument(self, name: str, tensor: Tensor) -> None:
        """Of the CPU's memory a CUDA kernel reads only single numbers, and writes nothing."""
        if name in ON_EITHER_DEVICE.get(self.name, ()):
            return
        if tensor.ndim or name in self.written:
            raise RuntimeError(
                f"Expected all tensors to be on the same device, but `{name}` of {self.name} is"
                f" on {tensor.device} and others are on cuda:0"
            )


def with_gpu_generator(operator: OpOverload, *args, generator=None, **kwargs):
    """Draw by the state of a CUDA generator, and advance it. The CPU's stays as it is."""
    generator = generator or torch.cuda.default_generators[0]
    if generator.device.type != "cuda":
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    offset = generator.get_offset()
    generator.set_offset(offset + 4)
    if "generator" in operator._overloadname:  # there it is not optional
        kwargs["generator"] = None
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(hash((generator.initial_seed(), offset)))
        return operator(*args, **kwargs)


def in_float32(operator: OpOverload, *args, **kwargs):
    dtypes = {tensor.dtype for tensor in args if isinstance(tensor, Tensor)}
    if len(dtypes) > 1:
        raise RuntimeError(f"{operator} expects one dtype, but got {dtypes}")
    dtype = dtypes.pop()
    if dtype not in HALF:
        return operator(*args, **kwargs)
    result = operator(*map_tensors(Tensor.float, args), **kwargs)
    return map_tensors(lambda tensor: tensor.to(dtype), result)


# ------------------------------------------------------------------------------ what a CPU lacks


def softmax(operator: OpOverload, x: Tensor, dim: int, half_to_float: bool) -> Tensor:
    return operator(x.float() if half_to_float else x, dim, False)


def softmax_backward(operator: OpOverload, grad: Tensor, out: Tensor, dim: int, dtype) -> Tensor:
    return operator(grad, out, dim, grad.dtype).to(dtype)


def rms_norm(x: Tensor, shape: list[int], weight: Tensor | None, eps: float | None):
    axes = list(range(-len(shape), 0))
    eps = torch.finfo(torch.float32).eps if eps is None else eps
    factor = (x.float().square().mean(axes, keepdim=True) + eps).rsqrt()
    out = x * factor if weight is None else x * factor * weight
    return out.to(x.dtype), factor


def rms_norm_backward(grad, x, shape, factor, weight, wanted):
    axes = list(range(-len(shape), 0))
    normal = x * factor
    to_weight = (grad * normal).sum_to_size(shape).to(weight.dtype) if wanted[1] else None
    to_normal = grad if weight is None else grad * weight
    to_x = (to_normal - normal * (to_normal * normal).mean(axes, keepdim=True)) * factor
    return to_x.to(x.dtype), to_weight


# The five steps of SyncBatchNorm. x: (B, C, ...); statistics: (C,), of all ranks (ranks, C)


def by_channel(x: Tensor) -> Tensor:
    """(B, C, ...) -> (values, C) in float32."""
    return x.float().movedim(1, -1).flatten(0, -2)


def laid_out_as(x: Tensor, values: Tensor) -> Tensor:
    """The inverse of `by_channel`."""
    return torch.empty_like(x).copy_(values.view(x.movedim(1, -1).shape).movedim(-1, 1))


def norm_statistics(x, eps):
    variance, mean = torch.var_mean(by_channel(x), 0, correction=0)
    return mean, (variance + eps).rsqrt()


def norm_gather(x, means, factors, running_mean, running_var, momentum, eps, counts):
    total = counts.sum()
    shares = counts[:, None] / total
    mean = (shares * means).sum(0)
    variance = (shares * (factors**-2 - eps + (means - mean) ** 2)).sum(0)
    if running_mean is not None:
        running_mean.lerp_(mean, momentum)
        running_var.lerp_(variance * total / (total - 1), momentum)
    return mean, (variance + eps).rsqrt()


def norm_apply(x, weight, bias, mean, factor, eps):
    return laid_out_as(x, (by_channel(x) - mean) * factor * weight + bias)


def norm_backward_sums(grad, x, mean, factor, weight, *wanted):
    plain = by_channel(grad).sum(0)
    weighted = (by_channel(grad) * (by_channel(x) - mean)).sum(0)
    return plain, weighted, weighted * factor, plain


def norm_backward(grad, x, mean, factor, weight, plain, weighted, counts):
    common = (plain + (by_channel(x) - mean) * factor**2 * weighted) / counts.sum()
    return laid_out_as(x, (by_channel(grad) - common) * factor * weight)


GPU_ONLY = {
    "_fused_rms_norm": rms_norm,
    "_fused_rms_norm_backward": rms_norm_backward,
    "batch_norm_stats": norm_statistics,
    "batch_norm_gather_stats_with_counts": norm_gather,
    "batch_norm_elemt": norm_apply,
    "batch_norm_backward_reduce": norm_backward_sums,
    "batch_norm_backward_elemt": norm_backward,
    "_softmax": partial(softmax, aten._softmax),
    "_log_softmax": partial(softmax, aten._log_softmax),
    "_softmax_backward_data": partial(softmax_backward, aten._softmax_backward_data),
    "_log_softmax_backward_data": partial(softmax_backward, aten._log_softmax_backward_data),
}


# ------------------------------------------------------------------------------ starting

LIBRARY = torch.library.Library("aten", "IMPL")  # its kernels last as long as it does


def join_without_nccl(join: Callable, backend: str | None = None, **options) -> None:
    join("gloo" if "nccl" in str(backend) else backend, **options)


def replace_kernels() -> None:
    """Replace every CUDA kernel. This does not initialise CUDA, so the process can still fork."""
    for full_name in torch._C._dispatch_get_all_op_names():
        space, _, rest = full_name.partition("::")
        name, _, overload = rest.partition(".")
        has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key(full_name, "CUDA")
        if space != "aten" or name in KEPT or not (has_kernel or name in ALSO_REPLACED):
            continue
        operator = getattr(getattr(aten, name), overload or "default")
        if not operator.is_view:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # that a kernel is overridden
                LIBRARY.impl(operator, Kernel(operator), "CUDA", allow_override=True)
    if "COVERAGE_PROCESS_START" in os.environ:  # coverage does not see autograd's own threads
        torch.autograd.set_multithreading_enabled(False)
    join = torch.distributed.init_process_group
    torch.distributed.init_process_group = partial(join_without_nccl, join)
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
    torch.compiler.set_stance(force_backend="aot_eager")  # Inductor's kernels need a real GPU
