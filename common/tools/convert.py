"""What the five `tools/data.py convert` share: which sources to convert, their split, and a proof.

A "source" is one input: a capture, video, object or stereo pair. It is known by its name, and is
converted again if its files or the options differ. If it has lost images, its old samples are set
aside. To protect the stored samples and the split, two things are refused: other images under a
stored name, and a stored source's images under a new name.

    with locked(out):
        sources = Sources(outputs, root, [Source(...), ...], stored)
        sources.split(val, rule)
        with sources.converting():
            sources.convert(items, write, unit)

OUT/.written/sources.jsonl gets a new line, an `Entry`, whenever a source changes.
"""

import hashlib
import json
import os
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, fields
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from .. import __version__, system
from ..bars import progress_bar
from ..errors import is_io_error, noting, plural, some_of
from ..files import index, storage
from ..files.disk import exists, fingerprint, write_whole
from ..files.outputs import RECORDS, InTheWay, Item, Outputs, Stage, append_lines, read_lines
from ..files.outputs import unstaged
from ..files.packed import packed_at
from ..verdict import Finding, left_out_notes

_RECORD = f"{RECORDS}/sources.jsonl"
_STAYING = "the converted samples stay until you delete them, or convert into a new folder"


@dataclass
class Entry:
    """The state of one source, stored as one line of sources.jsonl."""

    name: str  # in the converted set
    given: str = ""  # the source's own name. Up to 0.22, `name` could differ from it
    root: str = ""  # the folder in which the source was found
    files: dict[str, list] = field(default_factory=dict)  # {file key: fingerprint}
    images: list[int] = field(default_factory=list)  # see `Source.image_id`
    side: str | None = None
    held: list[int] = field(default_factory=list)  # if side is BOTH: the held-out images, if known
    val: int | None = None  # --val when it was last converted
    listed: list[str] | None = None  # moge only: the frames already added to the sample lists
    notes: dict[str, Any] = field(default_factory=dict)  # converter-specific data


@dataclass(eq=False)
class Source:
    """One input of `convert`: a capture, video, object or stereo pair."""

    given: str  # its name
    path: Path | str
    images: Mapping[str, Path | str]  # {key, such as a relative path: file}
    others: Mapping[str, Path | str]  # labels, cameras: all other files that affect the result
    options: Any = None  # whatever else affects the result
    recording: str = ""  # the recording that this source is part of, if any
    entry: Entry = field(init=False)
    earlier: Entry | None = field(init=False, default=None)

    @property
    def name(self) -> str:
        return self.entry.name

    @property
    def side(self) -> str | None:
        return self.entry.side

    @property
    def has_lost_images(self) -> bool:
        """Whether its stored samples may be the only copy of some images."""
        if self.earlier is None:
            return False
        before, now = self.earlier.images, self.entry.images
        if before == now:
            return not before
        earlier = {key: _image_id(self.earlier, key) for key in self.images}  # also right views
        is_replaced = any(earlier[key] not in (None, self.image_id(key)) for key in earlier)
        return not before or is_replaced or bool(Counter(before) - Counter(now))

    def image_id(self, key: str) -> int | None:
        """Returns a content ID of the image `key`, equal for all its copies; None if missing."""
        return _image_id(self.entry, key)

    def job(self, *more: object) -> str:
        """Returns a digest of the source's files, its options, the version and `more`."""
        contents = [(key, size, value) for key, (size, _, value) in self.entry.files.items()]
        text = _as_json([__version__, contents, self.options, more])
        return hashlib.sha256(text.encode()).hexdigest()[:16]


_as_json = json.JSONEncoder(default=str, sort_keys=True).encode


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
    known = {it.name for it in fields(Entry)}
    for line in read_lines(out / _RECORD):
        with suppress(TypeError, AttributeError):
            yield Entry(**{key: value for key, value in line.items() if key in known})


