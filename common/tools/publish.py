"""Shared code of each system's tools/convert.py: CLI, upload folder and LoRA adapter files.

An adapter from --lora_only has the run's model options and inference settings. --lora merges it in
float32, also into a 16-bit or official copy of the initial weights. With an adapter from before
0.17, the check that these are the right weights is only rough.
"""

import argparse
import html
import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import yaml
from torch import Tensor

from .. import __version__, hub, lora, provenance
from ..config import parser
from ..errors import plural
from ..files.disk import replacing
from ..files.outputs import SET_ASIDE, Item, Outputs, add_overwrite, check_file
from ..provenance import (
    LOADED_FROM,
    UNKNOWN,
    Origin,
    Provenance,
    is_unchanged,
    licence_title,
    origins_in,
    strictest,
    with_paths_of,
    without_paths,
)
from ..system import command
from ..tensors import save_safetensors
from ..weights import find_best, find_checkpoint, find_weights, read_tensors, read_weights

# {name of a weight: [its shape, and its `_probe` in each of _DTYPES]}
Probes = dict[str, list]
_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
# As shares of a weight's norm. A matrix may hold an earlier adapter, which was rounded to float16
_TOLERANCE, _MATRIX_TOLERANCE = 1e-6, 1e-4


def probes_of(weights: dict[str, Tensor]) -> Probes:
    """Summarises all float tensors but batch statistics, which a LoRA run may update."""
    probes = {}
    for name, weight in weights.items():
        if weight.is_floating_point() and weight.numel() and ".running_" not in name:
            probes[name] = [list(weight.shape), *(_probe(weight.to(it)) for it in _DTYPES)]
    return probes


def _probe(weight: Tensor) -> float:
    """A fixed projection of a weight. Unlike the norm, it changes as much as the weight does."""
    matrix = torch.atleast_2d(weight).flatten(1).double()
    left, right = (torch.arange(1, size + 1).double().square().sin() for size in matrix.shape)
    return float(f"{float(left @ matrix @ right):.9g}")


def fault_of(weights: dict[str, Tensor], factors: dict[str, Tensor], stored: Probes) -> str:
    """Says why the adapter does not belong to these weights; "" if it does.

    Layers that the run has added or resized are not compared.
    """
    found = probes_of({name: weights[name] for name in stored if name in weights})
    found = {name: it for name, it in found.items() if it[0] == stored[name][0]}
    if _is_merged(found, factors, stored):
        return "is already merged into these weights: use them without --lora"
    for name, (_, exact, *rounded) in found.items():
        gaps = [exact - it for it in stored[name][1:]]
        gaps += [stored[name][1] - it for it in rounded]  # the run began with a rounded copy
        tolerance = _MATRIX_TOLERANCE if weights[name].ndim == 2 else _TOLERANCE
        if min(map(abs, gaps)) > tolerance * float(weights[name].float().norm()):
            fault = f"was trained on different base weights: {name} does not match"
            return f"{fault}. Pass the run's initial weights as --input"
    return ""


def _is_merged(found: Probes, factors: dict[str, Tensor], stored: Probes) -> bool:
    total = 0.0
    remaining = np.zeros(len(_DTYPES))
    for name in found:
        layer = name.removesuffix(".weight")
        if layer + lora.A in factors:
            change = _probe(factors[layer + lora.B].float() @ factors[layer + lora.A].float())
            total += abs(change)
            remaining += abs(found[name][1] - np.array(stored[name][1:]) - change)
    return bool(remaining.min() < total / 10)


# ------------------------------------------------------------------------------ the model card
# It lists the scores, all weights that the model derives from, and settings for the official code.
# The licence of third-party weights is read from the README.md beside them, which `hf download`
# fetches. The licence texts are written to the folder's LICENSE file. An edited card is never
# replaced. No file of the folder contains a local path, and .written/ need not be uploaded.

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
    measures: Sequence[Any] = ()  # validation metrics: see scores.py


