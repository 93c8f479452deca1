"""Which weights a name means, what their files may look like, and whether they fit a model."""

import json
import shutil
import sys
from importlib import import_module

import pytest
import torch
from repetitions import one_of
from runs import ROOT, difference
from safetensors.torch import save_file
from systems import NAMES
from torch import nn

from common import checkpoint, hub
from common.weights import advise, ancestor_of, describe, find_weights, fit_weights, read_tensors
from common.weights import read_weights, write_small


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
# Where a run was stopped: its scores, what best.pt holds, its checkpoints, the file that is meant
MOMENTS = {
    "before its first checkpoint": (START, {"step": 0}, (), "best", "initial weights"),
    "before its first validation": (START, {"step": 0}, (100, 200), "00000200", "step 200, latest"),
    "after a validation": (LATER, {"step": 300}, (300, 400), "best", "step 300 (best"),
    "still best at the start": (LATER, {"step": 0}, (300,), "best", "initial weights"),
    "with a blend": (LATER, {"step": 401, "share": 0.6}, (400,), "best", "60% of the way"),
    "with an old blend": (LATER | {"301": {"share": 0.5}}, {"step": 301}, (300,), "best", "50% of"),
    "without a validation": ({}, None, (100,), "00000100", "step 100, latest"),
}


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_run_stopped_at_any_moment_means_its_best_weights(moment, tmp_path):
    scores, best, steps, file, words = MOMENTS[moment]
    run = write_run(tmp_path / "run", scores, best, *steps)
    assert find_weights(run) == find_weights(run / "checkpoint") == run / f"checkpoint/{file}.pt"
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


def test_a_step_and_files_are_named_as_given(tmp_path):
    run = write_run(tmp_path / "run", LATER, {"step": 300}, 300, 400)
    assert describe(f"{run}:400") == f"{run}, step 400"
    assert describe(run / "checkpoint" / "00000300.pt") == f"{run}, step 300"
    torch.save({"w": torch.zeros(1)}, tmp_path / "lbm.pt")
    assert describe(tmp_path / "lbm.pt") == str(tmp_path / "lbm.pt")
    assert describe(ROOT / "lbm" / "small.safetensors") == "the included small model"


def test_weights_are_found_by_every_name(tmp_path):
    folder = tmp_path / "run" / "checkpoint"
    weights = {"w": torch.ones(1)}
    for step in (1, 2):
        checkpoint.save(folder, {"step": step, "about": {}, "model": weights, "ema": weights})
    last, first = folder / "00000002_ema.pt", folder / "00000001_ema.pt"
    assert {find_weights(it) for it in (tmp_path / "run", folder, folder / "latest.pt")} == {last}
    assert find_weights(f"{tmp_path}/run:1") == first
    assert find_weights(folder / "00000001.pt") == folder / "00000001.pt"
    last.unlink()
    assert find_weights(tmp_path / "run") == folder / "00000002.pt"
    for name in (tmp_path / "nowhere", f"{tmp_path}/run:7", tmp_path):
        with pytest.raises(FileNotFoundError):
            find_weights(name)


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
    for given in ("--checkpoint base", "--checkpoint=base"):
        monkeypatch.setattr(
            sys, "orig_argv", f"python -m trainers3d.lbm.infer my {given} clip".split()
        )
        advise("base", {"base": "is good"}, network)
        assert f"images: {command}\n" in capsys.readouterr().out
    advise("lbm.pt", {"base": "is good"}, network, refined=False)
    advise("official", {"base": "is good"}, network)
    assert capsys.readouterr().out == "weights: lbm.pt, unrefined\nweights: official\n"


# ------------------------------------------------------------------------------ files


@pytest.mark.parametrize("prefix", ["", "module.", "_orig_mod.", "module._orig_mod.", "model."])
def test_weights_are_read_from_every_wrapping(prefix, tmp_path):
    weights = {"model.weight": torch.randn(2, 3), "head.bias": torch.arange(3)}
    wrapped = {prefix + name: value for name, value in weights.items()}
    save_file(wrapped, tmp_path / "w.safetensors")
    assert difference(read_weights(tmp_path / "w.safetensors")[0], weights) == []
    for key in (None, "state_dict", "model_state_dict", "model"):
        torch.save({key: wrapped, "epoch": 3} if key else wrapped, tmp_path / "w.pt")
        found, about = read_weights(tmp_path / "w.pt")
        assert difference(found, weights) == []
    assert about == {"epoch": 3}


