"""A user's own data set, specified as FILE.py:NAME wherever a data set path is accepted.

NAME is a map-style data set, or a class or function that returns one when called without arguments.
It is only taken from a command line, a config file or a caller, never from stored weights or runs.

Imports: the file is loaded as part of its package, and can import from its own folder and from the
working folder. `common` and the trainer's folder, such as `moge`, are this repository's packages.
If you have your own `common`, import it relatively.

Randomness: train.py seeds the global generators of `random`, NumPy and PyTorch for each sample, so
an item's random choices differ each time it is sampled, and a run still resumes exactly. In
validation, evaluation and your own loop, an item is the same every time. A class with its own
generator triggers a warning. For workers, see user_code.py.

Checks: four items are compared between ranks and workers, and any difference triggers a warning. So
does a training item with the same image or `path` as an item of the validation class. That check
covers up to 256 validation items, or as many as can be read in 5 s.

Items: fx must be positive, and the field of view at most 170 degrees. A few image values outside
0..255, as bicubic resizing leaves them, are clipped. An extra key must not have a name that the
batch uses, such as `label` in stereo.
"""

import hashlib
import mmap
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from inspect import isclass, isfunction, signature
from itertools import islice
from pathlib import Path, PurePath
from typing import Any, NamedTuple, TypeVar, overload

import numpy as np
from torch.utils.data import IterableDataset

from . import dist, items, user_code
from .errors import a_type
from .files.disk import tell_once
from .files.storage import CLASS_PATH
from .files.storage import is_class as is_class
from .items import Form, Item, Mistake
from .log import Logger
from .overlap import HELD_OUT, Names

T = TypeVar("T")
_PROBED = 4  # number of items that are read when a set is opened
_MAP_STYLE = "a map-style data set, with __len__ and __getitem__"


