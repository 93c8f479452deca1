"""Fills in extra keys, such as a user's labels, that only some data sets in a mixture have."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np

from .batches import Loose, blank_warning, with_blanks
from .item import Form
from .user_set import UserSet

Read = Callable[..., dict[str, Any]]


def keys_of(sets: Iterable[object]) -> set[str]:
    """Returns the extra keys of all `sets`. Only a `UserSet` can have extra keys."""
    return {key for source in sets if isinstance(source, UserSet) for key in source.further}


def with_all_keys(
    read: Read,
    sets: Iterable[object],
    sizes_of: Callable[[dict[str, Any]], Mapping[str, int]],
    warn: Callable[[str], None],
    lead: tuple[str, ...] = (),
) -> Read:
    """Wraps `read` so that all samples have the same keys.

    A missing extra key is filled with 0 (None if it is not an array), and `has_KEY` is False.

    sets: all data sets in the mixture. Only a `UserSet` can have extra keys.
    sizes_of(sample): returns the sample's named sizes, such as {"H": 84, "W": 112}.
    lead: the names of the leading dimensions that all extra keys have.
    """
    sets = list(sets)
    classes = [source for source in sets if isinstance(source, UserSet)]
    partial: dict[str, Form] = {}
    for source in classes:
        for key, form in source.further.items():
            is_common = len(classes) == len(sets) and all(key in it.always for it in classes)
            if not is_common and key not in partial:
                partial[key] = form
                if key not in source.understood | source.added:
                    warn(blank_warning(key, source, form.dtype is not None))
    if not partial:
        return read

    def read_all(*arguments: Any) -> dict[str, Any]:
        sample = read(*arguments)
        sizes = sizes_of(sample)
        blanks = {key: _blank(form, lead, sizes) for key, form in partial.items()}
        return with_blanks(sample, blanks)

    return read_all


def _blank(form: Form, lead: tuple[str, ...], sizes: Mapping[str, int]) -> np.ndarray | None:
    if form.dtype is None:
        return None
    shape = [sizes[size] if isinstance(size, str) else size for size in (*lead, *form.shape)]
    return np.zeros(shape, form.dtype).view(Loose)
