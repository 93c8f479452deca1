"""The option `parallel: fsdp`. Checkpoints hold whole tensors, so DDP and FSDP share them."""

import warnings

import torch
from torch import nn

from common import dist
from common.options import Options

from ..speed import transformer_blocks


def shard(model: nn.Module, cfg: Options) -> None:
    """With `parallel: fsdp` and several processes, splits weights, gradients and optimizer state
    among those of each machine. Frozen parameters stay whole.
    """
    if cfg.parallel == "ddp" or dist.world_size() == 1:
        return
    if torch.__version__ < "2.10":
        raise ValueError(f"parallel fsdp requires PyTorch 2.10 or newer, found {torch.__version__}")
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard  # takes a second to import

    device = next(model.parameters()).device
    dtype = dist.autocast_dtype(cfg.amp, device)
    if dtype == torch.float16:
        raise ValueError("parallel fsdp needs amp bf16 or off: shards miss fp16 overflows")
    # No loss changes an output in place, which is what this warns of
    warnings.filterwarnings("ignore", "FSDP2-wrapped module .* returned a view")
    sent = torch.bfloat16 if cfg.bf16_gradients else torch.float32
    frozen = {parameter for parameter in model.parameters() if not parameter.requires_grad}
    gathered = dtype if device.type == "cuda" else None  # a CPU's norms need float32 weights
    in_blocks = MixedPrecisionPolicy(gathered, reduce_dtype=sent, cast_forward_inputs=False)
    with dist.connecting():  # ends the job if this hangs
        options = {"mesh": dist.machines(device), "ignored_params": frozen}
    for block in transformer_blocks(model):
        if any(parameter.requires_grad for parameter in block.parameters()):
            fully_shard(block, mp_policy=in_blocks, **options)
    fully_shard(model, mp_policy=MixedPrecisionPolicy(reduce_dtype=sent), **options)


def is_sharded(module: nn.Module) -> bool:
    """Whether `shard` has split `module`, which then averages its gradients itself."""
    return any(map(dist.is_split, module.parameters()))
