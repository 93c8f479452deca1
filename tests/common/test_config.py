"""Config files: YAML and JSON as editors write them are read, and broken ones refused by name."""

import argparse
import json
import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common import config
from lbm.options import parse

ODD = {"clip": math.inf, "low": -math.inf, "name": "run \U0001f600", "path": "a\\b/c"}
READABLE = [  # the ending, the text, and what it holds
    ("yaml", "lr: 0.5\r\nnote: ä\r\n", {"lr": 0.5, "note": "ä"}),
    ("yaml", "lr:\u00a05e-5\ntrain:\n\u00a0 decay: 2", {"lr": 5e-5, "train": {"decay": 2}}),
    ("json", '{ # first\n "lr": 1e-4, // "x" {\n "to": "a // b"}\n#', {"lr": 1e-4, "to": "a // b"}),
    ("json", '{"url": "https://h//p#q \\" // no"}', {"url": 'https://h//p#q " // no'}),
    ("json", '{\n  /* mine: "x", */\n  "size": [1, 2,],\n}\n', {"size": [1, 2]}),
    ("json", '{"note": "a,] /* b */",}', {"note": "a,] /* b */"}),
    ("json", json.dumps(ODD, indent="\t")[:-2] + ", // end\n}", ODD),
]


@pytest.mark.parametrize(("ending", "text", "expected"), READABLE)
def test_files_as_editors_write_them(ending, text, expected, tmp_path):
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        (tmp_path / f"a.{ending}").write_bytes(text.encode(encoding))
        assert config.read(tmp_path / f"a.{ending}") == expected


def test_json_may_hold_nan(tmp_path):
    (tmp_path / "a.json").write_text('{"unknown": NaN}')
    assert math.isnan(config.read(tmp_path / "a.json").unknown)


NESTED = [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 12)]
BROKEN = {  # {file: (its text, a word of the error)}
    "code.yaml": ("lr: !!python/object/apply:os.system ['touch marker']", "constructor"),
    "endless.yaml": ("data: &a {sets: [*a]}", "recursive"),
    "huge.yaml": ("\n".join(["a0: &a0 [x, x, x, x, x, x, x, x, x]", *NESTED]), "aliases"),
    "deep.json": ("[" * 50000, ""),
    "top.yaml": ("- a\n- b\n", "a list"),
    "word.json": ("true", "a bool"),
    "comma.json": ('{"lr": 1 /*\n*/ "steps": 2}', "line 2"),
    "indent.yaml": ("train:\n\tdecay: 1", "line 2 begins with a tab"),
    "two.yaml": ("train: {decay: 1}\nlr: 1\ntrain: {url: a}", "'train' appears twice"),
    "two.json": ('{"train": {"decay": 1, "decay": 2}}', "'decay' appears twice"),
    "merged.yaml": ("data: &a {new: 1}\ntrain: {<<: *a, decay: 1, decay: 2}", "'decay'"),
    "time.yaml": ("lr: !!timestamp x", ""),
    "bool.yaml": ("lr: !!bool x", ""),
    "int.yaml": ("lr: !!int ''", ""),
    "bytes.yaml": ("\0\1", ""),
}


@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_file_is_refused_by_name(name, tmp_path, monkeypatch):
    text, reason = BROKEN[name]
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).write_text(text)
    with pytest.raises(ValueError, match=reason or None) as error:
        parse(["--config", name])
    (line,) = str(error.value).splitlines()
    assert line.count(name) == 1 and not (tmp_path / "marker").exists()


# Hypothesis looks through all of Unicode for an alphabet of its own: 6 s
ALPHABET = "".join(map(chr, range(0x3000))) + "\ufeff\ufffe\uffff\U0001f600\U0010ffff"
SHORT = st.text(ALPHABET, max_size=5)
LEAVES = st.none() | st.booleans() | st.floats() | SHORT
BRANCHES = lambda inner: st.lists(inner, max_size=3) | st.dictionaries(SHORT, inner, max_size=3)
TREES = st.recursive(LEAVES, BRANCHES, max_leaves=8).map(json.dumps)


@pytest.mark.expensive
@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.one_of(st.text(ALPHABET, max_size=80), st.binary(max_size=80), TREES))
def test_read_gives_a_config_or_a_value_error(tmp_path_factory, content):
    folder = tmp_path_factory.getbasetemp()
    for name in ("fuzz.yaml", "fuzz.json"):
        data = content.encode("utf-8", "ignore") if isinstance(content, str) else content
        (folder / name).write_bytes(data)
        try:
            assert isinstance(config.read(folder / name), config.Config)
        except ValueError as error:
            assert name in str(error)


@pytest.mark.parametrize(
    ("word", "reason"),
    [("--limit=0", "at least 1"), ("--limit=1.5", "invalid int"), ("--share=2", "at most 1")],
)
def test_numbers_of_an_argparse_line_are_within_their_limits(word, reason, capsys):
    parser = argparse.ArgumentParser()
    parser.add_argument("--limit", type=config.number(int, 1))
    parser.add_argument("--share", type=config.number(float, 0, 1))
    assert vars(parser.parse_args(["--limit=3", "--share=0.5"])) == {"limit": 3, "share": 0.5}
    with pytest.raises(SystemExit):
        parser.parse_args([word])
    assert reason in capsys.readouterr().err
