"""Reads a trainer's options: configs/default.yaml, each `--config FILE`, then the command line.

Words are --key value, --key=value, key=value, --switch and --no-switch, with section.key where
nested. The nested keys of a file merge with those before it. `_replaces` has the exceptions.

Three sections of a file apply only to some runs: `small` and `base` if the initial weights descend
from that included model, and `with_lora` if `lora` is set.
"""

import inspect
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import yaml

from . import config, system
from .config import MISSING, Config, find, flatten, is_in
from .tensors import load_torch

INCLUDED = ("small", "base")  # the included models, for which own.yaml has sections
_IN_ALL = "default.yaml own.yaml tiny.yaml small.yaml base.yaml"  # recipes of every trainer


def is_of_run(file: Path) -> bool:
    """Whether a file is the config.yaml in a run's folder."""
    return file.name == "config.yaml" and file.with_name("checkpoint").is_dir()


def shipped_values(schema: "Schema") -> list[tuple[str, Any]]:
    """(dotted key, value) of all that the project's recipes set, in any of their sections."""
    values = []
    for file in filter(schema.is_shipped, schema.defaults.parent.iterdir()):
        tree = config.read(file)
        for preset in INCLUDED:
            for option in _merge(schema, {file: tree}, (), preset, has_lora=True).given:
                values += flatten({option.key: option.value}, lists=True).items()
    return values


# ------------------------------------------------------------------------------ values

TYPED = "the command line"  # as the source of an option
# Options of all five trainers for which null means never, none or off
NULLABLE = ("*_every", "keep_last", "grad_clip", "patience", "timeout", "max_bad_steps")
NULLABLE += ("data.replay",)


@dataclass(frozen=True)
class Schema:
    """How one trainer takes its options: see its options.py."""

    # Lists every option. aliases.yaml beside it has the names that they have in other trainers:
    # null means that the option has no meaning here, [VALUE] that only this value is implemented,
    # and a "?" that null in a file is ignored
    defaults: Path
    # Sets the trainer's own keys from `shorthands`, and checks the values
    translate: Callable[["Options"], None] = lambda cfg: None
    shorthands: Sequence[str] = ()  # options of all five trainers that `defaults` lacks
    free: Sequence[str] = ()  # sections that take any key, such as moge's `loss`
    nullable: Sequence[str] = NULLABLE  # patterns of the numbers and switches that may be null
    counts: Sequence[str] = ()  # numbers that must be at least 1
    fractions: Sequence[str] = ()  # patterns of the numbers that must be at most 1
    required: Callable[["Options"], Iterable[str]] = lambda cfg: ()  # others that cannot be null

    # Patterns of options, in addition to those that all trainers have. Paths and names, which stay
    # as written and may differ between machines:
    names: Sequence[str] = ()
    optional: Sequence[str] = ()  # names that `off` unsets
    lists: Sequence[str] = ()  # optional names, of which there may be several
    # What a resumed run may change:
    harmless: Sequence[str] = ()  # without effect on the trained weights
    adjustable: Sequence[str] = ()  # under `model`, but shaping no weight
    per_launch: Sequence[str] = ()  # never taken from a checkpoint; no patterns
    per_node: Sequence[str] = ()  # may differ between the machines of one run
    recipes: str = ""  # the project's further files in configs/, which an upgrade may change

    # "small", "base" or "none": the included model that initial weights descend from
    ancestor_of: Callable[[str], str] = lambda name: "none"
    # (name, value) in our form, where the official trainer writes a value differently
    convert: Callable[[str, Any], tuple[str, Any]] = lambda name, value: (name, value)

    def is_shipped(self, file: Path) -> bool:
        """Whether a file is one of the project's recipes, and not the user's."""
        file = file.resolve()
        is_beside = file.parent == self.defaults.resolve().parent
        return is_beside and file.name in f"{_IN_ALL} {self.recipes}".split()

    def takes_name(self, key: str) -> bool:
        items = [f"{pattern}.*" for pattern in (*_LISTS, *self.lists)]
        return self.is_optional(key) or _is_among(key, [*_NAMES, *self.names, *items])

    def is_optional(self, key: str) -> bool:
        return self.takes_list(key) or _is_among(key, [*_OPTIONAL, *self.optional])

    def takes_list(self, key: str) -> bool:
        return _is_among(key, [*_LISTS, *self.lists])


