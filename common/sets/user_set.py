"""A user's own data set, named as FILE.py:NAME where the path of a data set may stand.

NAME is a map-style data set, or a class or function that gives one without arguments. Only a
command line, a config file or a caller names one: stored weights and runs never do.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from inspect import isclass, isfunction
from pathlib import Path
from typing import Any, TypeVar, overload

import numpy as np
from torch.utils.data import IterableDataset

from . import user_code
from .item import Form, Item, Mistake
from .user_code import source_files as source_files

T = TypeVar("T")
_CLASS = re.compile(r"(?P<file>.+\.py)(:(?P<name>[^:/\\]*))?")
_PROBED = 4  # items that are read when a set is opened
_MAP_STYLE = "a map-style data set, with __len__ and __getitem__"


def is_class(path: str | Path | None) -> bool:
    """Whether a path of a data set means FILE.py:NAME, perhaps with NAME forgotten."""
    return _CLASS.fullmatch(str(path)) is not None and not Path(str(path)).is_dir()


class Numbers(Sequence[str]):
    """The names "0", "1", ... of so many items, made when they are asked for."""

    def __init__(self, count: int) -> None:
        self.numbers = range(count)

    def __len__(self) -> int:
        return len(self.numbers)

    def __iter__(self) -> Iterator[str]:
        return map(str, self.numbers)

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> list[str]: ...
    def __getitem__(self, index: int | slice) -> str | list[str]:
        if isinstance(index, slice):
            return [str(number) for number in self.numbers[index]]
        return str(self.numbers[index])


class UserSet:
    """The items of FILE.py:NAME. It holds none of the user's objects, so it can be forked and
    pickled. Every fault is a ValueError or an OSError of one line that names the class.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = str(path)
        found = _CLASS.fullmatch(self.path)
        if found is None or not found["name"]:
            example = f"{found['file'] if found else 'my_data.py'}:MyDataset"
            raise ValueError(f"{path}: add the name of the data set in that file, as in {example}")
        self.name = found["name"]
        self.file = Path(found["file"]).expanduser().resolve()
        if not self.file.is_file():
            raise FileNotFoundError(f"{path}: no such file: correct the path before the colon")
        user_code.open_file(self.file)
        self._count = self._build()[1]
        self.names = Numbers(self._count)
        self.further: dict[str, Form] = {}  # the further keys that `probe` has seen
        self.always: set[str] = set()  # those that every probed item has
        self._probed: list[Item] | None = None

    def __len__(self) -> int:
        return self._count

    def __str__(self) -> str:
        return self.path

    def __setstate__(self, state: dict[str, Any]) -> None:  # in a spawned worker
        vars(self).update(state)
        user_code.open_file(self.file)

    def where(self, index: int) -> str:
        """What messages and the log call an item."""
        return f"{self.path}[{index}]"

    def item(self, index: int) -> Item:
        """An item that is a dict."""
        with self._reading(index) as raw:
            values = _values_of(raw)
        return self._as_item(values, self.where(index))

    def frame_count(self, index: int) -> int:
        """The length of an item that is a sequence of frames."""
        with self._reading(index) as raw:
            count = len(raw) if _is_sequence(raw) else None
        if count is None:
            raise self._no_frames(index, raw)
        return count

    def frames(self, index: int, numbers: Iterable[int]) -> list[Item]:
        """These frames of an item that is a sequence of dicts. The others are not read."""
        numbers = [int(number) for number in numbers]
        frames = {}
        with self._reading(index) as raw:
            for number in dict.fromkeys(numbers) if _is_sequence(raw) else []:
                user_code.reseed(int(index) * 100_003 + number)
                frames[number] = _values_of(raw[number])
        if not _is_sequence(raw):
            raise self._no_frames(index, raw)
        return [self._as_item(frames[n], f"{self.where(index)}[{n}]") for n in numbers]

    def probe(self, read: Callable[[int], T]) -> list[T]:
        """`read` of a few items from all over the set, so that mistakes show before the first step.
        An item that cannot be read is left to the training, which replaces it, unless all fail.
        """
        indices = np.linspace(0, len(self) - 1, min(len(self), _PROBED)).round().astype(int)
        results = []
        errors = []
        probed = self._probed = []
        try:
            for index in indices.tolist():
                try:
                    results.append(read(index))
                except Mistake:
                    raise
                except (OSError, ValueError) as error:
                    errors.append(error)
        finally:
            self._probed = None
        if not results:
            raise errors[0]
        forms = [item.forms for item in probed if item.forms is not None]
        for found in forms:
            self.further = found | self.further
        self.always = {key for key in self.further if all(key in found for found in forms)}
        return results

    @contextmanager
    def _reading(self, index: int) -> Iterator[Any]:
        """A block with an item as the user's code gives it, which may be read lazily."""
        dataset, count = self._build()
        if count != self._count:
            fault = f"has {count} items now, and had {self._count} when it was opened"
            raise ValueError(f"{self} {fault}: it must be the same every time it is built")
        with user_code.running(self.file, self.where(index), int(index)):
            # The last sequence is kept, as its frames are asked for one by one; not after an error
            built = user_code.built_of(self.file)
            last_index, raw = built.pop(f"{self.name}[]", (None, None))
            if last_index != index:
                raw = dataset[int(index)]
            yield raw
            if _is_sequence(raw):
                built[f"{self.name}[]"] = index, raw

    def _as_item(self, values: Any, where: str) -> Item:
        if not isinstance(values, dict):
            expected = "a dict of arrays or tensors; docs/changing.md lists the keys"
            raise Mistake(f"{where} is a {type(values).__name__}, expected {expected}")
        item = Item(values, where)
        if self._probed is not None:
            self._probed.append(item)
        return item

    def _no_frames(self, index: int, raw: Any) -> Mistake:
        expected = "a sequence of frames, each a dict; docs/changing.md lists the keys"
        return Mistake(f"{self.where(index)} is a {type(raw).__name__}, expected {expected}")

    def _build(self) -> tuple[Any, int]:
        """The user's data set in this process, and its length."""
        with user_code.lock():
            built = user_code.built_of(self.file)
            if self.name not in built:
                dataset = self._find()
                if isclass(dataset) or (callable(dataset) and not hasattr(dataset, "__getitem__")):
                    with user_code.running(self.file, f"{self}()", 0):
                        dataset = dataset()
                built[self.name] = dataset, self._length_of(dataset)
            return built[self.name]

    def _find(self) -> Any:
        with user_code.running(self.file, self.path, 0):
            module = user_code.module_of(self.file)
        if hasattr(module, self.name):
            return getattr(module, self.name)
        defined = []
        for name, value in vars(module).items():
            if (isclass(value) or isfunction(value)) and value.__module__ == module.__name__:
                defined.append(name)
        choices = ", ".join(defined) or "no class or function"
        raise ValueError(f"{self}: the file has no '{self.name}': it defines {choices}")

    def _length_of(self, dataset: Any) -> int:
        kind = type(dataset).__name__
        is_stream = hasattr(dataset, "__iter__") and not _is_indexed(dataset)
        if isinstance(dataset, IterableDataset) or is_stream:
            reason = "samples are drawn by index, so that a run resumes exactly"
            raise Mistake(f"{self} is an iterable data set, expected {_MAP_STYLE}: {reason}")
        if not _is_indexed(dataset) or isinstance(dataset, str):
            raise Mistake(f"{self} gives a {kind}, expected {_MAP_STYLE}")
        if isinstance(dataset, Mapping) and 0 not in dataset:  # such as a DatasetDict
            keys = ", ".join(map(repr, list(dataset)[:5]))
            raise Mistake(f"{self} gives a {kind} with the keys {keys}, expected {_MAP_STYLE}")
        with user_code.running(self.file, f"len({self})", 0):
            count = len(dataset)
        if count == 0:
            raise Mistake(f"{self} has the length 0, expected at least one item")
        return count


def _is_indexed(value: Any) -> bool:
    return hasattr(value, "__len__") and hasattr(value, "__getitem__")


def _is_sequence(value: Any) -> bool:
    return _is_indexed(value) and not isinstance(value, Mapping | str | np.ndarray)


def _values_of(raw: Any) -> Any:
    """A mapping as a dict, with lazy arrays read, as those of HDF5 are. All else as it is."""
    if not isinstance(raw, Mapping):
        return raw
    return {str(key): Item.loaded(value) for key, value in raw.items()}
