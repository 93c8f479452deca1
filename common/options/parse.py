"""Reads a trainer's options: configs/default.yaml, each `--config FILE`, then the command line.

Words are --key value, --key=value, key=value, --switch and --no-switch, with section.key where
nested. The nested keys of a file merge with those before it. `_replaces` has the exceptions.

Three sections of a file apply only to some runs: `small` and `base` if the initial weights descend
from that included model, and `with_lora` if `lora` is set.
"""

import os
import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import yaml

from .. import config
from ..config import MISSING, Config, find, flatten
from . import hints, names
from .shipped import INCLUDED
from .values import Given, Options, Schema

_SHORT = {"data": "data.root", "val": "val.root"}
_RECIPE = ("loss", "optimizer", "lr_scheduler")
_OLD_BASE = "base_until_0_10"  # in stored configs of 0.11 and later, for runs that began before
_CONDITIONAL = (*INCLUDED, _OLD_BASE, "with_lora")
_Typed = Sequence[tuple[str, Any]]


def parse(words: Sequence[str], doc: str, schema: Schema) -> Options:
    """Returns the options of a command line. ValueError names what is wrong with it."""
    if "--help" in words or "-h" in words:
        _print_help(words, doc, schema)
        raise SystemExit(0)
    defaults = config.read(schema.defaults)
    aliases = _aliases(schema)
    option_of = partial(_option_of, defaults, aliases)
    files = {}
    typed = []
    for key, text in _split(words, defaults | {"freeze_encoder": False}, aliases):
        if key == "config":
            path = _locate(text, schema)
            files.pop(path, None)  # a file that is named again wins again
            files[path] = config.read(path, partial(names.keep_as_written, option_of=option_of))
            if not files[path] and os.environ.get("RANK", "0") == "0":
                print(f"WARNING: config file {path} is empty")
        else:
            typed.append((key, _typed_value(key, text, defaults)))
    cfg = build(schema, files, typed)
    if cfg.ignored and os.environ.get("RANK", "0") == "0":
        print(f"ignored options: {', '.join(cfg.ignored)}")
    return cfg


def build(schema: Schema, files: dict[Path, Config], typed: _Typed = ()) -> Options:
    """Returns the options for the contents of config files, and typed (key, value) pairs."""
    cfg = _merge(schema, files, typed, "none", has_lora=False)
    preset = "none"
    if any(name in tree for tree in files.values() for name in INCLUDED):
        preset = _preset_of(cfg)
        cfg = _merge(schema, files, typed, preset, has_lora=False)
        cfg.init_section = preset
    if cfg.get("lora"):
        section = cfg.init_section
        cfg = _merge(schema, files, typed, preset, has_lora=True)
        cfg.init_section = section
    schema.translate(cfg)
    if cfg.get("overfit") and not cfg.is_typed("patience"):
        cfg.patience = 0  # held-out scores are expected to get worse
    _check(cfg)
    return cfg


def _print_help(words: Sequence[str], doc: str, schema: Schema) -> None:
    print(f"{doc.strip()}\n\n{hints.SHARED_HELP}")
    if {("--help", "all"), ("-h", "all")}.isdisjoint(pairwise(words)):
        print("\n`--help all` also lists every other option, with its default.")
        return
    print("\nOptions (--key value, --key=value or key=value; section.key where nested):\n")
    print(schema.defaults.read_text(encoding="utf-8"))


def _aliases(schema: Schema) -> dict[str, str | None]:
    path = schema.defaults.with_name("aliases.yaml")
    aliases = flatten(config.read(path)) if path.exists() else {}
    return aliases | {"config_path": "config"} | {key: key for key in schema.shorthands}


def _key_of(name: str, aliases: dict[str, str | None]) -> str:
    return (aliases.get(name) or name).removesuffix("?")


def _locate(text: str, schema: Schema) -> Path:
    """A config's path may also be relative to the project, for a command in another folder."""
    path = Path(text).expanduser()
    in_project = schema.defaults.parents[2] / path
    return in_project if in_project.exists() and not path.exists() else path


# ------------------------------------------------------------------------------ merging


def _preset_of(cfg: Options) -> str:
    """Which of the sections `small` and `base` applies, or "none". A run keeps its choice."""
    asked = cfg.init_section or "auto"
    if asked not in ("auto", "none", *INCLUDED, _OLD_BASE):
        raise ValueError(f"init_section must be auto, small, base or none, not {asked}")
    if asked != "auto":
        return asked
    workspace = cfg.workspace or f"outputs/{cfg.get('name')}"
    forked = re.sub(r":\d+$", "", str(cfg.checkpoint))
    for path in (Path(workspace, "config.yaml"), Path(forked, "config.yaml")):
        is_run = path.is_file() and path.with_name("checkpoint").is_dir()
        stored = config.read(path) if is_run else {}
        if stored.get("init_section", "auto") != "auto" and stored.get("init") == cfg.init:
            return stored["init_section"]  # the initial weights may be gone
    if cfg.init in INCLUDED:
        return cfg.init
    return cfg.schema.ancestor_of(str(cfg.init)) if cfg.init else "none"