@dataclass(frozen=True, eq=False)
class Given:
    """An option as a config file or the command line has set it."""

    name: str  # `data` or `val` if it was given in that short form, else the key
    key: str
    value: Any
    file: Path | None

    @property
    def typed(self) -> bool:
        return self.file is None


class Options(Config):
    """A trainer's config, which also knows what the command has set."""

    schema: Schema
    defaults: Config
    files: list[Path]  # the config files that the command names
    given: list[Given]  # in the order in which they override each other
    sources: dict[str, str]  # {dotted key: its file, or TYPED}, in that order, without shorthands
    ignored: dict[str, Any]  # options of the official trainers that mean nothing here

    def __init__(self, schema: Schema, defaults: Config) -> None:
        super().__init__(defaults)
        vars(self).update(schema=schema, defaults=defaults)
        vars(self).update(files=[], given=[], sources={}, ignored={})

    def last_given(self, key: str) -> Given | None:
        """The setting of a dotted key that counts; None if it was never set."""
        return next((option for option in reversed(self.given) if option.key == key), None)

    def is_typed(self, key: str) -> bool:
        """Whether the command line sets `key`, or a section that contains it."""
        return source_of(self.sources, key) == TYPED

    def is_chosen(self, key: str) -> bool:
        """Whether the command line or a file of the user's sets `key`, and not one of ours."""
        source = source_of(self.sources, key)
        return source is not None and (source == TYPED or not self.schema.is_shipped(Path(source)))

    def assign(self, key: str, value: Any, file: Path | None) -> None:
        """Sets an option for `file`, or the command line. Raises ValueError for a wrong type."""
        default = config.find(self.defaults, key)
        if not any(is_in(key, section) for section in self.schema.free):
            if default is MISSING:
                raise KeyError(key)
            value = config.fit(value, default, key)
            is_signed = isinstance(default, int | float) and default < 0
            if isinstance(value, int | float) and not (is_signed or value >= 0):  # or NaN
                raise ValueError(f"'{key}' must not be negative, but is {value}: see `--help all`")
        config.put(self, key, value)
        for inner in [it for it in self.sources if is_in(it, key)]:
            del self.sources[inner]
        self.sources[key] = str(file or TYPED)

    def adopt(self, section: str, stored: Mapping[str, Any]) -> None:
        """Takes the values in `stored` for the keys of `section` that are left at their default."""
        own = config.find(self, section)
        defaults = config.find(self.defaults, section)
        for name, value in stored.items():
            is_default = name in own and own[name] == defaults.get(name)
            if is_default and not self.is_chosen(f"{section}.{name}"):
                own[name] = config.wrap(value)

    def adopt_added(self, stored: Mapping[str, Any], network: type, others: Sequence[str]) -> None:
        """Takes the stored arguments that a user has added to `network`, but not to the configs.

        others: its arguments that train.py sets in another way.
        """
        for name in inspect.signature(network).parameters:
            if name in stored and name not in self.model and name not in others:
                self.model[name] = config.wrap(stored[name])


def source_of(sources: Mapping[str, str], key: str) -> str | None:
    """The file that sets `key` or a section that contains it; or TYPED; or None for a default."""
    return next((sources[it] for it in reversed([*sources]) if is_in(key, it)), None)


# ------------------------------------------------------------------------------ precedence


def yield_to(cfg: Options, switch: str, *keys: str) -> None:
    """Turns off the option `switch` if a later config file or the command line sets one of `keys`.

    Does nothing unless `switch` comes from a config file.

    keys: the options that `switch` adapts to the data. Subkeys count, and * matches a list index.
    """
    option = cfg.last_given(switch)
    if option is None or option.typed:
        return
    later = [it for it in cfg.given[cfg.given.index(option) :] if it.file != option.file]
    for given in later:
        if any(fnmatchcase(f"{given.key}.", f"{key}.*") for key in keys):
            cfg.assign(switch, False, given.file)


