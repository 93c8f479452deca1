"""What the five eval.py share: result files, and the papers' benchmarks for `--benchmark NAME`.

Each system defines its protocols in its configs/benchmarks.yaml: `benchmarks` lists them by name,
and `shared` holds the keys common to all. A protocol has these keys:

    title         the benchmark's name in the paper
    count, unit   the size of the complete set, such as 30 videos
    count_within  optional tolerance on `count`: a difference within it gets a note, not a warning
    options       values that replace the defaults of eval.py's options. The command line can still
                  override them, which is reported as a deviation
    published     {name: {checkpoint, source, scores}}
    note          anything else to know when comparing with the published scores

Any other keys are explained in the system's own file.

`--out` stores the deviations from a protocol: in JSON under `benchmark`, in CSV under `deviations`.
moge writes that file as it goes. If it is stopped, the file keeps the rows so far, with the
deviation `incomplete`.
"""

import csv
import json
import re
import textwrap
from argparse import ArgumentParser, Namespace
from collections.abc import Iterable
from copy import copy
from pathlib import Path
from typing import Any

import torch

from .. import config, dist, system, weights
from ..files.disk import replacing
from ..files.outputs import check_file
from ..files.tables import escaped

Scores = dict[str, dict[str, float]]  # {column of the table: {metric: value}}


def read_protocols(file: Path) -> dict[str, config.Config]:
    """Returns {name: protocol} from a benchmarks.yaml, with shared keys and options merged in."""
    content = config.read(file)
    protocols = {}
    for name, own in content.benchmarks.items():
        options = content.shared.options | own.get("options", {})
        protocols[name] = config.Config(content.shared | own | {"options": options})
    return protocols


def parse_with_benchmark(parser: ArgumentParser, file: Path) -> Namespace:
    """Add --benchmark and parse the command line, with that protocol's options as defaults."""
    protocols = read_protocols(file)
    words = "follow a paper's protocol and compare with its results; see docs/benchmarks.md"
    parser.add_argument("--benchmark", type=str.lower, choices=list(protocols), help=words)
    args = parser.parse_args()
    if args.benchmark:
        parser.set_defaults(**protocols[args.benchmark].options, checkpoint=None)
        args = parser.parse_args()
        if args.checkpoint is None:
            parser.error("--benchmark compares with published scores: name a --checkpoint")
    return args


class Benchmark:
    """One evaluation on the benchmark `args.benchmark`. Records deviations from its protocol."""

    def __init__(self, file: Path, args: Namespace):
        self.name: str = args.benchmark
        self.protocol = read_protocols(file)[self.name]
        self.args = args
        self.deviations: list[str] = []
        self.notes: list[str] = [self.protocol.note] if "note" in self.protocol else []
        precision = self.protocol.options.get("amp", "off")
        if precision != "off" and not runs_on_cuda(args):
            self.notes.append(f"Without CUDA this ran in float32; the protocol uses {precision}.")
        for option, wanted in self.protocol.options.items():
            typed = getattr(args, option)
            if typed != wanted:
                self.warn(
                    f"--{option} is {in_words(typed)}; in the protocol it is {in_words(wanted)}"
                )

    def for_checkpoint(self, args: Namespace) -> "Benchmark":
        """A copy for one of several checkpoints, to which it adds its own deviations and notes."""
        own = copy(self)
        own.args = args
        own.deviations = list(self.deviations)
        own.notes = list(self.notes)
        return own

    def warn(self, deviation: str) -> None:
        """Print a deviation from the protocol now, and again with the result."""
        self.deviations.append(deviation)
        if dist.is_main():
            print(f"WARNING: {deviation}", flush=True)

    def check_count(self, found: int, expected: int | None = None, unit: str = "") -> None:
        """Warn if `found` differs from `expected` (default: the size of the whole benchmark)."""
        expected = expected or self.protocol.count
        unit = unit or self.protocol.unit
        if 0 < abs(found - expected) <= self.protocol.get("count_within", 0):
            self.notes.append(f"This download has {found} {unit}; the standard one has {expected}.")
        elif found < expected:
            self.warn(f"incomplete download: {found} of {expected} {unit}")
        elif found > expected:
            self.warn(f"{self.args.data} has {found} {unit}, but the benchmark has only {expected}")

    def check_scored(self, scored: int, tried: int, unit: str = "") -> None:
        """Warn if some samples were left out during the run."""
        if scored < tried:
            unit = unit or self.protocol.unit
            self.warn(f"{tried - scored} of {tried} {unit} could not be evaluated")

    def result(self, scores: Scores, count: int) -> dict[str, Any]:
        """Returns this run's and the published scores, with the protocol, for the result file.

        count: the number of samples scored, in the benchmark's unit (such as videos).
        """
        published = self.protocol.get("published", {})
        metrics = dict.fromkeys(name for entry in published.values() for name in entry.scores)
        compared = {}
        for column, values in scores.items():
            compared[column] = {name: values[name] for name in metrics if name in values}
        return {
            "name": self.name,
            "title": self.protocol.title,
            "scored": count,
            "expected": self.protocol.count,
            "unit": self.protocol.unit,
            "checkpoint": str(self.args.checkpoint),
            "options": {option: getattr(self.args, option) for option in self.protocol.options},
            "deviations": self.deviations,
            "scores": compared,
            "published": published,
            "notes": self.notes,
        }


