"""The licences of published weights, by the identifiers of Hugging Face's model cards."""

from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import yaml

# Weights that others come from. "name": in words. "repo": on Hugging Face. "remark". And, as in a
# card, "license", "license_name" and "license_link"; without them the weights add no terms.
Origin = dict[str, str]

UNKNOWN = "unknown"
FIELDS = ("license", "license_name", "license_link")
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
    """A model on Hugging Face, if its terms are listed here."""
    for pattern, terms in _PUBLISHED.items():
        if fnmatchcase(repo.lower(), pattern.lower()):
            return {"name": repo, "repo": repo} | terms
    return None


def of_card(path: Path) -> Origin:
    """The FIELDS of a model card; {} if it is missing or names no licence."""
    try:
        before, header, _ = path.read_text(encoding="utf-8-sig").split("---\n", 2)
        metadata = yaml.safe_load(header)
    except (OSError, ValueError, yaml.YAMLError):
        return {}
    if before.strip() or not isinstance(metadata, dict):
        return {}
    terms = {key: metadata[key] for key in FIELDS if isinstance(metadata.get(key), str)}
    if not terms.get("license_link", "").startswith("https://"):  # a file of that repository
        terms.pop("license_link", None)
    return terms if terms.get("license", UNKNOWN) != UNKNOWN else {}


def strictest(origins: Sequence[Origin]) -> Origin:
    """The FIELDS of the most restrictive licence; UNKNOWN where there is none."""
    licensed = [origin for origin in origins if "license" in origin] or [{"license": UNKNOWN}]
    found = max(licensed, key=lambda origin: _rank(origin["license"]))
    return {key: found[key] for key in FIELDS if key in found}


def _rank(licence: str) -> tuple[bool, int]:
    """Those that may forbid commercial use come last; before and among them, the unlisted ones."""
    names = list(TITLES)
    place = names.index(licence) if licence in names else len(names)
    return licence == "other" or "-nc" in licence, place


def title(terms: Origin) -> str:
    """A licence in words."""
    return TITLES.get(terms["license"]) or terms.get("license_name", terms["license"])
