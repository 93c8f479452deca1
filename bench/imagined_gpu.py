"""A training step on an imagined GPU: does it run, and how much memory, how many kernels and how
many waits does it need?

PyTorch's fake tensors know shapes, dtypes and devices and hold no data. With a CUDA runtime whose
one device runs no kernel (imagined/runtime.c) they run the same code as real ones on a GPU.

    start()                              # first of all: starts the script again, with that runtime
    with imagined():
        model = to_gpu(Model())
        probe = Probe()
        probe.hold(model.parameters())
        with probe:
            step(model)
    print(probe.summary(), probe.waits)

Errors of device, dtype and operator show. Live bytes are counted as by
torch.cuda.max_memory_allocated, without the workspaces of libraries. plan.py compares that count
with measured peaks.
"""

import contextlib
import gc
import os
import subprocess
import sys
import tempfile
import traceback
import warnings
import weakref
import zlib
from collections import Counter
from pathlib import Path
from unittest import mock

import torch

if torch.__version__ < "2.10":  # the imports below would fail
    sys.exit(f"error: bench/ requires PyTorch 2.10 or newer, found {torch.__version__}")

import torch._subclasses.fake_tensor as fake_tensor
import torch.distributed.fsdp._fully_shard._fully_shard as fully_shard_module
import torch.utils._foreach_utils as foreach_utils
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel, distributed
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

ROOT = Path(__file__).resolve().parents[1]
SOURCES = Path(__file__).with_name("imagined")


def start(always: bool = False) -> None:
    """Start this script again with the imagined runtime, unless there is a GPU. always: even then,
    so that a count does not depend on the card.
    """
    if "IMAGINED_CUDA" in os.environ or (torch.cuda.is_available() and not always):
        return
    os.execve(sys.executable, [sys.executable, *sys.argv], os.environ | runtime_environment())


def runtime_environment() -> dict[str, str]:
    """Compile the imagined runtime. Returns the variables that make a new process load it."""
    if not torch.version.cuda:
        remedy = "see docs/installation.md"
        raise ValueError(f"a GPU can only be simulated with the CUDA build of PyTorch: {remedy}")
    sources = b"".join(path.read_bytes() for path in sorted(SOURCES.glob("*.c")))
    folder = f"imagined_gpu_{os.getuid()}_{zlib.crc32(sources):08x}"
    libraries = Path(tempfile.gettempdir(), folder)
    libraries.mkdir(exist_ok=True)
    for source, name in (("runtime.c", "libruntime.so"), ("driver.c", "libcuda.so.1")):
        library = libraries / name
        if not library.exists():
            temporary = library.with_suffix(f".{os.getpid()}")
            command = ["cc", "-shared", "-fPIC", "-o", temporary, SOURCES / source]
            try:
                subprocess.run(command, check=True)
            except FileNotFoundError:
                remedy = "on Linux with a C compiler: install gcc"
                raise ValueError(f"a GPU can only be simulated {remedy}") from None
            os.replace(temporary, library)
    # Both are extended, because a cluster's Python may find its own libraries through them
    preloaded = [str(libraries / "libruntime.so"), os.environ.get("LD_PRELOAD")]
    searched = [str(libraries), os.environ.get("LD_LIBRARY_PATH")]
    return {
        "IMAGINED_CUDA": torch.version.cuda.split(".")[0],
        "CUDA_VISIBLE_DEVICES": "0",
        "LD_PRELOAD": ":".join(filter(None, preloaded)),
        "LD_LIBRARY_PATH": ":".join(filter(None, searched)),
        "OMP_NUM_THREADS": "1",
        "PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:False",  # they need a real driver
    }


aten = torch.ops.aten
VIEWS = {aten.view.default, aten._unsafe_view.default, aten.as_strided.default, aten.t.default}
VIEWS |= {aten.slice.Tensor, aten.select.int, aten.expand.default, aten.unsqueeze.default}
VIEWS |= {aten.transpose.int, aten.permute.default}  # not detach, which changes the peak memory


