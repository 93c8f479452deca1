"""Translates configs and options from the current official trainer's format to ours.

The official format groups the losses of a label type by network output, and gives each optimizer
group a name and a type. Options that are merely renamed are in configs/aliases.yaml.
"""

import math

from common.command_line import put
from common.config import Config
from common.options import Options

from ..weights import NO_MOGE3, has_refiner

_TERM_KEYS = ("function", "weight", "params")
_AMP_OF = {"fp32": "off", "tf32": "off", "mixed_bf16": "bf16", "mixed_fp16": "fp16"}


def translate(cfg: Options) -> None:
    """Converts `cfg` in place to the format of configs/default.yaml.

    Raises ValueError if `cfg` describes MoGe-3.
    """
    if cfg.model_version == "v3" or (not cfg.model_version and has_refiner(cfg.model)):
        source = cfg.files[0] if len(cfg.files) == 1 else "the config"
        raise ValueError(f"{source} describes {NO_MOGE3}: use moge/configs/v2.json for MoGe-2")
    for label, row in cfg.loss.items():
        if row and any(_is_group(entry) for entry in row.values()):
            cfg.loss[label] = _ungrouped(row)
    _lift_type(cfg)
    _fit_saving(cfg)
    if cfg.amp in ("fp32", "tf32") and not cfg.is_typed("allow_tf32"):
        cfg.allow_tf32 = cfg.amp == "tf32"
    cfg.amp = _AMP_OF.get(cfg.amp, cfg.amp)


def _fit_saving(cfg: Options) -> None:
    """Makes `save_every` a divisor of `keep_every` if the command line has --checkpoint_every.

    In the official trainer, that option saves checkpoints. Here it maps to `keep_every`, which can
    only keep a checkpoint that `save_every` has written.
    """
    option = cfg.last_given("checkpoint_every")
    if not option:
        return
    put(cfg, option, "keep_every", option.value)
    if not (option.typed and cfg.keep_every):
        return
    if cfg.save_every and cfg.keep_every % cfg.save_every == 0:
        return
    rolling = cfg.save_every if cfg.is_typed("save_every") else 0
    cfg.save_every = math.gcd(rolling or 0, cfg.keep_every)


def _is_term(entry: object) -> bool:
    return isinstance(entry, dict) and "function" in entry


def _is_group(entry: object) -> bool:
    """Whether `entry` is a group of loss terms, {name: term}. An empty dict counts as a group."""
    if not isinstance(entry, dict) or _is_term(entry):
        return False
    terms = [value for key, value in entry.items() if key not in _TERM_KEYS]
    return not entry or any(isinstance(term, dict) for term in terms)


def _ungrouped(row: Config) -> Config:
    """Flattens losses from {output: {name: term}} to {name: term}.

    A duplicate name becomes OUTPUT_NAME. An entry without a "function" key, nested or not, is a
    command-line override: it updates the term with the same name.
    """
    entries = []
    for output, group in row.items():
        if not _is_group(group):
            entries.append((output, output, group))
            continue
        for name, entry in group.items():
            if name in _TERM_KEYS:  # e.g. loss.LABEL.mask.weight, if mask is also a group's name
                name, entry = output, {name: entry}
            entries.append((output, name, entry))
    terms = {}
    for output, name, entry in entries:
        if _is_term(entry):
            while name in terms:
                name = f"{output}_{name}"
            terms[name] = entry
    for output, name, entry in entries:
        if not isinstance(entry, dict):
            raise ValueError(f"loss: {output}.{name} is {entry}: it needs a function and a weight")
        if not _is_term(entry):
            _update(terms.setdefault(name, {}), entry)
    return Config(terms)


def _update(term: dict, change: dict) -> None:
    for key, value in change.items():
        if key == "params" and value:
            value = (term.get("params") or {}) | value
        term[key] = value


def _lift_type(cfg: Options) -> None:
    """Moves the parameter groups' `type` to `optimizer.type`, unless the command line sets that.

    Also drops the groups' names, because the log identifies a group by its patterns.
    """
    optimizer = cfg.optimizer
    types = []
    for group in optimizer.params:
        group.pop("name", None)
        types.append(group.pop("type", optimizer.get("type")))
    option = cfg.last_given("optimizer.type")
    if option and option.typed:
        return
    remedy = "choose one for all groups, as in --optimizer.type AdamW"
    if not types or None in types:
        raise ValueError(f"the optimizer has no type: {remedy}")
    if len(set(types)) > 1:
        raise ValueError(f"the optimizer's groups mix the types {', '.join(types)}: {remedy}")
    optimizer.type = types[0]