def card_text(system: System, provenance: Provenance, loading: str, notes: Sequence[str]) -> str:
    """Returns the model card as Markdown.

    loading: a Markdown block that shows how to load OWNER/NAME in the official code.
    notes: convert.py's notes on the official code.
    """
    origins = origins_in(provenance)
    metadata: dict[str, Any] = strictest(origins)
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
        code_block("python", *ours),
        f"After `pip install .` there, import from `trainers3d.{module}` in any folder.",
        "Its scripts accept `--checkpoint OWNER/NAME`.",
        *_official_blocks(system, loading, notes),
    ]
    return "\n\n".join(filter(None, blocks)) + "\n"


def code_block(language: str, *lines: str) -> str:
    return "\n".join([f"```{language}", *lines, "```"])


def licence_line(origins: Sequence[Origin]) -> str:
    """Returns a summary of the licence terms inherited from the ancestor weights, `origins`."""
    named = [origin["license"] for origin in origins if "license" in origin]
    if not named:
        return "No licence has been chosen. The initial weights impose none, so the author decides."
    terms = strictest(origins)
    if terms["license"] == UNKNOWN:
        return "The licence is unknown: check the initial weights' terms before use or sharing."
    line = f"The most restrictive licence among the initial weights is {licence_title(terms)}."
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
        line += f", licence: {licence_title(origin)}"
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
    return key, 1


def _as_text(cell: str) -> str:
    """Escapes a user's name for a set or a metric, so that it stays text in a Markdown table."""
    escaped = re.sub(r"[\\`*\[\]]|\b_|_\b", r"\\\g<0>", " ".join(cell.split()))
    return html.escape(escaped, quote=False).replace("|", "&#124;")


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
            rows.append(f"| {' | '.join(map(_as_text, cells))} |")
    way = scores.get("settings", "without refinement")
    words = f"Validation results for {weights}, {way}. These are not benchmarks."
    if "reference" in scores["sets"]:
        words += " The reference set resembles the data that the initial weights were trained on"
        words += ", and is scored without refinement." if "settings" in scores else "."
    return [words, "\n".join(rows)]


# ------------------------------------------------------------------------------ convert.py

_SETTINGS = ("config", "model_config", "inference")


def parse(
    doc: str | None, file_of: Callable[[str], str | Path], output: str, is_folder: bool = False
) -> argparse.Namespace:
    """Parses the arguments of a tools/convert.py. With --lora_only, writes the adapter and exits.

    file_of: resolves names such as `small` to weights.
    is_folder: True if the output may always be a folder. The calling script must then check it.

    Adds two attributes to the result:
    to_folder: whether the output ends in a slash or is an existing folder.
    provenance: the weights' ancestors, licences and scores. Not set if `is_folder`.
    """
    options = parser(doc)
    add = options.add_argument
    add("-i", "--input", "--ckpt", required=True, help="weights, as for infer.py --checkpoint")
    add("-o", "--output", required=True, help=output)
    add("--lora", type=Path, metavar="FILE", help="merge this LoRA adapter into the weights")
    add("--lora_only", action="store_true", help="export only the LoRA adapter, as .safetensors")
    add_overwrite(options)
    args = options.parse_args()
    args.input = file_of(args.input)
    args.to_folder = args.output.endswith(("/", os.sep)) or Path(args.output).is_dir()
    args.output = Path(args.output)
    if args.lora_only and args.to_folder:
        raise ValueError(f"{args.output} is a folder, but --lora_only needs a .safetensors file")
    if args.lora_only or not is_folder:
        inputs = [find_weights(args.input), args.lora]  # downloads them
        if not args.to_folder:
            check_file(args.output, inputs)
        args.provenance = provenance_of(args, file_of)
    args.output.parent.mkdir(parents=True, exist_ok=True)
    if args.lora_only:
        write_factors(args.input, args.output, args.provenance)
        warn_if_unchanged(args)
        raise SystemExit
    return args


def provenance_of(
    args: argparse.Namespace, file_of: Callable[[str], str | Path]
) -> provenance.Provenance:
    """Returns the ancestors, licences and scores of the weights that are being exported.

    Weights on Hugging Face must already be downloaded.
    """
    found = provenance.of_weights(args.input, file_of)
    if args.lora and not args.lora_only:
        factors = provenance.of_weights(find_weights(args.lora), file_of)
        return provenance.with_factors(found, factors)
    return found