def _is_resumed(cfg: Options) -> bool:
    """Whether the command may continue a run, which has to repeat its options as they were."""
    names_run = cfg.get("checkpoint") not in ("latest", "none", None, False)
    return names_run or Path(cfg.workspace or "", "checkpoint").is_dir()


def refuse_adapted(cfg: Options, switch: str, keys: Sequence[str], meant: Sequence[Any]) -> None:
    """Raises ValueError in a new run if one file sets both `switch` and a size that it overrides.

    keys: as for `yield_to`. meant: the sizes that own.yaml leaves to `switch` on purpose.
    """
    option = cfg.last_given(switch)
    if not (find(cfg, switch) and option and option.file):
        return
    if is_of_run(option.file) or _is_resumed(cfg):
        return
    for given in [it for it in cfg.given if it.file == option.file]:
        for key, value in flatten({given.key: given.value}, lists=True).items():
            is_own = value not in (None, find(cfg.defaults, key), *meant)
            if is_own and value == find(cfg, key) and _is_among(key, keys):
                fault = f"{option.file} sets {key}, which its {switch} would override"
                remedy = f"set that to false, or pass --{switch} true to keep only the pixel count"
                raise ValueError(f"{fault}: {remedy}")


# ------------------------------------------------------------------------------ paths and names
# YAML would otherwise parse `2024_01` as a number, and treat the end of `run #2` as a comment.
# So `--workspace 1e-4` writes into 1e-4/. `null` unsets such an option; so do `off`, `false` and
# `no` if it is optional.

OptionOf = Callable[[str], str]  # maps a dotted key in a YAML document to the option that it sets

_STRING = "tag:yaml.org,2002:str"
_NULL = ("", "~", "null", "Null", "NULL")
_OFF = ("off", "false", "no", "[]")
# Of all trainers: see `Schema`
_NAMES = ("workspace", "name", "data", "data.root", "data.replay_from")
_OPTIONAL = ("init", "checkpoint", "remote_cache", "val", "val.root", "val.keep")
_OPTIONAL += ("data.exclude", "data.*.root")
_LISTS = ("init_allow", "lora_layers")
# In an added option, these are names too, as no one writes a number that way
_LIKE_NAME = re.compile(r"0\d+|(?!\d{1,3}(_\d{3})+$)\d+([_:]\d+)+")


def value_of(schema: Schema, key: str, text: str) -> str | bool | None:
    """Returns `text` unchanged, or None for null, or False if it turns off an optional `key`."""
    if text in _NULL:
        return None
    is_off = text.lower() in _OFF or (text == "0" and key.endswith("cache"))
    if is_off and schema.is_optional(key):
        return False
    return text


def keep_as_written(root: yaml.Node, schema: Schema, option_of: OptionOf) -> None:
    """Tags the paths, names and top-level keys in a composed YAML document as strings."""
    seen: set[yaml.Node] = set()

    def visit(node: yaml.Node, key: str) -> yaml.Node:
        if isinstance(node, yaml.ScalarNode):
            option = option_of(key)
            is_name = schema.takes_name(option) and value_of(schema, option, node.value)
            is_free = any(is_in(option, section) for section in schema.free)
            if is_name or (option and not is_free and _LIKE_NAME.fullmatch(node.value)):
                # Return a new node, so that YAML aliases of this one keep their tag
                return yaml.ScalarNode(_STRING, node.value)
        elif node not in seen:
            seen.add(node)
            if isinstance(node, yaml.SequenceNode):
                node.value = [visit(item, _below(key, i)) for i, item in enumerate(node.value)]
            else:
                node.value = [(name, visit(it, _below(key, name))) for name, it in node.value]
        return node

    visit(root, "")
    for name, _ in root.value if isinstance(root, yaml.MappingNode) else ():
        if isinstance(name, yaml.ScalarNode) and name.value != "<<":
            name.tag = _STRING


