"""Tracks the inputs of `tools/data.py convert` across conversions. See docs/data-formats.md.

A "source" is one input: a capture, video, object or stereo pair.

    sources = Sources(outputs, root, [Source(...), ...], stored)    # recognises and names them
    sources.check(items)
    sources.split(val, rule)
    with sources.converting():
        sources.convert(items, write, unit)

OUT/.written/sources.jsonl (the "record") gets a new line, an `Entry`, whenever a source changes.
The last line for a name is that source's current state.

Matching a source to its entry is heuristic, so it must never lose data. If a source has lost images
since it was converted, its old samples are backed up before being replaced: see files/set_aside.py.
"""

import hashlib
import json
import os
import re
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import chain, count
from pathlib import Path
from typing import Any

import numpy as np

from .. import __version__
from ..bars import progress_bar
from ..errors import is_full, is_io_error, noting, plural, some_of
from ..files import index, storage
from ..files.disk import fingerprint
from ..files.outputs import RECORDS, Item, OtherSource, Outputs, source_paths, unstaged
from ..files.storage import is_denied
from ..files.unfinished import append_lines, marked_unfinished, read_lines, unfinished_in
from ..verdict import Finding, left_out_notes

_RECORD = f"{RECORDS}/sources.jsonl"
_STAYING = "the converted samples stay until you delete them, or convert into a new folder"
_IMAGE = re.compile(r"\.(png|jpe?g|tiff?|bmp|webp|heic|ppm|pgm)$", re.IGNORECASE)
_LABEL = re.compile(
    "(?<![a-z])(depth|mask|confidence|normal|seg|label|instance)s?(?![a-z])", re.IGNORECASE
)


@dataclass
class Entry:
    """The state of one source, stored as one line of sources.jsonl."""

    name: str  # the source's name in the converted set
    given: str = ""  # the name that the source would get if it were new
    paths: list[str] = field(default_factory=list)  # absolute, and relative to the converted set
    files: dict[str, list] = field(default_factory=dict)  # {file key: fingerprint}
    root: str = ""  # the folder in which the source, or a link to it, was found
    images: list[int] = field(default_factory=list)  # see `Source.image_id`
    side: str | None = None
    held: list[int] = field(default_factory=list)  # if side is BOTH: the held-out images, if known
    val: int | None = None  # --val when it was last converted
    is_missing: bool = False
    notes: dict[str, Any] = field(default_factory=dict)  # converter-specific data
    listed: list[str] | None = None  # moge only: the frames already added to the sample lists
    # The next two flags are cleared once the source has been converted
    lacks_images: bool = False  # the source lacks images that its stored samples were made from
    lists_fewer: bool = False  # `images` omits some images of the stored samples
    lists_skipped: bool = False  # written by 0.13, where `images` included those --stride skips

    def contents(self) -> set[tuple[int, int]]:
        return {(size, value) for size, _, value in self.files.values()}


