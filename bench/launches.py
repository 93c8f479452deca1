"""Records which kernels an operator launches on the simulated GPU, and their grid sizes.

Fake tensors launch no kernels, so each operator is rerun once per set of shapes and strides, on
device memory that is never accessed. PyTorch's CUDA host code then checks the arguments and selects
the kernels, and imagined/runtime.c records each launch. cuBLAS and cuDNN kernels are not recorded.
"""

import ctypes
import math
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch._ops import OpOverload
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_flatten, tree_leaves, tree_unflatten

aten = torch.ops.aten

# CUDA's launch limits on an H100
_GRID = (2**31 - 1, 65535, 65535)
_THREADS = 1024
_SHARED_BYTES = 227 * 1024

# Operators that call cuBLAS, cuDNN or cuSOLVER, which need a real driver
_IN_LIBRARIES = re.compile(r"(add|badd)?(b?mm|mv)|dot|.*cudnn.*|_?linalg_(?!vector_norm|cross).*")


class Operand(NamedTuple):
    """A tensor's metadata, without its data. `offset` is in elements from an aligned address."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int
    dtype: torch.dtype
    device: str

    @property
    def elements(self) -> int:
        return math.prod(self.shape)

    @property
    def span(self) -> int:
        """Number of elements in memory from the tensor's first element to its last."""
        pairs = zip(self.shape, self.strides, strict=True)
        return 1 + sum(max(side - 1, 0) * step for side, step in pairs)

    @property
    def size(self) -> int:
        """Size in bytes. Expanded (stride 0) dimensions count once."""
        pairs = zip(self.shape, self.strides, strict=True)
        return math.prod(side for side, step in pairs if step or not side) * self.dtype.itemsize


class Launch(NamedTuple):
    """A kernel launch. `kernel` is its name without template arguments, `threads` is per block."""

    kernel: str
    blocks: int
    threads: int
    is_copy: bool


class Call(NamedTuple):
    """One operator call and its GPU tensors.

    precision: "half", "tf32" or "single".
    cudnn: the tensors' memory format if the call is an ungrouped cuDNN convolution, otherwise None.
    """

    name: str
    inputs: tuple[Operand, ...]
    outputs: tuple[Operand, ...]
    launches: tuple[Launch, ...] = ()
    flops: int = 0
    precision: str = "single"
    cudnn: torch.memory_format | None = None


# ------------------------------------------------------------------------------ the runtime


class _Noted(ctypes.Structure):
    """Mirrors the `Launch` struct in runtime.c."""

    _fields_ = [
        ("kernel", ctypes.c_void_p),
        ("grid", ctypes.c_uint * 3),
        ("block", ctypes.c_uint * 3),
        ("shared", ctypes.c_size_t),
    ]


@cache
def _runtime() -> ctypes.CDLL:
    runtime = ctypes.CDLL(None)
    if not hasattr(runtime, "imagined_name"):
        raise RuntimeError("only the simulated GPU records launches: call start(always=True) first")
    runtime.imagined_name.argtypes = [ctypes.c_void_p]
    runtime.imagined_name.restype = ctypes.c_char_p
    return runtime


@contextmanager
def _noting() -> Iterator[None]:
    """Context that disables fake tensors and records kernel launches."""
    ctypes.c_int.in_dll(_runtime(), "imagined_launched").value = 0
    switch = ctypes.c_int.in_dll(_runtime(), "imagined_noting")
    switch.value = 1
    try:
        with _disable_current_modes():
            yield
    finally:
        switch.value = 0


def _take_launches(operator: OpOverload) -> tuple[Launch, ...]:
    """Returns the launches since the last call. Raises RuntimeError if one exceeds a CUDA limit."""
    count = ctypes.c_int.in_dll(_runtime(), "imagined_launched")
    noted = (_Noted * count.value).in_dll(_runtime(), "imagined_launches")
    count.value = 0
    launches = []
    for it in noted:
        name, is_copy = _name_of(it.kernel)
        threads = math.prod(it.block)
        fits = all(side <= most for side, most in zip(it.grid, _GRID, strict=True))
        if not fits or threads > _THREADS or it.shared > _SHARED_BYTES:
            asked = f"a grid of {tuple(it.grid)}, {threads} threads and {it.shared} shared bytes"
            raise RuntimeError(f"{operator} exceeds a limit of CUDA: {name} asks for {asked}")
        launches.append(Launch(name, math.prod(it.grid), threads, is_copy))
    return tuple(launches)


@cache
def _name_of(kernel: int) -> tuple[str, bool]:
    """Returns the short name of the kernel at address `kernel`, and whether it is a copy kernel."""
    symbol = _runtime().imagined_name(kernel).decode()
    signature = torch._C._demangle(symbol).replace("(anonymous namespace)", "")
    name = re.split("[<(]", signature)[0].split("::")[-1].split()[-1]
    return name, "copy_kernel" in signature