def _below(key: str, part: int | yaml.Node) -> str:
    name = part.value if isinstance(part, yaml.ScalarNode) else part
    return key if name == "<<" else f"{key}.{name}".removeprefix(".")


def _is_among(key: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in patterns)


# ------------------------------------------------------------------------------ help

SHARED_HELP = """\
Options of all five trainers:
  --config FILE         a recipe, such as configs/own.yaml; later files override earlier ones
  --init WEIGHTS        initial weights: small or base (included), official (not in stereo),
                        owner/name on Hugging Face, a file, or another run's workspace
  --data PATH           training data: what `tools/data.py convert` wrote, or a class FILE.py:NAME
  --val PATH            validation data, or null for none; default: the held-out part of --data
  --val.select_by NAME  the validation score that selects the best weights
  --steps N             total optimizer steps; --max_steps stops early without changing the schedule
  --batch_size N        samples per GPU (pi3: images)
  --total_batch_size N  samples per step across all GPUs; sets gradient accumulation to match
  --lr RATE             peak learning rate
  --encoder_lr RATE     peak learning rate of the encoder (not in mvdiff)
  --freeze_encoder      do not train the encoder (not in mvdiff)
  --weight_decay X      weight decay
  --lora RANK           fine-tune with LoRA
  --overfit             repeat the first step's batches, to check that the loss falls
  --workspace OUT       the folder that the run writes; rerun the same command to resume"""


def suggestion(key: str, names: Mapping[str, str]) -> str:
    """Returns "did you mean ...?" if `key` is misspelled or lacks its section, otherwise "".

    names: {accepted name: the option that it sets}.
    """
    parts = key.split(".")
    whole = [name for name in names if _is_typo(parts, name.split("."))]
    ends = [name for name in names if _is_typo(parts, name.split(".")[-len(parts) :])]
    joined = [name for name in names if _letters(name) == _letters(key)]
    exact_ends = [name for name in names if name.endswith(f".{key}")]
    options = dict.fromkeys(names[name] for name in joined or exact_ends or whole or ends)
    if not 1 <= len(options) <= 3:
        return ""
    return f"did you mean {' or '.join(map(repr, options))}?"


def _is_typo(typed: Sequence[str], known: Sequence[str]) -> bool:
    return len(typed) == len(known) and all(map(_is_near, typed, known))


def _is_near(typed: str, known: str) -> bool:
    """Whether two names differ by at most one added, missing, wrong or moved letter.

    Their first letters must match.
    """
    typed, known = _letters(typed), _letters(known)
    if max(len(typed), len(known)) < 4:
        return typed == known
    return not _shortened(typed).isdisjoint(_shortened(known))


def _shortened(word: str) -> set[str]:
    return {word} | {word[:i] + word[i + 1 :] for i in range(1, len(word))}


def _letters(name: str) -> str:
    return name.lower().replace("_", "").replace(".", "")


# ------------------------------------------------------------------------------ parsing

_SHORT = {"data": "data.root", "val": "val.root"}
_RECIPE = ("loss", "optimizer", "lr_scheduler")
_OLD_BASE = "base_until_0_10"  # in stored configs of 0.11 and later, for runs that began before
_CONDITIONAL = (*INCLUDED, _OLD_BASE, "with_lora")
_Typed = Sequence[tuple[str, Any]]
_Aliases = dict[str, str | list | None]