class Sources:
    """The inputs of one `convert` command, each with its entry in sources.jsonl.

    root: the folder in which the sources were found.
    stored: {name: split} of the sources whose samples are in the converted set.
    """

    def __init__(
        self, outputs: Outputs, root: Path, sources: Sequence[Source], stored: Mapping[str, str]
    ) -> None:
        self.outputs = outputs
        self.all = sources
        self.stored = stored
        self.unchanged = 0  # the number of sources that need not be converted again
        self.torn: set[str] = set()  # failed sources of which a killed command has left a part
        self._record = outputs.folder / _RECORD
        self._mark = outputs.folder / storage.UNFINISHED
        self.entries = {entry.name: entry for entry in read_entries(outputs.folder)}
        self._saved = dict(self.entries)
        for name in stored.keys() - self.entries.keys():  # 0.12 wrote no entries
            self.entries[name] = Entry(name, name, side=stored[name])
        self.absent = dict(self.entries)  # the entries of no current source
        self._match(system.with_slashes(os.path.realpath(root)))
        roots = {
            "",
            *(it.root for source in sources for it in (source.entry, source.earlier) if it),
        }
        self.missing = [entry for entry in self.absent.values() if entry.root in roots]
        for path in (Path(root, it.given or it.name) for it in self.missing if it.name in stored):
            if storage.is_denied(path):
                raise PermissionError(f"{path}: permission denied: ask its owner for read access")
        self._refuse_other_images()
        self._refuse_renamed()
        # --overwrite converts everything again, unless it resumes an interrupted conversion
        is_continued = set(read_lines(self._mark)).issuperset(it.name for it in sources)
        self.may_keep = not outputs.overwrite or is_continued

    def _match(self, root: str) -> None:
        """Gives each source an entry with its present files, and the rest of its earlier one."""
        counts = Counter(source.given for source in self.all)
        if twice := [name for name, count in counts.items() if count > 1]:
            raise ValueError(f"{root}: two sources are named {twice[0]}: rename one")
        by_name = {it.given: it for it in self.entries.values()} | self.entries
        here = [it for it in self.entries.values() if it.root == root and it.given]
        by_name |= {it.given: it for it in sorted(here, key=lambda it: it.name == it.given)}
        for source in progress_bar(self.all, "comparing sources", unit="source", delay=1):
            storage.refuse_unstorable(source.path, [source.given, *source.images])
            earlier = by_name.get(source.given)
            if earlier and self.absent.pop(earlier.name, None) is None:
                fault = f"{source.given} is the name of another source in {self.outputs.folder}"
                raise InTheWay(f"{fault}: rename it")
            before = earlier or Entry(source.given)
            paths = chain(source.images.items(), source.others.items())
            files = {key: _fingerprint(path, before.files.get(key)) for key, path in paths}
            entry = _copy(before, given=source.given, root=root, files=files)
            source.earlier, source.entry = earlier, entry
            entry.images = [image for image in map(source.image_id, source.images) if image]
            self.entries[entry.name] = entry

    def _refuse_other_images(self) -> None:
        """Most images must be as before: those of the same key, as --stride may differ, or any."""
        for source in [] if self.outputs.overwrite else self.all:
            before, images = source.earlier, set(source.entry.images)
            if not (before and before.images and images and source.has_lost_images):
                continue
            keys = [key for key in source.images if _image_id(before, key)]
            if not keys and before.root == source.entry.root:  # other frames, as by --stride
                continue
            same = sum(source.image_id(key) in (None, _image_id(before, key)) for key in keys)
            shared = len(images.intersection(before.images))
            is_other = 2 * shared < min(len(images), len(set(before.images)))
            if source.name in self.stored and is_other and 2 * same < max(len(keys), 1):
                fault = f"{source.name} in {self.outputs.folder} was made from other images"
                remedy = "rename the source, or replace it with --overwrite"
                raise InTheWay(f"{fault} than {source.path}: {remedy}")

    def _refuse_renamed(self) -> None:
        """Else the set would have the images twice, perhaps for both training and validation."""
        owners = defaultdict(list)
        for name in self.absent.keys() & self.stored.keys():
            for image in set(self.absent[name].images):
                owners[image].append(name)
        for source in self.all if owners else []:
            if source.name in self.stored and not source.has_lost_images:
                continue
            shared = Counter(name for it in set(source.entry.images) for name in owners.get(it, ()))
            for name, count in shared.items():
                other = self.absent[name]
                keys = [
                    key for key in source.images if _image_id(other, key)
                ]  # --stride may differ
                same = sum(source.image_id(key) == _image_id(other, key) for key in keys)
                fewest = min(len(set(it.images)) for it in (other, source.entry))
                if 2 * count > fewest or (same > 1 and 2 * same > len(keys)):
                    fault = f"{source.path} has the images of {name} in {self.outputs.folder}"
                    raise InTheWay(f"{fault}: restore that name, or convert into a new folder")

    def foreign(self) -> set[str]:
        """Returns the names of the entries that were converted from another source folder."""
        return self.absent.keys() - {entry.name for entry in self.missing}

    def split(self, val: int, rule: Callable[[Sequence[Source]], Sequence[str]]) -> None:
        """Assigns each source to training, validation or both, and stores that in `entry.side`.

        rule(sources): returns the splits that these sources would get in a first conversion.
        """
        is_emptied = not self.stored and not exists(self._mark)  # by the user, and not by a kill
        known = [source for source in self.all if source.side and not is_emptied]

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
            is_cut_again = before.side == BOTH and before.images not in ([], source.entry.images)
            if before.side and (before.side != source.side or is_cut_again):
                moves[before.side, source.side].append(source.name)
        return moves

    def earlier_vals(self) -> set[int]:
        """The values of --val that these sources were last converted with."""
        entries = (source.earlier for source in self.all if source.earlier)
        return {entry.val for entry in entries if entry.val is not None}

    def is_current(self, source: Source, item: Item) -> bool:
        """Returns whether the converted files of `source` are up to date.

        If so, `source.entry.notes` holds what its last conversion passed to `finish`.
        """
        is_current = self.may_keep and source.entry.notes.get("job") == item.job
        is_current = is_current and self.outputs.is_done(item)
        if is_current:
            self.unchanged += 1
            self.save([source])  # the times of its files may be new
        return is_current

    def resuming(self, source: Source, item: Item) -> AbstractContextManager[Stage]:
        """`Outputs.resuming`, which sets the old samples aside if the source has lost images."""
        return self.outputs.resuming(item, keep_earlier=source.has_lost_images)

    def convert(
        self, items: Mapping[Source, Item], write: Callable[[Source, Item], dict | None], unit: str
    ) -> dict[Source, str]:
        """Converts each source that is not up to date, by calling write(source, item).

        `write` may return a dict to store in the source's `entry.notes`. Returns {source: error
        message} for the sources that failed; their earlier samples are kept.
        """
        self.outputs.check(items.values())
        failed = {}
        for source, item in progress_bar(items.items(), "convert", unit=unit):
            faults = []
            with noting(faults):
                if not self.is_current(source, item):
                    self.finish(source, item, **write(source, item) or {})
            if faults:
                failed[source] = self.outputs.with_earlier(item, faults[0])
                if self.outputs.is_torn(item):
                    self.torn.add(source.name)
        return failed

    def finish(self, source: Source, item: Item, **notes: Any) -> None:
        """Records that a source is converted, and need not be converted again."""
        source.entry.notes = {"job": item.job, **notes}
        self.save([source])

    def save(self, sources: Iterable[Source]) -> None:
        """Stores the entries of sources whose samples are those of their present files."""
        self._save(source.entry for source in sources)

    def _save(self, entries: Iterable[Entry]) -> None:
        changed = [entry for entry in entries if entry != self._saved.get(entry.name)]
        if changed:
            append_lines(self._record, map(vars, changed))
        for entry in changed:
            self._saved[entry.name] = _copy(entry)

    def _save_plans(self) -> None:
        """Stores the split and the notes, but leaves the files that the samples were made from."""
        planned = []
        for source in self.all:
            if source.entry != (before := self._saved.get(source.name, Entry(source.name))):
                planned.append(_copy(source.entry, files=before.files, images=before.images))
        self._save([*planned, *(_copy(it, val=None) for it in self.missing)])

    @contextmanager
    def converting(self) -> Iterator[None]:
        """Marks the set as unfinished during the block, so that training refuses it after a kill.

        A command that ends before it has changed a sample restores the mark and the split.
        """
        pending = set(read_lines(self._mark))
        names = {source.name for source in self.all}
        size = self._record.stat().st_size if self._record.exists() else 0
        try:
            self._write_mark(pending | names)
            append_lines(self._mark, sorted(names)[:1])  # fails now on a mount that cannot append
            self._save_plans()
            yield
            self._save_plans()
        except BaseException:
            if not self.outputs.has_written:
                with suppress(OSError):
                    if size:
                        os.truncate(self._record, size)
                    else:
                        self._record.unlink(missing_ok=True)
                    self._write_mark(pending)
            raise
        if self.outputs.has_written or pending:  # a stored index may watch only some of the scenes
            for part in ("", "train", "val", "kubric"):
                index.forget(self.outputs.folder / part)
        self._write_mark(pending - names - {entry.name for entry in self.missing} | self.torn)
        if self.unchanged:
            share = f"{self.unchanged} of {plural(len(self.all), 'source')}"
            print(f"{share} unchanged, not converted again")

    def _write_mark(self, names: set[str]) -> None:
        if names:
            write_whole(self._mark, (f"{json.dumps(name)}\n".encode() for name in sorted(names)))
        else:
            self._mark.unlink(missing_ok=True)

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


def _copy(entry: Entry, **changes: Any) -> Entry:
    values: dict[str, Any] = vars(entry) | {"notes": dict(entry.notes)} | changes
    return Entry(**values)


def _image_id(entry: Entry, key: str) -> int | None:
    size, _, value = entry.files.get(key, (0, 0, 0))
    return size << 32 | value if size else None


def _fingerprint(path: Path | str, earlier: list | None) -> list:
    """Returns [size, time, checksum] of a file, which may be inside a packed data set.

    Returns zeros for a missing file; the conversion reports that later.
    """
    try:
        if not packed_at(path)[0]:
            return fingerprint(path, earlier)
        content = storage.read_bytes(path)
    except OSError as error:
        if is_io_error(error):
            raise
        return [0, 0, 0]
    return [len(content), 0, zlib.crc32(content)]


# ------------------------------------------------------------------------------ the split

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


# ------------------------------------------------------------------------------ the proof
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
