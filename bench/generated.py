"""Inductor's CUDA code for an H100, generated without a GPU.

    with imagined(), generating() as code:   # torch.compile now runs the generated code
        with Probe() as probe:
            step()
    print(len(probe.work), code.graphs, build(code))

For each graph, Inductor writes Triton kernels and a Python function that allocates buffers and
launches those kernels and PyTorch's own. Here that function runs on fake tensors, and each launch
of a Triton kernel is one operator that computes nothing, so a Probe counts it like any other.
This uses private parts of PyTorch, and was written for 2.14.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import unset_fake_temporarily

from bench.imagined_gpu import replace


@dataclass
class Code:
    """Inductor's output: the numbers of forward and backward graphs, and the Triton kernels."""

    graphs: int = 0
    backward_graphs: int = 0
    kernels: list[Any] = field(default_factory=list)


@contextlib.contextmanager
def generating() -> Iterator[Code]:
    """Context in which torch.compile generates code with Inductor but loads no kernels."""
    import triton  # imported lazily: these take seconds, and eager mode does not need them
    from torch._functorch import config as autograd_config
    from torch._inductor import compile_fx, config
    from torch._inductor.runtime import triton_helpers
    from torch._inductor.runtime.triton_heuristics import CachingAutotuner
    from triton.backends.compiler import GPUTarget

    code = Code()

    def lower(graph: torch.fx.GraphModule, inputs: list, **options: Any) -> Any:
        compiled: Any = compile_fx.compile_fx_inner(graph, inputs, **options)
        if options.get("is_backward"):
            code.backward_graphs += 1
        else:
            code.graphs += 1
        return compiled

    def backend(graph: torch.fx.GraphModule, inputs: list, **_: Any) -> Callable:
        with unset_fake_temporarily():
            return compile_fx.compile_fx(graph, inputs, inner_compile=lower)  # type: ignore

    # Stub Triton driver that answers Inductor's queries about the GPU
    driver = SimpleNamespace(
        get_current_target=lambda: GPUTarget("cuda", 90, 32),
        get_current_device=lambda: 0,
        get_current_stream=lambda device=None: 0,
        get_active_torch_device=lambda: torch.device("cuda", 0),
    )
    guards = torch._C._dynamo.guards  # type: ignore
    nothing = lambda *args, **options: None
    replaced = [
        (triton.runtime.driver, "_active", driver),
        (triton_helpers, "set_driver_to_gpu", nothing),
        (CachingAutotuner, "precompile", lambda self, *args, **options: code.kernels.append(self)),
        (CachingAutotuner, "run", _launch),
        # The generated code calls these helpers, which bypass the dispatcher
        (guards, "_empty_strided_cuda", partial(_allocate, "cuda")),
        (guards, "_empty_strided_cpu", partial(_allocate, "cpu")),
        (guards, "_reinterpret_tensor", _reinterpret),
        (guards, "assert_alignment", nothing),
        (guards, "assert_size_stride", nothing),
        (guards, "assert_size_stride_grouped", nothing),
        (guards, "copy_if_misaligned", lambda tensor: tensor),
        (torch._C, "_cuda_getCurrentRawStream", lambda device: 0),
    ]
    settings = {
        "shape_padding": False,  # would benchmark matrix products on the GPU
        "joint_graph_constant_folding": False,  # would run kernels and read their results
        "compile_threads": 1,
        "fx_graph_cache": False,
        "use_static_cuda_launcher": False,
    }
    torch.compiler.reset()
    with (
        replace(replaced),
        config.patch(settings),
        # Splitting graphs at DDP's buckets fails on fake inputs, and would prevent only few fusions
        torch._dynamo.config.patch(optimize_ddp=False),
        autograd_config.patch(enable_autograd_cache=False),
        torch.compiler.set_stance("default", force_backend=backend),
    ):
        yield code


def build(code: Code) -> int:
    """Compiles each kernel to an sm_90 cubin and returns the count. Call inside `generating`."""
    for kernel in code.kernels:
        with unset_fake_temporarily():
            built = kernel._precompile_config(kernel.configs[0]).kernel.asm
        if ".target sm_90" not in built["ptx"] or not built["cubin"]:
            raise RuntimeError(f"{kernel.fn.__name__} was not compiled for sm_90")
    return len(code.kernels)


@torch.library.custom_op("bench::triton_kernel", mutates_args=())
def _triton_kernel(buffers: list[Tensor]) -> None:
    """Placeholder for a kernel that reads or writes each of `buffers` once."""


_triton_kernel.register_fake(lambda buffers: None)


def _launch(kernel: Any, *args: Any, **options: Any) -> None:
    torch.ops.bench.triton_kernel([value for value in args if isinstance(value, Tensor)])


def _allocate(device: str, size: tuple, stride: tuple, dtype: torch.dtype) -> Tensor:
    return torch.empty_strided(size, stride, dtype=dtype, device=device)


def _reinterpret(tensor: Tensor, size: tuple, stride: tuple, offset: int = 0) -> Tensor:
    return tensor.detach().as_strided(size, stride, tensor.storage_offset() + offset)
