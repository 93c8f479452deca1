"""Looks up and ranks the licences of published weights. Uses Hugging Face's licence identifiers."""

import os
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import yaml

from ..config import read_yaml
from ..files.disk import decode_text

# Describes ancestor weights. Keys: "name" (a description), "repo" (on Hugging Face), "remark", TEXT
# (the full licence text), and the model card fields "license", "license_name" and "license_link".
# An origin without these three fields imposes no terms.
Origin = dict[str, str]

UNKNOWN = "unknown"
FIELDS = ("license", "license_name", "license_link")
TEXT = "license_text"
FILE = "LICENSE"  # the licence file in a folder to upload
_FILES = re.compile(r"((?i:licen[cs]e|copying)|NOTICE|LICEN[CS]E[-_][\w-]+)(\.(md|txt|rst))?")
_HEADER = re.compile(r"\s*---[ \t]*\n(.*?)^---[ \t]*$", re.DOTALL | re.MULTILINE)
# Licence texts in licence_texts/, for ancestor weights that come without one. Each is added only if
# the ancestor's name starts with this prefix: our MIT text names us, so it fits only our weights.
_COPIED = {"mit": "the included ", "apache-2.0": ""}
# From the least restrictive to the most; see `_rank` for any other
TITLES = {
    "mit": "MIT",
    "bsd-3-clause": "BSD-3-Clause",
    "apache-2.0": "Apache-2.0",
    UNKNOWN: "unknown",
    "creativeml-openrail-m": "CreativeML Open RAIL-M",
    "agpl-3.0": "AGPL-3.0",
    "cc-by-nc-4.0": "CC BY-NC 4.0, no commercial use",
}
_WONDER3D = (
    "The official README applied the AGPL-3.0 to trained models until February 2025, and has said"
    " MIT since. A copy of the model's card says AGPL-3.0."
)
_PUBLISHED: dict[str, Origin] = {
    "ZhengGuangze/LBM": {"license": "apache-2.0"},
    "Ruicheng/moge-vitl": {"license": "mit"},
    "Ruicheng/moge-2-vitl": {"license": "mit"},
    "Ruicheng/moge-2-vit[sbl]-normal": {"license": "mit"},
    "yyfz233/Pi3": {"license": "cc-by-nc-4.0"},
    "yyfz233/Pi3X": {"license": "cc-by-nc-4.0"},
    "flamehaze1115/wonder3d-v1.0": {"license": UNKNOWN, "remark": _WONDER3D},
    "lambdalabs/sd-image-variations-diffusers": {"license": "creativeml-openrail-m"},
    "stabilityai/sd-vae-ft-mse": {"license": "mit"},
    "facebook/VGGT-1B": {"license": "cc-by-nc-4.0"},
    "facebook/dinov2-*": {"license": "apache-2.0"},
    "depth-anything/Depth-Anything-V2-Small": {"license": "apache-2.0"},
    "depth-anything/Depth-Anything-V2-Base": {"license": "cc-by-nc-4.0"},
    "depth-anything/Depth-Anything-V2-Large": {"license": "cc-by-nc-4.0"},
    "timm/resnet18.a1_in1k": {"license": "apache-2.0"},
    "timm/resnet18.tv_in1k": {"license": "bsd-3-clause"},
}
FOUNDATION_STEREO: Origin = {
    "name": "the published FoundationStereo, judging by the file's name",
    "license": "other",
    "license_name": "non-commercial-research",
    "license_link": "https://github.com/NVlabs/FoundationStereo",
}


def published(repo: str) -> Origin | None:
    """Returns the name and licence of a known Hugging Face repository; None for any other."""
    for pattern, terms in _PUBLISHED.items():
        if fnmatchcase(repo.lower(), pattern.lower()):
            return {"name": repo, "repo": repo} | terms
    return None


def of_folder(folder: Path) -> Origin:
    """Returns the licence terms of a weights folder, from its model card (see `of_card`).

    If the folder has a licence file but no card, the licence is UNKNOWN.
    """
    if terms := of_card(folder / "README.md"):
        return terms
    # The LICENSE in the project's root covers the code, not weights stored there
    is_ours = folder.resolve() == Path(__file__).resolve().parents[2]
    text = "" if is_ours else _their_text(folder)
    return {"license": UNKNOWN, TEXT: text} if text else {}


