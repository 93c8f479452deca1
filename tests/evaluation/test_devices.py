"""eval.py on the pretended GPU, and on several ranks, of which one fails."""

import json
from functools import partial
from importlib import import_module
from unittest import mock

import numpy as np
import pytest
import runs
import torch
from evaluations import BENCHMARKS, eval_command
from repetitions import long_only
from systems import tiny_data

from common import dist
from mvdiff.dataset import MultiViewDataset

WITH_RANDOM_VGG = """
import runpy, sys, types, torch, torchvision
from torchvision.models.vgg import cfgs, make_layers

torch.manual_seed(0)
torchvision.models.vgg16 = lambda **_: types.SimpleNamespace(features=make_layers(cfgs["D"]))
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["mvdiff", *long_only("lbm", "stereo", "moge", "pi3")])
def test_a_benchmark_runs_on_the_pretended_gpu(system, tmp_path, tmp_path_factory):
    start, out = tmp_path / "start.py", tmp_path / "scores.json"
    start.write_text(WITH_RANDOM_VGG)
    words = eval_command(tmp_path_factory, system, *BENCHMARKS[system], "--out", out)
    words += ["--lpips", "--limit", 1, "--steps", 1] * (system == "mvdiff")
    words += ["--benchmark", "ibims-1"] * (system == "moge")  # it also scores segments
    screen = runs.run(start, *words, gpu="h100")
    scores, *_ = json.loads(out.read_text())["benchmark"]["scores"].values()
    assert scores and np.isfinite(list(scores.values())).all() and "Without CUDA" not in screen
    assert system != "mvdiff" or scores["lpips"] > 0


@pytest.mark.expensive
@pytest.mark.parametrize(("rank", "code"), [(0, 1), (1, 0)])
def test_only_the_rank_that_reports_exits_with_1(rank, code, monkeypatch):
    scoring, tools = import_module("pi3.eval"), import_module("mvdiff.tools.data")
    monkeypatch.setattr(dist, "rank", lambda: rank)
    monkeypatch.setattr(tools, "write_cache", lambda *_: ["an unreadable object"])
    scored = {"small": scoring.Scored({}, ["an unreadable sequence"], {})}
    assert runs.call(partial(scoring.report, scored, None)) == code
    assert runs.call(tools.main, "cache", "folder") == code


@pytest.mark.expensive
def test_mvdiff_names_an_object_that_rank_1_cannot_read(tmp_path_factory, monkeypatch):
    root = str(tiny_data(tmp_path_factory, "mvdiff"))
    dataset = MultiViewDataset(root, num_views=4, resolution=32)
    dataset.names = dataset.names[:2]
    readers = {1: mock.Mock(side_effect=ValueError("broken.png")), 0: dataset.load}
    sent, said = [], {0: [], 1: []}
    monkeypatch.setattr(dist, "world_size", lambda: 2)
    monkeypatch.setattr(dist, "gather", lambda value: sent.append(value) or [value, sent[0]])
    evaluate = partial(import_module("mvdiff.eval").evaluate, lambda batch: batch["targets"])
    for rank, reader in readers.items():
        monkeypatch.setattr(dist, "rank", lambda rank=rank: rank)
        dataset.load = reader
        evaluate(dataset, torch.device("cpu"), say=said[rank].append)
    (line,) = said[0]
    assert line.startswith("WARNING: skipped an object: broken.png") and not said[1]