class Numbers(Sequence[str]):
    """A lazy sequence of the item names "0", "1", ..., of length `count`."""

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
    """Reads the items of a user's data set FILE.py:NAME.

    It holds none of the user's objects, so it can be forked and pickled. Every error is raised as a
    one-line ValueError or OSError that names the class.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = str(path)
        found = CLASS_PATH.fullmatch(self.path)
        if found is None or not found["name"]:
            example = f"{found['file'] if found else 'my_data.py'}:MyDataset"
            raise ValueError(f"{path}: add the name of the data set in that file, as in {example}")
        self.name = found["name"]
        self.file = Path(found["file"]).expanduser().resolve()
        if not self.file.is_file():
            raise FileNotFoundError(f"{path}: no such file: correct the path before the colon")
        user_code.open_file(self.file)
        self._key = user_code.new_key(self.file, self.name, self)
        self._count = self._build()[1]
        self.names = Numbers(self._count)
        self.further: dict[str, Form] = {}  # the extra keys that `probe` has seen
        self.always: set[str] = set()  # extra keys that every probed item has
        self.understood: set[str] = set()  # extra keys that the reader also uses
        self.added: set[str] = set()  # extra keys that the reader adds
        self.warnings: list[str] = []  # warnings that `probe` has already printed
        self._probed: list[Item] | None = None

    def __len__(self) -> int:
        return self._count

    def __str__(self) -> str:
        return self.path

    def __setstate__(self, state: dict[str, Any]) -> None:  # in a spawned worker
        vars(self).update(state)
        user_code.open_file(self.file)

    def where(self, index: int) -> str:
        """Returns the item's name for messages and the log: FILE.py:NAME[index]."""
        return f"{self.path}[{index}]"

    def item(self, index: int) -> Item:
        """Reads item `index`, which must be a dict."""
        with self._reading(index) as raw:
            values = _values_of(raw)
        return self._as_item(values, self.where(index))

    def frame_count(self, index: int) -> int:
        """Returns the number of frames in item `index`, which must be a sequence of frames."""
        with self._reading(index) as raw:
            count = len(raw) if _is_sequence(raw) else None
        if count is None:
            raise self._no_frames(index, raw)
        return count

    def frames(self, index: int, numbers: Iterable[int]) -> list[Item]:
        """Reads only the frames `numbers` of item `index`, which must be a sequence of dicts."""
        numbers = [int(number) for number in numbers]
        frames = {}
        with self._reading(index) as raw:
            for number in dict.fromkeys(numbers) if _is_sequence(raw) else []:
                user_code.reseed(items.seed_for(int(index) * 100_003 + number))
                frames[number] = _values_of(raw[number])
        if not _is_sequence(raw):
            raise self._no_frames(index, raw)
        return [self._as_item(frames[n], f"{self.where(index)}[{n}]") for n in numbers]

    def peek(self, index: int, frames: int = 1) -> list[Item]:
        """Reads item `index`, bypassing the cache. Returns [] if reading fails.

        Returns [item] for a dict, or up to `frames` evenly spaced frames for a sequence.
        """
        user_code.built_of(self.file).pop(f"{self._key}[]", None)
        try:
            with self._reading(index) as raw:
                count = len(raw) if _is_sequence(raw) else None
                values = _values_of(raw)
            if count is None:
                return [self._as_item(values, self.where(index))]
            return self.frames(index, _spread(count, frames))
        except (OSError, ValueError):
            return []

    def probed_indices(self) -> list[int]:
        return _spread(len(self), _PROBED)

    def probe(self, read: Callable[[int], T], keys: Collection[str] = ()) -> list[T]:
        """Calls `read` on a few evenly spaced items, so that mistakes show before the first step.

        Returns the results. A malformed item raises `Mistake`. Unreadable items are skipped, since
        training replaces them, but if all items fail the first error is raised.
        keys: warn if an item seems to have one of these keys under another name (vocabulary.py).
        """
        results = []
        errors = []
        probed = self._probed = []
        try:
            for index in self.probed_indices():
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
        for item in probed:
            self.understood |= item.understood
            self.added |= item.added
            for text in [*item.warnings, *misnamed_keys(item, keys)]:
                self.warn(text)
        return results

    def warn(self, text: str) -> None:
        """Prints a warning about the user's data set class, and keeps it for the run's log."""
        line = f"WARNING: {self}: {text}"
        if line not in self.warnings:
            self.warnings.append(line)
            if dist.is_main():
                tell_once(line)

    @contextmanager
    def _reading(self, index: int) -> Iterator[Any]:
        """Yields the user's `dataset[index]`.

        The `with` block runs as user code (`user_code.running`), since the item may load lazily.
        """
        dataset, count = self._build()
        if count != self._count:
            fault = f"has {count} items now, and had {self._count} when it was opened"
            raise ValueError(f"{self} {fault}: it must be the same every time it is built")
        seed = items.seed_for(int(index))
        with user_code.running(self.file, self.where(index), seed):
            # Cache the last sequence, whose frames are requested one by one. An error drops it
            built = user_code.built_of(self.file)
            last, raw = built.pop(f"{self._key}[]", (None, None))
            if last != (index, seed):
                raw = dataset[int(index)]
            yield raw
            if _is_sequence(raw):
                built[f"{self._key}[]"] = (index, seed), raw

    def _as_item(self, values: Any, where: str) -> Item:
        if not isinstance(values, dict):
            expected = "a dict of arrays or tensors; docs/changing.md lists the keys"
            raise Mistake(f"{where} is {a_type(values)}, expected {expected}")
        item = Item(values, where, self.path)
        item.required = self.understood
        items.note(item)
        if self._probed is not None:
            self._probed.append(item)
        return item

    def _no_frames(self, index: int, raw: Any) -> Mistake:
        expected = "a sequence of frames, each a dict; docs/changing.md lists the keys"
        return Mistake(f"{self.where(index)} is {a_type(raw)}, expected {expected}")

    def _build(self) -> tuple[Any, int]:
        """The user's data set in this process, and its length."""
        builder = object.__new__(UserSet)  # not `self`, which must be freed to release the data set
        vars(builder).update(path=self.path, file=self.file, name=self.name)
        return user_code.build(self.file, self._key, builder._create)

    def _create(self) -> tuple[Any, int]:
        dataset = self._find()
        user_code.rewind(self.file, self.name)
        if isclass(dataset) or (callable(dataset) and not hasattr(dataset, "__getitem__")):
            try:
                with user_code.running(self.file, f"{self}()", 0):
                    dataset = dataset()
            except ValueError as error:
                needed = ", ".join(f"{name}=..." for name in _required_arguments(dataset))
                if not (needed and isinstance(error.__cause__, TypeError)):
                    raise
                remedy = self._how_to_call(f"{self.name}({needed})")
                raise ValueError(f"{error}: {remedy}") from error
        return dataset, self._length_of(dataset)

    def _how_to_call(self, call: str) -> str:
        """Returns advice on wrapping `call` in a function without arguments.

        A config cannot pass arguments, because it could then call any function with any values.
        """
        path = self.path.removesuffix(self.name)
        return f"add `def my_set(): return {call}` to the file, and use {path}my_set"

    def _find(self) -> Any:
        with user_code.running(self.file, self.path, 0):
            module = user_code.module_of(self.file)
        if hasattr(module, self.name):
            return getattr(module, self.name)
        if "(" in self.name:
            raise ValueError(f"{self}: cannot pass arguments: {self._how_to_call(self.name)}")
        defined = []
        for name, value in vars(module).items():
            if (isclass(value) or isfunction(value)) and value.__module__ == module.__name__:
                defined.append(name)
        choices = ", ".join(defined) or "no class or function"
        raise ValueError(f"{self}: the file has no '{self.name}': it defines {choices}")

    def _length_of(self, dataset: Any) -> int:
        kind = a_type(dataset)
        is_stream = hasattr(dataset, "__iter__") and not _is_indexed(dataset)
        if isinstance(dataset, IterableDataset) or is_stream:
            reason = "samples are read by index, so that a run resumes exactly"
            raise Mistake(f"{self} is an iterable data set, expected {_MAP_STYLE}: {reason}")
        if not _is_indexed(dataset) or isinstance(dataset, str):
            raise Mistake(f"{self} returns {kind}, expected {_MAP_STYLE}")
        if isinstance(dataset, Mapping) and 0 not in dataset:  # such as a DatasetDict
            keys = ", ".join(map(repr, list(dataset)[:5]))
            raise Mistake(f"{self} returns {kind} with the keys {keys}, expected {_MAP_STYLE}")
        with user_code.running(self.file, f"len({self})", 0):
            count = len(dataset)
        if count == 0:
            raise Mistake(f"{self} has length 0, expected at least one item")
        return count


