"""Suggested commands survive being pasted."""

import ast
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from runs import ROOT

from common import tensors
from common.system import command
from moge.readers import read_index


def test_a_shell_reads_back_the_same_words():
    words = ["python", "my run/infer.py", "--init", "run #2", "it's", "$HOME", "lr=1e-4", "*", ""]
    assert shlex.split(command(*words)) == words
    assert command("hf", "upload", "OWNER/NAME", "--steps", 3) == "hf upload OWNER/NAME --steps 3"


def test_a_path_is_never_taken_for_an_option():
    assert command("--out", Path("./-run/results")) == "--out ./-run/results"
    assert command("--out", Path("-my run")) == "--out './-my run'"


@pytest.mark.parametrize("name", ['-it\'s $a `b` "c".pth', "-run"])
def test_the_advice_for_an_old_file_can_be_pasted(name, tmp_path, monkeypatch):
    """With a stand-in for torch, which prints the path that it is to load."""
    monkeypatch.chdir(tmp_path)
    torch.save({}, name, _use_new_zipfile_serialization=False)
    Path("torch.py").write_text("load = lambda path, *_, **__: path\nsave = print\n")
    advice = tensors.old_format_advice(Path(name), RuntimeError("zipfile format"))
    line = command(sys.executable) + advice.partition(": python")[2]
    output = subprocess.check_output(line, shell=True, text=True)
    assert output.removeprefix("./") == f"{name} converted.pt\n"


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
    found = re.findall(r"\b(?:system\.(?:quote|command_line)|shlex\.(?:quote|join))\(", source)
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            text = ast.unparse(node)
            found += [text] if _COMMAND.search(text) or _OPTION.search(text) else []
    return found


@pytest.mark.rule
def test_all_suggested_commands_go_through_one_function():
    for line in ("f'python a.py index {root}'", "f'add --workspace {folder}'", "system.quote(a)"):
        assert unquoted(line)
    for folder in ("lbm", "stereo", "moge", "pi3", "mvdiff", "common", "synth"):
        for path in (ROOT / folder).rglob("*.py"):
            if path.name not in ("shell.py", "system.py"):
                assert not unquoted(path.read_text(encoding="utf-8")), path
