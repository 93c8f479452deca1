"""train.py and eval.py inside a user's program, which changes a part of them."""

import json
import pickle
import zipfile

import pytest
import runs
import torch
from systems import SYSTEMS, tiny_data

from lbm import eval as lbm_eval
from lbm import train as lbm_train
from lbm.weights import load_model

SHORT = {"workers": 0, "vis_every": 0, "accumulation": 1, "max_steps": 1}
HOST_PROJECT = """
import os, runpy, sys
from pathlib import Path

home = Path(__file__).with_name("host") / os.environ["RANK"]
(home / "mine").mkdir(parents=True)
(home / "mine" / "__init__.py").touch()
(home / "mine" / "local_settings.py").write_text(f"KEY = 'of node {home.name}'")
go = "import mine; from common import dist; from moge import train; dist.run(train.main)"
(home / "go.py").write_text(go)
sys.path[:0] = ["", str(home)]
runpy.run_path(str(home / "go.py"), run_name="__main__")
"""
SEED_BY_RANK = """
import os, sys

sys.path.insert(0, "")
from common import dist
from moge import train

def with_own_seed(*arguments, parse=train.parse):
    cfg = parse(*arguments)
    cfg.seed += int(os.environ["RANK"])
    return cfg

train.parse = with_own_seed
dist.run(train.main)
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


@pytest.fixture
def one_step(tmp_path, tmp_path_factory):
    """A function that gives the command of a system's first step, into tmp_path/run."""

    def words(name: str, *options: dict) -> list[str]:
        data = tiny_data(tmp_path_factory, name)
        return SYSTEMS[name].words(data, tmp_path / "run", SHORT, *options)

    return words


@pytest.fixture
def on_two_ranks(one_step, tmp_path):
    def run(program: str, name: str) -> str:
        (tmp_path / "program.py").write_text(program)
        return runs.run(tmp_path / "program.py", *one_step(name)[1:], ranks=2)

    return run


@pytest.mark.expensive
def test_private_settings_of_a_host_project_are_neither_compared_nor_kept(on_two_ranks, tmp_path):
    on_two_ranks(HOST_PROJECT, "moge")
    kept = [name for path in tmp_path.rglob("*.zip") for name in zipfile.ZipFile(path).namelist()]
    assert 1 in runs.metrics(tmp_path / "run") and kept and "mine/local_settings.py" not in kept


@pytest.mark.expensive
def test_each_rank_may_have_its_own_seed(on_two_ranks, tmp_path):
    on_two_ranks(SEED_BY_RANK, "moge")
    assert 1 in runs.metrics(tmp_path / "run")


@pytest.mark.expensive
def test_ranks_of_pi3_parse_only_the_sequence_of_their_sample(on_two_ranks):
    assert on_two_ranks(COUNTED_SEQUENCES, "pi3").count("parsed 1 of them") == 2


@pytest.mark.expensive
def test_a_strict_reader_takes_the_metrics(one_step, tmp_path):
    """JavaScript and jq know no NaN. A run that resumes without validation has no best score."""
    runs.script(*one_step("moge", SYSTEMS["moge"].validate, {"max_steps": 2}))
    for steps in (3, 4):
        runs.script(*one_step("moge", {"max_steps": steps}))
    lines = (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()
    assert {json.loads(line, parse_constant=pytest.fail)["step"] for line in lines} == {1, 2, 3, 4}


class WithRays(lbm_train.LBM):
    def __init__(self, **arguments):
        super().__init__(**arguments)
        self.register_buffer("origins", torch.zeros(3))
        WithRays.last = self


@pytest.mark.expensive
def test_training_leaves_the_attributes_of_a_model_alone(one_step, monkeypatch):
    """So that it can be saved whole, for a project without common/."""
    monkeypatch.setattr(lbm_train, "LBM", WithRays)
    assert runs.call(lbm_train.main, *one_step("lbm")[1:]) == 0
    assert torch.is_tensor(WithRays.last.origins)
    assert b"common." not in pickle.dumps(WithRays.last)


class InFloat32(torch.nn.Sequential):
    def forward(self, x):
        with torch.autocast("cpu", enabled=False):
            return super().forward(x.float())


@pytest.mark.expensive
def test_a_layer_outside_autocast_keeps_its_exact_weights(tmp_path_factory, monkeypatch):
    model = load_model("small")
    fusion = model.backbone.fusion = InFloat32(model.backbone.fusion)
    exact = [weight.clone() for weight in fusion.parameters()]
    used = []
    fusion.register_forward_hook(lambda module, *_: used.append(list(module.parameters())))
    monkeypatch.setattr("lbm.inference.network.load_model", lambda *_, **__: model)
    videos = tiny_data(tmp_path_factory, "lbm") / "tapvid_davis.pkl"
    options = "--checkpoint small --device cpu --amp bf16 --no_check".split()
    assert runs.call(lbm_eval.main, "--data", videos, *options) == 0
    torch.testing.assert_close(used[0], exact, rtol=0, atol=0)