def _merge(
    schema: Schema, files: dict[Path, Config], typed: _Typed, preset: str, has_lora: bool
) -> Options:
    defaults = config.read(schema.defaults)
    for_lora = Config({"with_lora": defaults.pop("with_lora", {})})
    cfg = Options(schema, defaults)
    cfg.files.extend(files)
    aliases = _aliases(schema)
    for path, tree in [(schema.defaults, for_lora), *files.items()]:
        try:
            for name, value in _entries(cfg, _parts(tree, preset, has_lora)):
                if value is not None or not str(aliases.get(name)).endswith("?"):
                    _take(cfg, name, value, path, aliases)
        except ValueError as error:
            raise ValueError(f"config file {path}: {error}") from None
    for name, value in typed:
        _take(cfg, name, value, None, aliases)
    return cfg


def _parts(tree: Config, preset: str, has_lora: bool) -> list[dict[str, Any]]:
    """The parts of a file that apply, in their order: its top level, and its special sections."""
    for name in _CONDITIONAL:
        if not isinstance(tree.get(name), dict | None):
            remedy = "to combine files, repeat --config"
            raise ValueError(f"'{name}' is a section of options, not a parent file: {remedy}")
    if preset == _OLD_BASE and preset not in tree:
        preset = "base"
    parts = [tree, tree.get(preset) or {}]
    if has_lora:
        parts += [part.get("with_lora") or {} for part in parts]
    return [{key: it for key, it in part.items() if key not in _CONDITIONAL} for part in parts]


