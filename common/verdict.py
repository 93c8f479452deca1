"""The rule, shared by all five systems, for when the data check stops a run or only warns.

A run is stopped only if a fault is proven, which takes three conditions:

1. the labels as given fit badly, on enough labelled points,
2. a specific alternative interpretation (a "reading") of the same files fits well, and
3. extra scenes, sampled after the first suspected fault, show the same fault with the same remedy.

Any other fault gives a warning that names the scenes but does not tell the user to change a
setting. An exception inside the check also gives a warning. The measurements are made by each
system's agreement.py.

A scene does not count if it gives too little evidence: darkness, textureless surfaces, few labels,
no motion, thin objects. If `convert` proves a fault, it keeps its output and exits with code 1.
eval.py never rejects or corrects a published benchmark: --benchmark, stereo's --dataset, pi3's
--kind other than `folder`, the sets of moge/configs/eval.json, and the released TAP-Vid files.

The sample grows if any scene looks wrong. pi3, stereo and lbm look for small faults in only one of
its scenes; `check --all`, the default in pi3 and mvdiff, examines every scene.
"""

import math
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from contextvars import ContextVar
from typing import NamedTuple

import numpy as np

from .errors import caught, plural, some_of

BAD = 0.5  # labels fit badly if less than this fraction of the points agrees with them
GOOD = 0.8  # labels fit well if at least this fraction agrees
POINTS = 25  # minimum number of labelled points for such a fraction to count as evidence
SCENES = 8  # number of scenes sampled at first, and again after a suspected fault
MOST = 0.75  # fraction of the scenes with evidence that must show the same fault
NUMBER = re.compile(r"\d+\.?\d*")


class Finding(NamedTuple):
    """The result for one scene: a sequence, pair, clip, image or object."""

    name: str
    fit: float = math.nan  # how well the labels fit, by the system's own measure; NaN: cannot tell
    fault: str = ""  # what seems to be wrong, as a statement
    setting: str = ""  # the config keys that would correct it, if there are any
    proven: bool = False  # see `proves`
    error: str = ""  # why the scene could not be checked
    figures: str = ""  # what else was measured, for the log
    picture: np.ndarray | None = None  # (H, W, 3) uint8, for `tools/data.py check`

    def describe(self, order: bool = False) -> str:
        """Returns a message with the fault and, if known, the config setting that corrects it.

        order: phrase the correction as an instruction ("set ...").
        """
        if not self.setting:
            return self.fault
        if order:
            return f"{self.fault}: set {self.setting}"
        return f"{self.fault}; the labels agree better with {self.setting}"


Examine = Callable[[list[int]], list[Finding]]  # maps scene indices to their findings


def proves(given: float, other: float, points: int) -> bool:
    """Returns whether the labels fit badly as given, but well under another interpretation.

    given, other: the inlier fractions in the two cases.
    points: the number of labelled points tested, which must be at least POINTS.
    """
    return bool(points >= POINTS and given < BAD and other >= GOOD)


def guard(name: str, examine: Callable[..., Finding], *arguments: object) -> Finding:
    """Returns `examine(*arguments)` with its name set to `name`. Stores exceptions in `error`."""
    try:
        return examine(*arguments)._replace(name=name)
    except Exception as error:
        return Finding(name, error=caught(error).strip().split("\n")[0] or type(error).__name__)


def pooled(whole: Finding, singles: list[Finding]) -> list[Finding]:
    """Combines a joint finding for several scenes (`whole`) with the per-scene ones (`singles`).

    The joint measurement detects smaller faults, so its fault is normally assigned to every scene.
    The per-scene findings are kept instead if the joint fault is unproven and at least a quarter of
    the scenes have individual faults, which may explain it.
    """
    bad = sum(bool(single.fault) for single in singles)
    if whole.proven or whole.error or (whole.fault and 4 * bad < len(singles)):
        return [it if it.error else whole._replace(name=it.name) for it in singles]
    return [single._replace(figures=whole.figures) for single in singles]


def sample(count: int, examine: Examine, scenes: int = SCENES, run: int = 1) -> dict[int, Finding]:
    """Examines a stratified sample of the `count` scenes and returns {index: finding}.

    Draws `scenes` scenes and, if any shows a fault, another max(`scenes`, SCENES). All ranks draw
    the same ones. run: the number of consecutive scenes taken per draw.
    """
    rng = np.random.default_rng(0)
    remaining = np.arange(0, count, run)
    findings: dict[int, Finding] = {}
    for size in (scenes, max(scenes, SCENES)):
        starts = [int(rng.choice(part)) for part in np.array_split(remaining, size) if len(part)]
        remaining = np.delete(remaining, np.searchsorted(remaining, starts))
        items = [item for start in starts for item in range(start, min(start + run, count))]
        findings |= zip(items, examine(items), strict=True)
        if not len(remaining) or not any(finding.fault for finding in findings.values()):
            break
    return findings


