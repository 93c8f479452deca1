"""LoRA: fine-tunes a frozen network through a low-rank update B A of each linear layer.

With `lora: RANK` in a config only these factors train (Hu et al. 2021, arXiv 2106.09685). The
checkpoints of such a run store them as X.lora_A.weight and X.lora_B.weight, next to the frozen
X.weight. `common.weights.read_weights` merges them, so that evaluation, inference, export and
`init` get plain weights. tools/convert.py can export the factors alone.

Frozen layers get no factors, unless `lora_layers` selects only frozen ones.
"""

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn


A, B = ".lora_A.weight", ".lora_B.weight"  # (rank, inputs) and (outputs, rank)


class LoRALinear(nn.Linear):
    """Computes W x + b + B A x, with W and b from the replaced layer. B is initialized to zero."""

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
) -> None:
    """Freezes `model`, and adds trainable LoRA factors to its linear `layers`.

    layers: name patterns, in which `*` also matches dots.
    unused: modules that get no gradient. Their factors stay frozen, because DistributedDataParallel
    would otherwise wait for their gradients.
    batch_statistics: whether batch norms normalize by each batch. If False they stay in eval mode,
    so that training matches inference. Their running statistics are never updated.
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
        owner: Any = model.get_submodule(parent)
        owner.add_module(child, layer)
        if child == "qkv" and hasattr(owner, "qkv_bias_separate"):
            owner.qkv_bias_separate = True  # else timm reads qkv.weight, and skips the factors
    trained = [linear for linear in found.values() if linear not in idle]
    if not trained:
        raise ValueError(f"lora_layers: no gradient reaches the layers of {', '.join(layers)}")
    norms = [it for it in model.modules() if isinstance(it, nn.modules.batchnorm._BatchNorm)]
    for norm in norms:
        norm.momentum = 0.0
        if not batch_statistics:
            norm.eval()
            norm.train = partial(_stay_in_eval_mode, norm)  # type: ignore[method-assign]


def unmatched(model: nn.Module, layers: Sequence[str]) -> list[str]:
    """Those of the patterns that match no linear layer."""
    return [pattern for pattern in layers if not _matching(model, [pattern])]


def _matching(model: nn.Module, layers: Sequence[str]) -> dict[str, nn.Linear]:
    found = {}
    for name, module in model.named_modules():
        if type(module) is nn.Linear and any(fnmatchcase(name, pattern) for pattern in layers):
            found[name] = module
    return found


def frozen_layers(
    model: nn.Module, layers: Sequence[str], saved: dict, warn: Callable[[str], None]
) -> list[nn.Module]:
    """Returns the already frozen linear layers among `layers`, whose LoRA factors must not train.

    Pass the result to `add_lora` as `unused`.
    saved: the checkpoint of a resumed run, else {}. Runs started by version 0.10 or
    earlier also trained the factors of frozen layers, and keep doing so when resumed.
    """
    found = _matching(model, layers)
    frozen = {name: linear for name, linear in found.items() if not linear.weight.requires_grad}
    groups = saved["optimizers"][0]["param_groups"] if saved else []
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
    """Returns plain weights: each W that has LoRA factors becomes W + B A, without the factors."""
    merged = {name: value for name, value in weights.items() if not is_factor(name)}
    for name in weights:
        if name.endswith(A):
            layer = name.removesuffix(A)
            weight = merged[f"{layer}.weight"]
            change = weights[layer + B].float() @ weights[name].float()
            merged[f"{layer}.weight"] = (weight.float() + change).to(weight.dtype)
    return merged


def factors(name: str, change: Tensor) -> dict[str, Tensor]:
    """Factorizes `change`, an update of the weight `name`, into LoRA factors by SVD.

    Returns {} if `change` is not a matrix, or if the factors would not be smaller.
    """
    if change.ndim != 2:
        return {}
    u, sizes, v = torch.linalg.svd(change, full_matrices=False)
    rank = int((sizes > 1e-3 * sizes[0]).sum())
    if rank * sum(change.shape) >= change.numel():
        return {}
    root = sizes[:rank].sqrt()
    layer = name.removesuffix(".weight")
    return {layer + A: root[:, None] * v[:rank], layer + B: u[:, :rank] * root}
