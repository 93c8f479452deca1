"""What a training can try when it runs out of memory, in the order of docs/planning.md."""

from ..config import MISSING, Config, find
from ..runtime.ranks import world_size

# A trainer's option for the size of its samples is the first of these that its config sets
_SIZES = ("data.frames", "model.num_tokens_range", "data.image_sizes", "data.resolution")
_SIZES += ("data.pixel_count_range", "data.area_range")
_VALIDATION = ("batch_size", "image_num", "resolution", "memory_size")  # keys of `val`


def for_run(cfg: Config, phase: str) -> str:
    """Returns the advice for a run that was in this phase, see runtime/watch.py."""
    if phase.startswith(("valid", "evaluate", "table")):
        return for_validation(cfg)
    return for_step(cfg)


def for_step(cfg: Config) -> str:
    """Returns a line with the first three remedies that the run does not use yet."""
    is_pi3 = "num_dec_blk_to_checkpoint" in cfg
    remedies = []
    if cfg.get("checkpointing") not in (True, "on", "features"):
        graphs = " with cuda_graphs=false" if cfg.get("cuda_graphs") else ""
        remedies.append(f"checkpointing=true{graphs}")
    remedies += _for_pi3(cfg) if is_pi3 else []
    if cfg.batch_size > (cfg.data.image_num_range[0] if is_pi3 else 1):
        remedies.append(f"a batch_size below {cfg.batch_size} with more accumulation")
    if cfg.get("amp") in (False, "off"):
        remedies.append("amp=bf16" if is_pi3 else "amp=fp16")  # FSDP refuses fp16
    sizes = [key for key in _SIZES if find(cfg, key) not in (MISSING, None)]
    remedies += [f"smaller samples ({key})" for key in sizes[:1]]
    return f"Out of memory in training: try {', then '.join(remedies[:3])} (docs/planning.md)"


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