def runs_on_cuda(args: Namespace) -> bool:
    """Whether --device, or its default, is a CUDA GPU."""
    return str(args.device).startswith("cuda") if args.device else torch.cuda.is_available()


def in_words(value: Any) -> str:
    """Formats an option's value for a message."""
    if isinstance(value, list):
        return " ".join(map(str, value))
    if isinstance(value, bool):
        return "on" if value else "off"
    return "not set" if value is None else str(value)


def with_benchmark(content: dict, rows: list[dict], result: dict | None) -> tuple[dict, list[dict]]:
    """Adds a `Benchmark.result`, if there is one, to a JSON file's content and a CSV file's rows.

    The JSON gets all of it; the CSV gets the benchmark's name and the deviations from its protocol.
    """
    if not result:
        return content, rows
    columns = {"benchmark": result["name"], "deviations": "; ".join(result["deviations"])}
    return content | {"benchmark": result}, [row | columns for row in rows]


def comparison(result: dict[str, Any]) -> str:
    """Formats a `Benchmark.result` as a table of this run's scores beside the published ones."""
    cells = {}  # {column: {metric: text}}
    for column, scores in result["scores"].items():
        cells[column] = {name: f"{value:.4g}" for name, value in scores.items()}
    sources = []
    for name, entry in result["published"].items():
        column = "published" if len(result["published"]) == 1 else f"published, {name}"
        cells[column] = {metric: str(value) for metric, value in entry["scores"].items()}
        sources.append(f"{column}: --checkpoint {entry['checkpoint']}, in {entry['source']}")
    metrics = list(dict.fromkeys(name for column in cells.values() for name in column))

    lines = ["", f"{result['title']}: {result['scored']} of {result['expected']} {result['unit']}"]
    if metrics:
        width = max(map(len, metrics))
        lines.append(" " * width + "".join(f" {column:>23}" for column in cells))
        for name in metrics:
            values = "".join(cells[it].get(name, "-").rjust(max(24, len(it) + 1)) for it in cells)
            lines.append(name.ljust(width) + values)
    lines.append(f"this run: {system.command('--checkpoint', result['checkpoint'])}")
    lines += sources
    lines += [textwrap.fill(note, 100) for note in result["notes"]]
    for deviation in result["deviations"]:
        lines.append(f"NOT COMPARABLE: {deviation}")
    return "\n".join(lines)


# ------------------------------------------------------------------------------ result files

# Every JSON result file contains one of these keys
_SCORES = re.compile(rb'"(per_video|per_pair|per_image|refined|mean)": ')


def check_results(paths: Iterable[Path | None], *inputs: str | Path | None) -> None:
    """Raises if a result file is not writable, or would overwrite an input or a file inside one."""
    for path in filter(None, paths):
        check_file(path, inputs, _holds_scores)


def _holds_scores(path: Path) -> bool:
    if path.suffix.lower() == ".csv":  # no data set contains a CSV file
        return True
    with open(path, "rb") as file:
        return file.read(4) in (b'{\n "', b"{\r\n ") and bool(_SCORES.search(file.read()))


def write_results(path: str | Path, content: dict, rows: list[dict]) -> None:
    """Write `content` as JSON, or `rows` as a table where the name ends in .csv."""
    with replacing(Path(path)) as new:
        if new.suffix.lower() != ".csv":
            known = json.loads(json.dumps(content, default=str), parse_constant=lambda name: None)
            new.write_text(json.dumps(known, indent=1), encoding="utf-8")  # JSON has no NaN: null
            return
        columns = dict.fromkeys(name for row in rows for name in row)
        with open(new, "w", newline="", encoding="utf-8") as file:
            table = csv.writer(file)
            table.writerow(map(_cell, columns))
            table.writerows([_cell(row.get(name)) for name in columns] for row in rows)


def _cell(value: object) -> object:
    return escaped(str(value)) if isinstance(value, str | Path) else value


def what_was_scored(args: Namespace) -> dict[str, Any]:
    """Returns the keys that the JSON of every eval.py has, for its options `args`.

    weights: their name or file. step: of the run, and averaged: whether they are its moving
    average; both are None unless the weights are in a run's folder.
    """
    name = getattr(args, "unet", None) or args.checkpoint
    data = args.data or getattr(args, "config", None)
    return weights.identity(name) | {"data": data, "options": vars(args)}
