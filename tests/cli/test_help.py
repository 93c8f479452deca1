"""The --help of train.py and infer.py."""

import re
import shlex
import sys
from importlib import import_module

import pytest
from runs import ROOT, script
from systems import NAMES

from stereo import infer


@pytest.mark.rule
@pytest.mark.parametrize("name", NAMES)
def test_the_help_of_a_training_is_short_and_names_the_long_one(name):
    short = script(f"{name}/train.py", "--help")
    assert len(short.splitlines()) <= 35 and max(map(len, short.splitlines())) <= 100
    assert "`--help all`" in short and "--total_batch_size N" in short
    assert re.search("--init WEIGHTS .* official .*\n.* Hugging Face", short)
    defaults = (ROOT / name / "configs" / "default.yaml").read_text()
    assert defaults in script(f"{name}/train.py", "--help", "all")


@pytest.mark.rule
@pytest.mark.parametrize("name", NAMES)
def test_the_fine_tuning_example_is_a_valid_command(name):
    train = import_module(f"{name}.train")
    example = re.search(r"^fine-tune +python (.*(\n {10,}.*)*)", train.__doc__, re.MULTILINE)
    path, *words = shlex.split(example[1])
    assert path == f"{name}/train.py" and "--data" in words
    assert import_module(f"{name}.options").parse(words).init == words[words.index("--init") + 1]


@pytest.mark.rule
@pytest.mark.parametrize("name", NAMES)
def test_the_help_of_an_inference_begins_with_examples(name):
    text = script(f"{name}/infer.py", "--help")
    assert any(line.startswith(f"python {name}/infer.py") for line in text.splitlines()[:6])
    assert "default: base" in " ".join(text.split()) and "infer.py --help" not in text


@pytest.mark.parametrize(
    ("words", "hiera"), [("", 0), ("--hiera", 1), ("--hiera 1", 1), ("--hiera 0", 0)]
)
def test_a_switch_of_stereo_needs_no_value(words, hiera, monkeypatch):
    monkeypatch.setattr(sys, "argv", f"infer.py left right {words} --out out".split())
    assert infer.parse_arguments().hiera == hiera


@pytest.mark.rule
@pytest.mark.parametrize("name", NAMES)
def test_the_help_of_convert_has_an_example_and_explains_its_source(name):
    text = script(f"{name}/tools/data.py", "convert", "--help")
    assert re.findall(r"^python \S+ (\w+) ", text, re.MULTILINE) == ["convert"]
    assert not re.search(r"\n\n`(check|cache)` ", text)
    assert re.search(r"^  (source|root) +\w.*\n(.*\n)*  out +output folder", text, re.MULTILINE)
    assert max(map(len, text.splitlines())) <= 110
