"""Commands that messages suggest can be pasted, and libraries that are too old are named."""

import ast
import re
import shlex
import sys
from pathlib import Path

import pytest
import torch
from runs import ROOT, script
from torch.torch_version import TorchVersion

from common import system
from common.compiling import can_compile
from common.system import command
from pi3.options import parse
from moge.readers import read_index


def test_a_shell_reads_back_the_same_words():
    words = ["python", "my run/infer.py", "--init", "run #2", "it's", "$HOME", "lr=1e-4", "*", ""]
    assert shlex.split(command(*words)) == words
    assert command("hf", "upload", "OWNER/NAME", "--steps", 3) == "hf upload OWNER/NAME --steps 3"


def test_a_path_is_never_taken_for_an_option():
    assert command("--out", Path("./-run/results")) == "--out ./-run/results"
    assert command("--out", Path("-my run")) == "--out './-my run'"


def test_the_hint_at_a_missing_index_can_be_pasted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("-my set").mkdir()
    with pytest.raises(FileNotFoundError, match=r"run .*data\.py index '\./-my set'$"):
        read_index("./-my set")


# The start of a command, up to a value; or an option that a message suggests, up to a path
_COMMAND = re.compile(r"\b(python \S+\.py|tensorboard|ffmpeg|hf|torchrun --\S+)( [-\w/.=]+)* \{")
_PATH = r"\{[\w.]*(path|folder|root|file|out|parent)\}"
_OPTION = re.compile(r"\b(add|set|use|pass|with|try) `?(--[\w.]+ |[\w.]+=)" + _PATH)


def unquoted(source: str) -> list[str]:
    """The places in a source file that build a command without `command`."""
    found = re.findall(r"\bshlex\.(?:quote|join)\(", source)
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            text = ast.unparse(node)
            found += [text] if _COMMAND.search(text) or _OPTION.search(text) else []
    return found


@pytest.mark.rule
def test_all_suggested_commands_go_through_one_function():
    for line in ("f'python a.py index {root}'", "f'add --workspace {folder}'", "shlex.quote(a)"):
        assert unquoted(line)
    for folder in ("lbm", "stereo", "moge", "pi3", "mvdiff", "common", "synth"):
        for path in (ROOT / folder).rglob("*.py"):
            if path.name not in ("shell.py", "system.py"):
                assert not unquoted(path.read_text(encoding="utf-8")), path


# ------------------------------------------------------------------------------ versions


@pytest.mark.parametrize("module", system.FLOOR)
def test_a_library_below_the_floor_is_named(module, monkeypatch):
    name, needed = system.FLOOR[module]
    assert f">={needed}\n" in (ROOT / "requirements.txt").read_text()
    script("moge/infer.py", "--help")
    monkeypatch.setattr(sys.modules[module], "__version__", TorchVersion("1.9.0"))
    (line,) = script("moge/infer.py", "--help", code=2).splitlines()
    assert line.startswith(f"error: {name} {needed} ") and "1.9.0" in line

    *before, install = system.too_old().rpartition(": ")[2].split(" && ")
    assert install == "pip install -r requirements.txt"
    # OpenCV's four packages write the same files, so pip takes the overwritten one for installed
    kinds = [f"opencv{a}-python{b}" for a in ("", "-contrib") for b in ("", "-headless")]
    expected = [{"pip", "uninstall", "-y", *kinds}] if module == "cv2" else []
    assert [set(it.split()) for it in before] == expected


def test_compiling_says_what_it_needs(monkeypatch):
    def refuse(**options):
        raise RuntimeError("torch.compile is not supported on Python 3.15+")

    lines = []
    monkeypatch.setattr(torch, "compile", refuse)
    assert not can_compile(lines.append)
    assert "Python 3.15" in lines[0]


@pytest.mark.parametrize(
    "cores, ranks, words, workers",
    [(64, 1, [], 16), (48, 8, [], 5), (1, 1, [], 1), (2, 1, ["workers=16"], 16)],
)
def test_the_default_of_workers_follows_the_cores(cores, ranks, words, workers, monkeypatch):
    monkeypatch.setattr(system, "cores", lambda: cores)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(ranks))
    assert parse(words).workers == workers
