"""Delete the stored files that show nothing new. Run it after storing a version, see make.py.

python tests/released/prune.py

A version keeps its run, results, converted set and cache if they differ in kind from the last ones
that are kept: in the names of their files, the keys of their checkpoints and records, or their
format. It keeps its train.py if that takes a name from the project which no other one takes, and
those signatures that no earlier version has. The newest version keeps its runs and its train.py in
any case, until the next one replaces them.
"""

import ast
import io
import json
import re
import tarfile
from pathlib import Path

import torch
from archives import FINISHED_RUNS, HERE, OLD_PLAIN, SYSTEMS, VERSIONS, stored_by

# The files that belong to an archive
BESIDE = {
    "stored": "command.txt config.yaml run.yaml unet.json infer.txt losses.json next.json".split(),
    "finished": ["finished.json"],
    "plain": ["plain.json"],
    "results": ["results.txt"],
}
# Tests ask for these, as they behave differently though they are of one kind with others
NEEDED = ["776e621/stereo/stored.tar.xz", "f27ce82/stereo/stored.tar.xz"]
NEEDED += ["6f41629/lbm/train.py.txt"]
# Entries whose keys are the names of tensors, options, files or scores
OPEN_ENDED = {"model", "config", "optimizer", "shadows", "options", "command", "files", "steps"}
OPEN_ENDED |= {"window", "first", "scores", "errors"}


def keys_in(value, above: str) -> set[str]:
    """The keys of a checkpoint or a record at any depth, with its format and its recipe."""
    found = set()
    if isinstance(value, list):
        for each in value:
            found |= keys_in(each, above)
    if isinstance(value, dict):
        for key, each in value.items():
            found.add(f"{above} {key} {each}" if key in ("format", "recipe") else f"{above} {key}")
            if key not in OPEN_ENDED:
                found |= keys_in(each, f"{above} {key}")
    return found


def kind_of(archive: Path) -> set[str]:
    """The names of its files, and the keys of the checkpoints and records among them."""
    found = set()
    with tarfile.open(archive) as file:
        for member in filter(tarfile.TarInfo.isfile, file):
            content = file.extractfile(member).read()
            name = re.sub(r"[0-9a-f]{24}|(?<=tfevents\.)\d+", "N", member.name)
            found.add(name)
            if name.endswith((".pt", "model.bin")):
                found |= keys_in(torch.load(io.BytesIO(content), weights_only=True), name)
            elif name.endswith(".json"):
                found |= keys_in(json.loads(content), name)
            elif name == "set/.written/sources.jsonl":
                found |= keys_in([json.loads(line) for line in content.splitlines() if line], name)
    return found


def names_in(fork: Path) -> set[tuple[str, ...]]:
    """What a train.py takes from the project: (module, name) or (module, name, its attribute)."""
    nodes = list(ast.walk(ast.parse(fork.read_text())))
    imported = {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and (node.level or node.module.startswith("common")):
            parts = [fork.parent.name * node.level, node.module]
            module = ".".join(filter(None, parts))
            imported |= {alias.asname or alias.name: (module, alias.name) for alias in node.names}
    found = set(imported.values())
    for node in nodes:
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in imported:
            found.add((*imported[node.value.id], node.attr))
    return found


def delete(version: str, system: str, name: str) -> None:
    for file in (f"{name}.tar.xz", *BESIDE.get(name, [])):
        (HERE / version / system / file).unlink(missing_ok=True)


def is_needed(path: Path) -> bool:
    return path.relative_to(HERE).as_posix() in NEEDED


def prune_archives(system: str, name: str) -> None:
    before = None
    for version in stored_by(system, f"{name}.tar.xz"):
        archive = HERE / version / system / f"{name}.tar.xz"
        kind = kind_of(archive)
        is_newest_run = (version, name) == (VERSIONS[-1], "stored")
        if kind == before and not is_newest_run and not is_needed(archive):
            delete(version, system, name)
        before = kind


def prune_forks(system: str) -> None:
    forks = [HERE / it / system / "train.py.txt" for it in stored_by(system, "train.py.txt")]
    names = {fork: names_in(fork) for fork in forks}
    for fork in forks[1:-1]:
        others = [names[other] for other in names if other != fork]
        if not names[fork].difference(*others) and not is_needed(fork):
            fork.unlink()
            del names[fork]


def prune_signatures() -> None:
    known = set()
    for version in VERSIONS:
        path = HERE / version / "signatures.json"
        if path.exists():
            entries = json.loads(path.read_text()).items()
            lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in entries]
            path.write_text("{\n" + ",\n".join(it for it in lines if it not in known) + "\n}\n")
            known.update(lines)


def main() -> None:
    for system in SYSTEMS:
        for name in ("stored", "results", "converted", "cache", "plain"):
            prune_archives(system, name)
        for version in stored_by(system, "plain.tar.xz")[:-1]:
            if system not in OLD_PLAIN.get(version, ()):
                delete(version, system, "plain")
        for version in set(VERSIONS) - {FINISHED_RUNS}:
            delete(version, system, "finished")
        prune_forks(system)
    prune_signatures()


if __name__ == "__main__":
    main()
