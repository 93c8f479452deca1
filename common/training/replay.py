"""Data of the kind that a model's weights were trained on, beside new data: to score on both
(`val.keep`), and to mix some into the training (`data.replay`), so that nothing is forgotten.

Generated scenes are kept in the user's cache folder, for all runs. A workspace records which ones
it uses, so that an edit of `synth` does not change the data of its run.
"""

import hashlib
import json
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module, util
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from .. import data, dist
from ..files.disk import write_whole
from ..files.lines import home
from ..log import Logger
from ..runtime.system import lock_file

# In the folder above: `synth` in a checkout, `trainers3d.synth` in the installed package
SYNTH = __name__.removesuffix("common.training.replay") + "synth"
STREAM = -2  # of random numbers, which no sample has
_WITHOUT = "--data.replay 0 --val.keep off"
Open = Callable[[Path, bool], Any]  # opens a folder, given whether its scenes are generated


def with_replay(
    read: Callable[..., dict], cfg: Any, log: Logger, system: str, options: str, open_other: Open
) -> Callable[..., dict]:
    """`read` of a data set, with the share `data.replay` of samples from that of another one.
    options: of `python -m synth SYSTEM`, where that is generated.
    """
    share = cfg.data.replay
    if not 0 <= share <= 1:
        raise ValueError(f"data.replay is {share}: expected a fraction of the samples, such as 0.5")
    source = cfg.data.replay_from
    folder = _find(source, log.folder / "replay", log, "to mix in", system, options)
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
    if source in ("off", None):
        return None
    folder = _find(source, log.folder / "generated", log, "to score", system, options)
    return folder and open_set(folder, source == "generated")


def _find(
    source: str, in_workspace: Path, log: Logger, purpose: str, system: str, options: str
) -> Path | None:
    """`folder_of`, in the cache. A workspace of version 0.11 or earlier keeps its own scenes."""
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
    """The name of the cache folder that the workspace has used. Version 0.12 only logged it."""
    with suppress(OSError, ValueError):
        return json.loads(record.read_text(encoding="utf-8")).get(options)
    with suppress(OSError):
        text = (log.folder / "log.txt").read_text(encoding="utf-8", errors="replace")
        names = re.findall(rf"generated scenes {purpose}: .*\b(\w+_[0-9a-f]{{16}})$", text, re.M)
        return names[-1] if names else None
    return None


def _digest(options: str) -> str:
    """Of what decides the scenes: the options, and the code of `synth`."""
    digest = hashlib.sha256(options.encode())
    synth = util.find_spec(SYNTH)
    for file in sorted(Path(synth.origin).parent.glob("*.py")) if synth and synth.origin else ():
        digest.update(file.read_bytes().replace(b"\r\n", b"\n"))
    return digest.hexdigest()[:16]


def folder_of(
    source: str, folder: Path, log: Logger, purpose: str, system: str, options: str
) -> Path | None:
    """The folder that an option names; "generated": scenes that `synth`, if there, writes once."""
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
    dist.first(write, on_each_machine=True)  # for those that do not see the first one's folder
    return folder


def _generate(folder: Path, log: Logger, system: str, options: str) -> None:
    """Write the scenes that are missing: `synth` keeps those of an interrupted attempt."""
    done = folder / "done"
    if done.exists():
        return
    say = log.text if dist.is_main() else log.warn
    say(f"Generating replay scenes (first run only; skip: {_WITHOUT})")
    with log.counting("scene generation"), _locked(folder, say):
        if not done.exists():
            import_module(f"{SYNTH}.__main__").main([system, str(folder), *options.split()])
            done.touch()


@contextmanager
def _locked(folder: Path, say: Callable[[str], None]) -> Iterator[None]:
    """A block for one process at a time. The lock ends with its process."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(folder.with_name(f".{folder.name}.lock"), "a", encoding="utf-8") as file:
        for attempt in count():
            try:
                lock_file(file)
                break
            except (BlockingIOError, PermissionError):
                if attempt == 0:
                    say("waiting for another run to finish generating the scenes")
                time.sleep(0.2)
            except OSError as error:  # no locks on this file system; each scene is atomic
                say(f"WARNING: {folder} is not locked: {error}")
                break
        yield
