"""A LoRA run of each system computes the same function however it travels: converted, as a merged
adapter, or as the start of another run.
"""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import runs
import systems
import torch
from fine_tunings import convert, fine_tune, inferred, rounded
from numpy.testing import assert_equal
from repetitions import long_only
from torch import nn

from common import lora
from common.tools import publish
from common.tools.publish import add_factors
from common.weights import find_weights, read_tensors, read_weights

# Options that `--init` takes from the weights
INHERITED = {
    "lbm": "--model.input_size [64,96] --model.memory_size 3 --model.spatial_penalty 20",
    "stereo": "--model.legacy_head_attention true --model.max_disp 32",
    "moge": "--model.num_tokens_range [20,20] --model.remap_output sinh_exp",
    "pi3": "--model.rope_base 50",
    "mvdiff": "--model.num_views 4 --model.sparse_mv_attention true",
}
# Options that own.yaml sets, so that a run which continues has to repeat them
REPEATED = {
    "lbm": "--val.memory_size 2 --bn frozen",
    "stereo": "--val.iters 2",
    "moge": "",
    "pi3": "--data.resolution [56,42]",
    "mvdiff": "--data.pred_type color --model.cd_attention_mid false --val.steps 3"
    " --val.guidance [2.0] --val.eta 0.5 --init_allow ['*joint_mid*']",
}
# Their adapters' base is a slight fine-tuning of `small`, without and with averaged weights
ON_A_RUN = ("pi3", "mvdiff")
OTHER_BASE, MERGED = "different base weights", "already merged"
HALVES = pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=str)


def rates(name: str, rate: float) -> list:
    return ["--lr", rate, *(["--encoder_lr", rate] if name in ("moge", "pi3") else [])]


def round_factors(workspace: Path) -> None:
    """Gives a run's factors the 16 bits that an adapter has, so that results compare exactly."""
    path = find_weights(workspace)
    saved = torch.load(path, weights_only=True)
    for key in filter(lora.is_factor, saved["model"]):
        saved["model"][key] = saved["model"][key].half().float()
    torch.save(saved, path)


@pytest.fixture
def run(name, tmp_path_factory) -> SimpleNamespace:
    """A LoRA run with options of its own."""
    base_in = lambda folder: folder / "base" if name in ON_A_RUN else "small"

    def make(folder: Path) -> None:
        if name in ON_A_RUN:
            words = [*rates(name, 1e-4), "--validate_every", 0]
            fine_tune(tmp_path_factory, name, folder / "base", *words)
        words = ["--lr", 1e-2] if name == "moge" else rates(name, 1e-2)  # only its factors train
        words += ["--lora", 2, *f"{INHERITED[name]} {REPEATED[name]}".split()]
        fine_tune(tmp_path_factory, name, folder / "run", *words, init=base_in(folder))
        round_factors(folder / "run")
        convert(name, folder / "run", folder / "adapter.safetensors", "--lora_only")
        np.savez(folder / "results.npz", **inferred(name, folder / "run"))

    folder = runs.once(tmp_path_factory, f"adapted_{name}", make)
    return SimpleNamespace(
        name=name,
        base=base_in(folder),
        workspace=folder / "run",
        adapter=folder / "adapter.safetensors",
        results=dict(np.load(folder / "results.npz")),
    )


@pytest.mark.expensive
@pytest.mark.parametrize("name", systems.NAMES)
def test_a_converted_run_and_a_merged_adapter_infer_the_same(run, name, tmp_path):
    convert(name, run.workspace, f"{tmp_path}/run/")
    assert_equal(inferred(name, tmp_path / "run"), run.results)

    file = tmp_path / "merged.safetensors"  # mvdiff's has only the UNet
    convert(name, run.base, file, "--lora", run.adapter)
    found = inferred(name, "small", unet=file) if name == "mvdiff" else inferred(name, file)
    assert_equal(found, run.results)

    convert(name, run.base, f"{tmp_path}/official/")
    convert(name, tmp_path / "official", f"{tmp_path}/merged/", "--lora", run.adapter)
    assert_equal(inferred(name, tmp_path / "merged"), run.results)


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["moge", "pi3", *long_only("lbm", "stereo", "mvdiff")])
def test_a_run_that_continues_without_learning_infers_the_same(run, tmp_path, tmp_path_factory):
    words = [*rates(run.name, 1e-30), *REPEATED[run.name].split()]
    fine_tune(tmp_path_factory, run.name, tmp_path, *words, init=run.workspace)
    assert_equal(inferred(run.name, tmp_path), run.results)


