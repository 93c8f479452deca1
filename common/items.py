"""Validates a dict (an "item") returned by a user's data set, and converts its values to arrays."""

import hashlib
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import DTypeLike
from PIL import Image

from .errors import a_type

Shape = tuple[int | str, ...]  # a name, such as "H", is a size on which all keys must agree
_PLAIN = (int, float, str, list)  # `Item.loaded` leaves lists of these types unchanged
_EXCERPT = 2**15  # approximate number of values that `Item.excerpts` takes from a large array
_OVERSHOOT = 100  # how far bicubic or Lanczos resizing may overshoot 0..255 at a sharp edge


class Mistake(ValueError):
    """The user's class returned a malformed value (as opposed to failing to read a file)."""


class Form(NamedTuple):
    """The shape and dtype of a value that the user adds to a sample, such as their own label."""

    shape: Shape
    dtype: np.dtype | None  # None if the value is not a numeric array


class Item:
    """Wraps a dict returned by a user's data set.

    The methods consume keys one at a time, and `further` returns the remaining (extra) keys. They
    return copies, so the user's arrays are never modified.

    source: the data set's FILE.py:NAME.
    """

    def __init__(self, values: dict[str, Any], where: str, source: str = "") -> None:
        self.where = where
        self.source = source
        self.sequence: int | None = None  # for a frame, the index of the item that has it
        self.understood: set[str] = set()  # extra keys that the reader uses, too
        self.required: Collection[str] = ()  # extra keys that the reader has used in other items
        self.added: set[str] = set()  # extra keys that the reader has added
        self.warnings: list[str] = []  # reported for the items that `UserSet.probe` reads
        self.sizes: dict[str, int] = {}  # named sizes such as "H", set by the first key with each
        self.forms: dict[str, Form] | None = None  # the extra keys' forms, set by `further`
        self._values = {key: value for key, value in values.items() if value is not None}
        self._origins: dict[str, str] = {}  # the key that each size is from
        self._taken: set[str] = set()
        self.path = where  # for the log, with the item's own `path` or `name`
        for key in ("name", "path"):
            if key in self._values:
                self.path = f"{where} ({self.value(key)})"

    @staticmethod
    def loaded(value: Any) -> Any:
        """Converts tensors and lazy arrays to NumPy, decodes PIL images, leaves the rest as is."""
        if isinstance(value, torch.Tensor):
            value = value.detach().cpu()
            return (value.float() if value.dtype == torch.bfloat16 else value).numpy()
        if isinstance(value, Image.Image):
            value.load()
            return value
        if isinstance(value, list | tuple) and value and not isinstance(value[0], _PLAIN):
            return [Item.loaded(part) for part in value]
        return np.asarray(value) if hasattr(value, "__array__") else value

    def __contains__(self, key: str) -> bool:
        return key in self._values

    def mistake(self, key: str, found: str, expected: str) -> Mistake:
        """Returns a `Mistake` to raise. found: describes the problem, such as "is negative"."""
        return Mistake(f"{self.where}: '{key}' {found}, expected {expected}")

    def value(self, key: str, default: Any = None) -> Any:
        """Returns the scalar or string under `key`, or `default`. Marks the key as consumed."""
        self._taken.add(key)
        value = self._values.get(key, default)
        return value.item() if isinstance(value, np.ndarray) and value.size == 1 else value

    def array(self, key: str, shape: Shape, dtype: DTypeLike) -> np.ndarray:
        """Returns `key` as an array of `shape`. Drops an extra first or last axis of length 1."""
        array = self._numbers(key, f"an array {self._describe(shape)}")
        if array.ndim == len(shape) + 1 and array.shape[-1] == 1:
            array = array[..., 0]
        elif array.ndim == len(shape) + 1 and array.shape[0] == 1:
            array = array[0]
        self._fit(key, array, shape)
        if np.dtype(dtype) == bool and array.dtype.kind == "f" and not np.isin(array, (0, 1)).all():
            raise self.mistake(key, "has values other than 0 and 1", "a bool mask")
        return np.array(array, dtype, order="C")

    def shared(self, key: str, shape: Shape = ()) -> np.ndarray | None:
        """Returns an optional mask or flag, such as `valid_mask`, as a bool array; None if missing.

        The key is not consumed, so it also reaches the batch as an extra key. A value of the wrong
        shape or type gives a warning and None. It raises Mistake instead if the key is in
        `required`, that is, if other samples had a usable value.
        """
        if key not in self:
            return None
        array = None
        with suppress(Mistake):
            array = self.array(key, shape, bool)
        self._taken.discard(key)
        if array is None:
            expected = f"a bool mask {self._describe(shape)}" if shape else "True or False"
            if key in self.required:
                raise self.mistake(key, "differs in type or shape between items", expected)
            self.warnings.append(f"'{key}' is ignored because it is not {expected}")
            return None
        self.understood.add(key)
        return array

    def valid(self, label: str, shape: Shape, prefix: str = "") -> np.ndarray | None:
        """Returns where the key `label` is valid, by `valid_mask` and by its other usual names.

        prefix: of the two names that lack the label, for a second label such as the right view's.
        """
        names = [f"{prefix}valid_mask", f"{prefix}valid", f"valid_{label}"]
        names += [f"{label}_valid", f"{label}_mask"]
        masks = [self.shared(name, shape) for name in names if name not in self._taken]
        masks = [mask for mask in masks if mask is not None]
        return np.logical_and.reduce(masks) if masks else None

    def add(self, key: str, form: Form) -> bool:
        """Registers an extra key that the trainer's reader will add to the sample.

        Call this after `further`. Returns False if the user's dict already has `key`.
        """
        if key in self or self.forms is None:
            return False
        self.forms[key] = form
        self.added.add(key)
        return True

    def excerpts(self, keys: Collection[str] | None = None) -> list[np.ndarray]:
        """Returns evenly spaced values from the arrays in `keys` (or all), for comparing items."""
        names = sorted(self._values if keys is None else self._values.keys() & keys)
        arrays = [_as_numbers(self._values[name]) for name in names]
        return [excerpt(it) for it in arrays if it is not None and it.size]

    def frames_of(self, key: str) -> list[np.ndarray]:
        """Returns the frames of the video `key` as they are, for comparing items; or none."""
        video = _as_numbers(self._values.get(key))
        return list(video) if video is not None and video.ndim > 2 else []

    def image(self, key: str, lead: Shape = (), channels: int | None = 3) -> np.ndarray:
        """Returns `key` as uint8 images (*lead, H, W, C). Greyscale images become RGB.

        The input may have any numeric dtype, with values in 0..255.
        channels: 3 drops alpha, 4 requires alpha, and None keeps RGB or RGBA as it is.
        """
        shape = (*lead, "H", "W", channels or 3)
        expected = f"{self._describe(shape)} in 0..255"
        array = self._numbers(key, expected, is_image=True)
        if array.ndim == len(lead) + 2 and array.shape[-1] > 4:
            array = array[..., None]
        if array.ndim == len(shape) and array.shape[-1] > 4 and min(array.shape[:-2]) <= 4:
            raise self.mistake(key, f"is channels-first, {array.shape}", expected)
        if array.ndim == len(shape) and array.shape[-1] == 1:
            array = array.repeat(3, -1)
        if array.ndim == len(shape) and array.shape[-1] == 4:
            array = array[..., :3] if channels == 3 else array
            shape = (*shape[:-1], channels or 4)
        self._fit(key, array, shape)
        if array.dtype != np.uint8:
            low, high = float(array.min()), float(array.max())
            is_unit = array.dtype.kind in "fb" and 0 < high <= 1.5  # 0..1, plus resizing overshoot
            is_inside = 0 <= low <= high <= 255
            if is_unit or not (is_inside or _overshoots(array, low, high)):
                expected += ": undo any normalisation, then scale and clip to that range"
                raise self.mistake(key, f"has values in {low:.3g}..{high:.3g}", expected)
            if not is_inside:
                self.warnings.append(f"'{key}' has a few values outside 0..255: they are clipped")
                array = array.clip(0, 255)
            array = array.round() if array.dtype.kind == "f" else array
        return np.array(array, np.uint8, order="C")

    def further(
        self, reserved: Collection[str] = (), follow: Sequence[tuple[str, ...]] = ()
    ) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
        """Returns the extra keys (those not consumed yet) with their values, in two dicts.

        The first has the arrays whose leading dimensions match an entry of `follow`, such as
        ("H", "W") for per-pixel maps. The second has all other values.
        reserved: key names that the trainer uses in its batches. Using one raises Mistake.
        """
        following = {}
        others = {}
        self.forms = {}
        for key, value in self._values.items():
            if key in self._taken:
                continue
            if key in reserved and key in self.understood:
                self.understood.remove(key)  # the trainer's own key of that name follows it
                continue
            if key in reserved or key in ("position", "bad", "set"):
                raise self.mistake(key, "is a reserved batch key", "another name")
            array = _as_numbers(value)
            if array is None:
                others[key] = value.tolist() if isinstance(value, np.ndarray) else value
                self.forms[key] = Form((), None)
                continue
            array, names = self._leading(key, array, follow)
            array = np.array(array, array.dtype.newbyteorder("="), order="C")
            self.forms[key] = Form((*names, *array.shape[len(names) :]), array.dtype)
            if names:
                following[key] = array
            else:
                others[key] = array.view(Loose)
        return following, others

    def _leading(
        self, key: str, array: np.ndarray, follow: Sequence[tuple[str, ...]]
    ) -> tuple[np.ndarray, tuple[str, ...]]:
        """Finds the dimension names in `follow`, such as ("H", "W"), that `array` begins with.

        Returns (array, names), with names = () if none match. Drops a leading channel axis of
        length 1.
        """
        sizes = {names: tuple(self.sizes[name] for name in names) for names in follow}
        for names, lengths in sizes.items():
            if array.shape[: len(names)] == lengths:
                return array, names
        for names, lengths in sizes.items():
            if len(names) == 1 or array.shape[1:] != lengths:
                continue
            if len(array) == 1:
                return array[0], names
            expected = self._describe((*names, len(array)))
            raise self.mistake(key, f"is channels-first, {array.shape}", expected)
        return array, ()

    def _numbers(self, key: str, expected: str, is_image: bool = False) -> np.ndarray:
        if key not in self._values:
            present = ", ".join(self._values) or "no keys"
            raise self.mistake(key, f"is missing (it has {present})", expected)
        self._taken.add(key)
        value = self._values[key]
        array = _as_numbers(_in_colours(value) if is_image else value)
        if array is None:
            found = f"is {a_type(value)}"
            if isinstance(value, list | tuple):
                found += " that cannot be converted to a numeric array"
            raise self.mistake(key, found, expected)
        return array

    def _fit(self, key: str, array: np.ndarray, shape: Shape) -> None:
        """Checks `array` against `shape`, and stores the lengths of named dimensions such as "H".

        Raises Mistake if the array is empty or does not match.
        """
        sizes = dict(self.sizes)
        fits = array.ndim == len(shape) and array.size > 0
        for size, length in zip(shape, array.shape, strict=False):
            wanted = sizes.setdefault(size, length) if isinstance(size, str) else size
            fits = fits and wanted == length
        if not fits:
            raise self.mistake(key, f"has shape {array.shape}", self._describe(shape))
        self.sizes = sizes
        self._origins = dict.fromkeys(sizes, key) | self._origins

    def _describe(self, shape: Shape) -> str:
        """Formats `shape` for an error message, such as "(H, W) = (120, 160) as in 'image'"."""
        text = f"({', '.join(map(str, shape))})"
        known = [size for size in shape if isinstance(size, str) and size in self.sizes]
        if not known:
            return text
        lengths = ", ".join(str(self.sizes.get(str(size), size)) for size in shape)
        origins = " and ".join(dict.fromkeys(f"'{self._origins[size]}'" for size in known))
        return f"{text} = ({lengths}) as in {origins}"


