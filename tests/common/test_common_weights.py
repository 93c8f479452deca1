"""Which weights a name means, and what files of weights may look like."""

import json
import shutil
import sys
import zipfile
from functools import cache
from importlib import import_module

import pytest
import torch
from repetitions import one_of
from runs import ROOT
from torch import nn

from common import hub
from common.tensors import load_torch
from common.weights import advise, describe, find_weights, fit_weights, read_weights, write_small

FOLDERS = ("lbm", "stereo", "moge", "pi3", "mvdiff")


def write_run(folder, scores: dict, best: dict | None, *steps: int):
    """A run's folder with these scores, best weights and checkpoints."""
    (folder / "checkpoint").mkdir(parents=True)
    (folder / "progress.json").write_text(json.dumps({"scores": scores, "best": 0}))
    weights = {"model": {"w": torch.zeros(1)}}
    if best is not None:
        torch.save(weights | best, folder / "checkpoint" / "best.pt")
    for step in steps:
        torch.save(weights, folder / "checkpoint" / f"{step:08d}.pt")
        torch.save({"step": step}, folder / "checkpoint" / "latest.pt")
    return folder


START, LATER = {"0": {}}, {"0": {}, "300": {}}
MOMENTS = {  # of a fine-tuning that was stopped: scores, what best.pt holds, checkpoints
    "before its first checkpoint": (START, {"step": 0}, ()),
    "before its first validation": (START, {"step": 0}, (100, 200)),
    "after a validation": (LATER, {"step": 300}, (300, 400)),
    "still best at the start": (LATER, {"step": 0}, (300,)),
    "between the first and the last": (LATER, {"step": 401, "share": 0.6}, (400,)),
    "from scratch, without a validation": ({}, None, (100,)),
}
MEANT = {
    "before its first checkpoint": ("best.pt", "initial weights (no improvement yet)"),
    "before its first validation": ("00000200.pt", "step 200, latest checkpoint"),
    "after a validation": ("best.pt", "step 300 (best so far)"),
    "still best at the start": ("best.pt", "initial weights (no improvement yet)"),
    "between the first and the last": ("best.pt", "60% of the way from initial to final weights"),
    "from scratch, without a validation": ("00000100.pt", "step 100, latest checkpoint"),
}


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_run_stopped_at_any_moment_means_its_best_weights(moment, tmp_path):
    run = write_run(tmp_path / "run", *MOMENTS[moment][:2], *MOMENTS[moment][2])
    file, words = MEANT[moment]
    assert find_weights(run) == find_weights(run / "checkpoint") == run / "checkpoint" / file
    assert describe(run).startswith(f"{run}, {words}")


@pytest.mark.parametrize("best", [None, {"step": 300}])
def test_an_export_in_a_runs_folder_does_not_hide_its_weights(best, tmp_path):
    run = write_run(tmp_path / "run", LATER if best else {}, best, 300, 400)
    meant = find_weights(run)
    (run / "model.safetensors").touch()
    assert find_weights(run) == meant
    shutil.rmtree(run / "checkpoint")
    assert find_weights(run) == run / "model.safetensors"


def test_unreadable_scores_leave_the_best_weights(tmp_path):
    run = write_run(tmp_path / "run", START, {"step": 0}, 100)
    (run / "progress.json").write_text('{"scores": {"0"')
    assert find_weights(run).name == "best.pt"
    (run / "progress.json").unlink()
    assert find_weights(run).name == "best.pt"


def test_blends_of_earlier_runs_are_told_by_their_scores(tmp_path):
    run = write_run(tmp_path / "run", LATER | {"301": {"share": 0.5}}, {"step": 301}, 300)
    assert "50% of the way" in describe(run)


def test_a_step_and_files_are_named_as_given(tmp_path):
    run = write_run(tmp_path / "run", LATER, {"step": 300}, 300, 400)
    assert describe(f"{run}:400") == f"{run}, step 400"
    assert describe(run / "checkpoint" / "00000300.pt") == f"{run}, step 300"
    torch.save({"w": torch.zeros(1)}, tmp_path / "lbm.pt")
    assert describe(tmp_path / "lbm.pt") == str(tmp_path / "lbm.pt")
    assert describe(ROOT / "lbm" / "small.safetensors") == "the included small model"


@pytest.mark.parametrize("prefix", ["module.", "_orig_mod.", "module._orig_mod.", "model."])
@pytest.mark.parametrize("key", [None, "model", "state_dict", "model_state_dict"])
def test_prefixes_of_wrappers_are_dropped(prefix, key, tmp_path):
    weights = {"model.weight": torch.ones(2), "head.bias": torch.zeros(1)}
    wrapped = {prefix + name: value for name, value in weights.items()}
    torch.save({key: wrapped} if key else wrapped, tmp_path / "w.pt")
    assert read_weights(tmp_path / "w.pt")[0].keys() == weights.keys()