def test_a_small_file_has_16_bits_and_loads_as_float32(tmp_path):
    build = lambda: nn.Sequential(nn.Conv2d(3, 64, 3), nn.BatchNorm2d(64))
    model, copy = build(), build()
    large, small = tmp_path / "run.pt", tmp_path / "small.safetensors"
    torch.save({"model": model.state_dict(), "config": {"width": 64}}, large)
    write_small(large, small)
    weights, about = read_weights(small)
    fit_weights(copy, weights)
    torch.testing.assert_close(copy[0].weight, model[0].weight, rtol=1e-3, atol=1e-6)
    assert about == {"config": {"width": 64}} and small.stat().st_size < 0.7 * large.stat().st_size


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


@pytest.mark.parametrize("is_zip", [True, False])
def test_the_ancestor_is_found_in_a_mapped_file(is_zip, tmp_path, monkeypatch):
    """PyTorch's older format cannot be mapped. Nor are later reads, as the file may be replaced."""
    folder = ROOT / "lbm"
    weights, _ = read_tensors(folder / "small.safetensors")
    file = tmp_path / "tuned.pt"
    torch.save({"model": weights}, file, _use_new_zipfile_serialization=is_zip)
    load = torch.load
    mapped = []

    def noting(*arguments, **options):
        mapped.append(bool(options.get("mmap")))
        return load(*arguments, **options)

    monkeypatch.setattr(torch, "load", noting)
    if is_zip or torch.__version__ < "2.16":
        assert ancestor_of(str(file), folder) == "small"
        read_tensors(file)
    else:  # PyTorch refuses the older format, and it is the later read that says so
        assert ancestor_of(str(file), folder) == "none"
        with pytest.raises(ValueError, match=r"tuned\.pt .* PyTorch 1\.5"):
            read_tensors(file)
    assert mapped == [is_zip, False]


# ------------------------------------------------------------------------------ fitting a model


def test_weights_that_do_not_fit_are_reported_whole():
    module = torch.nn.ModuleDict({"a": torch.nn.Linear(2, 3), "b": torch.nn.Linear(3, 1)})
    good = {k: torch.full_like(v, 5) for k, v in module.state_dict().items()}
    before = {k: v.clone() for k, v in module.state_dict().items()}
    bad = {k: v for k, v in good.items() if k != "b.bias"}
    bad |= {"a.weight": torch.ones(3, 9), "old.scale": torch.ones(1)}
    names = ("b.bias is missing", "old.scale is unexpected", "a.weight is (3, 9), not (3, 2)")
    with pytest.raises(ValueError, match="3 differences") as error:
        fit_weights(module, bad)
    assert all(name in str(error.value) for name in names)
    assert difference(module.state_dict(), before) == []
    with pytest.raises(ValueError, match="1 difference: old"):
        fit_weights(module, bad, allow=["a.*", "b.*"])
    assert sorted(fit_weights(module, bad, allow=["*"])) == sorted(names)
    expected = {**good, "a.weight": before["a.weight"], "b.bias": before["b.bias"]}
    assert difference(module.state_dict(), expected) == []
    assert fit_weights(module, good) == difference(module.state_dict(), good) == []


@pytest.mark.parametrize("name", one_of(NAMES, "moge"))
def test_weights_of_another_system_are_refused(name):
    model = import_module(f"{name}.weights").load_model("small")
    model = model[0] if name == "mvdiff" else model
    for other in set(NAMES) - {name}:
        with pytest.raises(ValueError, match="a different model"):
            fit_weights(model, read_weights(ROOT / other / "small.safetensors")[0])


def test_other_sizes_parts_and_prefixes_are_named():
    own = nn.ModuleDict({"encoder": nn.Linear(2, 3), "head": nn.Linear(3, 2)})
    larger = nn.ModuleDict({"encoder": nn.Linear(4, 6), "head": nn.Linear(6, 4)}).state_dict()
    cases = {
        "different size": larger,
        "prefix 'student.'": {f"student.{k}": v for k, v in larger.items()},
        "submodule 'encoder'": nn.Linear(2, 3).state_dict(),
        "different model": {"x": torch.zeros(1)},
    }
    for words, weights in cases.items():
        with pytest.raises(ValueError, match=words):
            fit_weights(own, weights)


@pytest.mark.parametrize("fitting, is_advised", [(0, False), (9, False), (10, True), (300, True)])
def test_init_allow_is_advised_only_if_a_hundredth_of_the_weights_fit(fitting, is_advised):
    model = nn.ParameterDict({"encoder": torch.zeros(fitting), "head": torch.zeros(5)})
    weights = {"encoder": torch.ones(fitting), "head": torch.ones(1000 - fitting)}
    with pytest.raises(ValueError, match="do not match") as error:
        fit_weights(model, weights, (), "a.pt", "init_allow")
    assert ("init_allow" in str(error.value)) == is_advised
