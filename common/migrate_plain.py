"""Reads a run of plain.py, the second trainer of versions 0.5 to 0.22, as a checkpoint of train.py.

Such a run is one file, OUT/model.pt, or mvdiff's OUT/unet/model.bin. Its "recipe" becomes options:
the network, the sample sizes, the optimizer, the schedule and the average. The data, which it has
not stored, and all other options come from the command. Version 0.5 has stored only the network.
The file stays as it is.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from . import checkpoint, config, dist
from .checkpoint import State
from .options.values import TYPED, Options

EARLIER = "0.22 or earlier"  # the version in the record of a migrated run
_Recipe = dict[str, Any]
_SAME_NAME = ["steps", "batch_size", "accumulation", "grad_clip", "seed", "checkpointing"]
_SAME_NAME += ["ema_decay"]


def load_plain(workspace: Path, cfg: Options) -> State:
    """Returns the run of plain.py in `workspace`, or {} if it has none. cfg: the command."""
    method = next((name for name, key in _MARKS.items() if key in cfg.defaults), None)
    path = workspace / ("unet/model.bin" if method == "mvdiff" else "model.pt")
    saved = checkpoint.read(path) if method and path.is_file() else {}
    if not method or "optimizer" not in saved:  # such as the weights that convert.py writes
        return {}
    recipe = saved.get("recipe", {})
    stored = {key: recipe[key] for key in _SAME_NAME if key in recipe and key in cfg.defaults}
    stored |= {"lora": None, "init": recipe.get("init") if _is_fine_tuning(recipe) else None}
    stored["model"] = _network(method, saved["config"], cfg)
    if recipe:
        stored |= {"total_batch_size": None} | _TRANSLATE[method](recipe, cfg)
    if method == "pi3":
        stored["freeze_encoder"] = recipe.get("freeze_encoder", False)
    if method == "mvdiff":  # the run has its frozen parts; in 0.5 they were those of mvdiff/tiny
        stored["init"] = str(workspace if recipe else cfg.schema.defaults.parents[1] / "tiny")
        stored["parts.unet_config"] = str(path.parent)
        stored["prediction_type"] = recipe.get("prediction_type", "v_prediction")
    options = config.Config(cfg)
    asked = config.Config(cfg)
    for key, value in stored.items():
        if value is not None or key in _CAN_BE_NULL:
            config.put(options, key, value)
    options = config.Config(config.plain(options))  # recipes have tuples
    for key, value in config.flatten(options, lists=True).items():
        if cfg.is_chosen(key):  # so that it counts as a change of the run, if it differs
            config.put(asked, key, value)

    total_batch_size = options.batch_size * options.accumulation * dist.world_size()
    run = {"options": config.plain(options), "asked": config.plain(asked), "sources": {}}
    if method == "mvdiff" and recipe.get("init") and cfg.is_typed("init"):  # as at its start
        run["asked"]["init"] = cfg.init
        run["sources"]["init"] = TYPED
    run |= {"files": [], "checkpoint": "latest", "version": EARLIER}
    return {
        "model": saved["model"] | saved.get("trained", {}),
        "ema": saved["model"],
        "about": {key: saved[key] for key in ("config", "inference") if key in saved},
        "optimizers": [saved["optimizer"] | {"plain": method if "recipe" in saved else ""}],
        "scaler": saved.get("scaler", {}),
        "step": saved["step"],
        "skipped": 0,
        "position": saved["step"] * total_batch_size,
        "protected": list(recipe.get("protect") or ()),
        "run": run | {"total_batch_size": total_batch_size},
    }


def group_of(method: str, name: str, dimensions: int) -> bool:
    """Whether a parameter was in the second group of plain.py's optimizer, which has no names."""
    second = {"moge": "backbone." in name, "pi3": dimensions <= 1}
    second["mvdiff"] = name.startswith("class_embedding.")
    return second.get(method, False)


def _is_fine_tuning(recipe: _Recipe) -> bool:
    """Whether the recipe's `init` names a whole network, and not just its encoder."""
    has_frozen_norms = recipe.get("freeze_bn") and not recipe.get("cnn_checkpoint")  # stereo
    return bool(recipe.get("fine_tune") or recipe.get("whole_frame") or has_frozen_norms)


def _network(method: str, arguments: dict[str, Any], cfg: Options) -> dict[str, Any]:
    """The section `model`. plain.py has stored only what differs from the published network."""
    if method == "moge":  # whose section takes any argument
        return arguments
    return {key: arguments.get(key, default) for key, default in cfg.defaults.model.items()}


def _lbm(recipe: _Recipe, cfg: Options) -> dict[str, Any]:
    visibility = recipe.get("train_visibility")
    if visibility is None and _is_fine_tuning(recipe):
        visibility = "balanced"
    clip = next(Path(cfg.data.root).glob("*/frames"), None)  # plain.py has padded short clips
    frames = min(recipe["frames"], len(list(clip.iterdir()))) if clip else recipe["frames"]
    return {
        "data.frames": frames,
        "data.points": recipe["points"],
        "data.augment": bool(recipe.get("augment", True)),
        "data.whole_frame": recipe.get("whole_frame"),
        "train_visibility": visibility,
        "lr": recipe["lr"],
        "backbone_lr": 1.0,
        "trained_stages": None,
        "weight_decay": recipe.get("weight_decay"),
    }


