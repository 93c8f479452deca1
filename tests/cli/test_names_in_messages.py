"""The options, pages and commands that messages, help texts and docstrings name exist."""

import ast
import re
import runpy

import pytest
from runs import ROOT

pytestmark = pytest.mark.rule

FOLDERS = ("common", "synth", "lbm", "stereo", "moge", "pi3", "mvdiff")
# Options of other programs and of bench/ and tests/, then placeholders and parts of names
OTHERS = """nproc_per_node nnodes node_rank master_addr shm-size index-url porcelain vfs-cache-mode
local-dir logdir checkpoint_path checkpoint_every image_path input_path output_path cores fix
key KEY switch allow_random_ stride-th table""".split()


def files(pattern: str) -> list:
    return sorted(path for folder in FOLDERS for path in (ROOT / folder).rglob(pattern))


def strings(tree: ast.AST) -> list[str]:
    constants = [node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)]
    return [value for value in constants if isinstance(value, str)]


def test_every_option_and_page_exists():
    known, named = set(OTHERS), set()
    for path in files("default.yaml"):
        known.update(re.findall(r"(?m)^\s*(\w+):", path.read_text()))
    for path in files("*.py"):
        texts = strings(ast.parse(path.read_text()))
        known.update(it[2:] for it in texts if re.fullmatch(r"--[\w-]+", it))  # as in add_argument
        text = "\n".join(texts)
        named.update((path, it) for it in re.findall(r"(?<![\w-])--([a-zA-Z][\w-]*)", text))
        for page in re.findall(r"[\w/.-]+\.md\b", text):
            assert (ROOT / page).is_file(), (path, page)
    assert [it for it in sorted(named) if not {it[1], it[1].removeprefix("no-")} & known] == []


def test_the_installed_package_runs_no_script_by_its_path(monkeypatch):
    monkeypatch.setattr("setuptools.setup", lambda **_: None)
    installed = runpy.run_path(str(ROOT / "setup.py"))["installed"]
    command = re.compile(rf"""\bpython["', ]+((?:{"|".join(FOLDERS)})/[\w/]+\.py)""")
    for path in files("*.py"):
        text = path.read_text()
        assert [it for it in command.findall(text) if not (ROOT / it).is_file()] == [], path
        assert command.findall(installed(text, "module")) == [], path
