"""Free memory, so that a command can decide what fits, and what to try when it runs out."""

import math
import re
from pathlib import Path
from typing import TYPE_CHECKING

from . import system
from .config import MISSING, Config, find
from .errors import is_exhausted
from .ranks import world_size

if TYPE_CHECKING:
    import torch


def free_memory(device: "torch.device | str" = "cpu") -> float:
    """Returns the bytes that this process can still allocate on `device`; inf if unknown."""
    import torch  # slow, and synth needs only `free_ram`

    if torch.device(device).type == "cuda":
        free, _ = torch.cuda.mem_get_info(device)
        return free + torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    return free_ram()


def free_ram() -> float:
    available = numbers_in(Path("/proc/meminfo")).get("MemAvailable", math.inf) * 1024
    mapped = numbers_in(Path("/proc/self/status")).get("VmSize", 0) * 1024
    free = min(available, system.free_main_memory(), system.address_limit() - mapped)
    for folder in control_groups():
        used = numbers_in(folder / "memory.stat")
        for file, kind in (("memory.max", "anon"), ("memory.limit_in_bytes", "total_rss")):
            most = numbers_in(folder / file).get("", math.inf)
            free = min(free, most - used.get(kind, 0))
    return max(free, 0)


def add_advice(error: Exception, advice: str) -> None:
    """Appends a line to PyTorch's out-of-memory error, unless it has one. Its type stays."""
    is_open = len(error.args) == 1 and not hasattr(error, "has_advice")
    if advice and is_open and is_exhausted(error):
        error.args = (f"{str(error).rstrip()}\n{advice}",)
        vars(error)["has_advice"] = True


def control_groups() -> list[Path]:
    """Returns the folders of the nested cgroups whose limits apply to this process."""
    folders = []
    for line in _text_of(Path("/proc/self/cgroup")).splitlines():
        _, kinds, name = line.split(":", 2)
        if kinds in ("", "memory"):  # cgroup v2 or v1, respectively
            root = Path("/sys/fs/cgroup", kinds)
            group = root / name.strip("/")
            folders += [group, *(path for path in group.parents if path.is_relative_to(root))]
    return folders


def numbers_in(path: Path) -> dict[str, int]:
    """Parses lines "name number" or "name: number" into a dict. A bare number gets the key ""."""
    lines = re.findall(r"^(?:([^\s:]+)[: \t]+)?(\d+)\b", _text_of(path), re.MULTILINE)
    return {name: int(number) for name, number in lines}


def _text_of(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError:
        return ""


# ------------------------------------------------------------------------------ out of memory

# A trainer's option for the size of its samples is the first of these that its config sets
_SIZES = ("data.frames", "model.num_tokens_range", "data.image_sizes", "data.resolution")
_SIZES += ("data.pixel_count_range", "data.area_range")
_VALIDATION = ("batch_size", "image_num", "resolution", "memory_size")  # keys of `val`


def for_run(cfg: Config, phase: str) -> str:
    """Returns the advice for a run that was in this phase, see watch.py."""
    if phase.startswith(("valid", "evaluate", "table")):
        return for_validation(cfg)
    return for_step(cfg)


def for_step(cfg: Config) -> str:
    """Returns a line with the first three remedies that the run does not use yet."""
    is_pi3 = "num_dec_blk_to_checkpoint" in cfg
    remedies = []
    may_keep = cfg.get("checkpointing") == "auto" and "cuda_graphs" in cfg  # as lbm mostly does
    if may_keep or cfg.get("checkpointing") not in (True, "on", "auto", "features"):
        graphs = " with cuda_graphs=false" if cfg.get("cuda_graphs") else ""
        remedies.append(f"checkpointing=true{graphs}")
    remedies += _for_pi3(cfg) if is_pi3 else []
    if cfg.batch_size > (cfg.data.image_num_range[0] if is_pi3 else 1):
        remedies.append(f"a batch_size below {cfg.batch_size} with more accumulation")
    if cfg.get("amp") in (False, "off"):
        remedies.append("amp=bf16" if is_pi3 else "amp=fp16")  # FSDP refuses fp16
    sizes = [key for key in _SIZES if find(cfg, key) not in (MISSING, None)]
    remedies += [f"smaller samples ({key})" for key in sizes[:1]]
    line = f"Out of memory in training: try {', then '.join(remedies[:3])} (docs/planning.md)"
    if cfg.get("checkpointing") == "auto" and not may_keep:
        line += ". If the log says that checkpointing is off, turn it on first"
    return line


def _for_pi3(cfg: Config) -> list[str]:
    remedies = []
    recomputed = cfg.num_dec_blk_to_checkpoint  # if set, it overrides the other option
    trains_decoder = not (cfg.model.train_conf and cfg.conf_freeze)
    if trains_decoder and recomputed is None and cfg.model.num_dec_blk_not_to_checkpoint != 0:
        remedies.append("model.num_dec_blk_not_to_checkpoint=0")
    if trains_decoder and recomputed is not None and recomputed < cfg.model.dec_depth:
        remedies.append(f"num_dec_blk_to_checkpoint={cfg.model.dec_depth}")
    if not cfg.model.checkpoint_heads:
        remedies.append("model.checkpoint_heads=true")
    if cfg.parallel == "ddp" and world_size() > 1 and cfg.amp != "fp16":
        remedies.append("parallel=fsdp")
    return remedies


def for_validation(cfg: Config) -> str:
    """Returns a line with the options that limit the memory of a validation."""
    remedy = "smaller or shorter validation samples"
    keys = [f"val.{key}" for key in _VALIDATION if key in cfg.val]
    if keys:
        remedy = f"a smaller {' or '.join(keys)}"
    return f"Out of memory in validation: try {remedy}, or turn it off with --val off"
