"""Downloads weights from Hugging Face. Except in plain.py, options that name weights accept:

    owner/name                    the model's weights file, see ALL_FILES
    owner/name@revision           the same at a branch, a tag or a commit
    owner/name/file               a specific file of the model

A local file or folder of the same name takes precedence. huggingface_hub caches the downloads, and
its environment variables apply: HF_HOME, HF_TOKEN, HF_ENDPOINT for a mirror, HF_HUB_OFFLINE.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from .. import dist
from ..files import pickled
from ..files.disk import tell_once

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


def download(name: str | Path, files: Sequence[str] = FILES) -> Path:
    """Downloads `name` into the Hugging Face cache and returns the file's path.

    If `name` specifies no file, takes the first of `files` that is already cached, or else the
    first that the model has.
    """
    # Imported lazily: it takes half a second, and most commands do not need it
    from huggingface_hub import errors, hf_hub_download, try_to_load_from_cache

    found = NAME.fullmatch(str(name))
    if found is None:
        raise ValueError(f"{name} is not a valid Hugging Face name: use owner/name")
    by_hand = f"download {found['file'] or 'the weights'} from"
    repo = found["repo"]
    page = f"https://huggingface.co/{repo}"
    missing = f"{name}: there is no such file or folder, and"

    def cached(file: str) -> Path | None:
        path = try_to_load_from_cache(repo, file, revision=found["revision"])
        return Path(path) if isinstance(path, str) else None

    # Try cached files first: behind a firewall they time out after 10 s, the others after minutes
    names = [found["file"]] if found["file"] else sorted(files, key=lambda file: not cached(file))
    is_refused = lambda file: not pickled.may_download(repo, file, found["revision"])
    is_reached = True
    obstacle = "or HF_HUB_OFFLINE is set"
    for file in sorted(names, key=is_refused):
        if is_refused(file) and (is_reached or cached(file)):
            remedy = f"upgrade PyTorch; or if you trust it, {by_hand} {page}, and pass its path"
            raise OSError(f"{name} is not a .safetensors file, and {pickled.RISK}: {remedy}")
        try:
            options = {"revision": found["revision"], "local_files_only": not is_reached}
            path = Path(hf_hub_download(repo, file, **options))
            pickled.trust(path)
            return path
        except errors.LocalEntryNotFoundError as error:  # another of the files may be cached
            response = getattr(error.__cause__, "response", None)
            is_reached = getattr(response, "status_code", None) == 404  # a mirror lacks the file
        except errors.EntryNotFoundError:
            continue
        except errors.GatedRepoError:
            remedy = f"request access at {page}, then set HF_TOKEN to your token"
            raise FileNotFoundError(f"{name}: {remedy}") from None
        except (errors.RepositoryNotFoundError, errors.RevisionNotFoundError):
            raise FileNotFoundError(f"{missing} no such model or revision at {page}") from None
        except Exception as error:  # a full disk, or whatever the HTTP library raises
            reason = " ".join(f"{type(error).__name__}: {error}".split())
            if path := cached(file):
                tell_once(f"{repo}: using the cached files; Hugging Face failed ({reason})")
                return path
            if isinstance(error, PermissionError):
                remedy = "set HF_HOME and HF_HUB_CACHE to folders that you can write to"
                raise PermissionError(f"{name}: cannot download ({error}): {remedy}") from None
            if type(error).__name__ == "ProxyError":  # of requests or of httpx
                is_reached = False
                obstacle = f"because the proxy refused the connection ({reason})"
                continue
            remedy = f"run the same command to retry, or {by_hand} {page}, and pass its path"
            raise OSError(f"{name}: the download was interrupted: {remedy} ({reason})") from None
    if not is_reached:
        missing += f" Hugging Face cannot be reached, {obstacle}"
        raise FileNotFoundError(f"{missing}: {by_hand} {page}, and pass its path")
    raise FileNotFoundError(f"{name}: specify one of the files at {page}, as {repo}/FILE")


def find_cached(name: str, files: Sequence[str] = ALL_FILES) -> Path | None:
    """Returns the file for `name` in the local Hugging Face cache, or None. Downloads nothing."""
    from huggingface_hub import try_to_load_from_cache  # slow import: half a second

    found = NAME.fullmatch(name)
    if found is None:
        return None
    for file in [found["file"]] if found["file"] else files:
        path = try_to_load_from_cache(found["repo"], file, revision=found["revision"])
        if isinstance(path, str) and pickled.may_download(found["repo"], file, found["revision"]):
            pickled.trust(Path(path))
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
