"""The EMA and the parsing of --init take no needless copy of the weights."""

import weakref

import pytest
import torch
from runs import ROOT
from torch import nn

from common.optim import make_ema, update_ema
from common.weights import ancestor_of, read_tensors


def network(tensors: int) -> tuple[nn.Module, nn.Module]:
    """A network that has moved away from its EMA, and that EMA."""
    torch.manual_seed(0)
    model = nn.ParameterList(torch.randn(5) for _ in range(tensors))
    ema = make_ema(model)
    for weight in model:
        weight.data += torch.randn(5)
    return model, ema


@pytest.mark.parametrize("tensors", [1, 64, 65, 200])
@pytest.mark.parametrize("skipped", [False, True])
def test_every_tensor_is_averaged_once(tensors, skipped):
    model, ema = network(tensors)
    share = torch.tensor(1.0 - skipped) * (1 - 0.9)
    expected = [old + (new - old) * share for old, new in zip(ema, model, strict=True)]
    update_ema(ema, model, 0.9, torch.tensor(skipped))
    assert torch.equal(torch.stack(list(ema)), torch.stack(expected))


def test_an_update_holds_the_differences_of_few_tensors_at_once(monkeypatch):
    subtract = torch._foreach_sub
    made = []
    alive = []

    def noting(*arguments):
        differences = subtract(*arguments)
        made.extend(map(weakref.ref, differences))
        alive.append(sum(reference() is not None for reference in made))
        return differences

    model, ema = network(300)
    monkeypatch.setattr(torch, "_foreach_sub", noting)
    update_ema(ema, model, 0.9, torch.tensor(False))
    assert max(alive) <= 64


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
        with pytest.raises(ValueError, match=r"tuned\.pt has the file format of PyTorch 1\.5"):
            read_tensors(file)
    assert mapped == [is_zip, False]
