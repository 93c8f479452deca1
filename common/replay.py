"""Replay data, which resembles the initial weights' training data and counters forgetting.

A run can validate on such data alongside the new data (`val.keep`), and mix some of it into the
training batches (`data.replay`).

Generated scenes are stored in the user's cache folder and shared by all runs. A workspace records
which scenes it uses, so that editing `synth` does not change the data of an existing run.
They are in ~/.cache/vision_data/scenes, or under $XDG_CACHE_HOME, and can be deleted while no run
is active.
"""

import hashlib
import json
import re
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module, util
from pathlib import Path
from typing import Any

from . import data, dist
from .files.disk import home, locking, write_whole
from .log import Logger

# The package next to common/: `synth` in a checkout, `trainers3d.synth` when installed
SYNTH = __name__.removesuffix("common.replay") + "synth"
STREAM = -2  # ID of the random stream that selects replay samples; no sample uses this ID
_WITHOUT = "--data.replay 0 --val.keep off"
Open = Callable[[Path, bool], Any]  # (folder, whether its scenes are generated) -> data set


def with_replay(
    dataset: Any, cfg: Any, log: Logger, system: str, options: str, open_other: Open
) -> Callable[..., dict]:
    """Wraps a data set's `read` so that the fraction `data.replay` of samples is replay data.

    Each sample also gets the keys "path" and "set" ("own" or "replay"), for the log.
    options: the arguments for `python -m synth SYSTEM`, used if the replay data is generated.
    """
    share = cfg.data.replay
    if not 0 <= share <= 1:
        raise ValueError(f"data.replay is {share}: expected a fraction of the samples, such as 0.5")
    read = named(dataset, "own")
    source = cfg.data.replay_from
    folder = _find(source, log.folder / "replay", log, "to mix in", system, options)
    if folder is None:
        return read
    other = named(open_other(folder, source == "generated"), "replay")

    def read_either(key: int | tuple[int, ...], attempt: int = 0) -> dict:
        position = key[0] if isinstance(key, tuple) else key
        replayed = data.rng(cfg.seed, position, STREAM).random() < share
        return (other if replayed else read)(key, attempt)

    return read_either


def named(dataset: Any, set_name: str = "") -> Callable[..., dict]:
    """Wraps `dataset.read` to add the keys "path" and "set", which identify a sample in the log.

    A data set whose samples contain only arrays supplies the path with `path_of(key, attempt)`.
    """
    in_set = {"set": set_name} if set_name else {}

    def read(key: int | tuple[int, ...], attempt: int = 0) -> dict:
        path = f"at position {key}"
        with suppress(Exception):  # `path_of` may be missing, or inherited and unsuited to `read`
            path = dataset.path_of(key, attempt)
        return {"path": path, **in_set, **dataset.read(key, attempt)}

    return read


def reference_set(cfg: Any, log: Logger, system: str, options: str, open_set: Open) -> Any:
    """Opens the reference set (`val.keep`), on which forgetting is measured. None if there is none.

    options: the arguments for `python -m synth SYSTEM`, used if the set is generated.
    """
    source = cfg.val.keep
    if source == "auto":
        source = "generated" if "small" in (cfg.init, cfg.get("init_section")) else "off"
    if source in ("off", None):
        return None
    folder = _find(source, log.folder / "generated", log, "to score", system, options)
    return folder and open_set(folder, source == "generated")


def _find(
    source: str, in_workspace: Path, log: Logger, purpose: str, system: str, options: str
) -> Path | None:
    """Returns the data folder for `source`, which is a path or "generated".

    Scenes are generated on first use, in the user's cache folder; without `synth`, returns None.
    A workspace of version 0.11 or earlier keeps using its own scenes, in `in_workspace`.
    """
    if source != "generated" or (in_workspace / "done").exists() or not util.find_spec(SYNTH):
        return folder_of(source, in_workspace, log, purpose, system, options)
    record = log.folder / "source" / f"{in_workspace.name}_scenes.json"
    folder = home() / "scenes" / f"{system}_{_digest(options)}"
    name = dist.gather(_used_before(record, log, purpose, options) if dist.is_main() else None)[0]
    if name and name != folder.name:
        used = folder.with_name(name)
        if all(dist.gather((used / "done").exists())):
            log.text("synth/ has changed; this workspace keeps the scenes that it has used")
            folder = used
        else:
            log.text(f"WARNING: {used} no longer exists; synth/ has changed, so scenes may differ")
    found = folder_of(source, folder, log, purpose, system, options)
    if dist.is_main() and (name != folder.name or not record.exists()):
        with log.writing():
            write_whole(record, [json.dumps({options: folder.name}).encode()])
    return found


def _used_before(record: Path, log: Logger, purpose: str, options: str) -> str | None:
    """Returns the name of the cached scene folder that this workspace used before, or None.

    record: the JSON file that stores it. Version 0.12 wrote none, so log.txt is the fallback.
    """
    with suppress(OSError, ValueError):
        return json.loads(record.read_text(encoding="utf-8")).get(options)
    with suppress(OSError):
        text = (log.folder / "log.txt").read_text(encoding="utf-8", errors="replace")
        names = re.findall(rf"generated scenes {purpose}: .*\b(\w+_[0-9a-f]{{16}})$", text, re.M)
        return names[-1] if names else None
    return None


def _digest(options: str) -> str:
    """Hashes everything that determines the generated scenes: `options` and the code of `synth`."""
    digest = hashlib.sha256(options.encode())
    synth = util.find_spec(SYNTH)
    for file in sorted(Path(synth.origin).parent.glob("*.py")) if synth and synth.origin else ():
        digest.update(file.read_bytes().replace(b"\r\n", b"\n"))
    return digest.hexdigest()[:16]


def folder_of(
    source: str, folder: Path, log: Logger, purpose: str, system: str, options: str
) -> Path | None:
    """Returns the data folder for `source`, which is a path or "generated".

    For "generated", returns `folder`, into which `synth` writes the scenes on first use. Returns
    None if `synth` is needed but missing.
    """
    if source != "generated":
        return Path(source)
    if util.find_spec(SYNTH) is None:
        log.text(f"no scenes {purpose}: cannot generate them because `synth` is missing")
        return None
    log.detail(f"generated scenes {purpose}: {folder}")

    def write() -> None:
        try:
            _generate(folder, log, system, options)
        except OSError as error:
            remedy = f"set XDG_CACHE_HOME to a writable folder with free space, or add {_WITHOUT}"
            raise OSError(f"cannot generate scenes in {folder} ({error}): {remedy}") from None

    dist.first(write)
    dist.first(write, on_each_machine=True)  # for machines that do not share rank 0's folder
    return folder


def _generate(folder: Path, log: Logger, system: str, options: str) -> None:
    """Generates the missing scenes. `synth` keeps the scenes of an interrupted attempt."""
    done = folder / "done"
    if done.exists():
        return
    say = log.text if dist.is_main() else log.warn
    say(f"Generating replay scenes (first run only; skip: {_WITHOUT})")
    with locking(folder.with_name(f".{folder.name}.lock"), wait=True):  # another run may generate
        if not done.exists():
            import_module(f"{SYNTH}.__main__").main([system, str(folder), *options.split()])
            done.touch()
