"""common/tools/publish.py: an adapter knows its base, and names stay text in a model card."""

import html
import json
import re
from pathlib import Path

import pytest
import runs
import torch
from fine_tunings import convert, rounded
from safetensors.torch import save_file
from torch import nn

from common import lora
from common.tools.publish import _score_blocks, add_factors, fault_of, probes_of, write_factors
from common.weights import read_tensors, read_weights


def row_for(name: str, metric: str) -> list[str]:
    found = {"samples": 2, "now": {metric: 1.5}, "before": {}}
    blocks = _score_blocks({"step": 1, "share": 0, "sets": {name: found}}, [])
    header, _, row = [line for line in "\n".join(blocks).split("\n") if line.startswith("|")]
    assert row.count("|") == header.count("|")
    return [cell.strip() for cell in row.split("|")[1:-1]]


@pytest.mark.parametrize("name", ["day|night", "a\\|b", "day\nnight", "<b>", "*a*", "[a](b)"])
def test_a_name_is_one_cell_without_markup(name):
    cells = row_for(name, name)
    for cell in (cells[0], cells[2]):
        assert not re.search(r"[<*\[]", re.sub(r"\\.", "", cell))
        assert html.unescape(re.sub(r"\\(.)", r"\1", cell)) == name.replace("\n", " ")


def test_ordinary_names_are_written_as_they_are():
    assert row_for("Küche_2 (day)", "abs_rel") == ["Küche_2 (day)", "2", "abs_rel", "", "1.5"]


def test_a_second_adapter_needs_the_first_one_but_not_its_precision():
    torch.manual_seed(0)
    base, a, b = torch.randn(20, 64, 64), torch.randn(20, 8, 64), torch.randn(20, 64, 8) / 100
    named = lambda weights: {f"{i}.weight": it for i, it in enumerate(weights)}
    probes = probes_of(named(base + b @ a))
    assert fault_of(named(base + b.half().float() @ a.half().float()), {}, probes) == ""
    assert "different base weights" in fault_of(named(base), {}, probes)


OTHER_BASE, MERGED = "different base weights", "already merged"

HALVES = pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=str)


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


@pytest.mark.parametrize(
    "size, dtype",
    [(1e-1, torch.float32), (1e-6, torch.float32), (1e-4, torch.float16), (1e-4, torch.bfloat16)],
)
def test_a_second_merge_is_refused_however_weak_the_adapter(base, tmp_path, size, dtype):
    adapter = adapter_of(base, tmp_path, size)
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