def extent(checked: int, count: int) -> str:
    """Returns a suffix such as " (8 of 100 checked)", or "" if all `count` scenes were checked."""
    return f" ({checked} of {count} checked)" if checked < count else ""


def are_alike(one: Finding, other: Finding) -> bool:
    """Whether two findings have the same fault and remedy. Their numbers may differ by 10 %."""
    texts = [one.describe(), other.describe()]
    if NUMBER.sub("", texts[0]) != NUMBER.sub("", texts[1]):
        return False
    numbers = zip(*map(NUMBER.findall, texts), strict=False)
    return all(math.isclose(float(a), float(b), rel_tol=0.1) for a, b in numbers)


def groups(findings: Iterable[Finding]) -> list[list[Finding]]:
    """Groups the findings that have a fault by that fault, largest group first."""
    found: list[list[Finding]] = []
    for finding in findings:
        if not finding.fault:
            continue
        group = next((group for group in found if are_alike(group[0], finding)), None)
        if group is None:
            found.append([finding])
        else:
            group.append(finding)
    return sorted(found, key=len, reverse=True)


def proof(findings: Collection[Finding]) -> list[Finding]:
    """Returns the findings with the most common fault if they prove it for the whole set, else [].

    That takes the fraction MOST of the scenes with evidence, and at least half of all scenes. At
    least half of the returned findings must also be `proven` individually.
    """
    alike = next(iter(groups(findings)), [])
    with_evidence = sum(bool(it.fault) or not math.isnan(it.fit) for it in findings)
    is_general = len(alike) >= MOST * with_evidence and 2 * len(alike) >= len(findings)
    is_proven = 2 * sum(finding.proven for finding in alike) >= len(alike)
    return alike if is_general and is_proven else []


def decide(findings: Collection[Finding], way_out: str) -> list[str]:
    """Returns warnings for the log, or raises ValueError if a fault is proven.

    way_out: text for the error message on how to run anyway. If it is empty, as for a published
    benchmark, nothing is raised and no setting is suggested.
    """
    alike = proof(findings)
    if alike and way_out:
        first = next(finding for finding in alike if finding.proven)
        count = f"; found in {len(alike)} of {len(findings)} checked" if len(alike) > 1 else ""
        raise ValueError(f"{first.name}: {first.describe(order=True)} ({way_out}{count})")
    lines = []
    for group in groups(findings):
        fault = group[0].describe() if way_out else group[0].fault
        count = f"{len(group)} of {plural(len(findings), 'checked sample')}"
        lines.append(f"WARNING: {count} may be wrong: {names_of(group)}: {fault}")
    return lines + failures(findings)


def after_converting(findings: Collection[Finding]) -> list[str]:
    """Reports the findings of the data check after `convert` has written its output.

    Returns [error message] if a fault is proven. Otherwise prints the warnings and returns [].
    """
    try:
        warnings = decide(findings, "the files were written anyway")
    except ValueError as proven:
        return [str(proven)]
    for line in warnings:
        print(line)
    return []


def failures(findings: Iterable[Finding]) -> list[str]:
    """A warning if the check itself failed for some scenes."""
    failed = [finding for finding in findings if finding.error]
    return [f"WARNING: could not check {names_of(failed)}: {failed[0].error}"] if failed else []


def names_of(findings: Sequence[Finding]) -> str:
    return some_of([finding.name for finding in findings])


# ------------------------------------------------------------------------------ dropped labels

# (reason, fraction of the positions that had a label, fraction of those labels that was dropped)
left_out_notes: ContextVar[list[tuple[str, float, float]] | None] = ContextVar(
    "notes", default=None
)


def note_left_out(reason: str, known: np.ndarray, kept: np.ndarray) -> None:
    """Counts the labels that are in the mask `known` but not in the mask `kept` as dropped.

    Does nothing outside `Proof.counting`, so readers that are also used in training can call it.
    reason: the text that follows the percentage in the report.
    """
    notes = left_out_notes.get()
    if notes is not None and known.any():
        count = np.count_nonzero(known)
        notes.append((reason, count / known.size, np.count_nonzero(known & ~kept) / count))


def is_counting() -> bool:
    """Returns whether dropped labels are being counted. If not, callers can skip costly masks."""
    return left_out_notes.get() is not None
