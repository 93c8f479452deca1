"""A trainer's options, with a note of which file or argument has set each one."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .. import config
from ..config import MISSING, Config, is_in
from .shipped import is_shipped

TYPED = "the command line"  # as the source of an option
# Options of all five trainers for which null means never, none or off
NULLABLE = ("*_every", "keep_last", "grad_clip", "patience", "timeout", "max_bad_steps")
NULLABLE += ("data.replay",)


@dataclass(frozen=True)
class Schema:
    """How one trainer takes its options: see its command_line.py."""

    # Lists every option. aliases.yaml beside it has the names that they have in other trainers:
    # null means that the option has no meaning here, and a "?" that null in a file is ignored
    defaults: Path
    # Sets the trainer's own keys from `shorthands`, and checks the values
    translate: Callable[["Options"], None] = lambda cfg: None
    shorthands: Sequence[str] = ()  # options of all five trainers that `defaults` lacks
    free: Sequence[str] = ()  # sections that take any key, such as moge's `loss`
    nullable: Sequence[str] = NULLABLE  # patterns of the numbers and switches that may be null
    counts: Sequence[str] = ()  # numbers that must be at least 1
    required: Callable[["Options"], Iterable[str]] = lambda cfg: ()  # others that cannot be null
    answers: Mapping[str, str] = field(default_factory=dict)  # for `hints.answer`
    # "small", "base" or "none": the included model that initial weights descend from
    ancestor_of: Callable[[str], str] = lambda name: "none"
    # (name, value) in our form, where the official trainer writes a value differently
    convert: Callable[[str, Any], tuple[str, Any]] = lambda name, value: (name, value)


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
        return source is not None and (source == TYPED or not is_shipped(Path(source)))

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


def source_of(sources: Mapping[str, str], key: str) -> str | None:
    """The file that sets `key` or a section that contains it; or TYPED; or None for a default."""
    return next((sources[it] for it in reversed([*sources]) if is_in(key, it)), None)
