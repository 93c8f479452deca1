"""One rank's fault costs no other rank's work."""

import shutil
from functools import partial
from importlib import import_module
from unittest import mock

import pytest
import runs
import torch
from PIL import Image
from systems import tiny_data

from common import dist
from mvdiff.dataset import MultiViewDataset

pytestmark = pytest.mark.expensive

LATE_INFER = """
import time
from common import dist
from {system} import infer
predict = infer._predict
infer._predict = lambda *args: time.sleep(dist.rank() == {late}) or predict(*args)
dist.run(lambda: infer.main() or dist.gather(None))  # as a program of the user may
"""


@pytest.mark.parametrize(("system", "bad"), [("moge", "ab"), ("stereo", "a"), ("moge", "")])
def test_infer_finishes_the_good_input_and_names_each_bad_one(system, bad, tmp_path):
    """Each of three ranks has one input, or none. The good input takes a second longer."""
    images, script = tmp_path / "images", tmp_path / "late.py"
    images.mkdir()
    Image.open(runs.ROOT / "demo" / "cup.jpg").resize((96, 64)).save(images / "good.jpg")
    for name in bad:
        (images / f"{name}.jpg").write_bytes((images / "good.jpg").read_bytes()[:900])
    script.write_text(LATE_INFER.format(system=system, late=len(bad)))
    rights = shutil.copytree(images, tmp_path / "rights")
    words = [rights, "--iters", 1] if system == "stereo" else ["--num_tokens", 64]
    words += ["--checkpoint", "small", "--out", tmp_path / "out"]
    code = 1 if bad else 0
    output = runs.run(script, images, *words, ranks=3, code=code, PYTHONPATH=str(runs.ROOT))
    assert (tmp_path / "out" / ("good.pfm" if system == "stereo" else "good/depth.npy")).exists()
    errors = "\n".join(line for line in output.splitlines() if "waits for the others" in line)
    assert all(f"{name}.jpg" in errors for name in bad)


@pytest.mark.parametrize(("rank", "code"), [(0, 1), (1, 0)])
def test_only_the_rank_that_reports_exits_with_1(rank, code, monkeypatch):
    scoring, tools = import_module("pi3.eval"), import_module("mvdiff.tools.data")
    monkeypatch.setattr(dist, "rank", lambda: rank)
    monkeypatch.setattr(tools, "write_cache", lambda *_: ["an unreadable object"])
    assert runs.call(partial(scoring.report, {}, ["an unreadable sequence"], None)) == code
    assert runs.call(tools.main, "cache", "folder") == code


def test_mvdiff_names_an_object_that_rank_1_cannot_read(tmp_path_factory, monkeypatch):
    root = str(tiny_data(tmp_path_factory, "mvdiff"))
    dataset = MultiViewDataset(root, num_views=4, resolution=32)
    readers = {1: mock.Mock(side_effect=ValueError("broken.png")), 0: dataset.load}
    sent, said = [], {0: [], 1: []}
    monkeypatch.setattr(dist, "world_size", lambda: 2)
    monkeypatch.setattr(dist, "gather", lambda value: sent.append(value) or [value, sent[0]])
    evaluate = partial(import_module("mvdiff.eval").evaluate, lambda batch: batch["targets"])
    for rank, reader in readers.items():
        monkeypatch.setattr(dist, "rank", lambda rank=rank: rank)
        dataset.load = reader
        evaluate(dataset, torch.device("cpu"), limit=2, say=said[rank].append)
    (line,) = said[0]
    assert line.startswith("WARNING: skipped an object: broken.png") and not said[1]