def of_card(path: Path) -> Origin:
    """Returns the licence terms in the model card at `path`; {} if there is no card.

    The result has the card's licence FIELDS, and under TEXT the licence files next to the card.
    If the card is unreadable or names no licence, the licence is UNKNOWN. If it names several, the
    strictest one is used.
    """
    metadata = _metadata(path)
    if metadata is None:
        return {}
    terms = {key: metadata[key] for key in FIELDS if isinstance(metadata.get(key), str)}
    named = metadata.get("license") or UNKNOWN
    entries = named if isinstance(named, list) else [named]
    names = [it.strip().lower() if isinstance(it, str) else UNKNOWN for it in entries]
    terms["license"] = max(names, key=_rank)
    is_address = terms.get("license_link", "").startswith(("https://", "http://"))
    linked = "" if is_address else terms.pop("license_link", "")  # a file in the repository
    if text := _their_text(path.parent, linked):
        terms[TEXT] = text
    return terms


def _metadata(path: Path) -> dict | None:
    """The header of a model card: None if there is no such card, {} if it is unreadable."""
    if not os.path.lexists(path):
        return None
    try:
        text = decode_text(path.read_bytes(), path)
        if not text.lstrip().startswith("---"):
            return None
        header = _HEADER.match(text)
        metadata = read_yaml(header[1]) if header else {}
    except (OSError, ValueError, RecursionError, yaml.YAMLError):
        return {}
    return metadata if isinstance(metadata, dict) else {}


def text_in(folder: Path, linked: str = "") -> str:
    """Returns the joined text of the licence files in `folder`. linked: an extra file's name."""
    is_licence = lambda path: _FILES.fullmatch(path.name) or path == folder / linked
    files = [path for path in sorted(folder.glob("*")) if is_licence(path) and path.is_file()]
    return "\n".join(decode_text(path.read_bytes(), path) for path in files)


def _their_text(folder: Path, linked: str = "") -> str:
    """Returns the text of the licence files in `folder`, without our standard MIT and Apache texts.

    `text_of` adds those to every export that needs them, so they would otherwise appear twice.
    """
    text = text_in(folder, linked)
    for licence in _COPIED:
        copy = re.escape(_copy_of(licence))
        text = re.sub(f"\n{copy}|{copy}\n?", "", text)
    return text


def _copy_of(licence: str) -> str:
    text = (Path(__file__).with_name("licence_texts") / f"{licence}.txt").read_text("utf-8")
    return f"Some of the weights that these derive from are under this licence:\n\n{text}"


def text_of(origins: Sequence[Origin]) -> str:
    """Joins the licence texts of the ancestor weights, `origins`, without duplicates."""
    texts = list(dict.fromkeys(origin[TEXT] for origin in origins if TEXT in origin))
    texts = [it for it in texts if sum(it in other for other in texts) == 1]
    for licence, name in _COPIED.items():
        lacking = [it for it in origins if it.get("license") == licence and TEXT not in it]
        if any(it.get("name", "").startswith(name) for it in lacking):
            texts.append(_copy_of(licence))
    return "\n".join(texts)


def without_text(origins: Sequence[Origin]) -> list[Origin]:
    """Returns the ancestor weights that have a custom licence ("other") but no licence text."""
    found = {title(origin) for origin in origins if TEXT in origin}
    custom = {title(origin): origin for origin in origins if origin.get("license") == "other"}
    return [origin for name, origin in custom.items() if name not in found]


def strictest(origins: Sequence[Origin]) -> Origin:
    """Returns the model card fields of the most restrictive licence in `origins`.

    The licence is UNKNOWN if no entry has one.
    """
    licensed = [origin for origin in origins if "license" in origin] or [{"license": UNKNOWN}]
    found = max(licensed, key=lambda origin: _rank(origin["license"]))
    link = {"license_link": FILE} if found["license"] == "other" and TEXT in found else {}
    terms = link | found
    return {key: terms[key] for key in FIELDS if key in terms}


def _rank(licence: str) -> tuple[bool, int]:
    """Sort key from least to most restrictive.

    Licences that may forbid commercial use come last. Within both groups, licences that are not in
    TITLES come after those that are.
    """
    names = list(TITLES)
    place = names.index(licence) if licence in names else len(names)
    return licence == "other" or "-nc" in licence, place


def title(terms: Origin) -> str:
    """Returns the display name of a licence."""
    return TITLES.get(terms["license"]) or terms.get("license_name", terms["license"])