def _overshoots(image: np.ndarray, low: float, high: float) -> bool:
    """Returns whether the values outside 0..255 look like overshoot from resizing.

    A normalized image is ruled out by its maximum, which stays below 16.
    """
    if not (low > -_OVERSHOOT and 16 < high < 255 + _OVERSHOOT):
        return False
    return bool(((image < -2) | (image > 257)).mean() < 0.1)


def _in_colours(value: Any) -> Any:
    """Converts PIL images to RGB or RGBA, unless their values are already RGB(A) or plain numbers.

    For example, the values of a palette image are indices, not colours.
    """
    if isinstance(value, list) and value and isinstance(value[0], Image.Image):
        return [_in_colours(frame) for frame in value]
    if isinstance(value, Image.Image) and value.mode not in ("RGB", "RGBA", "I", "I;16", "F"):
        return value.convert("RGBA" if value.has_transparency_data else "RGB")
    return value


def excerpt(array: np.ndarray) -> np.ndarray:
    return array.flat[:: array.size // _EXCERPT | 1]  # an odd stride samples all RGBA channels


def _as_numbers(value: Any) -> np.ndarray | None:
    """Converts a number, numeric array or list of them to an array. Returns None otherwise."""
    try:
        array = np.asarray(value)
    except (ValueError, TypeError):  # ragged
        return None
    return array if array.dtype.kind in "buif" else None


# ------------------------------------------------------------------------------ visits
# A "visit" is the reading of one training sample. During a visit, the choices depend on the run's
# seed and on how many samples the run has read before. In validation and evaluation, they depend
# only on the index into the data set.


class _Visit(NamedTuple):
    seed: int
    position: int
    attempt: int
    items: list[Item]


_current: ContextVar[_Visit | None] = ContextVar("visit", default=None)  # one per thread


@contextmanager
def visit(seed: int, position: int, attempt: int) -> Iterator[list[Item]]:
    """Context manager for reading one training sample. Yields a list of the items that are read."""
    items: list[Item] = []
    token = _current.set(_Visit(int(seed), int(position), attempt, items))
    try:
        yield items
    finally:
        _current.reset(token)


def repeat(position: int) -> None:
    """Seeds the rest of the current sample as if it were at `position`, to repeat that sample."""
    current = _current.get()
    if current:
        _current.set(current._replace(position=int(position)))


def seed_for(number: int) -> int:
    """The seed of the global generators for the item or frame with this number."""
    current = _current.get()
    if current is None:
        return number
    text = f"{current.seed} {current.position} {current.attempt} {number}"
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "big")


def note(item: Item) -> None:
    current = _current.get()
    if current:
        current.items.append(item)


class Loose(np.ndarray):
    """A user's array whose shape may vary between samples. Unequal shapes collate into a list."""
