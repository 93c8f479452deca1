"""Suggested commands survive being pasted."""

import shlex
from pathlib import Path

from common.runtime.shell import command


def test_a_shell_reads_back_the_same_words():
    words = ["python", "my run/infer.py", "--init", "run #2", "it's", "$HOME", "lr=1e-4", "*", ""]
    assert shlex.split(command(*words)) == words
    assert command("hf", "upload", "OWNER/NAME", "--steps", 3) == "hf upload OWNER/NAME --steps 3"


def test_a_path_is_never_taken_for_an_option():
    assert command("--out", Path("./-run/results")) == "--out ./-run/results"
    assert command("--out", Path("-my run")) == "--out './-my run'"
