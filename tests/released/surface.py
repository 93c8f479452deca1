"""What the command lines of a checkout accept.

cd CHECKOUT; python .../surface.py    prints {"options": {script: {command: [option]}},
                                              "keys": {system: {config key or other name: default}}}
"""

import argparse
import importlib
import json
import runpy
import shutil
import sys
from pathlib import Path

import torch

SYSTEMS = ("lbm", "stereo", "moge", "pi3", "mvdiff")
# Tools of 8b84466, whose commands are those of tools/data.py today: the folders' own tests run them
MOVED = ("dataset.py", "codec.py", "textures.py", "convert_rgbd.py", "weights.py")


def filled(text: str, home: Path, data: Path, run: Path) -> list[str]:
    """The words of a stored command: `home` is its folder; data and workspace may lie anywhere."""
    words = text.split()
    for name, path in {"home": home, "data": data, "run": run}.items():
        words = [word.replace(f"{{{name}}}", str(path)) for word in words]
    return words


def unpack(stored: Path, home: Path, data: Path, finished: bool = False) -> None:
    """The stored run, or the finished one, and what belongs to it, with today's paths."""
    shutil.unpack_archive(stored / "stored.tar.xz", home, filter="data")
    if finished:
        shutil.rmtree(home / "run")
        shutil.unpack_archive(stored / "finished.tar.xz", home, filter="data")
    for path in (home / "run" / "progress.json", home / "run" / "config.yaml"):
        if path.exists():
            text = path.read_text().replace("{data}", str(data))
            path.write_text(text.replace("{home}", str(home)))
    replace_in_records(home / "run", {"{data}": str(data), "{home}": str(home)})


def replace_in_records(run: Path, texts: dict[str, str]) -> None:
    """Replace paths in the record that a checkpoint has from format 3 on."""

    def replaced(value):
        if isinstance(value, dict):
            return {key: replaced(each) for key, each in value.items()}
        if isinstance(value, list):
            return [replaced(each) for each in value]
        for old, new in texts.items() if isinstance(value, str) else ():
            value = value.replace(old, new)
        return value

    for path in run.glob("checkpoint/*_optimizer.pt"):
        saved = torch.load(path, weights_only=True)
        if "record" in saved:
            torch.save(saved | {"record": replaced(saved["record"])}, path)


class Found(BaseException):
    """Ends a script where it would read its command line."""


def options_of(script: str) -> dict[str, list[str]]:
    """The options of each command of a script, "" where it has none. Those with a value end with
    `=`.
    """

    def stop(parser, *_):
        raise Found(parser)

    parser = argparse.ArgumentParser
    before = parser.parse_args, parser.parse_known_args, sys.argv, list(sys.path)
    parser.parse_args = parser.parse_known_args = stop
    sys.argv = [script]
    sys.path.insert(0, "")  # which the script replaces
    try:
        if Path(script).name == "__main__.py":  # `python -m synth`
            runpy.run_module(Path(script).parent.name, run_name="__main__")
        else:
            runpy.run_path(script, run_name="__main__")
    except Found as found:
        return options(found.args[0])
    finally:
        parser.parse_args, parser.parse_known_args, sys.argv, sys.path[:] = before
    raise ValueError(f"{script} reads no command line")


def options(parser: argparse.ArgumentParser) -> dict[str, list[str]]:
    found = {"": []}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, sub in action.choices.items():
                found[name] = options(sub)[""]
        else:
            found[""] += [f"{name}{'=' * (action.nargs != 0)}" for name in action.option_strings]
    return found


def keys_of(system: str) -> dict:
    """Every config key of a train.py with its default, and other names with that of their key."""
    from common import config

    folder = Path(system, "configs")
    if (folder / "aliases.yaml").exists():
        defaults = leaves(config.read(folder / "default.yaml"))
        names = leaves(config.read(folder / "aliases.yaml"))
    else:  # 8b84466
        script = "build" if system == "mvdiff" else "train"
        module = importlib.import_module(f"{system}.{script}")
        defaults = leaves(config.read(module.REFERENCE))
        names = module.ALIASES
    return defaults | {name: defaults.get(key) for name, key in names.items()}


def leaves(tree: dict, prefix: str = "") -> dict:
    """{dotted key: value}; what is empty is a leaf."""
    found = {}
    for name, value in tree.items():
        below = isinstance(value, dict) and value
        found |= leaves(value, f"{prefix}{name}.") if below else {f"{prefix}{name}": value}
    return found


if __name__ == "__main__":
    sys.path.insert(0, "")
    found = {}
    for folder in (*SYSTEMS, "synth"):
        for script in sorted(Path(folder).rglob("*.py")):
            is_script = '__name__ == "__main__"' in script.read_text()
            if is_script and script.name not in ("train.py", *MOVED):
                found[str(script)] = options_of(str(script))
    keys = {name: keys_of(name) for name in SYSTEMS}
    print(json.dumps({"options": found, "keys": keys}, indent=1))
