"""Suggested commands survive being pasted."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from common.files import pickled
from common.runtime.shell import command
from moge.nets import pretrained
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
    advice = pickled.old_format_advice(Path(name), RuntimeError("zipfile format"))
    for text in (advice, pretrained._old_format_advice(Path(name))):
        line = command(sys.executable) + text.partition(": python")[2]
        output = subprocess.check_output(line, shell=True, text=True)
        assert output.removeprefix("./") == f"{name} converted.pt\n"


def test_the_hint_at_a_missing_index_can_be_pasted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("-my set").mkdir()
    with pytest.raises(FileNotFoundError, match=r"data\.py index '\./-my set' writes one"):
        read_index("./-my set")