class QuickViews(fake_tensor.FakeTensorMode):
    """Fake tensors whose views are made in C++ alone, which saves a tenth of bench.py's time."""

    def dispatch(self, function, types, args=(), kwargs=None):
        if function not in VIEWS or type(args[0]) is not fake_tensor.FakeTensor:
            return super().dispatch(function, types, args, kwargs or {})
        with fake_tensor.in_kernel_invocation_manager(self):
            view = function(*args, **kwargs or {})
        return fake_tensor.FakeTensor(self, view, args[0].fake_device)


@contextlib.contextmanager
def imagined():
    """Fake tensors, under which torch.cuda is one idle GPU."""
    make_tensor = torch.tensor

    def tensor(data, *args, device=None, **kwargs):  # torch's own goes to the device below any mode
        made = make_tensor(data, *args, device="cpu", **kwargs)
        return made if device is None else made.to(device)

    def to_tensor(data, dtype=None, device=None):
        if isinstance(data, Tensor):
            return data.to(device or data.device, dtype or data.dtype)
        return tensor(data, dtype=dtype, device=device)

    module_to = nn.Module.to

    def to_dtype(module, *args, **kwargs):  # torch's own cannot swap fake parameters
        if args and isinstance(args[0], torch.dtype):
            return to_gpu(module, dtype=args[0])
        return module_to(module, *args, **kwargs)

    unchanged = lambda tensor, *args, **kwargs: tensor
    replaced = [
        (torch, "tensor", tensor),
        (torch, "as_tensor", to_tensor),
        (torch, "allclose", lambda *args, **kwargs: True),  # lbm's trial of a kernel succeeds
        (torch.cuda, "is_bf16_supported", lambda *args, **kwargs: True),
        (torch.cuda, "current_device", lambda: 0),
        (nn.Module, "cuda", to_gpu),
        (nn.Module, "to", to_dtype),
        (torch.nn.init, "_no_grad_trunc_normal_", unchanged),
        (torch.nn.init, "kaiming_uniform_", unchanged),
        (torch.nn.init, "uniform_", unchanged),
        (fake_tensor, "init_gpu_context", lambda device: None),
        (fake_tensor.FakeTensorMode, "may_turn_const", lambda self, tensor: False),
    ]
    # torch takes its kernels for many tensors at once (norms, optimizers) for these types only
    known_types = [foreach_utils._foreach_supported_types]
    known_types += [sys.modules["torch.optim.optimizer"]._foreach_supported_types]
    for types in known_types:
        types.append(fake_tensor.FakeTensor)
    gc.disable()  # a quarter of the time for the same peaks: no cycle holds a tensor
    warnings.filterwarnings("ignore", "Accessing the data pointer of FakeTensor")
    try:
        with replace(replaced), QuickViews(allow_non_fake_inputs=True) as mode:
            yield mode
    finally:
        gc.enable()
        for types in known_types:
            types.remove(fake_tensor.FakeTensor)


def statistics(number: int):
    """A function that returns this number of vectors (C,) for images (B, C, ...)."""

    def make(images: Tensor, *args) -> tuple[Tensor, ...]:
        return tuple(images.new_empty(images.shape[1], dtype=torch.float32) for _ in range(number))

    return make


# What SyncBatchNorm calls, of which torch does not tell the shapes: in its order
SYNC_BATCH_NORM = {
    "batch_norm_stats": statistics(2),
    "batch_norm_gather_stats_with_counts": statistics(2),
    "batch_norm_elemt": lambda images, *args: torch.empty_like(images),
    "batch_norm_backward_reduce": statistics(4),
    "batch_norm_backward_elemt": lambda gradient, images, *args: torch.empty_like(images),
}