def _stereo(recipe: _Recipe, cfg: Options) -> dict[str, Any]:
    warmup = f"min((epoch + 1) / {max(1, recipe['warmup_steps'])}, 1)"
    drop = f"Piecewise((1, epoch < {recipe['lr_drop']} * steps), (0.1, True))"
    group = {"params": {"include": ["*"]}, "lr": recipe["lr"]}
    group["weight_decay"] = recipe.get("weight_decay", 0.0)
    loss = config.Config(cfg.defaults.loss)
    loss.stereo.sequence.params.init_weight = recipe.get("init_weight", 1.0)
    return {
        "data.image_sizes": [recipe["size"][::-1]],
        "train_iters": recipe["iters"],
        "loss": loss,
        "optimizer": {"type": "AdamW", "params": [group]},
        "lr_scheduler": {"type": "LambdaLR", "params": {"lr_lambda": f"{warmup} * {drop}"}},
        "freeze_encoder": False,
        "bn": "frozen" if recipe.get("freeze_bn") else "train",
        "ema": True,
        "ema_warmup": True,
    }


def _moge(recipe: _Recipe, cfg: Options) -> dict[str, Any]:
    factors = ["min(100 * (epoch + 1) / steps, 1 - epoch / steps)"] * 2
    if recipe["schedule"] == "halving":
        wait = recipe["encoder_wait"]
        later = f"0.5 ** ((epoch - {2 * wait}) // {recipe['halve_every']})"
        early = ["1", f"max(0, epoch / {max(1, wait)} - 1)"]
        factors = [f"Piecewise(({it}, epoch < {2 * wait}), ({later}, True))" for it in early]
    optimizer = config.Config(cfg.defaults.optimizer)
    optimizer.weight_decay = recipe.get("weight_decay", 0.01)
    optimizer.params[0].lr = recipe["lr"]
    optimizer.params[1].lr = recipe["lr"] * recipe["encoder_lr_scale"]
    sets = [f"data.datasets.{number}" for number in range(len(cfg.data.datasets))]
    labels = {f"{it}.{key}": recipe.get(key) for it in sets for key in ("label_type", "depth_unit")}
    return labels | {
        "loss": _moge_losses(recipe, cfg),
        "data.image_sizes": None,
        "data.area_range": recipe["area"],
        "data.aspect_ratio_range": recipe["aspect"],
        "data.match_aspect": recipe.get("whole_frame"),
        "data.whole_frame": recipe.get("whole_frame"),
        "low_resolution_training_steps": recipe.get("low_resolution_steps"),
        "preserve": recipe.get("preserve") if _is_fine_tuning(recipe) else None,
        "optimizer": optimizer,
        "lr_scheduler": {"type": "LambdaLR", "params": {"lr_lambda": factors}},
        "freeze_encoder": False,
        "ema": True,
        "ema_warmup": True,
    }


def _moge_losses(recipe: _Recipe, cfg: Options) -> config.Config:
    table = config.Config(cfg.defaults.loss)
    if isinstance(recipe["model"].get("encoder"), dict):  # MoGe-2 gets its own terms from these
        return table
    patches = {f"patch_{level}": (side, count) for level, side, count in recipe["patches"]}
    for row in table.values():
        row["global"].params.align_resolution = recipe["align_resolution"]
        for name in [name for name in row if name.startswith("patch_")]:
            if name in patches:
                row[name].params.align_resolution, row[name].params.num_patches = patches[name]
            else:
                del row[name]
    return table


def _pi3(recipe: _Recipe, cfg: Options) -> dict[str, Any]:
    return {
        "data.resolution": recipe["size"][::-1],
        "data.image_num_range": recipe["views"],
        "data.match_aspect": recipe.get("whole_frame"),
        "data.whole_frame": recipe.get("whole_frame"),
        "data.augment": bool(recipe.get("augment", True)),
        "lr": recipe["lr"],
        "encoder_lr": recipe["lr"],
        "weight_decay": recipe.get("weight_decay"),
        "clip_loss": recipe.get("clip_loss"),
    }


def _mvdiff(recipe: _Recipe, cfg: Options) -> dict[str, Any]:
    is_joint = recipe["model"]["cd_attention_mid"] or recipe["model"].get("cd_attention_last")
    return {
        "trainable_modules": ["joint_mid"] if recipe.get("trained") else [],
        "data.pred_type": "joint" if is_joint else "mix",
        "data.resolution": recipe["size"],
        "data.background": "three_choices" if recipe.get("augment") else "white",
        "noise.drop_rate": recipe.get("drop_rate"),
        "loss.snr_gamma": recipe.get("snr_gamma"),
        "lr": recipe["lr"],
        "camera_lr": recipe["camera_lr_scale"],
        "lr_scheduler": "cosine" if recipe["schedule"] == "cosine" else "constant_with_warmup",
        "warmup_steps": recipe["warmup_steps"],
        "weight_decay": recipe.get("weight_decay"),
        "ema": True,
    }


_TRANSLATE: dict[str, Callable[[_Recipe, Options], dict[str, Any]]] = {
    "lbm": _lbm,
    "stereo": _stereo,
    "moge": _moge,
    "pi3": _pi3,
    "mvdiff": _mvdiff,
}
# An option that only this method has, since a copied folder may have any name
_MARKS = {"lbm": "resnet18", "stereo": "train_iters", "moge": "model_version"}
_MARKS |= {"pi3": "load_vggt", "mvdiff": "camera_lr"}
# In the other options, None means that an early recipe has no such entry
_CAN_BE_NULL = ["init", "lora", "total_batch_size", "trained_stages", "data.image_sizes"]
