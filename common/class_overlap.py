"""Finds the items of a user's validation class that a training class has too.

An item is a copy if it has the image or the `path` of a training item. For clips and sequences,
the rule is that of files: see `overlap.is_copy`. Of a sequence, eight evenly spaced frames are
compared. A training sequence that has one of them is read whole. If one class provides both splits,
`overlap.HeldOut` compares the indices instead.

The search reads each validation item once, and 256 training items. If it finds an image or path on
both sides, it reads the other training items too. A class of over 20,000 items is never read whole,
and the log says so. A copy that the search has missed is skipped when the training reaches it.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import PurePath
from typing import Any, NamedTuple

from . import dist, watch
from .bars import progress_bar
from .data import Skipped
from .items import Item, excerpt
from .log import Logger
from .overlap import MAX_FILES, Names, Trained, is_copy
from .user_data import UserSet, digest_of, is_random

_IMAGES = ("image", "left_image", "video", "color")
_SOME = 256  # items to read of a class that is not read whole
_FRAMES = 8  # frames to read of a sequence

# {"image", "frame" or "path": the different digests or paths of that kind that an item has}
Marks = dict[str, set[str]]
Used = tuple[UserSet, Names]  # a class and the names of its items in use, which start with an index


class _Scored(NamedTuple):
    """A validation item."""

    source: str  # its class
    name: Any
    where: str  # how messages call it
    marks: Marks


def marks_of(source: UserSet, index: int) -> Marks:
    """Reads an item. One that cannot be read has no marks."""
    return _marks_in(source.peek(index, _FRAMES))


def _marks_in(items: Iterable[Item]) -> Marks:
    """items: an item, or frames of a sequence."""
    marks: Marks = defaultdict(set)
    paths: Counter[str] = Counter()
    for item in items:
        if images := [it for it in item.excerpts(_IMAGES) if it.min() < it.max()]:  # not blank
            marks["image"].add(digest_of(images))
            for frame in item.frames_of("video"):
                marks["frame"].add(digest_of([excerpt(frame)])[:16])  # the list has millions
        paths[str(item.value("path", ""))] += 1
    for path, count in paths.items():
        if path and count == 1:  # several frames share that of a video, which may be split in two
            marks["path"].add(path)
    return dict(marks)


def _all_marks_of(source: UserSet, index: int) -> Marks:
    """Reads all frames of a sequence that can be read, one at a time."""

    def frames() -> Iterator[Item]:
        for number in range(source.frame_count(index)):
            watch.progress()
            with suppress(OSError, ValueError):
                yield from source.frames(index, [number])

    with suppress(OSError, ValueError):
        return _marks_in(frames())
    return {}


def is_listed(marks: Marks, trained: Trained) -> bool:
    """Whether a run's list makes an item a copy."""
    has_item = any(mark in trained.items for mark in marks.get("image", ()))
    return has_item or bool(_copied(marks, trained.item_frames))


def _copied(marks: Marks, trained: Collection[str]) -> set[str]:
    """The marks that make an item a copy of the `trained` ones; none if it is no copy."""
    for own in marks.values():
        shared = {mark for mark in own if mark in trained}
        if is_copy(len(shared), len(own)):
            return shared
    return set()


def index_of(name: Any) -> int | None:
    index = name.split()[0]
    return int(index) if index.isdigit() else None