@pytest.mark.expensive
def test_a_weak_adapter_is_not_rounded_away_in_16_bit_weights(tmp_path, tmp_path_factory):
    workspace, adapter = tmp_path / "run", tmp_path / "adapter.safetensors"
    fine_tune(tmp_path_factory, "moge", workspace, "--lora", 2, "--lr", 1e-5)
    round_factors(workspace)
    convert("moge", workspace, adapter, "--lora_only")
    merged = tmp_path / "merged.safetensors"
    output = convert("moge", "small", merged, "--lora", adapter)
    assert_equal(inferred("moge", merged), inferred("moge", workspace))
    assert "float32" in output
    assert MERGED in convert("moge", merged, tmp_path / "twice.pt", "--lora", adapter, code=2)


@pytest.mark.expensive
@pytest.mark.parametrize("name", ON_A_RUN)
def test_convert_refuses_another_base_and_a_second_merge(run, tmp_path):
    for source, fault in (("small", OTHER_BASE), (run.workspace, MERGED)):
        output = convert(run.name, source, tmp_path / "a.pt", "--lora", run.adapter, code=2)
        assert fault in output and not list(tmp_path.iterdir())


@pytest.mark.expensive
@HALVES
@pytest.mark.parametrize("name", ON_A_RUN)
def test_an_adapter_merges_into_its_base_in_16_bits(run, dtype):
    base = rounded(read_weights(run.base)[0], dtype)
    factors, _ = read_tensors(run.adapter)
    merged = add_factors(base, run.adapter)
    for layer in (key.removesuffix(lora.A) for key in factors if key.endswith(lora.A)):
        change = factors[layer + lora.B].float() @ factors[layer + lora.A].float()
        assert torch.equal(merged[f"{layer}.weight"], base[f"{layer}.weight"].float() + change)


@pytest.fixture
def base() -> dict:
    torch.manual_seed(0)
    layers = {"stem": nn.Conv2d(3, 32, 3), "norm": nn.BatchNorm2d(32)}
    model = nn.ModuleDict(layers | {"first": nn.Linear(32, 48), "last": nn.Linear(48, 32)})
    model.token = nn.Parameter(torch.randn(1, 4, 32))
    return dict(model.state_dict())


ARGUMENTS = {
    "lbm": {"spatial_penalty": 20},
    "stereo": {"max_disp": 32},
    "moge": {"num_tokens_range": [20, 30]},
    "pi3": {"rope_base": 50},
    "mvdiff": {"sparse_mv_attention": True},
}


@pytest.mark.expensive
@pytest.mark.parametrize("name", systems.NAMES)
def test_an_adapter_takes_all_that_its_run_has_changed_to_the_base(name, tmp_path):
    """The factors here are exact in 16 bits."""
    base, about = read_weights(runs.ROOT / name / "small.safetensors")
    base = {key: it.float() if it.is_floating_point() else it for key, it in base.items()}
    matrices = [key for key in base if key.endswith(".weight") and base[key].ndim == 2]
    layer = matrices[0].removesuffix(".weight")
    outputs, inputs = base[f"{layer}.weight"].shape
    down, up = torch.arange(inputs)[None] / 64, 1 - torch.arange(outputs)[:, None] / 32
    changed = {key: it + 1 for key, it in base.items() if ".running_" in key}
    bias = next(key for key in base if key.endswith(".bias") and not key.startswith(layer))
    changed[bias] = base[bias] + 1
    weights = base | changed | {layer + lora.A: down, layer + lora.B: up}
    inference = {} if name == "moge" else {"steps": 7}  # moge has no such settings
    run = {"model": weights, "config": about["config"] | ARGUMENTS[name], "inference": inference}
    torch.save(run | {"trained_whole": [bias]}, tmp_path / "run.pt")

    tool, adapter = f"{name}/tools/convert.py", tmp_path / "adapter.safetensors"
    runs.script(tool, "-i", tmp_path / "run.pt", "-o", adapter, "--lora_only")
    assert read_tensors(adapter)[0].keys() == {*changed, layer + lora.A, layer + lora.B}
    runs.script(tool, "-i", "small", "--lora", adapter, "-o", tmp_path / "merged.safetensors")
    wanted = base | changed | {f"{layer}.weight": base[f"{layer}.weight"] + up * down}
    for file in ("run.pt", "merged.safetensors"):
        found, stored = read_weights(tmp_path / file)
        torch.testing.assert_close(found, wanted, check_dtype=False)
        assert stored.get("inference", {}) == inference
        assert stored["config"].items() >= ARGUMENTS[name].items()
    with pytest.raises(ValueError, match="is already merged"):
        publish.add_factors(found, adapter)