# ------------------------------------------------------------------------------ operators


def calls_of(
    operator: OpOverload, args: tuple, kwargs: dict, out: Any, flops: int, precision: str
) -> list[Call]:
    """Returns the GPU calls that `operator` makes: one, or several for a convolution.

    Raises RuntimeError if the operator would fail on a real GPU.
    out: the operator's fake result. Its strides are changed in place to those of a real GPU, which
    can differ, e.g. in the backward pass of normalization layers.
    """
    leaves, structure = tree_flatten((args, kwargs))
    leaves = tuple(_operand(it) if isinstance(it, Tensor) else it for it in leaves)
    call = Call(operator._opname, _operands(leaves), _operands(out), (), flops, precision)
    is_transfer = any(isinstance(it, Operand) and it.device != "cuda" and it.shape for it in leaves)
    if operator.namespace != "aten" or is_transfer or _IN_LIBRARIES.fullmatch(call.name):
        return [call]
    if call.name in ("convolution", "convolution_backward"):
        return _convolve(call, operator, structure, *leaves)
    real = _run_again(operator, structure, *leaves)
    results = [it for it in tree_leaves(out) if isinstance(it, Tensor) and it.is_cuda]
    # Either list may lack optional outputs
    for fake, result in zip(results, real.outputs, strict=False):
        is_dense = fake.shape == result.shape and result.span == result.elements
        if is_dense and fake.stride() != result.strides and not operator._schema.is_mutable:
            fake.as_strided_(result.shape, result.strides)
    return [call._replace(launches=real.launches)]


def _operand(tensor: Tensor) -> Operand:
    offset = int(tensor.storage_offset()) % 16
    return Operand(tuple(tensor.shape), tensor.stride(), offset, tensor.dtype, tensor.device.type)


def _operands(values: Any) -> tuple[Operand, ...]:
    """Returns an Operand for each GPU tensor in the nested `values`."""
    leaves = tree_leaves(values, is_leaf=lambda it: isinstance(it, Operand))
    found = [_operand(it) if isinstance(it, Tensor) else it for it in leaves]
    return tuple(it for it in found if isinstance(it, Operand) and it.device == "cuda")


def _allocate(operand: Operand) -> Tensor:
    if operand.device != "cuda":  # a CPU scalar
        return torch.ones((), dtype=operand.dtype)
    memory = torch.empty(operand.offset + operand.span, dtype=operand.dtype, device="cuda")
    return memory.as_strided(operand.shape, operand.strides, operand.offset)


def _arguments(structure: Any, leaves: tuple) -> tuple[tuple, dict]:
    real = [_allocate(it) if isinstance(it, Operand) else it for it in leaves]
    return tree_unflatten(real, structure)


@cache
@_noting()
def _run_again(operator: OpOverload, structure: Any, *leaves: Any) -> Call:
    args, kwargs = _arguments(structure, leaves)
    return _run(operator, *args, **kwargs)


def _run(operator: OpOverload, *args: Any, **kwargs: Any) -> Call:
    out = operator(*args, **kwargs)
    return Call(operator._opname, _operands(args), _operands(out), _take_launches(operator))


@cache
@_noting()
def _convolve(call: Call, operator: OpOverload, structure: Any, *leaves: Any) -> list[Call]:
    """Returns the calls that PyTorch makes for a convolution or its backward (see Convolution.cpp).

    Depthwise convolutions use PyTorch's own kernels. For cuDNN, PyTorch first makes all tensors
    contiguous in one memory format. A separate kernel adds the bias, or sums its gradient.
    """
    args, _ = _arguments(structure, leaves)
    is_backward = call.name == "convolution_backward"
    images, weight, bias, *options, groups = args[1:-1] if is_backward else args
    select: Any = torch._C
    backend = select._select_conv_backend(images, weight, None, *options, groups, None)
    if "Depthwise" in backend.name:
        return [call._replace(launches=_run(operator, *args).launches, precision="single")]
    layout = select._conv_determine_backend_memory_format(images, weight, backend)
    given = args[: 2 + is_backward]
    loose = [tensor for tensor in given if not tensor.is_contiguous(memory_format=layout)]
    calls = [_run(aten.clone.default, tensor, memory_format=layout) for tensor in loose]
    calls.append(call._replace(cudnn=layout) if groups == 1 else call._replace(precision="single"))
    if is_backward and args[-1][2]:
        gradient = torch.empty_like(args[0], memory_format=layout)
        calls.append(_run(aten.sum.dim_IntList, gradient, [0, *range(2, images.ndim)]))
    if not is_backward and bias is not None:
        bias = bias.view(-1, *[1] * (images.ndim - 2))
        calls.append(_run(aten.add_.Tensor, _allocate(call.outputs[0]), bias))
    return calls
