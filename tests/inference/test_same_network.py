"""Weights compute the same function however they travel, and an adapter knows its base."""

import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import runs
import systems
import torch
from fine_tunings import convert, fine_tune, inferred
from repetitions import long_only
from safetensors.torch import save_file
from torch import nn

from common import lora
from common.tools.publish import add_factors, write_factors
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
OTHER_BASE, MERGED = "was trained on different base weights", "is already merged"
HALVES = pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=str)


def rates(name: str, rate: float) -> list:
    return ["--lr", rate, *(["--encoder_lr", rate] if name in ("moge", "pi3") else [])]


def rounded(weights: dict, dtype: torch.dtype) -> dict:
    return {key: it.to(dtype) if it.is_floating_point() else it for key, it in weights.items()}


def round_factors(workspace: Path) -> None:
    """Gives a run's factors the 16 bits that an adapter has, so that results compare exactly."""
    path = find_weights(workspace)
    saved = torch.load(path, weights_only=True)
    for key in filter(lora.is_factor, saved["model"]):
        saved["model"][key] = saved["model"][key].half().float()
    torch.save(saved, path)


def assert_same(found: dict, wanted: dict) -> None:
    assert found.keys() == wanted.keys()
    for key in wanted:
        np.testing.assert_array_equal(found[key], wanted[key], key)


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


# ------------------------------------------------------------------------------ the function


@pytest.mark.expensive
@pytest.mark.parametrize("name", systems.NAMES)
def test_a_converted_run_infers_the_same(run, tmp_path):
    convert(run.name, run.workspace, tmp_path)
    assert_same(inferred(run.name, tmp_path), run.results)


@pytest.mark.expensive
@pytest.mark.parametrize("name", systems.NAMES)
def test_a_merged_adapter_infers_the_same(run, tmp_path):
    file = tmp_path / "merged.safetensors"
    convert(run.name, run.base, file, "--lora", run.adapter)
    if run.name == "mvdiff":  # the file has only the UNet
        assert_same(inferred(run.name, "small", unet=file), run.results)
    else:
        assert_same(inferred(run.name, file), run.results)


@pytest.mark.expensive
@pytest.mark.parametrize("name", systems.NAMES)
def test_an_adapter_merged_into_the_official_layout_infers_the_same(run, tmp_path):
    convert(run.name, run.base, f"{tmp_path}/base/")
    convert(run.name, tmp_path / "base", f"{tmp_path}/merged/", "--lora", run.adapter)
    assert_same(inferred(run.name, tmp_path / "merged"), run.results)


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["moge", "pi3", *long_only("lbm", "stereo", "mvdiff")])
def test_a_run_that_continues_without_learning_infers_the_same(run, tmp_path, tmp_path_factory):
    words = [*rates(run.name, 1e-30), *REPEATED[run.name].split()]
    fine_tune(tmp_path_factory, run.name, tmp_path, *words, init=run.workspace)
    assert_same(inferred(run.name, tmp_path), run.results)


@pytest.mark.expensive
def test_a_weak_adapter_is_not_rounded_away_in_16_bit_weights(tmp_path, tmp_path_factory):
    workspace, adapter = tmp_path / "run", tmp_path / "adapter.safetensors"
    fine_tune(tmp_path_factory, "moge", workspace, "--lora", 2, "--lr", 1e-5)
    round_factors(workspace)
    convert("moge", workspace, adapter, "--lora_only")
    merged = tmp_path / "merged.safetensors"
    output = convert("moge", "small", merged, "--lora", adapter)
    assert_same(inferred("moge", merged), inferred("moge", workspace))
    assert "stored in float32" in output
    assert MERGED in convert("moge", merged, tmp_path / "twice.pt", "--lora", adapter, code=2)


# ------------------------------------------------------------------------------ the base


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