class OverlapCheck:
    """Compares a run's validation classes with its training classes. All ranks must create it."""

    def __init__(self, trained: Sequence[Used], validated: Sequence[Used], log: Logger) -> None:
        self.found: dict[tuple[str, Any], str] = {}  # {(a copy's class, its name): its twin}
        # On rank 0: the digests of what was read of the training classes, and those read whole
        self.items: set[str] = set()
        self.frames: set[str] = set()
        self.read_whole: set[str] = set()
        self._classes = {source.path: source for source, _ in trained}
        self._scored: dict[tuple[str, Any], _Scored] = {}  # by (class, name)
        self._owners: dict[str, list[_Scored]] = {}  # by mark
        self._twins: dict[tuple[str, int], str] = {}  # for each training sequence; "" for none
        self._followed: set[str] = set()  # marks for which the search has read a whole sequence
        self._known_whole: set[tuple[str, int]] = set()  # the sequences that were read whole
        self._log = log
        self._has_warned = False
        dist.first(lambda: self._search(trained, validated))
        results = self.found, self._owners, self._twins, self._followed
        self.found, self._owners, self._twins, self._followed = dist.gather(results)[0]

    def _search(self, trained: Sequence[Used], validated: Sequence[Used]) -> None:
        for source, names in validated:
            if self._classes.keys() - {source.path}:
                self._read_scored(source, names)
        self._index()
        for source, names in trained if self._owners else ():
            some, others = _split(names)
            self.read_whole.add(source.path)
            shared = self._read_trained(source, some)
            if shared and len(names) <= MAX_FILES:  # where there is one, there may be more
                shared |= self._read_trained(source, others)
            elif len(names) > _SOME:
                self.read_whole.discard(source.path)
                rest = "a copy among the others is skipped when the training reaches it"
                self._log.text(f"{source}: {len(some)} items were checked for overlap; {rest}")
            for scored, mark in self._copies(shared, source.path):
                self.found.setdefault((scored.source, scored.name), f"as {shared[mark]}")

    def _read_scored(self, source: UserSet, names: Names) -> None:
        if len(names) > MAX_FILES:
            names, _ = _split(names)
            self._log.text(f"{source}: only {len(names)} of its items are checked for overlap")
        unread = [name for name in names if (source.path, name) not in self._scored]
        for name, index, items in _read(source, unread):
            scored = _Scored(source.path, name, source.where(index), _marks_in(items))
            self._scored[source.path, name] = scored

    def _index(self) -> None:
        """Fills `_owners`, without the paths that identify no item."""
        owners: dict[str, list[_Scored]] = defaultdict(list)
        for scored in self._scored.values():
            for mark in set().union(*scored.marks.values()):
                owners[mark].append(scored)
        # Two folders may both have a 0001.png, so a bare file name counts only if the training
        # items are randomized and their pixels cannot be compared
        paths = {path for it in self._scored.values() for path in it.marks.get("path", ())}
        bare = {path for path in paths if len(PurePath(path).parts) == 1}
        if bare and any(map(is_random, self._classes.values())):
            bare = set()
        for path in paths:
            classes = [it.source for it in owners[path]]
            if path in bare or len(set(classes)) < len(classes):  # such as an archive's
                del owners[path]
        self._owners = dict(owners)

    def _read_trained(self, source: UserSet, names: Iterable[Any]) -> dict[str, str]:
        """Returns {mark: a training item that has it}, of the marks that validation items have."""
        shared = {}
        for _, index, items in _read(source, list(names)):
            marks = _marks_in(items)
            if items and items[0].sequence is not None:
                marks = self._follow(source, index, marks, len(items))
                self._twins[source.path, index] = ""  # what it is a copy of will not be scored
                self.frames |= marks.get("image", set())
            else:
                self.items |= marks.get("image", set())
                self.frames |= marks.get("frame", set())
            for mark in self._shared(marks):
                shared.setdefault(mark, source.where(index))
        return shared

    def _follow(self, source: UserSet, index: int, marks: Marks, count: int) -> Marks:
        """The marks of a sequence, of which `count` frames were read: all, if those leave doubt."""
        if self._leaves_doubt(marks, source.path) and (whole := _all_marks_of(source, index)):
            self._followed |= self._shared(whole)  # so that a common first frame is followed once
            return whole
        if count == _FRAMES:  # it may have more
            self.read_whole.discard(source.path)
        return marks

    def _shared(self, marks: Marks) -> set[str]:
        return {mark for mark in set().union(*marks.values()) if mark in self._owners}

    def _leaves_doubt(self, marks: Marks, source: str) -> bool:
        """Whether a scored item has some of these frames, but too few to be a copy."""
        shared = self._shared(marks)
        settled = {(it.source, it.name) for it, _ in self._copies(shared, source)}
        owners = (it for mark in shared - self._followed for it in self._owners[mark])
        keys = {(it.source, it.name) for it in owners if it.source != source}
        return any(key not in settled and key not in self.found for key in keys)

    def _copies(self, marks: Collection[str], source: str) -> Iterator[tuple[_Scored, str]]:
        """Yields (validation item, a mark) for the copies of the class `source`'s marks."""
        candidates = {}
        for mark in marks:
            candidates |= {(it.source, it.name): it for it in self._owners.get(mark, ())}
        for scored in candidates.values():
            if scored.source != source and (shared := _copied(scored.marks, marks)):
                yield scored, min(shared)

    def copies_in(self, used: Used, earlier: Trained, where: str) -> Mapping[Any, str]:
        """{name: its twin} of a validation class's items that are trained on. For rank 0.

        earlier: the list of earlier training data. where: the twin of what it has, for messages.
        """
        source, names = used
        found = {name: twin for (path, name), twin in self.found.items() if path == source.path}
        is_unread = not self._classes.keys() - {source.path}
        if is_unread and (earlier.items or earlier.item_frames):
            self._read_scored(source, names)
        for scored in self._scored.values():
            if scored.source == source.path and is_listed(scored.marks, earlier):
                found.setdefault(scored.name, where)
        return found

    def check(self, item: Item) -> None:
        """Raises Skipped if a training item, or its sequence, is a copy of one that is scored."""
        if not self._owners:
            return
        if item.sequence is None:
            twin = self._twin_of(_marks_in([item]), item.source)
        else:
            twin = self._twin_of_sequence(item, item.sequence)
        if twin:
            fault = f"{item.where} is a copy of {twin}, which is held out"
            if not self._has_warned:
                self._log.warn(f"WARNING: {fault}: such items are skipped")
            self._has_warned = True
            raise Skipped(fault)

    def _twin_of_sequence(self, frame: Item, index: int) -> str:
        source = self._classes[frame.source]
        key = source.path, index
        seen = [_marks_in([frame])]
        if key not in self._twins and (spaced := marks_of(source, index)):  # else, try again later
            self._twins[key] = self._twin_of(spaced, source.path)
            seen.append(spaced)
        is_open = not self._twins.get(key) and key not in self._known_whole
        has_doubt = is_open and any(self._leaves_doubt(marks, source.path) for marks in seen)
        if has_doubt and (whole := _all_marks_of(source, index)):
            self._twins[key] = self._twin_of(whole, source.path)
            self._known_whole.add(key)
        return self._twins.get(key, "")

    def _twin_of(self, marks: Marks, source: str) -> str:
        for scored, _ in self._copies(self._shared(marks), source):
            if (scored.source, scored.name) not in self.found:
                return scored.where
        return ""


def _split(names: Names) -> tuple[list[Any], Iterator[Any]]:
    """Returns up to 256 evenly spaced names, and the others."""
    stride = max(1, -(-len(names) // _SOME))
    some = [name for place, name in enumerate(names) if place % stride == 0]
    return some, (name for place, name in enumerate(names) if place % stride)


def _read(source: UserSet, names: list[Any]) -> Iterator[tuple[Any, int, list[Item]]]:
    """Yields (name, index, the item or some frames of it), with a progress bar."""
    for name in progress_bar(names, f"looking for copies in {source.name}", unit="item", delay=1):
        watch.progress()
        if (index := index_of(name)) is not None:
            yield name, index, source.peek(index, _FRAMES)
