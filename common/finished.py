"""The config.yaml and HPARAMS of a finished run stay those that it was trained with."""

import json
from pathlib import Path

from . import config
from .files.disk import write_whole
from .weights import matches

# Beside config.NO_SETTINGS, these change nothing in the steps that were made
FREE = ("val", "validate_every", "patience", "vis_every", "num_vis_images", "keep_last")
FREE += ("keep_every", "ckpt_interval", "auto_resume", "max_steps_per_run", "max_bad_*", "timeout")
FREE += ("remote_cache*", "data.check", "compile", "cuda_graphs", *config.NO_SETTINGS)


def keeps_options(workspace: Path, cfg: config.Config, step: int, last_step: int) -> bool:
    """Whether a command will make no step in a workspace, and must leave its config as it is.
    ValueError if it asks for another training than the one that is there.
    """
    path = workspace / "config.yaml"
    if step == 0 or not path.exists():
        return False
    stored = config.read(path)
    then = config.flatten(stored, lists=True)
    now = config.flatten(cfg, lists=True)
    changed = [key for key in now if key in then and now[key] != then[key]]
    validates_alike = not any(matches(key, ("val", "patience")) for key in changed)
    ran_out = validates_alike and has_ended(workspace)
    if step < last_step and not ran_out:
        return False
    # Keys on one side alone, and defaults, may differ as the code is newer: that is no mistake
    asked = [key for key in changed if not matches(key, FREE)]
    if cfg.keys() - stored.keys():
        asked = [key for key in asked if key in config.changes(cfg)]
    if asked:
        values = "; ".join(f"{key} {then[key]}, not {now[key]}" for key in asked[:3])
        more = "raise `patience`" if ran_out else "give it more steps"
        fault = f"{workspace} holds a finished run with {values}"
        raise ValueError(f"{fault}: choose another workspace, or {more} to continue it")
    return any(not matches(key, FREE) for key in [*changed, *then.keys() ^ now.keys()])


def copy_if_changed(path: Path, cfg: dict, step: int) -> None:
    """Where a run continues with other options, keep those of its steps so far beside `path`."""
    copy = path.with_name(f"config_until_{step}.yaml")
    if step == 0 or not path.exists() or copy.exists():
        return
    then = config.flatten(config.read(path), lists=True)
    now = config.flatten(cfg, lists=True)
    if any(now[key] != then[key] and not matches(key, FREE) for key in now.keys() & then.keys()):
        write_whole(copy, [path.read_bytes()])


def has_ended(workspace: Path) -> bool:
    """Whether `patience` has ended the run, by its progress.json."""
    try:
        text = (workspace / "progress.json").read_text(encoding="utf-8")
        return json.loads(text).get("ended", False)
    except (OSError, ValueError):
        return False
