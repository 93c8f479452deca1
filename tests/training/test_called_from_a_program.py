"""train.py inside a user's program, which changes a part of it."""

import pickle
import zipfile

import pytest
import runs
import torch
from short_runs import tiny as tiny

from lbm import train as lbm_train

HOST_PROJECT = """
import os, runpy, sys
from pathlib import Path

home = Path(__file__).with_name("host") / os.environ["RANK"]
(home / "mine").mkdir(parents=True)
(home / "mine" / "__init__.py").touch()
(home / "mine" / "local_settings.py").write_text(f"KEY = 'of node {home.name}'")
(home / "go.py").write_text('''
import os, mine
from common import dist
from moge import train

def with_own_seed(*arguments, parse=train.parse):
    cfg = parse(*arguments)
    cfg.seed += int(os.environ["RANK"])
    return cfg

train.parse = with_own_seed
dist.run(train.main)
''')
sys.path[:0] = ["", str(home)]
runpy.run_path(str(home / "go.py"), run_name="__main__")
"""
COUNTED_SEQUENCES = """
import sys

sys.path.insert(0, "")
from common import dist
from common.rgbd.frames import Reader
from pi3 import train

parsed, usable = set(), Reader.usable
Reader.usable = lambda reader, item: parsed.add(item) or usable(reader, item)
dist.run(train.main)
sys.stdout.write(f"parsed {len(parsed)} of them\\n")
"""


def on_two_ranks(program: str, name: str, tiny) -> str:
    path = tiny.workspace.with_name("program.py")
    path.write_text(program)
    return runs.run(path, *tiny.words(name, {"vis_every": 0})[1:], ranks=2)


@pytest.mark.expensive
def test_ranks_may_differ_in_their_seed_and_in_the_private_settings_of_a_host(tiny, tmp_path):
    """Those settings are not stored with the run's code either."""
    on_two_ranks(HOST_PROJECT, "moge", tiny)
    kept = [name for path in tmp_path.rglob("*.zip") for name in zipfile.ZipFile(path).namelist()]
    assert 1 in runs.metrics(tiny.workspace) and kept and "mine/local_settings.py" not in kept


@pytest.mark.expensive
def test_ranks_of_pi3_parse_only_the_sequence_of_their_sample(tiny):
    assert on_two_ranks(COUNTED_SEQUENCES, "pi3", tiny).count("parsed 1 of them") == 2


class WithRays(lbm_train.LBM):
    def __init__(self, **arguments):
        super().__init__(**arguments)
        self.register_buffer("origins", torch.zeros(3))
        WithRays.last = self


@pytest.mark.expensive
def test_training_leaves_the_attributes_of_a_model_alone(tiny, monkeypatch):
    """So that it can be saved whole, for a project without common/."""
    monkeypatch.setattr(lbm_train, "LBM", WithRays)
    assert runs.call(lbm_train.main, *tiny.words("lbm")[1:]) == 0
    assert torch.is_tensor(WithRays.last.origins)
    assert b"common." not in pickle.dumps(WithRays.last)