def _entries(cfg: Options, parts: list[dict[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Yields the dotted keys and values that a file sets. One that is a section replaces it."""
    named = parts[0].pop("replace", [])
    if not isinstance(named, list) or any(it not in cfg.schema.free for it in named):
        raise ValueError(f"'replace' takes a list of these sections: {list(cfg.schema.free)}")
    if all(any(section in part for part in parts) for section in _RECIPE):
        named = cfg.schema.free  # a whole recipe, such as a run's config.yaml
    for part in parts:
        replaced = [it for it in cfg.schema.free if it in named or _replaces(cfg, it, part)]
        for key, value in flatten(part, tuple(replaced)).items():
            if value != {} or key in replaced or not isinstance(find(cfg, key), dict):
                yield key, value


def _replaces(cfg: Options, section: str, part: dict[str, Any]) -> bool:
    """Whether a file that is no whole recipe replaces a free section, instead of merging with it.

    It does so with the table of losses, and where it has another `type`: the arguments of one
    optimizer or scheduler do not fit another.
    """
    value = part.get(section)
    if not isinstance(value, dict):
        return False
    before = cfg.get(section) or {}
    if section != "loss":
        return value.get("type", before.get("type")) != before.get("type")
    if find(part, "model.encoder") is not MISSING:  # a network of its own, with its own losses
        return True
    for label, row in value.items():
        if dropped := [name for name in before.get(label) or () if name not in (row or ())]:
            fault = f"`loss` replaces the whole table, and lacks {label}.{dropped[0]}"
            remedy = f"to change one term, write its key with dots, as loss.{label}.TERM.weight"
            raise ValueError(f"{fault}: {remedy}; or add the line `replace: [loss]`")
    return True


def _take(
    cfg: Options, name: str, value: Any, file: Path | None, aliases: dict[str, str | None]
) -> None:
    """Sets an option of a file or of the command line, and records it in `cfg.given`."""
    listed = name if name in aliases else f"{name.partition('.')[0]}.*"
    if aliases.get(listed, "") is None:
        cfg.ignored[name] = value
        return
    name, value = cfg.schema.convert(_key_of(name, aliases), value)
    key = name
    if name in ("val", "val.root") and value is False:  # --val off
        key, value = "val.root", None
    if type(value) is int and names.takes_name(key) and not _is_numeric(cfg.defaults, key):
        value = str(value)  # in a JSON file
    if name in _SHORT and (file is None or isinstance(value, str)):
        key = _SHORT[name]
        if isinstance(value, bool):
            raise ValueError(f"--{name} needs a folder or FILE.py:NAME")
    if value is None and isinstance(find(cfg.defaults, key), dict) and key != "lr_scheduler":
        if file is None or key.startswith("loss."):
            raise ValueError(f"'{key}' is a section, and cannot be null: set its keys one by one")
        return  # a section of comments alone
    cfg.given.append(Given(name, key, config.wrap(value), file))
    if key in cfg.schema.shorthands:
        return
    answer = hints.answer(key, cfg.schema.answers)
    is_plain = value and not isinstance(value, dict)
    if answer and is_plain and isinstance(find(cfg.defaults, key), dict):
        raise ValueError(f"'{key}' must be a section of keys, not {value!r}: {answer}")
    try:
        cfg.assign(key, value, file)
    except KeyError:
        known = {other: _key_of(other, aliases) for other in aliases if aliases[other]}
        known |= _SHORT | {other: other for other in flatten(cfg.defaults)}
        hint = f"{answer}." if answer else hints.suggestion(key, known)
        hint = hint or "this trainer has no such option."
        raise ValueError(f"unknown key '{key}': {hint} `--help all` lists every key") from None


def _check(cfg: Options) -> None:
    """Refuses values that are empty or out of range."""
    schema = cfg.schema
    required = ["workspace", *schema.required(cfg)]
    if cfg.get("lora"):
        required.append("lora_layers")
    for key, default in flatten(cfg.defaults, tuple(schema.free)).items():
        is_nullable = any(fnmatchcase(key, pattern) for pattern in schema.nullable)
        if isinstance(default, int | float) and not is_nullable:
            required.append(key)
    for key in required:
        if find(cfg, key) is None:
            raise ValueError(f"'{key}' is empty: set a value, or remove the key")
    for key in ("batch_size", "accumulation", *schema.counts):
        value: Any = find(cfg, key)
        if value is not MISSING and (value or 0) < 1:
            raise ValueError(f"{key} must be at least 1, not {value}")
    if cfg.get("seed", 0) >= 2**64:
        raise ValueError(f"seed must be below 2**64, not {cfg.seed}")


# ------------------------------------------------------------------------------ words


def _split(
    words: Sequence[str], defaults: dict[str, Any], aliases: dict[str, str | None]
) -> Iterator[tuple[str, str]]:
    """Yields (key, text) for the words of a command line."""
    rest = list(words)
    while rest:
        word = rest.pop(0)
        name, equals, text = word.removeprefix("--").partition("=")
        key = _key_of(name.replace("-", "_"), aliases)
        if not equals and not word.startswith("--"):
            raise ValueError(f"unexpected argument '{word}': write --key value or key=value")
        if not equals:
            default = find(defaults, key)
            if default is MISSING and key.startswith("no_"):
                key = _key_of(key.removeprefix("no_"), aliases)
                text = "false"
            elif not rest or rest[0].startswith("--"):
                text = "true"  # a switch
            elif isinstance(default, bool) and "=" in rest[0]:
                text = "true"  # followed by key=value
            else:
                text = rest.pop(0)
        yield key, text


def _option_of(defaults: Config, aliases: dict[str, str | None], key: str) -> str:
    """The option that a dotted key of a config file sets, if it may take a name."""
    section, _, rest = key.partition(".")
    option = _key_of(rest if section in _CONDITIONAL else key, aliases)
    return "" if _is_numeric(defaults, option) else option


def _is_numeric(defaults: Config, key: str) -> bool:
    """Whether an option is a number or a switch, as one that a user has added may be."""
    return isinstance(find(defaults, key), int | float)


def _typed_value(key: str, text: str, defaults: Config) -> Any:
    """The value of an option on the command line."""
    default = find(defaults, key)
    is_text = isinstance(default, str) or key in ("workspace", "data")
    if text == "None" and not is_text:
        text = "null"  # as sweep tools write it
    if _is_numeric(defaults, key):
        return _value_of(text, default, "")
    is_root = key in (*_SHORT, *_SHORT.values())
    if text == "true" and names.takes_name(key):  # typed without a value
        needs = "a folder or FILE.py:NAME" if is_root else "a path or a name"
        raise ValueError(f"--{key} needs {needs}")
    return _value_of(text, "" if is_root else default, key)


def _value_of(text: str, default: Any, key: str) -> Any:
    """What a word of the command line means, given the option's default and its key."""
    is_list = isinstance(default, list) or (names.takes_list(key) and text.startswith("["))
    is_quoted = not isinstance(default, str) and re.fullmatch(r"'.*'|\".*\"", text)
    if names.takes_name(key) and not (is_list or is_quoted):
        return names.value_of(key, text)
    if is_list and text not in ("", "~", "null") and not text.startswith("["):
        text = f"[{text}]"
    retag = None
    if names.takes_list(key) or "datasets" in key:
        retag = partial(names.keep_as_written, option_of=lambda below: f"{key}.{below}")
    try:
        value = config.read_yaml(text, retag)
    except (yaml.YAMLError, ValueError):
        if re.fullmatch(r"\[[^{}]*\*[^{}]*\]", text) and not isinstance(default, str):
            # Patterns, whose leading * is an alias to YAML
            return [part.strip(" '\"") for part in text[1:-1].split(",")]
        return text
    if isinstance(default, str) and not isinstance(value, bool | None):
        return text  # a name such as 2024_01 or 1e5 stays as typed
    if "#" in text and isinstance(value, str | None) and not is_quoted:
        return text  # a command line has no comments
    return value