@contextlib.contextmanager
def imagined_ranks(count: int):
    """torch.distributed as the first of `count` processes sees it, for one step; enter it before
    `imagined`.
    """
    if count == 1:
        yield
        return
    make_reducer = DistributedDataParallel._ddp_init_helper

    def send(state, bucket) -> torch.futures.Future:  # DDP cannot take this group's own answer
        torch.distributed.all_reduce(bucket.buffer().div_(count))
        sent = torch.futures.Future()
        sent.set_result(bucket.buffer())
        return sent

    def make_connected_reducer(net, *args) -> None:
        make_reducer(net, *args)
        torch.distributed._register_comm_hook(net.reducer, None, send)

    make_mesh = fully_shard_module._init_default_mesh

    def make_real_mesh():  # it holds numbers of ranks, which are read
        with fake_tensor.unset_fake_temporarily():
            return make_mesh()

    def gather(values: list, value: object) -> None:  # the real one reads sizes from tensors
        values[:] = [value] * count

    replaced = [
        (torch.distributed, "all_gather_object", gather),
        (fully_shard_module, "_init_default_mesh", make_real_mesh),
        (DistributedDataParallel, "_ddp_init_helper", make_connected_reducer),
        (distributed, "_verify_param_shape_across_processes", lambda *args: None),
        (distributed, "_sync_module_states", lambda **kwargs: None),
    ]
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=count)
    try:
        with replace(replaced), torch.library._scoped_library("aten", "IMPL") as library:
            for name, shapes in SYNC_BATCH_NORM.items():
                library.impl(name, shapes, "Meta")
            yield
    finally:
        torch.distributed.destroy_process_group()


def replace(attributes: list[tuple]) -> contextlib.ExitStack:
    """Other values for [(owner, name, value)] while the context lasts."""
    stack = contextlib.ExitStack()
    for attribute in attributes:
        stack.enter_context(mock.patch.object(*attribute))
    return stack


def to_gpu(model: nn.Module, device="cuda", dtype: torch.dtype | None = None) -> nn.Module:
    """Move a module whose tensors are fake, which module.to() cannot. What is shared stays so.
    dtype: for its floating-point tensors.
    """
    moved = {}
    for module in model.modules():
        for tensors in (module._parameters, module._buffers):
            for name, tensor in tensors.items():
                if tensor is not None and id(tensor) not in moved:
                    kind = dtype if dtype and tensor.is_floating_point() else tensor.dtype
                    new = torch.empty_like(tensor, dtype=kind, device=device)
                    if isinstance(tensor, nn.Parameter):
                        new = nn.Parameter(new, tensor.requires_grad)
                    moved[id(tensor)] = new
                tensors[name] = moved.get(id(tensor))
    return model


# ------------------------------------------------------------------------------ measuring

NO_KERNEL = ("empty", "new_empty", "_unsafe_view", "detach", "_local_scalar", "lift", "set_")
NO_KERNEL += ("resize", "device", "dim", "size", "stride", "numel", "sym_", "is_")
# The host reads a solver's status. linalg.inv, solve and cholesky do so by the last of these
CHECKED_ON_THE_HOST = ("_linalg_svd", "_linalg_eigh", "linalg_eig", "_linalg_check_errors")
# {function: the share of a mask that its `nonzero` finds set}. Means of moge's alignments on
# generated rooms of 790x790, with predictions that are 5 % off; test_bench.py repeats it
SHARES = {"candidates": 0.6, "survivors": 0.08}


def running_line() -> str:
    """The innermost line of the project that runs now, or the part of a backward pass."""
    for frame, number in traceback.walk_stack(None):
        name = frame.f_code.co_filename
        if name.startswith(str(ROOT)) and "site-packages" not in name and name != __file__:
            return f"{name[len(str(ROOT)) + 1 :]}:{number} {frame.f_code.co_name}"
    node = torch._C._current_autograd_node()
    return f"backward of {node.name()}" if node else ""