def _spread(length: int, count: int) -> list[int]:
    return np.linspace(0, length - 1, min(length, count)).round().astype(int).tolist()


def _required_arguments(function: Any) -> list[str]:
    try:
        parameters = signature(function).parameters.values()
    except (TypeError, ValueError):  # a function written in C has no signature
        return []
    named = [it for it in parameters if it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD)]
    return [it.name for it in named if it.default is it.empty]


def _is_indexed(value: Any) -> bool:
    return hasattr(value, "__len__") and hasattr(value, "__getitem__")


def _is_sequence(value: Any) -> bool:
    return _is_indexed(value) and not isinstance(value, Mapping | str | np.ndarray)


def _values_of(raw: Any) -> Any:
    """Converts a mapping to a dict and loads its lazy arrays (as in HDF5). Leaves others as is."""
    if not isinstance(raw, Mapping):
        return raw
    return {str(key): Item.loaded(value) for key, value in raw.items()}


# ------------------------------------------------------------------------------ user checks
# Warns about items that differ between reads, ranks or workers, and about validation items that are
# also in the training data.

_IMAGES = ("image", "left_image", "video", "color")
_HELD_OUT_ITEMS = 256  # maximum validation items per class to look for in the training data
_TRAINED_ITEMS = 32  # maximum training items per class to check before the first step
_FRAMES = 8  # frames to read per sequence
_SECONDS = 5  # time limit for reading the items of one class
_SEED_IT = "sort its file list and seed its split"

Used = tuple[UserSet, Names]  # a class and the names of its items in use, which start with an index


class _Fingerprint(NamedTuple):
    name: str  # the last component of the item's `path`, since folders may differ between nodes
    digest: str  # digest of all the item's arrays; "" if they differ between reads


