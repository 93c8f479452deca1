"""Weights load into a network that a user has extended, and from a run with a compiled part."""

import inspect
from importlib import import_module

import pytest
import torch
from fine_tunings import fine_tune
from repetitions import one_of
from runs import difference, log_of
from systems import NAMES
from torch import nn

from common.borrowed import borrowing
from common.tensors import load_safetensors

CLASSES = {
    "lbm": "LBM",
    "stereo": "FoundationStereo",
    "moge": "MoGeV1",
    "pi3": "Pi3",
    "mvdiff": "UNet",
}


def load(name: str, *arguments, **changes) -> nn.Module:
    model = import_module(f"{name}.weights").load_model(*arguments, **changes)
    return getattr(model, "unet", model)


def saved_again(name: str, model: nn.Module, path) -> nn.Module:
    import_module(f"{name}.weights").save_model(model, path)
    loaded = load(name, path)
    assert not difference(loaded.state_dict(), model.state_dict())
    return loaded


@pytest.fixture
def extended(name, monkeypatch):
    """As if model.py had an argument `parts` that adds a layer."""
    kind = getattr(import_module(f"{name}.model"), CLASSES[name])
    original = kind.__init__

    def init(self, *arguments, parts=0, **others):
        original(self, *arguments, **others)
        self.part_head = nn.Linear(3, parts) if parts else None

    signature = inspect.signature(original)
    parts = inspect.Parameter("parts", inspect.Parameter.KEYWORD_ONLY, default=0)
    init.__signature__ = signature.replace(parameters=[*signature.parameters.values(), parts])
    init.__kwdefaults__ |= original.__kwdefaults__ or {}
    monkeypatch.setattr(kind, "__init__", init)


@pytest.mark.parametrize("name", NAMES)
def test_a_new_head_starts_random_and_is_saved(name, extended, tmp_path):
    with pytest.raises(ValueError, match="init_allow=part_head"):
        load(name, "small", parts=2)
    with pytest.raises(ValueError, match="part_head"):
        load(name, "small", parts=2, init_allow="other_*")
    model = load(name, "small", parts=2, init_allow=["part_head"])
    assert model.part_head.weight.all() and not model.training
    old = {key: it for key, it in model.state_dict().items() if "part_head" not in key}
    assert not difference(old, load(name, "small").state_dict())
    saved_again(name, model, tmp_path / "mine.pt")


@pytest.mark.parametrize("name", NAMES)
def test_a_misspelt_argument_raises(name):
    with pytest.raises(TypeError, match="prats"):
        load(name, "small", prats=2)


def test_an_argument_of_pi3x_is_refused_for_pi3():
    with pytest.raises(TypeError, match="metric_dim"):
        load("pi3", "small", metric_dim=64)


def test_pi3_gets_a_confidence_head_or_becomes_pi3x(tmp_path):
    model = load("pi3", "small", train_conf=True)
    assert model.conf_decoder.projects.weight.all()
    assert saved_again("pi3", model, tmp_path / "conf.pt").resolution == (112, 84)
    sizes = {"metric_dim": 16, "metric_heads": 2, "conv_widths": [8, 8, 8]}
    model = load("pi3", "small", network="pi3x", train_conf=True, **sizes)
    assert model.metric_head.weight.all() and not model.depth_encoder.norm.weight.any()
    import_module("pi3.weights").save_model(model, tmp_path / "x.pt")
    assert not difference(
        load("pi3", tmp_path / "x.pt", rope_base=50.0).state_dict(), model.state_dict()
    )


def test_mvdiffs_new_parts_start_as_in_a_new_unet(tmp_path):
    weights = import_module("mvdiff.weights")
    torch.manual_seed(0)
    model = load("mvdiff", "small", cd_attention_last=True)
    torch.manual_seed(0)
    built = weights.UNet(**weights.unet_arguments(model.arguments)).state_dict()
    new = {key: it for key, it in model.state_dict().items() if "_joint_last" in key}
    assert new and not difference(new, {key: built[key] for key in new})
    saved_again("mvdiff", model, tmp_path / "mine")


def test_lbms_further_channel_starts_without_effect(tmp_path):
    layer = import_module("lbm.weights").INPUT_LAYER
    model = load("lbm", "small", in_channels=4)
    kernel = saved_again("lbm", model, tmp_path / "mine.pt").get_parameter(layer)
    assert kernel[:, :3].equal(load("lbm", "small").get_parameter(layer))
    assert kernel.shape[1] == 4 and not kernel[:, 3].any()


@pytest.mark.parametrize(
    "name, changes", [("stereo", {"max_disp": 64}), ("lbm", {"input_size": (64, 96)})]
)
def test_the_scripts_changes_draw_nothing_and_borrow(name, changes):
    state = torch.get_rng_state()
    with borrowing():
        model = load(name, "small", **changes)
    assert torch.equal(torch.get_rng_state(), state)
    assert any("loan" in vars(weight) for weight in model.parameters())


def test_a_script_is_not_told_of_an_option_that_it_lacks():
    with borrowing(), pytest.raises(ValueError, match="missing") as error:
        load("lbm", "small", num_layers=9)
    assert "init_allow" not in str(error.value)


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "mvdiff"))
def test_a_run_starts_from_an_extended_model(name, extended, tmp_path, tmp_path_factory):
    """And resumes, although no config file has the new argument."""
    model = load(name, "small", parts=2, init_allow=["part_head"])
    file, workspace = tmp_path / "mine.pt", tmp_path / "run"
    import_module(f"{name}.weights").save_model(model, file)
    for step in (1, 2):
        fine_tune(tmp_path_factory, name, workspace, "--max_steps", step, init=file)
    assert "resumed at step 1" in log_of(workspace)
    assert load(name, workspace).part_head.out_features == 2


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, part, words",
    one_of(
        [
            MVDIFF := ("mvdiff", "mid_block", "--lora 2 --ema true"),
            ("moge", "backbone", "--ema true"),
            ("lbm", "backbone", "--lora 2"),
            ("stereo", "feature", "--ema true"),
            ("pi3", "point_decoder", "--lora 2"),
        ],
        MVDIFF,
    ),
)
def test_a_run_with_a_compiled_part_validates_resumes_and_loads(
    name, part, words, tmp_path, tmp_path_factory, monkeypatch
):
    trainer = import_module(f"{name}.train")

    def with_compiled_part(*arguments, build=trainer.build_model):
        model = build(*arguments)
        setattr(model, part, torch.compile(getattr(model, part), backend="eager"))
        return model

    monkeypatch.setattr(trainer, "build_model", with_compiled_part)
    words = [*words.split(), "--validate_every", 1]
    with torch.compiler.set_stance("force_eager"):  # the wrapper alone matters
        for step in (1, 2):
            fine_tune(tmp_path_factory, name, tmp_path, *words, "--max_steps", step)
    assert "resumed at step 1" in log_of(tmp_path)
    assert "newly initialised" not in log_of(tmp_path)
    best = load(name, tmp_path / "checkpoint/best.pt").state_dict()
    assert not difference(load(name, tmp_path).state_dict(), best)
    if name == "mvdiff":  # other programs read this file
        file = tmp_path / "pipeline/unet/diffusion_pytorch_model.safetensors"
        assert not difference(load_safetensors(file), dict(best))
