"""LoRA: only the factors train, and files with and without them give the same network."""

import pytest
import runs
import systems
import torch
from torch import nn

from common.weights import read_tensors, read_weights
from common.zoo import convert, lora


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 5), nn.Sequential(nn.ReLU(), nn.Linear(5, 4)))


def test_factors_change_nothing_at_first_and_merge_to_what_they_have_learnt():
    model, x = network(), torch.randn(3, 6)
    before = model(x)
    line = lora.add_lora(model, 2, ["1.*"])
    assert line == "LoRA of rank 2 on 1 linear layers: 18 trained parameters"
    assert torch.equal(model(x), before)
    nn.init.normal_(model[1][1].lora_B.weight)
    assert (model(x) - before).abs().min() > 1e-3

    plain = network()
    plain.load_state_dict(lora.merge(model.state_dict()))
    torch.testing.assert_close(plain(x), model(x))
    with pytest.raises(ValueError, match=r"lora_layers: no linear layer's name matches \*\.attn"):
        lora.add_lora(plain, 2, ["*.attn"])


@pytest.mark.parametrize("name", systems.NAMES)
def test_a_run_trains_only_factors_which_can_be_shared(tmp_path, tmp_path_factory, name):
    system = systems.SYSTEMS[name]
    data = systems.tiny_data(tmp_path_factory, name)
    run = tmp_path / "run"
    options = system.one | {"lora": 2, "max_steps": 2, "save_every": 1, "accumulation": 1}
    output = runs.script(*system.words(data, run, options, {"workers": 0}))
    assert "LoRA of rank 2 on" in output

    first, _ = read_tensors(run / "checkpoint" / "00000001.pt")
    last, _ = read_tensors(run / "checkpoint" / "00000002.pt")
    changed = [key for key in last if not torch.equal(first[key], last[key])]
    assert len(changed) > 4
    assert [key for key in changed if not (lora.is_factor(key) or "num_batches" in key)] == []

    factors = tmp_path / "mine.safetensors"
    tool = f"{name}/tools/convert.py"
    runs.script(tool, "-i", run, "-o", factors, "--lora_only")
    frozen = {key: value for key, value in last.items() if not lora.is_factor(key)}
    averaged, _ = read_weights(run)
    merged = convert.add_factors(frozen, factors)
    assert merged.keys() == averaged.keys()
    for key, value in merged.items():
        torch.testing.assert_close(value, averaged[key], rtol=1e-4, atol=1e-5)
    with pytest.raises(ValueError, match="holds LoRA factors alone: merge them"):
        read_weights(factors)
    other = {key: 2 * value for key, value in frozen.items()}
    with pytest.raises(ValueError, match="was trained on other weights than these"):
        convert.add_factors(other, factors)
