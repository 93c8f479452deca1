"""LoRA: only the factors train, and files with and without them give the same network."""

import copy
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from common import lora
from common.log import Logger
from common.optim import parameter_groups
from common.origins import fitting, origins_of, start_lora
from common.weights import read_tensors
from mvdiff.weights import write_part


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 5), nn.Sequential(nn.ReLU(), nn.Linear(5, 4)))


def test_factors_change_nothing_at_first_and_merge_to_what_they_have_learnt():
    model, x = network(), torch.randn(3, 6)
    before = model(x)
    lora.add_lora(model, 2, ["1.*"])
    assert sum(it.numel() for it in model.parameters() if it.requires_grad) == 2 * (5 + 4)
    assert torch.equal(model(x), before)
    nn.init.normal_(model[1][1].lora_B.weight)
    assert (model(x) - before).abs().min() > 1e-3

    plain = network()
    plain.load_state_dict(lora.merge(model.state_dict()))
    torch.testing.assert_close(plain(x), model(x))
    with pytest.raises(ValueError, match=r"lora_layers: no linear layer's name matches \*\.attn"):
        lora.add_lora(plain, 2, ["*.attn"])


def test_a_pattern_without_a_layer_is_refused_unless_a_stored_run_has_it():
    cfg = SimpleNamespace(lora=2, lora_layers=["0", "*.attn"])
    with pytest.raises(ValueError, match=r"lora_layers.* \*\.attn$"):
        start_lora(network(), cfg, {})
    model = network()
    start_lora(model, cfg, {"about": {}})
    assert isinstance(model[0], lora.LoRALinear)


def test_a_group_for_factors_may_be_empty_only_without_lora():
    model = network()
    groups = lambda pattern: [{"params": {"include": [pattern]}, "lr": 0.1}, {"lr": 0.01}]
    assert [it["lr"] for it in parameter_groups(model, groups("*lora_*"))] == [0.01]
    lora.add_lora(model, 2, ["*"])
    assert [it["lr"] for it in parameter_groups(model, groups("*lora_*"))] == [0.1]
    with pytest.raises(ValueError, match=r"params\.0.*lora_\*"):
        parameter_groups(model, groups("lora_*"))


def test_of_a_compiled_part_only_what_is_new_trains_whole():
    model = network()
    weights = model.state_dict()
    del weights["1.1.bias"]
    model[1] = torch.compile(model[1], backend="eager")
    origins_of(model).sources = fitting(model, weights, "small")
    start_lora(model, SimpleNamespace(lora=2, lora_layers=["0"]), {})
    trained = [name for name, value in model.named_parameters() if value.requires_grad]
    assert trained == ["0.lora_A.weight", "0.lora_B.weight", "1._orig_mod.1.bias"]
    assert origins_of(model).trained_whole == ["1.1.bias"]


def test_mvdiffs_pipeline_has_the_update(tmp_path):
    model = network()
    lora.add_lora(model, 2, ["0"])
    nn.init.normal_(model[0].lora_A.weight)
    nn.init.normal_(model[0].lora_B.weight)
    update = model[0].lora_B.weight @ model[0].lora_A.weight

    write_part(tmp_path, "unet", {}, model)
    written, _ = read_tensors(tmp_path / "unet/diffusion_pytorch_model.safetensors")
    torch.testing.assert_close(written["0.weight"], model[0].weight + update)


def test_a_change_of_low_rank_is_stored_as_its_factors():
    torch.manual_seed(0)
    change = torch.randn(9, 2) @ torch.diag(torch.tensor([3, 0.05])) @ torch.randn(2, 7)
    found = lora.factors("0.weight", change)
    torch.testing.assert_close(found["0" + lora.B] @ found["0" + lora.A], change)
    assert lora.factors("0.weight", torch.randn(9, 7)) == {}


def test_frozen_layers_get_no_factors_unless_they_are_alone_or_a_resumed_run_has_them():
    model = network()
    model[0].requires_grad_(False)
    resumed = {"optimizers": [{"param_groups": [{"param_names": ["0.lora_A.weight"]}]}]}
    assert lora.frozen_layers(model, ["*"], {}, print) == [model[0]]
    assert lora.frozen_layers(model, ["0"], {}, print) == []
    assert lora.frozen_layers(model, ["*"], resumed, print) == []


def test_factors_of_unused_parts_are_stored_but_do_not_train():
    model = network()
    lora.add_lora(model, 2, ["*"], unused=[model[1]])
    trained = [name for name, value in model.named_parameters() if value.requires_grad]
    assert trained == ["0.lora_A.weight", "0.lora_B.weight"]
    assert "1.1.lora_A.weight" in model.state_dict()
    model = network()
    with pytest.raises(ValueError, match=r"gradient.* 1\.\*"):
        lora.add_lora(model, 2, ["1.*"], unused=[model[1]])


def test_batch_norms_train_with_the_statistics_of_inference():
    build = lambda: nn.Sequential(network(), nn.BatchNorm1d(4))
    model, x = build(), 5 + torch.randn(8, 6)
    wanted = model.eval()(x)
    lora.add_lora(model, 2, ["*"], batch_statistics=False)
    assert torch.equal(model.train()(x), wanted) and model[0].training
    assert torch.equal(copy.deepcopy(model).train()(x), wanted)

    model = build()
    lora.add_lora(model, 2, ["*"], batch_statistics=True)
    assert model.train()(x).mean(0).abs().max() < 1e-5
    assert torch.equal(model.eval()(x), wanted)


class Block(nn.Module):
    def __init__(self, reads_weight: bool):
        super().__init__()
        self.reads_weight = reads_weight
        self.first, self.second = nn.Linear(3, 3), nn.Linear(3, 3)

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        return F.linear(x, self.second.weight) if self.reads_weight else self.second(x)


def warnings_of(reads_weight: bool, frozen: bool = False) -> list[str]:
    model = nn.ModuleDict({"block": Block(reads_weight)})
    lora.add_lora(model, 2, ["*"], unused=[model.block.second] * frozen)
    model.block(torch.randn(4, 3)).square().sum().backward()
    log = Logger("unused")
    log.name_untrained(model)
    return log.early_lines


def test_a_layer_whose_weight_is_read_directly_is_named():
    (line,) = warnings_of(reads_weight=True)
    assert "block.second" in line and "block.first" not in line


def test_factors_that_train_or_are_not_meant_to_get_no_warning():
    assert warnings_of(reads_weight=False) == []
    assert warnings_of(reads_weight=True, frozen=True) == []