def adapter_of(base: dict, folder: Path, size: float = 0.01, **about) -> Path:
    """Exports random factors for the two linear layers."""
    weights = rounded(base, torch.float32)
    for layer in ("first", "last"):
        outputs, inputs = base[f"{layer}.weight"].shape
        weights[layer + lora.A] = 0.1 * torch.randn(2, inputs)
        weights[layer + lora.B] = size * torch.randn(outputs, 2)
    torch.save({"model": weights} | about, folder / "run.pt")
    write_factors(folder / "run.pt", folder / "adapter.safetensors")
    return folder / "adapter.safetensors"


@pytest.mark.parametrize("key", "first.weight stem.weight last.bias norm.weight token".split())
def test_a_base_that_differs_in_one_tensor_is_refused(base, tmp_path, key):
    adapter = adapter_of(base, tmp_path)
    base[key] *= 1 + 0.02 * torch.randn_like(base[key])
    with pytest.raises(ValueError, match=f"{OTHER_BASE}: {key} "):
        add_factors(base, adapter)


def test_other_batch_statistics_give_way_to_those_of_the_run(base, tmp_path):
    adapter = adapter_of(base, tmp_path)
    other = base | {"norm.running_mean": torch.ones(32)}
    assert runs.difference(add_factors(other, adapter), add_factors(base, adapter)) == []


@pytest.mark.parametrize("size", [1e-1, 1e-3, 1e-6])
def test_a_second_merge_is_refused_however_weak_the_adapter(base, tmp_path, size):
    adapter = adapter_of(base, tmp_path, size)
    merged = add_factors(base, adapter)
    with pytest.raises(ValueError, match=MERGED):
        add_factors(merged, adapter)


@HALVES
def test_a_second_merge_into_a_rounded_base_is_refused_as_such(base, tmp_path, dtype):
    adapter = adapter_of(base, tmp_path, 1e-4)
    merged = add_factors(rounded(base, dtype), adapter)
    with pytest.raises(ValueError, match=MERGED):
        add_factors(merged, adapter)


def test_an_adapter_that_has_learnt_nothing_does_not_count_as_merged(base, tmp_path):
    assert runs.difference(add_factors(base, adapter_of(base, tmp_path, 0)), base) == []


@HALVES
def test_an_adapter_of_a_rounded_copy_merges_into_the_original(base, tmp_path, dtype):
    adapter = adapter_of(rounded(base, dtype), tmp_path)
    wanted = lora.merge(base | read_tensors(adapter)[0])
    assert runs.difference(add_factors(base, adapter), wanted) == []


def test_a_local_path_stays_in_the_base_and_out_of_the_adapter(base, tmp_path):
    config = {"prior": str(tmp_path / "prior.pt")}
    adapter = adapter_of(base, tmp_path, config=config)
    assert b"prior.pt" not in adapter.read_bytes()
    torch.save({"model": base, "config": config}, tmp_path / "base.pt")
    convert("pi3", tmp_path / "base.pt", tmp_path / "merged.pt", "--lora", adapter)
    assert read_weights(tmp_path / "merged.pt")[1]["config"] == config


def test_an_adapter_of_0_16_merges_as_before(tmp_path):
    """It has only factors and norms. The result keeps the settings and the 16 bits of the base."""
    base, about = read_tensors(runs.ROOT / "pi3" / "small.safetensors")
    layer = "decoder.0.attn.proj"
    weight = base[f"{layer}.weight"]
    factors = {layer + lora.A: torch.ones(1, 96) / 8, layer + lora.B: torch.ones(96, 1) / 8}
    adapter, merged = tmp_path / "adapter.safetensors", tmp_path / "merged.safetensors"
    config = {"norms": {layer: 1.005 * weight.float().norm().item()}}
    save_file(rounded(factors, torch.float16), adapter, {"config": json.dumps(config)})
    convert("pi3", "small", merged, "--lora", adapter)
    found, stored = read_tensors(merged)
    assert runs.difference(found, base | {f"{layer}.weight": weight + 1 / 64}) == []
    assert stored["config"] == about["config"]
    with pytest.raises(ValueError, match=OTHER_BASE):
        add_factors(base | {f"{layer}.weight": 2 * weight}, adapter)
