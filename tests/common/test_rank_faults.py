"""One rank's fault costs no other rank's work, and ranks that differ are refused."""

import shutil
from functools import partial
from importlib import import_module
from unittest import mock

import pytest
import runs
import torch
from PIL import Image
from repetitions import long_only
from systems import SYSTEMS, tiny_data
from test_plain import PLAIN, copy_alone, generated, load, refusal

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
LATE_SAVE = """
save, rate = save_checkpoint, set_lr
save_checkpoint = lambda *args: time.sleep(1) or save(*args)
set_lr = lambda *args: sys.exit("a fault") if args[1] and dist.get_rank() else rate(*args)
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


def test_plain_warns_on_any_rank(monkeypatch, capsys):
    monkeypatch.setenv("RANK", "1")
    import_module("pi3.plain")._warn_of_clipping([{"loss": torch.tensor(11.0)}], 10)
    assert "1 of 1 batches" in capsys.readouterr().out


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


@pytest.mark.parametrize("system", PLAIN)
def test_plain_refuses_machines_that_differ(system, tmp_path, monkeypatch):
    def gather(found, mine):
        (fault,) = (key for key, value in mine.items() if value == own)
        found[:] = mine, mine, mine | {fault: other}

    ranks = mock.Mock(get_world_size=lambda: 3, all_gather_object=gather, get_rank=lambda: 0)
    monkeypatch.setattr(PLAIN[system], "dist", ranks)
    cases = [(0, 3, "OUT"), ((5, 0.5, 1, False), (), "--lr"), (None, torch.float16, "bf16")]
    for own, other, named in cases:  # noqa: B007 (`gather` reads them)
        assert named in refusal(system, tmp_path, tmp_path, "--tiny", "--steps", 5, "--lr", 0.5)


@pytest.mark.parametrize("system", ["lbm", *long_only("stereo", "moge", "pi3", "mvdiff")])
def test_plain_finishes_a_save_before_another_rank_can_fail(system, tmp_path, tmp_path_factory):
    script = copy_alone(system, tmp_path, LATE_SAVE)
    words = generated(tmp_path_factory, system), tmp_path / "out", "--tiny", "--steps", 2
    assert "a fault" in runs.run(script, *words, ranks=2, code=1)
    assert load(tmp_path / "out")["step"] == 1


@pytest.mark.parametrize(
    ("device", "bn", "fault"),
    [("cuda", "train", "checkpointing"), ("cuda", "frozen", "fp16"), ("cpu", "train", "fp16")],
)
def test_train_refuses_ranks_that_differ(device, bn, fault, tmp_path, tmp_path_factory):
    """Another rank differs in checkpointing and in precision. Only shared norms mind the former."""
    train = import_module("stereo.train")
    check = train._check_checkpointing
    on_device = lambda model, _: check(model, torch.device(device))
    gather = lambda value: [value, not value] if isinstance(value, bool) else [value]
    options = {"bn": bn, "workers": 0}
    words = SYSTEMS["stereo"].words(tiny_data(tmp_path_factory, "stereo"), tmp_path, options)
    with (
        mock.patch.object(dist, "gather", gather),
        mock.patch.object(train, "_check_checkpointing", on_device),
        pytest.raises(ValueError, match=fault),
    ):
        runs.call(train.main, *words[1:])