def read(args: argparse.Namespace) -> tuple[dict[str, Tensor], dict]:
    """Returns (weights, metadata) of `--input`, with the `--lora` adapter merged in."""
    weights, about = read_weights(args.input)
    about.pop("provenance", None)
    if found := getattr(args, "provenance", None):
        about["provenance"] = found
    if args.lora:
        weights = add_factors(weights, args.lora)
        if config := changed_config(args.lora):
            about["config"] = with_paths_of(about.get("config"), config)
        if inference := changed_inference(args.lora):
            about["inference"] = inference
    if getattr(args, "to_folder", False):
        about |= without_paths({key: about[key] for key in _SETTINGS if key in about})
    return weights, about


@contextmanager
def writing(args: argparse.Namespace, name: str, *others: str) -> Iterator[Path]:
    """Yields the path to write the weights to.

    This is `--output`. If that is a folder, the weights go to the file `name` in it.
    others: the other files that the caller writes next to the weights.
    """
    if not args.to_folder:
        yield args.output
        return
    refuse_run(args.output)
    for other in hub.ALL_FILES:
        if other != name and (args.output / other).exists():
            raise ValueError(f"{args.output} contains other weights ({other}): use another folder")
    inputs = [find_weights(args.input), args.lora]
    check_file(args.output / name, inputs)  # plain.py's checkpoint may have that name
    outputs = Outputs(args.output, "convert.py", inputs, args.overwrite, "--output")
    item = Item("weights", [name, *others])
    outputs.check([item])
    with outputs.staging(item) as stage:
        yield stage / name


def save(path: Path, weights: dict[str, Tensor], metadata: dict, content: dict) -> None:
    """Saves a model as .safetensors or with `torch.save`, depending on the suffix of `path`.

    A .safetensors file stores `weights` and `metadata`. Any other file stores `content`.
    """
    if path.suffix == ".safetensors":
        # Clone: safetensors rejects shared tensors, and some norm layers have two names
        tensors = {name: value.contiguous().clone() for name, value in weights.items()}
        save_safetensors(tensors, path, {key: json.dumps(value) for key, value in metadata.items()})
        return
    with replacing(path) as new:
        torch.save(content, new)


def refuse_run(folder: Path) -> None:
    """Raises ValueError if `folder` holds a run's checkpoints.

    As weights, that folder would mean those checkpoints, and not the export.
    """
    if find_checkpoint(folder) or find_best(folder):
        raise ValueError(f"{folder} contains a run's checkpoints: choose another folder")


def finish(args: argparse.Namespace, system: System, loading: str, notes: Sequence[str]) -> None:
    """Ends an export: prints the `notes` on using the weights with the official code.

    If the output is a folder, also writes the model card and the initial weights' licence texts.
    loading: a Markdown block for the card that shows how the official code loads the weights.
    """
    for line in notes:
        print(line)
    warn_if_unchanged(args)
    if not args.to_folder:
        return
    origins = provenance.origins_in(args.provenance)
    _write_text(
        args.output / "README.md", "card", card_text(system, args.provenance, loading, notes)
    )
    text = provenance.text_of(origins)
    _write_text(args.output / provenance.FILE, "licence", text)
    print(licence_line(origins))
    if provenance.text_in(args.output) == text:  # otherwise the user has added a licence file
        for origin in provenance.without_text(origins):
            link = f" ({origin['license_link']})" if "license_link" in origin else ""
            remedy = f"add a copy to {args.output} as a LICENSE file before you share it"
            fault = f"no licence text found for {provenance.licence_title(origin)}{link}"
            print(f"WARNING: {fault}: {remedy}")
    if not provenance.is_unchanged(args.provenance):
        private = ["--exclude", f"{SET_ASIDE}/*"] if (args.output / SET_ASIDE).exists() else []
        print(f"To publish: {command('hf', 'upload', 'OWNER/NAME', args.output, *private)}")


def warn_if_unchanged(args: argparse.Namespace) -> None:
    """Warns if the exported weights are a run's initial weights (step 0).

    A run keeps these as its best weights if training brings no improvement.
    """
    if provenance.is_unchanged(args.provenance):
        fault = f"{args.output} contains the run's initial weights (step 0), unchanged by training"
        print(f"WARNING: {fault}: train again, or export a later step with -i RUN:STEP")


