"""What runs of the first version need to go on by the same command."""

import os
from pathlib import Path
from typing import Any

from common import config
from common.zoo.find import find_checkpoint


def workspace(name: str, default: str) -> str:
    """The workspace; lbm_run for runs from when that was the default; never the source folder."""
    source = Path(__file__).parent
    if Path(name).resolve() == source and not (source / "checkpoint").is_dir():
        if os.environ.get("RANK", "0") == "0":
            print(f"the run goes to {default}, as {name} holds the source code", flush=True)
        return default
    before = Path("lbm_run")
    if name == default and not Path(name).exists() and (before / "checkpoint").is_dir():
        return str(before)
    return name


def resizes(cfg: Any) -> bool:
    """`data.resize` if the config leaves it open: false for runs of the first version only."""
    if cfg.data.resize is not None:
        return cfg.data.resize
    found = find_checkpoint(cfg.checkpoint or "none")
    path = (found[0].parent if found else Path(cfg.workspace)) / "config.yaml"
    if cfg.checkpoint in (None, "none") or not path.exists():
        return True
    return config.read(path).get("data", {"resize": False}).get("resize", True)