def parse(words: Sequence[str], doc: str, schema: Schema) -> Options:
    """Returns the options of a command line. ValueError names what is wrong with it."""
    if "--help" in words or "-h" in words:
        _print_help(words, doc, schema)
        raise SystemExit(0)
    defaults = config.read(schema.defaults)
    aliases = _aliases(schema)
    option_of = partial(_option_of, defaults, aliases)
    retag = partial(keep_as_written, schema=schema, option_of=option_of)
    files = {}
    typed = []
    for key, text in _split(words, defaults | {"freeze_encoder": False}, aliases):
        if key == "config":
            path = _locate(text, schema)
            files.pop(path, None)  # a file that is named again wins again
            files[path] = config.read(path, retag)
            _follow_run(path, files[path])
        else:
            typed.append((key, _typed_value(schema, key, text, defaults)))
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
    if "workers" in cfg and not source_of(cfg.sources, "workers"):  # more would only take turns
        cfg.workers = min(cfg.workers, system.spare_cores())
    schema.translate(cfg)
    if cfg.get("overfit") and not cfg.is_typed("patience"):
        cfg.patience = 0  # held-out scores are expected to get worse
    _check(cfg)
    return cfg


def _print_help(words: Sequence[str], doc: str, schema: Schema) -> None:
    print(f"{doc.strip()}\n\n{SHARED_HELP}")
    if {("--help", "all"), ("-h", "all")}.isdisjoint(pairwise(words)):
        print("\n`--help all` also lists every other option, with its default.")
        return
    print("\nAll options and their defaults. Set one as --name value, or in a --config file:\n")
    print(schema.defaults.read_text(encoding="utf-8"))


def _aliases(schema: Schema) -> _Aliases:
    path = schema.defaults.with_name("aliases.yaml")
    aliases = flatten(config.read(path)) if path.exists() else {}
    return aliases | {"config_path": "config"} | {key: key for key in schema.shorthands}


def _key_of(name: str, aliases: _Aliases) -> str:
    key = aliases.get(name)
    return key.removesuffix("?") if isinstance(key, str) else name


def _locate(text: str, schema: Schema) -> Path:
    """A config's path may also be relative to the project, for a command in another folder."""
    path = Path(text).expanduser()
    in_project = schema.defaults.parents[2] / path
    return in_project if in_project.exists() and not path.exists() else path


def _follow_run(file: Path, tree: Config) -> None:
    """A run's config.yaml names the folder that it is in now, unless its `workspace` was edited."""
    named = Path(str(tree.get("workspace"))).resolve()
    saved = sorted(file.parent.glob("checkpoint/*_optimizer.pt")) if is_of_run(file) else []
    log = file.with_name("log.txt")
    if named == file.parent.resolve():
        return
    if saved:
        with suppress(Exception):  # a damaged file can raise anything; the resume reports it
            stored = find(load_torch(saved[-1]), "run.options.workspace")
            if stored not in (MISSING, tree.get("workspace")):
                return
        tree.workspace = str(file.parent)
    elif file.name == "config.yaml" and log.is_file():  # it has ended before its first save
        lines = log.read_text(encoding="utf-8", errors="replace").splitlines()
        if any(line.endswith(f" workspace: {named}") for line in lines):  # after the time
            tree.workspace = str(file.parent)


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
        stored = config.read(path) if path.is_file() and is_of_run(path) else {}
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
            is_emptied = key in replaced or key.startswith("loss.")  # no terms, as when typed
            if value != {} or is_emptied or not isinstance(find(cfg, key), dict):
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