class _Warning:
    """A warning that is logged only once, by the first data worker that triggers it."""

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._main = os.getpid() if dist.is_main() else None
        self._flag = mmap.mmap(-1, 1)  # one byte that forked workers share

    @property
    def is_given(self) -> bool:
        return bool(self._flag[0])

    def give(self, text: str) -> None:
        if not self.is_given:
            self._flag[0] = 1
            say = self._log.text if os.getpid() == self._main else self._log.warn
            say(f"WARNING: {text}")


# ------------------------------------------------------------------------------ repeatability


class RepeatCheck:
    """Warns if a few samples of a user's data set differ between reads, ranks or workers.

    All ranks must create this object.
    """

    def __init__(self, source: UserSet, log: Logger) -> None:
        self.source = source
        self._process = os.getpid()
        self._warning = _Warning(log)
        self._expected = _fingerprints(source)
        again = _fingerprints(source)
        where = self._first_difference(again)
        if where:
            log.text(
                f"WARNING: {where} differs between two reads with the same seed, so the run will "
                "not resume exactly: use the global generators of random, np.random or torch, not "
                "the class's own generator or state"
            )
            same = {i: it for i, it in self._expected.items() if it.name == again.get(i, it).name}
            self._expected = {i: it._replace(digest="") for i, it in same.items()}
        for rank, found in enumerate(dist.gather(self._expected)):
            where = self._first_difference(found)
            if where:
                log.text(f"WARNING: {self._describe(where, f'ranks 0 and {rank}')}")
                break

    def check_worker(self) -> None:
        """Warns if this worker's samples differ from those of the main process.

        Call this before every sample. It compares only once in each new process.
        """
        if self._process == os.getpid():
            return
        self._process = os.getpid()
        # Discard a worker's first read, because some classes seed the generators during it
        self.source.peek(0)
        where = self._first_difference(_fingerprints(self.source))
        if where:
            self._warning.give(self._describe(where, "the main process and a data worker"))

    def _first_difference(self, found: dict[int, _Fingerprint]) -> str:
        for index in sorted(found.keys() & self._expected.keys()):
            one, other = self._expected[index], found[index]
            has_digests = one.digest and other.digest
            if one.digest != other.digest if has_digests else one.name != other.name:
                return self.source.where(index)
        return ""

    def _describe(self, where: str, processes: str) -> str:
        result = "so held-out items may leak into training, and the run is not reproducible"
        return f"{where} differs between {processes}, {result}: {_SEED_IT}"


def _fingerprints(source: UserSet) -> dict[int, _Fingerprint]:
    found = {}
    for index in source.probed_indices():
        for item in source.peek(index):
            name = PurePath(_path_of(item) or str(item.value("name", ""))).name
            found[index] = _Fingerprint(name, _digest(item.excerpts()))
    return found


def _digest(arrays: list[np.ndarray]) -> str:
    content = b"".join(array.astype(np.float64).tobytes() for array in arrays)
    return hashlib.sha256(content).hexdigest() if content else ""


def _path_of(item: Item) -> str:
    return str(item.value("path", ""))


# ------------------------------------------------------------------------------ overlap


