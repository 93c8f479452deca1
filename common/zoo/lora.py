"""LoRA: fine-tune a frozen network by a small product of two matrices beside each linear layer.

With `lora: RANK` in a config only these factors train (Hu et al. 2021, arXiv 2106.09685). The
checkpoints of such a run hold them beside the frozen weights, as X.lora_A.weight and
X.lora_B.weight beside X.weight. `common.weights.read_weights` merges them, so that evaluation,
inference, export and `init` get plain weights. tools/convert.py writes the factors alone.
"""

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from functools import partial

import torch
from torch import Tensor, nn

from ..runtime.words import plural

A, B = ".lora_A.weight", ".lora_B.weight"  # (rank, inputs) and (outputs, rank)


class LoRALinear(nn.Linear):
    """W x + b + B A x, with W and b of the layer that it replaces. B begins with zeros."""

    def __init__(self, linear: nn.Linear, rank: int) -> None:
        inputs, outputs = linear.in_features, linear.out_features
        device = linear.weight.device
        super().__init__(inputs, outputs, linear.bias is not None, device="meta")
        self.weight = linear.weight
        self.bias = linear.bias
        self.lora_A = nn.Linear(inputs, rank, bias=False, device=device)
        self.lora_B = nn.Linear(rank, outputs, bias=False, device=device)
        nn.init.zeros_(self.lora_B.weight)

    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input) + self.lora_B(self.lora_A(input))


def add_lora(
    model: nn.Module,
    rank: int,
    layers: Sequence[str],
    unused: Sequence[nn.Module] = (),
    batch_statistics: bool = True,
) -> str:
    """Freeze a model, but for new factors on the linear layers that match; `*` crosses dots.

    unused: parts that no gradient reaches. Their factors are frozen too, as DistributedDataParallel
    would wait for them. Batch norms keep their running statistics. batch_statistics: they normalise
    by each batch; False keeps them in eval mode, so that training sees the network of inference.
    """
    found = _matching(model, layers)
    if not found:
        raise ValueError(f"lora_layers: no linear layer's name matches {', '.join(layers)}")
    model.requires_grad_(False)
    idle = {module for part in unused for module in part.modules()}
    for name, linear in found.items():
        layer = LoRALinear(linear, rank)
        if linear in idle:
            layer.requires_grad_(False)
        parent, _, child = name.rpartition(".")
        model.get_submodule(parent).add_module(child, layer)
    trained = [linear for linear in found.values() if linear not in idle]
    if not trained:
        raise ValueError(f"lora_layers: no gradient reaches the layers of {', '.join(layers)}")
    norms = [it for it in model.modules() if isinstance(it, nn.modules.batchnorm._BatchNorm)]
    for norm in norms:
        norm.momentum = 0.0
        if not batch_statistics:
            norm.eval()
            norm.train = partial(_stay_in_eval_mode, norm)  # type: ignore[method-assign]
    count = sum(weight.numel() for weight in model.parameters() if weight.requires_grad)
    line = (
        f"LoRA of rank {rank} on {plural(len(trained), 'linear layer')}: {count:,} trainable "
        "parameters"
    )
    if norms and batch_statistics:
        fault = "BatchNorm uses batch statistics in training but stale ones at inference"
        line += f"\nWARNING: {fault}; `bn: frozen` uses running statistics in both"
    return line


def _matching(model: nn.Module, layers: Sequence[str]) -> dict[str, nn.Linear]:
    found = {}
    for name, module in model.named_modules():
        if type(module) is nn.Linear and any(fnmatchcase(name, pattern) for pattern in layers):
            found[name] = module
    return found


def frozen_layers(
    model: nn.Module, layers: Sequence[str], training: dict, warn: Callable[[str], None]
) -> list[nn.Module]:
    """The matching layers that are to stay frozen, for `unused` of `add_lora`.

    training: `Saved.training` of a resumed run, else {}. Up to 0.10 the factors of frozen layers
    trained too, and such a run goes on so.
    """
    found = _matching(model, layers)
    frozen = {name: linear for name, linear in found.items() if not linear.weight.requires_grad}
    groups = training.get("optimizer", {}).get("param_groups", [])
    if any("param_names" not in group for group in groups):
        return []
    trained = {name for group in groups for name in group["param_names"]}
    if frozen and len(frozen) == len(found) and not trained:
        warn("WARNING: lora_layers matches only frozen layers, so LoRA adapts those")
        return []
    return [linear for name, linear in frozen.items() if name + A not in trained]


def _stay_in_eval_mode(norm: nn.Module, mode: bool = True) -> nn.Module:
    return nn.Module.train(norm, False)


def is_factor(name: str) -> bool:
    return name.endswith((A, B))


def merge(weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Plain weights: W + B A where there are factors, which are left out."""
    merged = {name: value for name, value in weights.items() if not is_factor(name)}
    for name in weights:
        if name.endswith(A):
            layer = name.removesuffix(A)
            weight = merged[f"{layer}.weight"]
            change = weights[layer + B].float() @ weights[name].float()
            merged[f"{layer}.weight"] = (weight.float() + change).to(weight.dtype)
    return merged


def factors(name: str, change: Tensor) -> dict[str, Tensor]:
    """The factors of a change of the weight of this name; {} where they would not be smaller."""
    if change.ndim != 2:
        return {}
    u, sizes, v = torch.linalg.svd(change, full_matrices=False)
    rank = int((sizes > 1e-3 * sizes[0]).sum())
    if rank * sum(change.shape) >= change.numel():
        return {}
    root = sizes[:rank].sqrt()
    layer = name.removesuffix(".weight")
    return {layer + A: root[:, None] * v[:rank], layer + B: u[:, :rank] * root}