def _write_text(path: Path, name: str, text: str) -> None:
    """Writes `text` to `path`, or deletes the file if `text` is empty.

    Keeps a file that was edited or that this script did not write.
    """
    outputs = Outputs(path.parent, "convert.py")
    item = Item(name, [path.name])
    if not text:
        outputs.remove(item)
    elif os.path.lexists(path) and not outputs.files_of(item):
        remedy = "check that it matches the new weights, or delete it and convert again"
        print(f"WARNING: {path} is kept because it was edited or is not from this tool: {remedy}")
    else:
        with outputs.staging(item) as stage:
            (stage / path.name).write_text(text, encoding="utf-8", newline="\n")


def changed_config(path: Path) -> dict:
    """Returns the model arguments stored in the LoRA adapter at `path`, or {} if it has none.

    Up to 0.16, only adapters that added new layers stored them.
    """
    return read_tensors(find_weights(path))[1]["config"].get("model", {})


def changed_inference(path: Path) -> dict:
    """Returns the inference settings stored in the LoRA adapter at `path`; {} up to 0.16."""
    return read_tensors(find_weights(path))[1].get("inference", {})


def add_factors(weights: dict[str, Tensor], path: Path) -> dict[str, Tensor]:
    """Returns `weights` with the LoRA adapter at `path` merged in."""
    factors, about = read_tensors(find_weights(path))
    norms = about.get("config", {}).get("norms")
    if norms is None:
        raise ValueError(f"{path} contains no LoRA adapter: export one with --lora_only")
    probes = about["config"].get("probes", {})  # since 0.17
    if fault := fault_of(weights, factors, probes):
        raise ValueError(f"{path} {fault}")
    for layer, norm in norms.items():
        weight = weights.get(f"{layer}.weight")
        if weight is None or abs(weight.float().norm().item() - norm) > norm / 100:
            raise ValueError(
                f"{path} was trained on different base weights: {layer} does not match"
            )
    if not probes:
        return lora.merge(weights | factors)
    dropped = {key for key, it in weights.items() if it.is_floating_point() and key not in probes}
    weights = {key: it for key, it in weights.items() if key not in dropped}  # as the run did
    rounded = [f"{layer}.weight" for layer in norms if weights[f"{layer}.weight"].itemsize < 4]
    if rounded:
        print("note: the merged layers are stored in float32, as 16 bits would round the update")
    return lora.merge(weights | {key: weights[key].float() for key in rounded} | factors)


def write_factors(
    name: str | Path, path: Path, origin: provenance.Provenance | None = None
) -> None:
    """Exports the LoRA factors of the checkpoint `name` to `path`, in float16.

    Also stores what identifies the base weights, which `add_factors` verifies, the run's model
    arguments, inference settings and batch statistics, and any layers that it added.
    origin: the provenance to store in the metadata.
    """
    weights, about = read_tensors(find_weights(name))
    whole = about.get("trained_whole", [])
    # Select the new layers by name prefix, to include their buffers
    layers = tuple(key.removesuffix("weight") for key in whole)
    new = {key: value.clone() for key, value in weights.items() if key.startswith(layers)}
    factors = {}
    norms = {}
    for key, value in weights.items():
        if lora.is_factor(key):
            factors[key] = value.half().contiguous()
            layer = key.rpartition(".lora_")[0]
            if f"{layer}.weight" not in new:
                norms[layer] = weights[f"{layer}.weight"].float().norm().item()
    if not factors:
        raise ValueError(f"{name} contains no LoRA adapter: train with --lora 8")
    base = {key: it for key, it in weights.items() if key not in new and key not in factors}
    statistics = {key: it.clone() for key, it in base.items() if ".running_" in key}
    arguments = {key: it for key, it in about.get("config", {}).items() if key != LOADED_FROM}
    config = {"norms": norms, "probes": probes_of(base)}
    config["model"] = without_paths(arguments)
    metadata = {"config": json.dumps(config), "inference": json.dumps(about.get("inference", {}))}
    metadata |= provenance.as_metadata(origin or {})
    save_safetensors(new | statistics | factors, path, metadata)
    count = len(factors) // 2
    content = plural(count, "layer")
    content += f" and {plural(len(whole), 'new tensor')}" if new else ""
    print(f"{path}: LoRA adapter for {content}, {path.stat().st_size / 1000:.0f} kB")
