"""`data.py check`, and the short check at the end of `data.py convert`."""

import hashlib
import json
import math
from functools import partial
from pathlib import Path

import numpy as np

from common import draw, verdict
from common.command_line import inside
from common.errors import plural
from common.files import storage
from common.files.disk import write_whole
from common.files.outputs import RECORDS, read_lines
from common.images import write_image
from common.tools import check as survey
from common.tools.check import SAMPLE, Scope, read_all, report
from common.tools.convert import as_note, read_entries
from common.verdict import Finding

from .. import agreement
from ..draw import CHECK_LEGEND, check_row
from ..readers import CONFIRM_CAMERA
from ..user_data import open_instances


def check(
    root: str,
    index: str,
    depth: str,
    out: str | Path,
    depth_unit: float,
    scope: Scope = SAMPLE,
) -> list[str]:
    """Read every instance, draw twelve, and test the depth of those in `scope`. Prints and returns
    the problems.
    """
    instances = open_instances(root, depth)
    names = [name for file in _indexes(root, index) for name in instances.names(file)]
    drawn = set(names[:: math.ceil(len(names) / 12)])

    def read(item: int) -> np.ndarray | None:
        name = names[item]
        instance = instances.read(name)
        check_instance(instance, instance.get("path", name))
        return draw.named(name, check_row(instance)) if name in drawn else None

    rows, unusable = read_all(len(names), read, scope, "instance")
    if rows:
        write_image(out, draw.check_sheet(rows, 2, CHECK_LEGEND))
    examine = partial(agreement.examine, instances, names, depth, depth_unit)
    findings = survey.examine(len(names), examine, scope, agreement.RUN, together=32)
    bad = report(findings, unusable, scope, names.__getitem__)
    figures = agreement.figures_of(findings.values()) + verdict.extent(len(findings), len(names))
    counts = f"{plural(len(names), 'instance')}, {plural(len(bad), 'problem')}"
    print(figures, *bad, counts, sep="\n")
    return bad


def _indexes(root: str, index: str) -> list[str]:
    """The index files to read. A set that has only its two splits is read as training reads it."""
    if index != ".index.txt" or inside(root, index) or not inside(root, ".train.txt"):
        return [index]
    held_out = inside(root, ".val.txt")
    splits = [".train.txt"]
    if held_out and storage.read_text(held_out).strip():
        splits.append(".val.txt")
    print(f"{root} has no {index}: reading {' and '.join(splits)}")
    return splits


def check_converted(out: Path, names: list[str]) -> list[str]:
    """Test the depth of some new instances and print the result. Returns a proven fault."""
    findings = _findings_of(out, names)
    print(agreement.figures_of(findings) + verdict.extent(len(findings), len(names)))
    proven = verdict.after_converting(findings)
    for line in proven:
        print(line)
    return proven


def _findings_of(out: Path, names: list[str]) -> list[Finding]:
    """The check takes seconds, so its findings are stored until a source or an option changes."""
    jobs = {entry.name: entry.notes.get("job") for entry in read_entries(out)}
    key = hashlib.sha256(json.dumps([str(out), names, jobs]).encode()).hexdigest()
    file = out / RECORDS / "findings.json"
    for stored_key, notes in read_lines(file):
        if stored_key == key:
            return [Finding(*note) for note in notes]
    examine = partial(agreement.examine, out, names, "depth.png", None)  # the unit was looked at
    findings = list(verdict.sample(len(names), examine, agreement.RUNS, agreement.RUN).values())
    if not any(finding.error for finding in findings):
        notes = [[it.name, *as_note(it), it.figures] for it in findings]
        write_whole(file, [json.dumps([key, notes]).encode()])
    return findings


def check_instance(instance: dict, name: str) -> None:
    """ValueError for what can be read and yet cannot be right."""
    height, width = instance["image"].shape[:2]
    depth, K = instance["depth"], instance["intrinsics"]
    known = np.isfinite(depth).mean()
    if known < 0.001:
        raise ValueError(f"{name}: only {known:.2%} of the pixels have depth: too few to train on")
    if abs(math.log(depth.shape[1] * height / (depth.shape[0] * width))) > 0.05:
        raise ValueError(f"{name}: image and depth have different aspect ratios")
    aspect = width / height
    is_confirmed = "intrinsics" in instance.get("confirmed", ())
    centres = {"first": ("height", K[0, 2] / aspect), "second": ("width", K[1, 2] * aspect)}
    for row, (side, centre) in centres.items():
        if abs(math.log(aspect)) > 0.1 and abs(centre - 0.5) < 0.02 and not is_confirmed:
            fault = f"the {row} row of the intrinsics is divided by the image's {side}"
            raise ValueError(f"{name}: {fault} ({CONFIRM_CAMERA})")
    pixel = K[1, 1] * height / (K[0, 0] * width)
    if abs(math.log(pixel)) > math.log(2) and not is_confirmed:
        fault = f"the intrinsics imply pixels that are {pixel:.2g} times as wide as they are high"
        raise ValueError(f"{name}: {fault} ({CONFIRM_CAMERA})")
