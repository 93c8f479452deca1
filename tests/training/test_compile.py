"""`compile=true` in all five trainers: where it fails, and what bench/ does with it."""

import pytest
import torch
from dynamo import fresh_compiler as fresh_compiler
from repetitions import one_of
from runs import run, script
from systems import NAMES, SYSTEMS, tiny_data

from bench.recipes import configured_step, read_config
from common import dist, scope
from common.compiling import can_compile

pytestmark = pytest.mark.expensive


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_without_a_compiler_compile_true_is_an_error(name, tmp_path, tmp_path_factory):
    options = {"max_steps": 1, "workers": 0, "compile": "true"}
    words = SYSTEMS[name].words(tiny_data(tmp_path_factory, name), tmp_path / "run", options)
    empty = {"PATH": str(tmp_path / "none"), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "cache")}
    output = run(*words, timeout=800, code=None, **empty)
    assert "C++ compiler" in output and "pass --compile false" in output
    assert "saved at step" not in output


@pytest.mark.parametrize("name", one_of(["lbm", "stereo", "moge", "pi3"], "pi3"))
def test_bench_compiles_what_the_trainer_compiles(name, tmp_path, tmp_path_factory, monkeypatch):
    regions = []

    def record(function=None, **options):
        regions.append(getattr(function, "__qualname__", type(function)))
        return function

    monkeypatch.setattr(torch, "compile", record)
    options = {"max_steps": 1, "workers": 0, "compile": "true"}
    if name == "moge":  # bench/ takes its size from the area
        options["config"] = tmp_path / "area.yaml"
        options["config"].write_text("data: {area_range: [2000, 2000]}")
    words = SYSTEMS[name].words(tiny_data(tmp_path_factory, name), tmp_path, options)
    script(*words)
    expected = set(regions)
    for compiling in (False, True):
        regions.clear()
        step, *_ = configured_step(name, read_config(name, words[1:]), "cpu", compiling=compiling)
        step()
        assert len(expected) > 1 and set(regions) == (expected if compiling else set())


def test_bench_compiles_the_unet(monkeypatch):
    compiled = []
    monkeypatch.setattr(torch.nn.Module, "compile", lambda module, **_: compiled.append(module))
    cfg = read_config("mvdiff", ["compile=true", "amp=off", "ema=false"])
    with torch.device("meta"):  # bench/ has it at the published size only
        trained = [configured_step("mvdiff", cfg, "meta", compiling=it)[1] for it in (False, True)]
    unet = trained[1].model
    assert {*unet.down_blocks[2].attentions, *unet.up_blocks[3].resnets} < set(compiled)
    assert set(compiled) < set(unet.modules())


def test_ddp_does_not_cut_a_compiled_block(tmp_path, fresh_compiler):
    graphs = []
    block = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(3)))  # 4 MB each
    store = torch.distributed.FileStore(str(tmp_path / "store"))
    with scope.running(scope.Command(print)):
        torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
        scope.on_exit(dist.finish)
        assert can_compile(pytest.fail)
        block.compile(backend=lambda graph, _: graphs.append(graph) or graph.forward)
        net = torch.nn.parallel.DistributedDataParallel(block, bucket_cap_mb=1)
        net(torch.ones(1, 1024))
        del net
    assert len(graphs) == 1


def test_a_failed_compilation_ends_with_its_command(tmp_path, tmp_path_factory, fresh_compiler):
    options = {"max_steps": 1, "workers": 0, "compile": "true"}
    words = SYSTEMS["lbm"].words(tiny_data(tmp_path_factory, "lbm"), tmp_path / "run", options)
    with torch.compiler.set_stance("fail_on_recompile"):
        with pytest.raises(RuntimeError, match="fail_on_recompile"):
            script(*words)
        with pytest.raises(RuntimeError, match="fail_on_recompile"):
            torch.compile(lambda x: x + 1, backend="eager")(torch.ones(2))