def test_a_small_file_holds_weights_and_arguments(tmp_path):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 64, 3), nn.BatchNorm2d(64))
    torch.save({"model": model.state_dict(), "config": {"width": 64}}, tmp_path / "run.pt")
    write_small(tmp_path / "run.pt", tmp_path / "small.safetensors")
    weights, about = read_weights(tmp_path / "small.safetensors")
    assert about == {"config": {"width": 64}}
    copy = nn.Sequential(nn.Conv2d(3, 64, 3), nn.BatchNorm2d(64))
    fit_weights(copy, weights)
    assert torch.allclose(copy[0].weight, model[0].weight, rtol=1e-3, atol=1e-6)
    assert copy[0].weight.dtype == torch.float32
    assert (tmp_path / "small.safetensors").stat().st_size < 0.7 * (
        tmp_path / "run.pt"
    ).stat().st_size


@cache
def small_network(name):
    model = import_module(f"{name}.weights").load_model("small")
    return model[0] if name == "mvdiff" else model


@pytest.mark.parametrize("name", one_of(FOLDERS, "moge"))
@pytest.mark.parametrize("other", FOLDERS)
def test_weights_of_another_network_are_refused(name, other):
    model = small_network(name)
    file = import_module(f"{other}.weights").SMALL
    if name == other:
        fit_weights(model, read_weights(file)[0])
        return
    with pytest.raises(
        ValueError, match="do not match the model: they are from a different model, "
    ):
        fit_weights(model, read_weights(file)[0])


def test_other_sizes_parts_and_prefixes_are_named():
    own = nn.ModuleDict({"encoder": nn.Linear(2, 3), "head": nn.Linear(3, 2)})
    larger = nn.ModuleDict({"encoder": nn.Linear(4, 6), "head": nn.Linear(6, 4)}).state_dict()
    cases = {
        "they are from a model of a different size": larger,
        "their keys have the prefix 'student.'": {f"student.{k}": v for k, v in larger.items()},
        "they contain only the submodule 'encoder'": nn.Linear(2, 3).state_dict(),
        "they are from a different model": {"x": torch.zeros(1)},
    }
    for words, weights in cases.items():
        with pytest.raises(ValueError, match=f"do not match the model: {words}, "):
            fit_weights(own, weights)


def test_the_advice_for_better_weights_repeats_the_command_as_typed(monkeypatch, capsys):
    """Also of an installed package, whose script is somewhere among Python's files."""
    monkeypatch.setattr(sys, "orig_argv", "python3 -m trainers3d.lbm.infer my clip".split())
    network = hub.Network("official", "owner/name", "LBM", "MIT")
    advise("base", {"base": "is good"}, network, refined=True)
    command = "python -m trainers3d.lbm.infer my clip --checkpoint official"
    assert capsys.readouterr().out.splitlines() == [
        f"The included model is good. For real images: {command}",
        "weights: base, refined with OpenCV (disable: --no-refine)",
    ]
    advise("lbm.pt", {"base": "is good"}, network, refined=False)
    advise("official", {"base": "is good"}, network)
    assert capsys.readouterr().out == "weights: lbm.pt, unrefined\nweights: official\n"


def test_small_weights_keep_their_settings_and_always_have_the_same_bytes(tmp_path):
    content = {"model": {"x": torch.ones(2)}, "config": {"ä": 1}, "inference": {"iters": 8}}
    torch.save(content, tmp_path / "a.pt")
    path = tmp_path / "a.safetensors"
    written = set()
    for _ in range(12):
        write_small(tmp_path / "a.pt", path)
        written.add(path.read_bytes())
    assert len(written) == 1 and read_weights(path)[1]["inference"] == {"iters": 8}
    write_small(tmp_path / "a.pt", path, inference={"refine": True})
    assert read_weights(path)[1] == {"config": {"ä": 1}, "inference": {"refine": True}}


def test_a_file_that_was_zipped_again_with_compression_loads_exactly(tmp_path):
    weights = {"a": torch.arange(1000.0), "b": torch.rand(5000)}
    torch.save(weights, tmp_path / "saved.pt")
    with (
        zipfile.ZipFile(tmp_path / "saved.pt") as old,
        zipfile.ZipFile(tmp_path / "zipped.pt", "w", zipfile.ZIP_DEFLATED) as new,
    ):
        for name in old.namelist():
            new.writestr(name, old.read(name))
    torch.testing.assert_close(load_torch(tmp_path / "zipped.pt"), weights, rtol=0, atol=0)
