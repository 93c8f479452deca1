"""Data of the kind that a model's weights were trained on, beside new data: to score on both
(`val.keep`), and to mix some into the training (`data.replay`), so that nothing is forgotten.
"""

from collections.abc import Callable
from contextlib import suppress
from importlib import import_module, util
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from .. import data, dist
from ..log import Logger

# In the folder above: `synth` in a checkout, `trainers3d.synth` in the installed package
SYNTH = __name__.removesuffix("common.training.replay") + "synth"
STREAM = -2  # of random numbers, which no sample has
Open = Callable[[Path, bool], Any]  # opens a folder, given whether its scenes are generated


def with_replay(
    read: Callable[..., dict], cfg: Any, log: Logger, system: str, options: str, open_other: Open
) -> Callable[..., dict]:
    """`read` of a data set, with the share `data.replay` of samples from that of another one.
    options: of `python -m synth SYSTEM`, where that is generated.
    """
    share = cfg.data.replay
    if not 0 <= share <= 1:
        raise ValueError(f"data.replay is {share}: it is a share of the samples, such as 0.5")
    source = cfg.data.replay_from
    folder = folder_of(source, log.folder / "replay", log, "to mix in", system, options)
    if folder is None:
        return read
    other = open_other(folder, source == "generated").read

    def read_either(key: int | tuple[int, ...], attempt: int = 0) -> dict:
        position = key[0] if isinstance(key, tuple) else key
        replayed = data.rng(cfg.seed, position, STREAM).random() < share
        return (other if replayed else read)(key, attempt)

    return read_either


def with_named_replay(
    dataset: Any, cfg: Any, log: Logger, system: str, options: str, open_other: Open
) -> Callable[..., dict]:
    """`with_replay` of a data set, with samples that are `named` as "own" or "replay"."""

    def open_named(folder: Path, generated: bool) -> SimpleNamespace:
        return SimpleNamespace(read=named(open_other(folder, generated), "replay"))

    return with_replay(named(dataset, "own"), cfg, log, system, options, open_named)


def named(dataset: Any, set_name: str = "") -> Callable[..., dict]:
    """`dataset.read`, whose samples have the "path" and the "set" that the log names them by. A
    data set whose samples are arrays alone gives the path by `path_of(key, attempt)`.
    """
    in_set = {"set": set_name} if set_name else {}

    def read(key: int | tuple[int, ...], attempt: int = 0) -> dict:
        path = f"at position {key}"
        with suppress(Exception):  # it may have none, or inherit one that does not fit its `read`
            path = dataset.path_of(key, attempt)
        return {"path": path, **in_set, **dataset.read(key, attempt)}

    return read


def reference_set(cfg: Any, log: Logger, system: str, options: str, open_set: Open) -> Any:
    """The samples that `val.keep` means, None for none. options: as of `with_replay`."""
    source = cfg.val.keep
    if source == "auto":
        source = "generated" if "small" in (cfg.init, cfg.get("init_section")) else "off"
    if source == "off":
        return None
    folder = folder_of(source, log.folder / "generated", log, "to score", system, options)
    return folder and open_set(folder, source == "generated")


def folder_of(
    source: str, folder: Path, log: Logger, purpose: str, system: str, options: str
) -> Path | None:
    """The folder that an option names; "generated": scenes that `synth`, if there, writes once."""
    if source != "generated":
        return Path(source)
    if util.find_spec(SYNTH) is None:
        log.text(f"no scenes {purpose}: there is no `synth` here to generate them with")
        return None
    is_there = (folder / "done").exists()
    log.text(f"generated scenes {purpose}: {folder}{'' if is_there else ', which takes a while'}")

    def write() -> None:
        if not is_there:
            import_module(f"{SYNTH}.__main__").main([system, str(folder), *options.split()])
            (folder / "done").touch()

    dist.first(write)
    return folder
