"""Downloads weights from Hugging Face. Options that name weights accept:

    owner/name                    the model's weights file, see ALL_FILES
    owner/name@revision           the same at a branch, a tag or a commit
    owner/name/file               a specific file of the model

A local file or folder of the same name takes precedence. huggingface_hub caches the downloads, and
its environment variables apply: HF_HOME, HF_TOKEN, HF_ENDPOINT for a mirror, HF_HUB_OFFLINE.
"""

import errno
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from . import dist, system
from .errors import is_full
from .files.disk import tell_once

NAME = re.compile(r"(?P<repo>\w[\w.-]*/\w[\w.-]*)(@(?P<revision>[\w.-]+))?(/(?P<file>.+))?")
# Local folders that our configs use, never treated as Hugging Face owners
NO_OWNERS = ("ckpts", "data", "outputs", "weights", "workspace")
ENDINGS = (".bin", ".pt", ".pth", ".safetensors")
# Usual names of a model's weights file, in order of preference
FILES = ("model.safetensors", "model.pt", "pytorch_model.bin")
OTHER_FILES = ("lbm.pt", "model_best_bp2.pth", "model.pth")  # of LBM and FoundationStereo
ALL_FILES = (*FILES, *OTHER_FILES)
_RENEW = "your token is missing or invalid: correct or unset HF_TOKEN, or run `hf auth login`"
_UNWRITABLE = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EEXIST)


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
    # Imported lazily: it takes half a second, and most commands do not need it
    from huggingface_hub import constants, errors, get_token, hf_hub_download
    from huggingface_hub import try_to_load_from_cache

    found = NAME.fullmatch(str(name))
    if found is None:
        raise ValueError(f"{name} is not a valid Hugging Face name: use owner/name")
    repo = found["repo"]
    page = f"https://huggingface.co/{repo}"
    missing = f"{name}: there is no such file or folder, and"
    way_out = f"download {found['file'] or 'the weights'} from {page}, and pass its path"
    if not by_path:
        way_out = _filling_the_cache(repo, found["revision"])

    def cached(file: str) -> Path | None:
        with suppress(OSError):  # the download then reports the cache
            path = try_to_load_from_cache(repo, file, revision=found["revision"])
            return Path(path) if isinstance(path, str) else None
        return None

    # Try cached files first: behind a firewall they time out after 10 s, the others after minutes
    names = [found["file"]] if found["file"] else sorted(files, key=lambda file: not cached(file))
    if not (constants.HF_HUB_OFFLINE or any(map(cached, names))):
        advice = "without internet, set HF_HUB_OFFLINE=1 to avoid a long wait"
        print(f"downloading {name} from Hugging Face; {advice}", file=sys.stderr, flush=True)
    obstacle = ""  # why Hugging Face cannot be reached
    denial = ""  # an answer that some mirrors also give for a file that they lack
    for file in names:
        try:
            options = {"revision": found["revision"], "local_files_only": bool(obstacle)}
            return Path(hf_hub_download(repo, file, **options))
        except errors.LocalEntryNotFoundError as error:  # another of the files may be cached
            if _status_of(error.__cause__) in (400, 403, 500, 502):
                denial = _obstacle(error.__cause__)
            elif _status_of(error.__cause__) != 404:  # else a mirror lacks the file
                obstacle = obstacle or _obstacle(error.__cause__)
        except errors.EntryNotFoundError:
            continue
        except errors.GatedRepoError:
            remedy = f"request access at {page}, then set HF_TOKEN to your token"
            raise FileNotFoundError(f"{name}: {remedy}") from None
        except (errors.RepositoryNotFoundError, errors.RevisionNotFoundError) as error:
            # Without a token, every mistyped path gets a 401
            doubt = f", or {_RENEW}" if _status_of(error) == 401 and get_token() else ""
            fault = f"{missing} no such model or revision at {page}{doubt}"
            raise FileNotFoundError(fault) from None
        except Exception as error:  # a full disk, or whatever the HTTP library raises
            reason = _in_one_line(error)
            if path := cached(file):
                tell_once(f"{repo}: using the cached files; Hugging Face failed ({reason})")
                return path
            if _status_of(error) == 401:
                raise PermissionError(f"{name}: {_RENEW}") from None
            is_denied = isinstance(error, PermissionError)
            if is_denied or getattr(error, "errno", 0) in _UNWRITABLE or is_full(OSError(reason)):
                remedy = "set HF_HOME and HF_HUB_CACHE to folders that you can write to"
                raise PermissionError(f"{name}: cannot download ({error}): {remedy}") from None
            if type(error).__name__ == "ProxyError":  # of requests or of httpx
                obstacle = f"the proxy refused the connection ({reason})"
                continue
            if _status_of(error):
                fault = f"the download failed because {_obstacle(error)}"
                raise OSError(f"{name}: {fault}: try again later, or {way_out}") from None
            remedy = f"run the same command to retry, or {way_out}"
            raise OSError(f"{name}: the download was interrupted: {remedy} ({reason})") from None
    obstacle = obstacle or denial
    if obstacle:
        missing = f"{name}: it is not in the cache, and" if Path(name).exists() else missing
        fault = f"{missing} Hugging Face cannot be reached, because {obstacle}"
        raise FileNotFoundError(f"{fault}: {way_out}")
    raise FileNotFoundError(f"{name}: specify one of the files at {page}, as {repo}/FILE")


def _status_of(error: BaseException | None) -> int | None:
    return getattr(getattr(error, "response", None), "status_code", None)


def _in_one_line(error: BaseException) -> str:
    return " ".join(f"{type(error).__name__}: {error}".split())


def _obstacle(error: BaseException | None) -> str:
    """Why a request has failed, in words that can follow "because"."""
    if status := _status_of(error):
        return f"the server answers with HTTP {status}"
    if error is None or type(error).__name__ == "OfflineModeIsEnabled":
        return "HF_HUB_OFFLINE is set"
    return f"the connection failed ({_in_one_line(error)})"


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
    except PermissionError as error:  # of the token or the cache, with a remedy of its own
        raise FileNotFoundError(f"{error}; or pass a local file by --{option}") from None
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
