"""Downloads weights from Hugging Face. Options that name weights accept:

    owner/name                    the model's weights file, see ALL_FILES
    owner/name@revision           the same at a branch, a tag or a commit
    owner/name/file               a specific file of the model

A local file or folder of the same name takes precedence. huggingface_hub caches the downloads, and
its environment variables apply: HF_HOME, HF_TOKEN, HF_ENDPOINT for a mirror, HF_HUB_OFFLINE.
"""

import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from . import dist, system

NAME = re.compile(r"(?P<repo>\w[\w.-]*/\w[\w.-]*)(@(?P<revision>[\w.-]+))?(/(?P<file>.+))?")
# Local folders that our configs use, never treated as Hugging Face owners
NO_OWNERS = ("ckpts", "data", "outputs", "weights", "workspace")
ENDINGS = (".bin", ".pt", ".pth", ".safetensors")
# Usual names of a model's weights file, in order of preference
FILES = ("model.safetensors", "model.pt", "pytorch_model.bin")
OTHER_FILES = ("lbm.pt", "model_best_bp2.pth", "model.pth")  # of LBM and FoundationStereo
ALL_FILES = (*FILES, *OTHER_FILES)


class Network(NamedTuple):
    """A published network. source: its Hugging Face name, or the URL of its download page."""

    name: str  # short name
    source: str
    size: str
    terms: str  # terms of use


def source_of(name: str | Path, small: Path, networks: Sequence[Network]) -> str | Path:
    """Resolves a short name (`small`, `base`, a published network) to a path or Hugging Face name.

    Any other name is returned unchanged.
    """
    base = small.with_name("base.safetensors")
    if name == "small":
        return small
    if name == "base" and base.is_file():
        return base
    for network in networks:
        if name == network.name and not Path(name).exists():
            if network.source.startswith("https:"):
                raise FileNotFoundError(
                    f"{name}: download the file from {network.source} and pass its path"
                )
            return network.source
    return name


def is_name(name: str | Path) -> bool:
    found = NAME.fullmatch(str(name))
    local = re.sub(r":\d+$", "", str(name))  # the folder of RUN:STEP
    if found is None or Path(name).exists() or Path(local).is_dir():
        return False
    owner, model = found["repo"].split("/")
    return owner not in NO_OWNERS and not model.endswith(ENDINGS)


def download(name: str | Path, files: Sequence[str] = FILES, by_path: bool = True) -> Path:
    """Downloads `name` into the Hugging Face cache and returns the file's path.

    If `name` specifies no file, takes the first of `files` that is already cached, or else the
    first that the model has.
    by_path: whether the user can pass that file instead. If not, errors say how to fill the cache.
    """
    from huggingface_hub import constants, errors, hf_hub_download  # takes half a second

    found = NAME.fullmatch(str(name))
    if found is None:
        raise ValueError(f"{name} is not a valid Hugging Face name: use owner/name")
    repo, revision = found["repo"], found["revision"]
    page = f"https://huggingface.co/{repo}"
    way_out = f"download {found['file'] or 'the weights'} from {page}, and pass its path"
    if not by_path:
        way_out = _filling_the_cache(repo, revision)
    names = [found["file"]] if found["file"] else files
    cached = [file for file in names if find_cached(str(name), [file])]
    if not (cached or constants.HF_HUB_OFFLINE):
        advice = "without internet, set HF_HUB_OFFLINE=1 to avoid a long wait"
        print(f"downloading {name} from Hugging Face; {advice}", file=sys.stderr, flush=True)
    for file in cached or names:
        try:
            return Path(hf_hub_download(repo, file, revision=revision))
        except errors.GatedRepoError:
            remedy = f"request access at {page}, then set HF_TOKEN to your token"
            raise FileNotFoundError(f"{name}: {remedy}") from None
        except (errors.RepositoryNotFoundError, errors.RevisionNotFoundError):
            fault = f"there is no such file or folder, and no such model or revision at {page}"
            raise FileNotFoundError(f"{name}: {fault}, or HF_TOKEN gives no access") from None
        except Exception as error:  # no connection, a full disk, or whatever HTTP libraries raise
            if path := find_cached(str(name), [file]):  # as behind a proxy that refuses
                return path
            cause = error.__cause__ or error
            if getattr(getattr(cause, "response", None), "status_code", None) == 404:
                continue  # the model has another of the files
            reason = " ".join(f"{type(cause).__name__}: {cause}".split())
            fault = f"{name} is not on this machine, and cannot be downloaded ({reason})"
            raise FileNotFoundError(f"{fault}: {way_out}") from None
    raise FileNotFoundError(f"{name}: specify one of the files at {page}, as {repo}/FILE")


def _filling_the_cache(repo: str, revision: str | None) -> str:
    """How to get a model onto a machine without access to Hugging Face."""
    command = system.command(
        "hf", "download", repo, *(["--revision", revision] if revision else [])
    )
    cache = "copy the folder ~/.cache/huggingface/hub from there, and set HF_HUB_CACHE to the copy"
    return f"run `{command}` on a machine with internet, {cache}"


def find_cached(name: str, files: Sequence[str] = ALL_FILES) -> Path | None:
    """Returns the file for `name` in the local Hugging Face cache, or None. Downloads nothing."""
    from huggingface_hub import try_to_load_from_cache  # slow import: half a second

    found = NAME.fullmatch(name)
    if found is None:
        return None
    for file in [found["file"]] if found["file"] else files:
        with suppress(OSError):  # a download then reports the cache
            path = try_to_load_from_cache(found["repo"], file, revision=found["revision"])
            if isinstance(path, str):
                return Path(path)
    return None


def fetch(network: Network, option: str) -> str:
    """Prints a description of a run's initial weights, downloads them, and returns their name.

    Raises FileNotFoundError if the download fails.
    option: the command-line option for passing other weights, named in the error message.
    """
    if dist.is_main():
        print(f"{network.name}: {network.source}, {network.size}; {network.terms}", flush=True)
    try:
        dist.first(lambda: download(network.source), on_each_machine=True)
    except OSError as error:
        raise FileNotFoundError(f"{error}, by --{option}") from None
    return network.source


def table(networks: Sequence[Network]) -> str:
    """The published networks, for --help."""
    lines = ["published models, downloaded from Hugging Face when passed to --checkpoint:"]
    by_hand = networks[0].source.startswith("https:")
    if by_hand:
        lines = ["published models; download one and pass the file to --checkpoint:"]
    width = max(len(network.source) for network in networks)
    for name, source, size, terms in networks:
        short = "" if by_hand else f"{name:12}"
        lines.append(f"  {short}{source:{width}}  {size}; {terms}")
    return "\n".join(lines)
