"""In a copied folder, an import that the user has added never silently gets our `common`."""

import shutil
import subprocess
import sys

import pytest
from runs import ROOT

from common import vendored

ADDED = """
from common import config, data as theirs, optim
from common.log import Logger as Theirs
print(config.MINE, theirs.MINE, Theirs, data.__name__, optim.__name__, Logger.__module__)
"""


@pytest.fixture
def host(tmp_path):
    """A project with a `common`, and with a copy of moge under another name."""
    ignored = shutil.ignore_patterns("*.safetensors", "__pycache__")
    shutil.copytree(ROOT / "common", tmp_path / "vendor/common", ignore=ignored)
    shutil.copytree(ROOT / "moge", tmp_path / "vendor/depth", ignore=ignored)
    (tmp_path / "common").mkdir()
    for name in ("config", "data", "log"):
        (tmp_path / "common" / f"{name}.py").write_text(f"MINE = Logger = 'my_{name}'\n")
    return tmp_path


def add(host, lines: str) -> None:
    script = host / "vendor/depth/train.py"
    script.write_text(script.read_text().replace("if __name__ ==", f"{lines}\nif __name__ =="))


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["train", "my_copy"])
def test_added_imports_get_the_hosts_modules_and_ours_keep_ours(host, name):
    add(host, ADDED)
    (host / "vendor/depth/train.py").rename(host / "vendor/depth" / f"{name}.py")
    output = subprocess.check_output(
        [sys.executable, "-c", f"import vendor.depth.{name}"], cwd=host
    )
    ours = ["vendor.common.data", "vendor.common.optim", "vendor.common.log"]
    assert output.decode().split() == ["my_config", "my_data", "my_log", *ours]


def test_a_script_that_cannot_reach_the_host_is_refused(host, monkeypatch):
    monkeypatch.setattr(vendored, "ROOT", host / "vendor")
    monkeypatch.setattr(sys, "path", [str(host / "vendor")])
    monkeypatch.chdir(host)
    script = host / "vendor/depth/train.py"
    add(host, "from common import errors")
    assert not vendored.shadowed_import(script)
    add(host, "from common import config")
    assert "imports common.config" in vendored.shadowed_import(script)


@pytest.mark.rule
def test_the_list_of_our_imports_is_up_to_date():
    listed = (ROOT / "common/imports.txt").read_text()
    assert listed == vendored.listed_imports(), "run: python -m common.vendored"