class OverlapCheck:
    """Warns if a validation sample of one user class is also a training sample of another.

    Samples match if they have the same image or `path`. If one class provides both splits,
    `overlap.HeldOut` compares the indices instead.
    """

    def __init__(self, trained: Sequence[Used], validated: Sequence[Used], log: Logger) -> None:
        self._warning = _Warning(log)
        self._held_out: dict[tuple[str, str], tuple[str, str]] = {}  # {mark: its class and item}
        classes = {source.path: source for source, _ in trained}
        for source, names in validated:
            if classes.keys() - {source.path}:
                self._remember(source, names)
        # Two folders may both have a 0001.png, so a bare file name counts as a match only if the
        # training items are randomized and their pixels cannot be compared
        bare = [mark for mark in self._held_out if mark[0] == "path" and _is_bare(mark[1])]
        if bare and not any(map(_is_random, classes.values())):
            for mark in bare:
                del self._held_out[mark]
        for source, names in trained if self._held_out else ():
            for item in _some_items(source, names, _TRAINED_ITEMS):
                self.check(item)

    def _remember(self, source: UserSet, names: Names) -> None:
        found = {}
        counts = Counter()
        for item in _some_items(source, names, _HELD_OUT_ITEMS):
            for mark in _marks_of(item):
                found[mark] = source.path, item.path
                counts[mark] += 1
        for mark, place in found.items():
            # A path that several items share, such as an archive's, does not identify an item
            if mark[0] == "image" or counts[mark] == 1:
                self._held_out[mark] = place

    def check(self, item: Item) -> None:
        """Warns if `item` matches a validation item. Call this for every training item."""
        if not self._held_out or self._warning.is_given:
            return
        for mark in filter(self._held_out.__contains__, _marks_of(item)):
            source, where = self._held_out[mark]
            if source != item.source:
                example = f"{where} has the same {mark[0]} as {item.where}"
                self._warning.give(f"validation samples are trained on: {example}. {HELD_OUT}")


def _some_items(source: UserSet, names: Names, count: int) -> Iterator[Item]:
    deadline = time.monotonic() + _SECONDS
    for name in islice(names, 0, None, max(1, -(-len(names) // count))):
        index = name.split()[0]
        if index.isdigit():
            yield from source.peek(int(index), _FRAMES)
        if time.monotonic() > deadline:
            return


def _marks_of(item: Item) -> list[tuple[str, str]]:
    images = [it for it in item.excerpts(_IMAGES) if it.min() < it.max()]  # not blank ones
    marks = {"image": _digest(images), "path": _path_of(item)}
    return [(kind, value) for kind, value in marks.items() if value]


def _is_bare(path: str) -> bool:
    return len(PurePath(path).parts) == 1


def _is_random(source: UserSet) -> bool:
    fixed = _fingerprints(source)
    with items.visit(0, 0, 0):
        return _fingerprints(source) != fixed


# ------------------------------------------------------------------------------ vocabulary
# They only cause a warning, because a key such as `mask` may also be the user's own label.
# docs/changing.md lists all keys.

_MASK_WORDS = {"mask", "masks", "valid", "valids", "validity", "invalid", "known"}
_TRUTH_WORDS = {"depth", "disp", "disparity", "flow", "track", "tracks", "gt", "loss", "ignore"}
_TRUTH_WORDS |= {"is", "left", "right", "pixel", "pixels", "point", "points", "map"}
_OTHER_NAMES = {
    "is_metric": ("metric", "in_meters", "is_metric_scale", "metric_scale"),
    "sky": ("sky_mask", "is_sky"),
    "right_disparity": ("disparity_right", "right_disp", "disp_right"),
    "pixel_center": ("pixel_centre", "half_pixel"),
}


def misnamed_keys(item: Item, keys: Collection[str]) -> Iterator[str]:
    """Yields a warning for each extra key of `item` that looks like a misnamed built-in key.

    keys: the built-in keys that the trainer reads. Those that `item` already has give no warning.
    """
    for key in item.forms or ():
        if key in keys or key in item.understood:
            continue
        meant = _meaning_of(key.lower())
        fault = f"'{key}' is an extra key, which no built-in loss or metric uses"
        if meant in keys and meant not in item:
            yield f"{fault}: {_remedy(meant)}"
        elif meant == "valid_mask" and "mask" in keys:  # mvdiff
            yield f"{fault}: all pixels are trained on, and 'mask' marks the object"
        elif meant == "pixel_center" and "intrinsics" in keys:
            yield f"{fault}: if pixel centres are at +0.5, subtract 0.5 from cx and cy"


def _meaning_of(key: str) -> str:
    words = set(key.split("_"))
    if words & _MASK_WORDS and words <= _MASK_WORDS | _TRUTH_WORDS:
        return "right_valid_mask" if "right" in words else "valid_mask"
    return next((name for name, others in _OTHER_NAMES.items() if key in others), key)


def _remedy(meant: str) -> str:
    if meant.endswith("valid_mask"):
        return f"to mask the ground truth, return '{meant}', true where it is valid"
    return f"did you mean '{meant}'?"