@dataclass(eq=False)
class Source:
    """One input of `convert`: a capture, video, object or stereo pair.

    The keys of `images` and `others` must stay the same if the source is renamed.
    """

    given: str
    path: Path
    images: Mapping[str, Path | str]  # the images by which the source is recognized
    others: Mapping[str, Path | str]  # labels, cameras: all other files that affect the result
    options: Any = None  # whatever else affects the result
    recording: str = ""  # the recording that this source is part of, if any
    # The images that --stride skips. Needed only if the keys are not paths
    skipped: Mapping[str, Path] = field(default_factory=dict)
    entry: Entry = field(init=False)
    earlier: Entry | None = field(init=False, default=None)

    @property
    def name(self) -> str:
        return self.entry.name

    @property
    def side(self) -> str | None:
        return self.entry.side

    def numbered(self, number: int) -> str:
        """Returns an alternative name, for use if `given` is already taken."""
        return f"{self.given}_{number}"

    def image_id(self, key: str) -> int | None:
        """Returns a content ID of the image `key`, equal for all its copies; None if missing."""
        size, _, value = self.entry.files.get(key, (0, 0, 0))
        return size << 32 | value if size else None

    def job(self, *more: object) -> str:
        """Returns a digest of the source's files, its options, the version and `more`.

        It is used as `Item.job`: the source is converted again if the digest changes.
        """
        contents = [(key, size, value) for key, (size, _, value) in self.entry.files.items()]
        text = json.dumps([__version__, contents, self.options, more], default=str, sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()[:16]


def of_frames(
    given: str, path: Path, frames: Iterable[Sequence[Path]], others: Iterable[Path], options: Any
) -> Source:
    """Builds a `Source` from the files of its frames.

    frames: the files of each frame to convert, image first. others: files shared by all frames.
    """
    key = lambda file: Path(os.path.relpath(file, path)).as_posix()
    frames = list(frames)
    images = {key(image): image for image, *_ in frames}
    labels = [file for files in frames for file in files[1:]]
    rest = {key(file): file for file in chain(others, labels)}
    return Source(given, path, images, rest, options)


def as_note(finding: Finding) -> list:
    """Converts a data check's result to a list, for storing in sources.jsonl.

    `Finding(name, *note)` restores the result from that list.
    """
    return [float(finding.fit), finding.fault, finding.setting, bool(finding.proven), finding.error]


def has_record(out: Path) -> bool:
    return (out / _RECORD).exists()


def is_output_inside(out: Path, root: Path) -> bool:
    """Returns whether `out` is inside the source folder `root` and holds an earlier conversion."""
    return root.resolve() in out.resolve().parents and (out / RECORDS).is_dir()


def read_entries(out: Path) -> Iterator[Entry]:
    """Yields the entries in the sources.jsonl of the converted set `out`, skipping damaged ones."""
    for line in read_lines(out / _RECORD):
        try:
            entry = Entry(**{"lists_skipped": "listed" not in line} | line)
        except TypeError:
            continue
        yield entry


def files_below(folder: Path, out: Path) -> tuple[dict[str, Path], dict[str, Path]]:
    """Lists the files below `folder`, except those in `out`, as (images, other files).

    Both are {relative name: path}. Label maps, such as depth or masks, count as other files.
    """
    inner = source_paths(out, folder)[1]
    images, others = {}, {}
    for name in storage.walk(folder)[0]:
        if not name.startswith(f"{inner}/") and not os.path.basename(name).startswith("."):
            is_image = _IMAGE.search(name) and not _LABEL.search(name)
            (images if is_image else others)[name] = folder / name
    return images, others


class Sources:
    """The inputs of one `convert` command, each matched with its entry in sources.jsonl.

    root: the folder in which the sources were found.
    stored: {name: split} of the sources that are already in the converted set. They may have no
        entry if an older version converted them.
    """

    def __init__(
        self, outputs: Outputs, root: Path, sources: Sequence[Source], stored: Mapping[str, str]
    ) -> None:
        self.outputs = outputs
        self.all = sources
        self.stored = stored
        self.unchanged = 0
        self._root = source_paths(root, outputs.folder)[0]
        self._record = outputs.folder / _RECORD
        self._saved: dict[str, int] = {}  # hashes of the lines
        self.entries: dict[str, Entry] = {}
        for entry in read_entries(outputs.folder):
            self.entries[entry.name] = entry
            self._saved[entry.name] = hash(repr(vars(entry)))
        unknown = [name for name in stored if name not in self.entries]
        if unknown and has_record(outputs.folder):
            print(f"{self._record} has no entry for {some_of(unknown)}: matching by name instead")
        for name in unknown:
            paths = outputs.recorded_source(Item(name)) or []
            self.entries[name] = Entry(name, name, paths, side=stored[name])
        self._before = dict(self.entries)
        self.absent = dict(self.entries)  # the entries that match none of the current sources
        self._recognise()
        self._protect()
        self.missing = [entry for entry in self.absent.values() if self._is_gone(entry)]
        # --overwrite converts everything again, unless it resumes an interrupted conversion
        is_continued = unfinished_in(outputs.folder).issuperset(it.name for it in sources)
        self.may_keep = not outputs.overwrite or is_continued

    def _recognise(self) -> None:
        """Matches each source with its entry from an earlier conversion.

        Tries in this order: same path and images, same images, same path, same name.
        """
        at_path = defaultdict(list)
        for entry in sorted(self.entries.values(), key=lambda entry: entry.is_missing):
            for path in entry.paths:
                at_path[path].append(entry)

        def in_its_place(source: Source) -> list[Entry]:
            found = (entry for path in source.entry.paths for entry in at_path.get(path, ()))
            return [entry for entry in found if entry.name in self.absent]

        for source in progress_bar(self.all, "comparing sources", unit="source", delay=1):
            source.entry = Entry("", source.given, source_paths(source.path, self.outputs.folder))
            source.entry.root = self._root
            candidates = in_its_place(source)
            _read_files(source, candidates[0].files if candidates else {})
            self._match(source, _most_similar(source, candidates))

        with_image = defaultdict(list)
        for entry in filter(self._is_gone, self.absent.values()):
            for image in set(entry.images):
                with_image[image].append(entry)
        for source in [source for source in self.all if not source.earlier]:
            found = {it.name: it for image in source.entry.images for it in with_image[image]}
            candidates = [entry for entry in found.values() if self._may_replace(source, entry)]
            self._match(source, _most_similar(source, candidates))
        for source in [source for source in self.all if not source.earlier]:
            self._match(source, next(iter(in_its_place(source)), None))

        for source in self.all:
            source.entry.name = source.name or self._name(source)
            self.entries[source.name] = source.entry

    def _protect(self) -> None:
        """Flags the sources that have lost images, so that their old samples get backed up."""
        for source in self.all:
            before = self._before.get(source.name)
            if before:
                dropped = set(before.images).difference(source.entry.images)
                source.entry.lists_fewer = before.lists_fewer or bool(dropped)
            if before and not self.outputs.overwrite:
                is_known = before.files or source.name not in self.stored
                has_all = is_known and not before.lists_fewer and _share_left(source, before) == 1
                source.entry.lacks_images = before.lacks_images or not has_all
            if source.entry.lacks_images:
                self.outputs.irreplaceable.add(source.name)

    def _may_replace(self, source: Source, entry: Entry) -> bool:
        """Returns whether `source`, found at a new path, may replace the samples of `entry`.

        Common images are not enough: they may now come with other labels, and the entry's samples
        may be the only copy of the old labels. All files of `entry` must therefore match if it had
        another name and came from outside the folder being converted, or if the images are outside
        `source.path`.
        """
        if entry.name not in self.absent:
            return False
        if entry.given != source.given and _share_left(source, entry) <= 0.5:  # only an excerpt
            return False
        are_own = not any(key.startswith("../") for key in source.images)
        if are_own and (self.is_in_root(entry) or entry.given == source.given):
            return True
        return entry.contents() <= source.entry.contents()

    def _match(self, source: Source, entry: Entry | None) -> None:
        if entry:
            source.earlier = self.absent.pop(entry.name)
            source.entry.name = entry.name
            source.entry.side = entry.side
            source.entry.held = entry.held
            source.entry.val = entry.val
            source.entry.listed = entry.listed
            source.entry.notes = dict(entry.notes)
            source.entry.images = source.entry.images or entry.images  # if all are unreadable now

    def _name(self, source: Source) -> str:
        """Returns the name in the converted set for a source that has matched no entry so far.

        A name that is taken gets a number, unless the source can take over the unmatched entry of
        that name. `Outputs` then decides whether that entry's files may be overwritten.
        """
        name = source.given
        namesake = self.absent.get(name)
        if namesake and not namesake.files:
            self._match(source, namesake)
        elif namesake and namesake.given == name and not self._contains(namesake.paths[:1]):
            del self.absent[name]
        elif name in self.entries:
            numbered = map(source.numbered, count(2))
            return next(it for it in numbered if it not in self.entries)
        return name

    def is_in_root(self, entry: Entry) -> bool:
        return self._contains([*entry.paths[:1], entry.root])

    def _contains(self, paths: list[str]) -> bool:
        return any(f"{path}/".startswith(f"{self._root}/") for path in paths)

    def foreign(self) -> set[str]:
        """Returns the names of the entries that were converted from another source folder."""
        return {it.name for it in self.absent.values() if it.paths and not self.is_in_root(it)}

    def _is_gone(self, entry: Entry) -> bool:
        """Whether the source of an unmatched `entry` has disappeared.

        False if it still exists outside the folder that is being converted.
        """
        places = [os.path.join(self.outputs.folder.resolve(), path) for path in entry.paths]
        denied = next(filter(is_denied, places), None)
        if denied and self.is_in_root(entry):
            raise PermissionError(f"{denied}: permission denied: ask its owner for read access")
        is_there = denied or any(storage.is_dir(path) or storage.is_file(path) for path in places)
        return bool(entry.paths) and (self.is_in_root(entry) or not is_there)

    def split(self, val: int, rule: Callable[[Sequence[Source]], Sequence[str]]) -> None:
        """Assigns each source to training, validation or both, and stores that in `entry.side`.

        rule(sources): returns the splits that these sources would get in a first conversion.
        """
        # If `stored` is empty, the converted set was emptied and the recorded splits do not count
        known = [source for source in self.all if source.side and self.stored]

        def by_rule() -> set[str]:
            return {it.name for it, side in zip(known, rule(known), strict=True) if side != TRAIN}

        held = {source.name for source in known if source.side != TRAIN}
        stored = [self.stored[name] for name in self.stored.keys() - self.foreign()]
        size = len(stored) - stored.count(TRAIN)
        if not known or is_other_val(val, self.earlier_vals(), held, size, by_rule):
            sides = rule(self.all) if val else [TRAIN] * len(self.all)
            for source, side in zip(self.all, sides, strict=True):
                source.entry.side = side
        trained = {source.recording for source in known if source.side != VAL}
        held_out = {source.recording for source in known} - trained - {""}
        for source in self.all:
            source.entry.side = source.side or (VAL if source.recording in held_out else TRAIN)
            source.entry.val = val
        self.report_sides(self._moves())

    def _moves(self) -> dict[tuple[str, str], list[str]]:
        moves = defaultdict(list)
        for source in self.all:
            before = source.earlier or source.entry
            is_cut_again = before.side == BOTH and not _has_same_frames(source, before)
            if before.side and (before.side != source.side or is_cut_again):
                moves[before.side, source.side].append(source.name)
        return moves

    def earlier_vals(self) -> set[int]:
        """The values of --val that these sources were last converted with."""
        entries = (source.earlier for source in self.all if source.earlier)
        return {entry.val for entry in entries if entry.val is not None}

    def check(self, items: Mapping[Source, Item]) -> None:
        """Checks that each source's output files (`items`) may be written, and raises if not.

        Without --overwrite, raises OtherSource if a source has the name of a different, already
        converted recording, whose samples may be its only remaining copy. Then stores the new paths
        of sources that have moved, and calls `Outputs.check`.
        """
        folder = self.outputs.folder
        for source in [] if self.outputs.overwrite else self.all:
            before = self._before.get(source.name)
            is_stored = source.name in self.stored or (folder / source.name).exists()
            if is_stored and before and before.files and _share(source, before) <= 0.5:
                fault = f"{source.name} in {folder} was made from other images than {source.path}"
                raise OtherSource(f"{fault}: rename the source, or replace it with --overwrite")
        for source, item in items.items():
            if source.earlier and source.earlier.files:
                self.outputs.relocate(item)
        self.outputs.check(items.values())

    def is_current(self, source: Source, item: Item) -> bool:
        """Returns whether the converted files of `source` are up to date.

        If so, `source.entry.notes` holds what its last conversion passed to `finish`.
        """
        is_current = self.may_keep and source.entry.notes.get("job") == item.job
        is_current = is_current and self.outputs.progress(item) == "done"
        is_current = is_current and not is_io_error(source.entry.notes)  # frames were skipped
        self.unchanged += is_current
        return is_current

    def convert(
        self, items: Mapping[Source, Item], write: Callable[[Source, Item], dict | None], unit: str
    ) -> dict[Source, str]:
        """Converts each source that is not up to date, by calling write(source, item).

        `write` may return a dict to store in the source's `entry.notes`. Returns {source: error
        message} for the sources that failed; their earlier samples are kept.
        """
        failed = {}
        for source, item in progress_bar(items.items(), "convert", unit=unit):
            faults = []
            with noting(faults):
                if not self.is_current(source, item):
                    self.finish(source, item, **write(source, item) or {})
            if faults:
                failed[source] = self.outputs.with_earlier(item, faults[0])
        return failed

    def finish(self, source: Source, item: Item, **notes: Any) -> None:
        """Record that a source is converted, and need not be converted again."""
        if reserved := source.entry.notes.get("reserved"):  # moge's split has yet to use it
            notes["reserved"] = reserved
        source.entry.notes = {"job": item.job, **notes}
        source.entry.lacks_images = source.entry.lists_fewer = False
        self.save(source)

    @contextmanager
    def converting(self) -> Iterator[None]:
        """Context manager for converting. Saves sources.jsonl first, in case of an interruption."""
        folder = self.outputs.folder
        self._report_names()
        for entry in self.missing:
            entry.is_missing = True
            entry.val = None
        size_before = self._record.stat().st_size if self._record.exists() else 0
        names = (source.name for source in self.all)
        size_planned = None
        try:
            with marked_unfinished(folder, names, (entry.name for entry in self.missing)):
                self.save()
                size_planned = self._record.stat().st_size
                yield
                self.save()
        except BaseException as error:
            is_stopped = not isinstance(error, Exception) or is_full(error)
            has_begun = is_stopped and self.outputs.has_written
            if size_planned and not has_begun and size_planned == self._record.stat().st_size:
                self._undo(size_before)
            raise
        finally:
            self.outputs.aside.report()
        if self.unchanged < len(self.all):  # a cached index may watch only some of the scenes
            for part in ("", "train", "val", "kubric"):
                index.forget(folder / part)
        if self.unchanged:
            share = f"{self.unchanged} of {plural(len(self.all), 'source')}"
            print(f"{share} unchanged, not converted again")

    def _undo(self, size: int) -> None:
        """Truncates sources.jsonl to its earlier `size` after a command that converted nothing.

        This keeps a mistaken command from changing the training/validation split.
        """
        os.truncate(self._record, size)
        if not size:
            self._record.unlink()

    def save(self, source: Source | None = None) -> None:
        """Appends the entries that have changed to sources.jsonl. source: save only its entry."""
        entries = [source.entry] if source else self.entries.values()
        hashes = {entry.name: hash(repr(vars(entry))) for entry in entries}
        changed = [name for name in hashes if hashes[name] != self._saved.get(name)]
        append_lines(self._record, (vars(self.entries[name]) for name in changed))
        self._saved |= hashes

    def _report_names(self) -> None:
        folder = self.outputs.folder
        changed = (it for it in self.all if not it.earlier or it.earlier.given != it.given)
        renamed = [it for it in changed if it.name != it.given]
        kept = [f"{it.given} as {it.name}" for it in renamed if it.earlier]
        if kept:
            print(f"{folder}: renamed sources keep their names: {some_of(kept)}")
        new = [f"{it.given} as {it.name}" for it in renamed if not it.earlier]
        if new:
            print(f"{folder}: stored under other names, because theirs are taken: {some_of(new)}")

    def report_missing(self, fate: str = _STAYING) -> None:
        """Warns about sources that have disappeared but still have converted samples.

        fate: the end of the warning, which says what happens to those samples.
        """
        names = [entry.name for entry in self.missing if entry.name in self.stored]
        if names:
            print(f"WARNING: {self.outputs.folder}: source missing for {some_of(names)}: {fate}")

    def report_sides(self, moves: Mapping[tuple[str, str], list[str]]) -> None:
        """Warns about sources that have changed split, and recordings that are in both splits.

        moves: {(old split, new split): names of the sources}.
        """
        sides = defaultdict(set)
        for source in self.all:
            if source.side:  # else it has not been converted
                sides[source.recording or source.name].add(source.side)
        warn_of_moves(self.outputs.folder, moves)
        divided = [name for name, found in sides.items() if BOTH in found or len(found) > 1]
        warn_of_one_recording(divided)


def _read_files(source: Source, earlier: Mapping[str, list]) -> None:
    files = {**source.images, **source.others}
    is_large = len(files) >= 100  # for a stereo pair, a progress bar costs more than the reading
    for key in progress_bar(files, source.given, unit="file", delay=1) if is_large else files:
        source.entry.files[key] = _fingerprint(files[key], earlier.get(key))
    source.entry.images = [image for image in map(source.image_id, source.images) if image]


def _fingerprint(path: Path | str, earlier: list | None) -> list:
    """Returns [size, time, checksum] of a file, which may be inside a packed data set.

    Returns zeros for an unreadable file; the conversion reports the error later.
    """
    with suppress(OSError):
        return fingerprint(path, earlier)
    with suppress(OSError, ValueError):
        content = storage.read_bytes(path)
        return [len(content), 0, zlib.crc32(content)]
    return [0, 0, 0]


def _share(source: Source, entry: Entry) -> float:
    """Returns the fraction of images that `source` and `entry` have in common.

    The denominator is the most that they could have in common, because --stride may have changed.
    Above 0.5, the two count as the same recording.
    """
    images = set(source.entry.images)
    known = {size << 32 | value for size, value in entry.contents()}.union(entry.images)
    same_names = len(source.images.keys() & entry.files.keys())
    possible = min(len(images), len(set(entry.images)), same_names or len(images))
    share = min(len(images & known) / possible, 1.0) if possible else float(not entry.images)
    return share if share > 0.5 else _share_left(source, entry)


def _share_left(source: Source, entry: Entry) -> float:
    """Returns the fraction of the images of `entry` that `source` still has.

    Images that are on disk but are not being converted now, as with a larger --stride, count too.
    To find them, only files with the name of a missing image are read.
    """
    images = set(entry.images)
    missing = images.difference(source.image_id(key) for key in source.images)
    for key, earlier in entry.files.items() if missing else ():
        image = earlier[0] << 32 | earlier[2]
        path = source.skipped.get(key) or source.path / key
        if image in missing and storage.is_file(path):
            size, _, value = _fingerprint(path, earlier)
            missing.discard(size << 32 | value)
    return 1 - len(missing) / len(images) if images else 1.0


def _has_same_frames(source: Source, before: Entry) -> bool:
    if before.lists_skipped and set(before.images).issuperset(source.entry.images):
        return _share_left(source, before) == 1
    return before.images in ([], source.entry.images)


def _most_similar(source: Source, entries: Iterable[Entry]) -> Entry | None:
    """Returns the entry most similar to `source`, or None unless over half the images match."""
    rank = lambda entry: (_share(source, entry), entry.given == source.given, not entry.is_missing)
    best = max(entries, key=rank, default=None)
    return best if best and best.images and rank(best)[0] > 0.5 else None


# ------------------------------------------------------------------------------ held out

TRAIN, VAL, BOTH = "train", "val", "both"  # a source's split ("side"); BOTH: its end is held out
_WORDS = {TRAIN: "training", VAL: "validation", BOTH: "both splits"}


def first_held_out(names: Sequence[str], count: int) -> int:
    """Returns the index of the first validation sample in `names`, which are FOLDER/NAME.

    Holds out the last `count` samples, rounded up to whole folders. If the cut falls in the first
    folder, it is not rounded. Raises ValueError if no training sample would remain.
    """
    if count >= len(names):
        raise ValueError(f"--val {count} leaves nothing to train on: try --val {len(names) // 2}")
    folders = [name.rpartition("/")[0] for name in names]
    cut = len(names) - count
    return folders.index(folders[cut]) if count and folders[0] != folders[cut] else cut


def last_recordings(total: int, val: int, unit: str) -> list[str]:
    """Returns the split of each of `total` videos or captures: the last `val` are held out.

    A single recording gets BOTH, which means that its end is held out.
    """
    if total == 1:
        return [BOTH]
    if val >= total:
        raise ValueError(f"--val {val} leaves no {unit} to train on: try --val {total // 2}")
    return [TRAIN] * (total - val) + [VAL] * val


def is_other_val(
    val: int, earlier: Collection[int], held: set[str], size: int, by_rule: Callable[[], set[str]]
) -> bool:
    """Returns whether --val has changed since the last conversion, so the split must be redone.

    earlier: the values of --val that earlier conversions stored. If there are none, a change is
        inferred from the other three arguments.
    held: the converted samples that are currently held out.
    size: the number of held-out samples that came from the folder being converted, including those
        whose source files are now missing.
    by_rule(): returns the converted samples that `val` would hold out.
    """
    if not val or earlier:
        return not val or val not in earlier
    with suppress(ValueError):  # `by_rule` raises if too few samples are converted to split
        if by_rule() < held:
            return True
    return val > size


def warn_of_moves(out: Path, moves: Mapping[tuple[str, str], list[str]]) -> None:
    """Warns about recordings that have moved between training and validation.

    moves: {(old split, new split): names of the recordings}.
    """
    for (before, now), names in moves.items():
        change = f"moved from {_WORDS[before]} to {_WORDS[now]} to match --val"
        if before == now:
            change = "split at a different frame because the frames have changed"
        risk = "" if now == TRAIN else ". Earlier runs may have trained on what is now held out"
        print(f"WARNING: {out}: {change}: {some_of(names)}{risk}")


def warn_of_one_recording(recordings: list[str]) -> None:
    if recordings:
        fault = f"training and validation samples come from one recording ({some_of(recordings)})"
        print(f"WARNING: {fault}: they may be similar, which makes validation too optimistic")


def report_split(out: Path, trained: int, held: int, val: int, unit: str) -> None:
    """Prints the training and validation counts. unit: what --val counts, in the singular."""
    print(f"{out}: {plural(trained, unit)} for training, {held} held out")
    if val and held > 2 * val:
        reason = "only whole scenes are held out, starting from the last"
        print(f"WARNING: {out}: {held} {unit}s are held out, more than twice --val {val}: {reason}")
    elif val and not held:
        remedy = "existing samples keep their split until you pass a different --val"
        print(f"WARNING: {out}: nothing is held out despite --val {val}: {remedy}")


def report_recordings(out: Path, sides: Mapping[str, str], val: int, unit: str) -> None:
    """Prints how many recordings are trained on and how many are held out.

    sides: {video or sequence: its split}. A recording with the split BOTH counts for both.
    """
    trained = sum(side != VAL for side in sides.values())
    report_split(out, trained, sum(side != TRAIN for side in sides.values()), val, unit)


# ------------------------------------------------------------------------------ proof
# Some converted samples are read back with the trainer's reader and compared with the source. Code
# that drops labels reports that with `note_left_out`, and the dropped fractions are printed with
# their reasons.

PRECISION = 1e-3  # relative tolerance between a stored value and its source
_SOURCES = 100  # the first sample of each sequence is verified, up to this many verified samples
_MUCH = 1 / 3  # warn if at least this fraction of the labels is dropped


def compare(
    what: str,
    found: np.ndarray,
    given: np.ndarray,
    slack: float = 0.0,
    precision: float = PRECISION,
) -> None:
    """Raises ValueError if the values read back (`found`) differ from the source's (`given`).

    slack: the absolute tolerance, added to the relative tolerance `precision`.
    """
    if found.shape != given.shape:
        raise ValueError(f"{what} of shape {given.shape} would be read as {found.shape}")
    if np.array_equal(found, given):  # fast path, which avoids float64 copies of images
        return
    wrong = ~np.isclose(found, given, precision, slack, equal_nan=True)
    if wrong.any():
        example = f"{given[wrong][0]:.6g} becomes {found[wrong][0]:.6g}"
        raise ValueError(
            f"{plural(wrong.sum(), 'value')} of the {what} would be misread: {example}"
        )


class Proof:
    """Verifies one conversion and counts its dropped labels.

    samples: the word for the converted samples in messages, such as "frames".
    """

    def __init__(self, samples: str) -> None:
        self.samples = samples
        self.written = 0
        self.read = 0
        self.has_failed = False
        self.kept = 0.0
        self.left_out: dict[str, float] = defaultdict(float)

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Context manager that collects the dropped labels that `note_left_out` reports.

        Read one sample inside it, and call `count` before leaving it.
        """
        token = left_out_notes.set([])
        try:
            yield
        finally:
            left_out_notes.reset(token)

    def count(self, kept: np.ndarray, weight: float = 1.0) -> None:
        """Adds a sample's kept labels (the mask `kept`) and dropped labels to the totals.

        weight: how much the sample counts if it is fully labelled.
        """
        notes = left_out_notes.get() or []
        labels = notes[0][1] if notes else np.count_nonzero(kept) / max(1, kept.size)
        labels *= weight
        for reason, _, share in notes:
            self.left_out[reason] += labels * share
            labels -= labels * share
        self.kept += labels

    def read_back(
        self, source: object, read: Callable[[], None], files: Iterable[Path], is_first: bool
    ) -> None:
        """Spot-checks a sample that has just been converted. Call this after writing each one.

        If the check fails, deletes the sample's `files` and raises ValueError.
        read: reads the sample as training does and compares it with the source. It is called for
        samples 1, 2, 4, 8 and so on, for the first sample of a sequence (`is_first`), and for every
        sample after a failure.
        """
        self.written += 1
        is_due = self.written.bit_count() == 1 or (is_first and self.read < _SOURCES)
        if not (is_due or self.has_failed):
            return
        try:
            with self.counting():  # keeps the reader's notes out of the sample's counts
                read()
        except ValueError as error:
            self.has_failed = True
            self.written -= 1
            for file in files:
                file.unlink(missing_ok=True)
                with suppress(OSError):  # the folder is not empty
                    file.parent.rmdir()
            fault = f"{source}: training could not use the result: {unstaged(str(error))}"
            raise ValueError(fault) from None
        self.read += 1

    def reasons(self) -> str:
        """Lists the reasons for dropping labels, each with its percentage; "" if there are none."""
        total = self.kept + sum(self.left_out.values())
        shares = sorted(self.left_out.items(), key=lambda entry: -entry[1])
        return "; ".join(f"{_percent(lost / total)} {reason}" for reason, lost in shares if lost)

    def report(self) -> None:
        """Prints how many samples were verified and the fraction of labels that was dropped."""
        if not self.written:  # all samples were up to date
            return
        checked = f"Verified {self.read} of {self.written} converted {self.samples}"
        print(f"{checked}: they match the source to within {PRECISION:.1%}")
        lost = sum(self.left_out.values())
        if lost:
            share = lost / (lost + self.kept)
            warning = "WARNING: " if share >= _MUCH else ""
            print(f"{warning}{_percent(share)} of the labels were dropped ({self.reasons()})")
        elif self.kept:
            print(f"100% of the labels in these {self.samples} were kept")


def _percent(share: float) -> str:
    return f"{share:.1%}" if share >= 0.001 else "under 0.1%"
