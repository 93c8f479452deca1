"""Weights from a user's own loop open as those of a run do."""

from importlib import import_module

import pytest
import torch
from repetitions import one_of
from runs import difference, script
from systems import NAMES, tiny_data

from common.provenance import of_weights


def network_of(model):
    return getattr(model, "unet", model)


def changed(name: str):
    model = import_module(f"{name}.weights").load_model("small")
    with torch.no_grad():
        for weight in network_of(model).parameters():
            weight.mul_(1.01)
    return model


@pytest.mark.parametrize("file", ["mine.pt", "mine.safetensors"])
@pytest.mark.parametrize("name", NAMES)
def test_a_saved_model_loads_with_its_settings_and_its_origin(name, file, tmp_path):
    weights = import_module(f"{name}.weights")
    model = changed(name)
    path = tmp_path / ("mine" if name == "mvdiff" else file)
    is_wrapped = file.endswith(".pt")
    weights.save_model(torch.nn.DataParallel(network_of(model)) if is_wrapped else model, path)
    before, after = map(network_of, (model, weights.load_model(path)))
    assert not difference(before.state_dict(), after.state_dict())
    for key in ("inference_settings", "resolution", "num_tokens_range"):
        assert getattr(after, key, None) == getattr(before, key, None)
    locate = weights.folder_of if name == "mvdiff" else weights.file_of
    assert "`small`" in str(of_weights(path, locate))
    assert import_module(f"{name}.options").SCHEMA.ancestor_of(str(path)) == "small"


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "moge", "mvdiff"))
def test_a_training_starts_from_a_saved_model(name, tmp_path, tmp_path_factory):
    path = tmp_path / ("mine" if name == "mvdiff" else "mine.pt")
    import_module(f"{name}.weights").save_model(changed(name), path)
    data = tiny_data(tmp_path_factory, name) / ("movi_f" if name == "lbm" else "")
    words = ["--config", f"{name}/configs/own.yaml", "--init", path, "--data", data]
    words += "--val null data.replay=0 data.check=false max_steps=1 workers=0".split()
    words += ["data.frames=3"] if name == "lbm" else []
    words += ["data.weights.folder=0", "data.weights.tartanair=1"] if name == "pi3" else []
    assert "saved at step 1" in script(f"{name}/train.py", *words, "--workspace", tmp_path / "run")


def test_a_model_that_was_not_loaded_is_refused(tmp_path):
    with pytest.raises(ValueError, match="from load_model"):
        import_module("lbm.weights").save_model(torch.nn.Linear(1, 1), tmp_path / "mine.pt")


def test_a_runs_checkpoint_is_not_replaced(tmp_path):
    (tmp_path / "latest.pt").touch()
    with pytest.raises(ValueError, match="a run's checkpoints"):
        import_module("lbm.weights").save_model(changed("lbm"), tmp_path / "best.pt")


@pytest.mark.parametrize("name, file", [("lbm", "a.pt"), ("mvdiff", "a")])
def test_the_working_directory_may_change(name, file, tmp_path, monkeypatch):
    weights = import_module(f"{name}.weights")
    monkeypatch.chdir(tmp_path)
    weights.save_model(changed(name), file)
    model = weights.load_model(file)
    (tmp_path / "other").mkdir()
    monkeypatch.chdir("other")
    weights.save_model(model, file)
    assert "`small`" in str(
        of_weights(file, getattr(weights, "file_of", None) or weights.folder_of)
    )
