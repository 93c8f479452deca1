"""configs/earlier.yaml lists what own.yaml has changed, so that earlier runs keep their recipe."""

from importlib import import_module
from itertools import chain
from pathlib import Path

import pytest
from runs import ROOT
from systems import NAMES

from common import config
from common.options import presets

RELEASED = ROOT / "tests/released/a23c528"  # version 0.11, the last one before format 7


def recipe(path: Path, section: str, free: tuple[str, ...]) -> dict:
    """{dotted key: value} of what a file sets for one kind of initial weights."""
    tree = config.read(path)
    special = presets.take(tree, section)
    return config.flatten(tree, free) | config.flatten(special, free)


@pytest.mark.rule
@pytest.mark.parametrize("name", NAMES)
def test_the_changed_keys_are_listed(name):
    free = getattr(import_module(f"{name}.train"), "FREE", ())
    configs = ROOT / name / "configs"
    earlier = config.read(configs / "earlier.yaml") if (configs / "earlier.yaml").exists() else {}
    for section in ("none", *presets.INCLUDED):
        then = recipe(RELEASED / name / "own.yaml", section, free)
        now = recipe(configs / "own.yaml", section, free)
        keys = then.keys() | now.keys()
        changed = {key for key in keys if then.get(key, ...) != now.get(key, ...)}
        listed = chain(*earlier.get("changed", {}).values())
        listed = [key.removeprefix(f"{section}.") for key in listed]
        assert changed == {key for key in listed if key.partition(".")[0] not in presets.INCLUDED}