class Probe(TorchDispatchMode):
    """Counts kernels, bytes, and waits for the device while its context lasts.

    A wait gets an answer, so that the step goes on: 1 for `.item()`, everything for a mask, but
    see SHARES.
    """

    def __init__(self, device: str = "cuda", lines: Counter | None = None):
        """device: type of the device whose tensors and operators count. lines: gets the number of
        kernels that each line of the project launches.
        """
        super().__init__()
        self.device = device
        self.now = 0  # bytes alive
        self.peak = 0
        self.peak_of_passes = 0  # before the optimizer's step, see bench.py
        self.storages = weakref.WeakSet()
        self.kernels = 0
        self.waits = Counter()  # (what, line)
        self.lines = lines

    def hold(self, tensors) -> None:
        """Count tensors that exist already: parameters, optimizer state, the batch."""
        for tensor in tensors:
            self.note_storage(tensor.to_local() if isinstance(tensor, DTensor) else tensor)

    def note_storage(self, tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        if storage in self.storages or tensor.device.type != self.device:
            return
        self.storages.add(storage)
        size = -(-storage.nbytes() // 512) * 512  # as the allocator rounds
        weakref.finalize(storage, self.free, size)
        self.now += size
        self.peak = max(self.peak, self.now)

    def free(self, size: int) -> None:
        self.now -= size

    def wait(self, what: str) -> None:
        self.waits[what, running_line()] += 1

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if DTensor in types:
            return NotImplemented  # what it does with this process's part comes here again
        kwargs = kwargs or {}
        name = function.name().split("::")[-1]
        answer = self.answer_wait(name, args, kwargs)
        if answer is not None:
            return answer
        indexing = name.startswith(("index.Tensor", "index_put", "_index_put", "_unsafe_index"))
        if indexing and self.device == "cuda":  # on a CPU the tensors are real
            args = (args[0], self.without_masks(args[1]), *args[2:])
        out = function(*args, **kwargs)
        for value in tree_leaves(out):
            if isinstance(value, Tensor):
                self.note_storage(value)
        if not (getattr(function, "is_view", False) or name.startswith(NO_KERNEL)):
            self.note_kernel((args, kwargs), out)
        return out

    def answer_wait(self, name: str, args: tuple, kwargs: dict):
        """Note what makes the host wait; the answer, where there can be none from fake tensors."""
        first = args[0] if args else None
        if name.startswith("_local_scalar_dense"):
            if type(first) is Tensor:
                return None
            if first.device.type == "cuda":
                self.wait(".item(), or `if tensor`")
            return {torch.bool: True}.get(first.dtype, 1.0 if first.is_floating_point() else 1)
        if name in ("nonzero", "masked_select", "equal") and first.device.type == "cuda":
            self.wait(name)
            if name == "equal":
                return True
            if name == "nonzero":
                count = round(first.numel() * SHARES.get(running_line().rpartition(" ")[2], 1))
                return torch.empty(count, first.dim(), dtype=torch.int64, device="cuda")
            return torch.empty(args[1].numel(), dtype=first.dtype, device="cuda")
        if name in CHECKED_ON_THE_HOST and first.device.type == "cuda":
            self.wait(name)
        if name in ("_to_copy", "copy_"):
            source, target = first, kwargs.get("device") or first.device
            waits = not kwargs.get("non_blocking")
            if name == "copy_":  # copy_(target, source, non_blocking)
                source, target, waits = args[1], first.device, waits and args[2:] != (True,)
            kinds = [torch.device(place).type for place in (source.device, target)]
            if waits and kinds[0] != kinds[1]:
                self.wait(f"copy {kinds[0]} -> {kinds[1]} {tuple(source.shape)}")
        return None

    def without_masks(self, indices) -> list:
        """The same indices with numbers for masks, whose count of elements the host waits for."""
        result = []
        for index in indices:
            if isinstance(index, Tensor) and index.dtype in (torch.bool, torch.uint8):
                if index.device.type == "cuda":
                    self.wait("selection by a mask")
                numbers = torch.empty(index.numel(), dtype=torch.int64, device=index.device)
                result += [numbers] * index.dim()
            else:
                result.append(index)
        return result

    def note_kernel(self, inputs: object, out: object) -> None:
        """Count an operator if it runs on the device: its results tell, or else its inputs."""
        tensors = [value for value in tree_leaves(out) if isinstance(value, Tensor)]
        tensors = tensors or [value for value in tree_leaves(inputs) if isinstance(value, Tensor)]
        if not any(tensor.device.type == self.device for tensor in tensors):
            return
        self.kernels += 1
        if self.lines is not None:
            self.lines[running_line()] += 1

    def summary(self) -> dict[str, float]:
        return {"peak_gib": self.peak / 2**30, "kernels": self.kernels}
