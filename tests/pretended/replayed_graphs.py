"""CUDA graphs of the pretended GPU: a capture notes every operator with its tensors, and a replay
runs them again on the same memory, without any of the Python around them.
"""

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

WAITS = {"_local_scalar_dense", "nonzero", "masked_select", "equal"}


class Graph(TorchDispatchMode):
    def __init__(self, **options):
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        out = function(*args, **kwargs)
        name = function.overloadpacket.__name__
        devices = {it.device.type for it in tensors_in((args, kwargs, out))}
        crosses = name in ("copy_", "_to_copy") and len(devices) > 1
        if "cuda" in devices and (name in WAITS or crosses):
            raise RuntimeError(f"{name}: operation not permitted when stream is capturing")
        if "cuda" in devices and not function.is_view:
            self.calls.append((function, *tree_map_only(Tensor, alias, (args, kwargs, out))))
        return out

    def replay(self):
        with torch.no_grad(), torch.autocast("cuda", enabled=False):
            for function, args, kwargs, out in self.calls:
                results = tensors_in(function(*args, **kwargs))
                for kept, new in zip(tensors_in(out), results, strict=True):
                    if kept.data_ptr() != new.data_ptr():
                        kept.copy_(new)


def alias(tensor):
    """The same memory, unknown to autograd."""
    where = tensor.storage_offset(), tensor.shape, tensor.stride()
    return tensor.new_empty(0).set_(tensor.untyped_storage(), *where)


def tensors_in(values):
    return [value for value in tree_leaves(values) if isinstance(value, Tensor)]


def replace_graphs():
    torch.cuda.CUDAGraph = Graph
    torch.cuda.graph = lambda graph, **options: graph