def _take(cfg: Options, name: str, value: Any, file: Path | None, aliases: _Aliases) -> None:
    """Sets an option of a file or of the command line, and records it in `cfg.given`."""
    listed = name if name in aliases else f"{name.partition('.')[0]}.*"
    if not isinstance(aliases.get(listed, ""), str):
        cfg.ignored[name] = value
        return
    name, value = cfg.schema.convert(_key_of(name, aliases), value)
    key = name
    if name in ("val", "val.root") and value is False:  # --val off
        key, value = "val.root", None
    if type(value) is int and cfg.schema.takes_name(key) and not _is_numeric(cfg.defaults, key):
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
    try:
        cfg.assign(key, value, file)
    except KeyError:
        known = {it: _key_of(it, aliases) for it in aliases if isinstance(aliases[it], str)}
        known |= _SHORT | {other: other for other in flatten(cfg.defaults)}
        hint = suggestion(key, known) or "this trainer has no such option."
        raise ValueError(f"unknown key '{key}': {hint} `--help all` lists all options") from None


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
    for key, value in flatten(cfg).items():
        is_fraction = _is_among(key, ("max_bad_fraction", "ema_decay", *schema.fractions))
        if is_fraction and isinstance(value, int | float) and value > 1:
            raise ValueError(f"{key} must be between 0 and 1, not {value}")
    aliases = _aliases(schema) if cfg.ignored and not _is_resumed(cfg) else {}
    for name, value in cfg.ignored.items():
        if (usual := aliases.get(name)) and value is not None and value not in usual:
            fault = f"only {name}={config.as_json(usual[0])} is implemented"
            raise ValueError(f"{fault}, not {config.as_json(value)}: remove the option")
    if cfg.get("seed", 0) >= 2**64:
        raise ValueError(f"seed must be below 2**64, not {cfg.seed}")


# ------------------------------------------------------------------------------ words


def _split(
    words: Sequence[str], defaults: dict[str, Any], aliases: _Aliases
) -> Iterator[tuple[str, str]]:
    """Yields (key, text) for the words of a command line."""
    rest = list(words)
    while rest:
        word = rest.pop(0)
        name, equals, text = word.removeprefix("--").partition("=")
        key = _key_of(name.replace("-", "_"), aliases)
        if not equals and not word.startswith("--"):
            raise ValueError(f"unexpected argument '{word}': write --name value, or --config FILE")
        if not equals:
            default = find(defaults, key)
            if default is MISSING and key.startswith("no_"):
                key = _key_of(key.removeprefix("no_"), aliases)
                text = "false"
            elif not rest or rest[0].startswith("--"):
                text = "true"  # a switch
            elif (isinstance(default, bool) or default in ("auto", "on", "off")) and "=" in rest[0]:
                text = "true"  # followed by key=value
            else:
                text = rest.pop(0)
        yield key, text


def _option_of(defaults: Config, aliases: _Aliases, key: str) -> str:
    """The option that a dotted key of a config file sets, if it may take a name."""
    section, _, rest = key.partition(".")
    option = _key_of(rest if section in _CONDITIONAL else key, aliases)
    return "" if _is_numeric(defaults, option) else option


def _is_numeric(defaults: Config, key: str) -> bool:
    """Whether an option is a number or a switch, as one that a user has added may be."""
    return isinstance(find(defaults, key), int | float)


def _typed_value(schema: Schema, key: str, text: str, defaults: Config) -> Any:
    """The value of an option on the command line."""
    default = find(defaults, key)
    is_text = isinstance(default, str) or key in ("workspace", "data")
    if text == "None" and not is_text:
        text = "null"  # as sweep tools write it
    if _is_numeric(defaults, key):
        return _value_of(schema, text, default, "")
    is_root = key in (*_SHORT, *_SHORT.values())
    if text == "true" and schema.takes_name(key):  # typed without a value
        needs = "a folder or FILE.py:NAME" if is_root else "a path or a name"
        raise ValueError(f"--{key} needs {needs}")
    if default is None and not schema.takes_name(key) and _LIKE_NAME.fullmatch(text):
        return text
    return _value_of(schema, text, "" if is_root else default, key)


def _value_of(schema: Schema, text: str, default: Any, key: str) -> Any:
    """What a word of the command line means, given the option's default and its key."""
    is_list = isinstance(default, list) or (schema.takes_list(key) and text.startswith("["))
    is_quoted = not isinstance(default, str) and re.fullmatch(r"'.*'|\".*\"", text)
    if schema.takes_name(key) and not (is_list or is_quoted):
        return value_of(schema, key, text)
    if is_list and text not in ("", "~", "null") and not text.startswith("["):
        text = f"[{text}]"
    retag = None
    if schema.takes_list(key) or "datasets" in key:
        retag = partial(keep_as_written, schema=schema, option_of=lambda below: f"{key}.{below}")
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
