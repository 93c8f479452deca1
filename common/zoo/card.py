"""The model card, README.md, of a folder that is to be uploaded to Hugging Face.

It lists the scores, all weights that the model derives from, and settings for the official code.
To trace a run of plain.py, its initial weights must still be at their original path. The licence of
third-party weights is read from the README.md beside them, which `hf download` fetches. The licence
texts are written to the folder's LICENSE file. An edited card is never replaced. No file of the
folder contains a local path, and .written/ need not be uploaded.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import yaml

from .. import __version__
from . import licences
from .licences import UNKNOWN, Origin
from .provenance import Provenance, is_unchanged, origins_in

# A note with this prefix replaces the card's loading instructions and notes for the official code
CANNOT_LOAD = "WARNING: the official code cannot load these weights"
_SETS = {"own": "validation", "reference": "reference"}
_DATA_TERMS = (
    "This does not take the training data into account. Its terms may restrict the use of these"
    " weights further, for example to non-commercial research."
)


class System(NamedTuple):
    """The model card's description of one of the five systems."""

    folder: str
    title: str
    task: str
    pipeline_tag: str  # one of Hugging Face's tasks
    code: str  # URL of the official code
    measures: Sequence[Any] = ()  # validation metrics: see scoring/history.py


def text(system: System, provenance: Provenance, loading: str, notes: Sequence[str]) -> str:
    """Returns the model card as Markdown.

    loading: a Markdown block that shows how to load OWNER/NAME in the official code.
    notes: convert.py's notes on the official code.
    """
    origins = origins_in(provenance)
    metadata: dict[str, Any] = licences.strictest(origins)
    repos = [origin["repo"] for origin in origins if "repo" in origin]
    if repos:
        metadata["base_model"] = repos[0]
    metadata |= {"library_name": "pytorch", "pipeline_tag": system.pipeline_tag}
    metadata["tags"] = [system.title.lower(), "trainers3d"]
    module = f"{system.folder}.weights"
    ours = [f"from {module} import load_model", 'model = load_model("OWNER/NAME")']
    blocks = [
        f"---\n{yaml.safe_dump(metadata, sort_keys=False, allow_unicode=True)}---",
        f"# {system.title}: {system.task}",
        f"Weights for {system.title}, exported by trainers3d {__version__} (`{system.folder}/`).",
        "These are a run's initial weights, unchanged." if is_unchanged(provenance) else "",
        "## Origin and licence",
        "These weights are derived from:",
        "\n".join(map(_origin_line, origins)),
        licence_line(origins),
        _DATA_TERMS,
        "## Validation",
        *_score_blocks(provenance.get("scores", {}), system.measures),
        "## Use",
        "Replace OWNER/NAME with this repository's name, or with a local path.",
        "In a checkout of the trainers3d source code, after `pip install -r requirements.txt`:",
        code("python", *ours),
        f"After `pip install .` there, import from `trainers3d.{module}` in any folder.",
        "Its scripts accept `--checkpoint OWNER/NAME`.",
        *_official_blocks(system, loading, notes),
    ]
    return "\n\n".join(filter(None, blocks)) + "\n"


def code(language: str, *lines: str) -> str:
    return "\n".join([f"```{language}", *lines, "```"])


def licence_line(origins: Sequence[Origin]) -> str:
    """Returns a summary of the licence terms inherited from the ancestor weights, `origins`."""
    named = [origin["license"] for origin in origins if "license" in origin]
    if not named:
        return "No licence has been chosen. The initial weights impose none, so the author decides."
    terms = licences.strictest(origins)
    if terms["license"] == UNKNOWN:
        return "The licence is unknown: check the initial weights' terms before use or sharing."
    line = f"The most restrictive licence among the initial weights is {licences.title(terms)}."
    return f"{line} Some of them have an unknown licence." if UNKNOWN in named else line


def _official_blocks(system: System, loading: str, notes: Sequence[str]) -> list[str]:
    link = f"[official code]({system.code})"
    for line in notes:
        if line.startswith(CANNOT_LOAD):
            return [f"The {link} cannot load these weights{line.removeprefix(CANNOT_LOAD)}."]
    advice = "\n".join(f"- {line.removeprefix('note: ')}" for line in notes)
    return [f"With the {link}:", loading, advice]


def _origin_line(origin: Origin) -> str:
    line = f"- {origin['name']}"
    if "repo" in origin:
        line = f"- [{origin['repo']}](https://huggingface.co/{origin['repo']})"
    if "license" in origin:
        line += f", licence: {licences.title(origin)}"
    if "license_link" in origin:
        line += f" ({origin['license_link']})"
    return f"{line}. {origin['remark']}" if "remark" in origin else line


def _title_and_factor(key: str, measures: Sequence[Any]) -> tuple[str, float]:
    """Returns the display title and scale factor of a stored score.

    key: a metric name, SET/NAME for one data set's metric, or the name of a user-defined metric.
    """
    for it in measures:
        if f"/{key}".endswith(f"/{it.name}"):
            return key.removesuffix(it.name).replace("/", ": ") + it.heading, it.factor
    return f"`{key}`", 1


def _score_blocks(scores: dict[str, Any], measures: Sequence[Any]) -> list[str]:
    if not scores:
        return ["No validation scores are available for these weights."]
    weights = f"step {scores['step']}"
    if scores["share"]:
        weights = (
            f"an interpolation, {scores['share']:.0%} of the way from initial to final weights"
        )
    rows = ["| set | samples | metric | initial weights | these weights |", "|---" * 5 + "|"]
    for name, found in scores["sets"].items():
        samples = str(found["samples"])
        if found.get("independent", found["samples"]) < found["samples"]:
            samples += f" ({found['independent']} independent)"
        for key, score in found["now"].items():
            title, factor = _title_and_factor(key, measures)
            first = found["before"].get(key)
            before = "" if first is None else f"{factor * first:.4g}"
            cells = [_SETS.get(name, name), samples, title, before, f"{factor * score:.4g}"]
            rows.append(f"| {' | '.join(cells)} |")
    way = scores.get("settings", "without refinement")
    words = f"Validation results for {weights}, {way}. These are not benchmarks."
    if "reference" in scores["sets"]:
        words += " The reference set resembles the data that the initial weights were trained on"
        words += ", and is scored without refinement." if "settings" in scores else "."
    return [words, "\n".join(rows)]
