"""Weights from a user's own loop open as those of a run do."""

from copy import deepcopy
from functools import partial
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


def assert_loads(name: str, path, state: dict) -> None:
    loaded = import_module(f"{name}.weights").load_model(path)
    assert not difference(network_of(loaded).state_dict(), state)


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "moge", "pi3", "lbm", "mvdiff", long=["stereo"]))
def test_any_file_name_works(name, tmp_path):
    """Each file has other weights, so that none can stand in for another."""
    model = changed(name)
    states = {}
    for file in ("latest.pt", "100.pt", "mine.pth", "mine", "latest.pt"):
        next(network_of(model).parameters()).data += 0.01
        import_module(f"{name}.weights").save_model(model, tmp_path / "new" / file)
        states[file] = deepcopy(network_of(model).state_dict())
    assert {path.name for path in (tmp_path / "new").iterdir()} == states.keys()
    for file, state in states.items():
        assert_loads(name, tmp_path / "new" / file, state)


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_compiled_and_wrapped_parts_keep_their_names(name, tmp_path):
    network = network_of(changed(name))
    state = deepcopy(network.state_dict())
    first, *_, last = (key for key, part in network.named_children() if part.state_dict())
    setattr(network, first, torch.compile(getattr(network, first), backend="eager"))
    setattr(network, last, torch.nn.DataParallel(getattr(network, last)))
    compiled = torch.compile(network, backend="eager")
    import_module(f"{name}.weights").save_model(compiled, tmp_path / "mine.pt")
    assert_loads(name, tmp_path / "mine.pt", state)


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_an_attached_head_is_refused_and_no_weights_are_lost(name, tmp_path):
    save = partial(import_module(f"{name}.weights").save_model, path=tmp_path / "mine.pt")
    network = network_of(changed(name))
    random_state = torch.get_rng_state()
    save(network)
    assert torch.equal(torch.get_rng_state(), random_state)
    before = deepcopy(network.state_dict())
    network.my_head = torch.nn.Linear(2, 1)
    next(network.parameters()).data += 0.01
    with pytest.raises(ValueError, match=r"my_head.*model\.py.*mine\.pt\.refused"):
        save(network)
    kept = torch.load(tmp_path / "mine.pt.refused", weights_only=True)
    assert not difference(kept, network.state_dict())
    assert_loads(name, tmp_path / "mine.pt", before)
    assert len(list(tmp_path.iterdir())) == 2


@pytest.mark.expensive
@pytest.mark.parametrize("name, is_kept", [("lbm", False), ("stereo", False), ("pi3", True)])
def test_refine_is_inherited_as_in_a_training(name, is_kept, tmp_path):
    weights = import_module(f"{name}.weights")
    model = weights.load_model("small")
    model.inference_settings |= {"refine": True}  # as in `base`
    weights.save_model(model, tmp_path / "mine.pt")
    expected = {key: it for key, it in model.inference_settings.items() if key != "refine"}
    saved = weights.load_model(tmp_path / "mine.pt").inference_settings
    assert bool(saved.get("refine")) == is_kept and saved.items() >= expected.items()


@pytest.mark.parametrize("name", NAMES)
def test_a_model_that_was_not_loaded_is_refused(name, tmp_path):
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ValueError, match="from load_model"):
        import_module(f"{name}.weights").save_model(model, tmp_path / "mine.pt")
    kept = torch.load(tmp_path / "mine.pt.refused", weights_only=True)
    assert not difference(kept, model.state_dict())


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_runs_checkpoint_is_not_replaced(is_damaged, tmp_path):
    (tmp_path / "latest.pt").touch() if is_damaged else torch.save(
        {"step": 3}, tmp_path / "latest.pt"
    )
    with pytest.raises(ValueError, match="a run's checkpoints"):
        import_module("lbm.weights").save_model(changed("lbm"), tmp_path / "best.pt")
    assert {path.name for path in tmp_path.iterdir()} == {"latest.pt", "best.pt.refused"}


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


@pytest.mark.expensive
def test_mvdiffs_weights_are_kept_if_the_other_networks_are_gone(tmp_path):
    weights = import_module("mvdiff.weights")
    weights.save_model(weights.load_model("small"), tmp_path / "first")
    networks = weights.load_model(str(tmp_path / "first"))
    (tmp_path / "first").rename(tmp_path / "moved")
    with pytest.raises(ValueError, match=r"second\.refused"):
        weights.save_model(networks, tmp_path / "second")
    kept = torch.load(tmp_path / "second.refused", weights_only=True)
    assert not difference(kept, networks.unet.state_dict())
