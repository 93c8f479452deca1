"""`compile=true` in all five trainers: where it fails, and what bench/ does with it."""

import pytest
import torch
from runs import metrics, run
from systems import NAMES, SYSTEMS, tiny_data

from bench.recipes import configured_step, read_config


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_without_a_compiler_the_run_says_why_and_trains_eagerly(name, tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, name)
    short = {"max_steps": 2, "workers": 0}
    run(*SYSTEMS[name].words(data, tmp_path / "eager", short))
    words = SYSTEMS[name].words(data, tmp_path / "asked", short, {"compile": "true"})
    empty = {"PATH": str(tmp_path / "none"), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "cache")}
    output = run(*words, timeout=800, **empty)
    assert "Traceback" not in output
    log = (tmp_path / "asked" / "log.txt").read_text(encoding="utf-8").splitlines()
    (line,) = [line for line in log if "compile: not used" in line]
    assert "C++ compiler" in line
    eager, asked = (metrics(tmp_path / folder)[2]["loss/loss"] for folder in ("eager", "asked"))
    assert asked == eager


@pytest.mark.parametrize("name", NAMES)
def test_bench_compiles_with_the_function_of_the_trainer(name, monkeypatch):
    calls = []
    monkeypatch.setattr(f"{name}.train.compile_regions", lambda *args: calls.append(args))
    monkeypatch.setattr(f"{name}.train.build_state", lambda model, *_: model)
    model = torch.nn.Linear(1, 1)
    model.dtype = None
    options = {"frozen": type("Frozen", (), {"cast": lambda *_: None})()}
    monkeypatch.setattr("bench.recipes.PARTS", {name: lambda *_: (model, {}, options)})
    cfg = read_config(name, ["compile=true"])
    configured_step(name, cfg, "cpu")
    assert not calls
    configured_step(name, cfg, "cpu", compiling=True)
    assert [call[:2] for call in calls] == [(model, cfg)]
