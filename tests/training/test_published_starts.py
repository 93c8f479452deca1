"""How the published recipes start and resume: their losses, official keys and weights files."""

import json
import shutil
from contextlib import nullcontext
from importlib import import_module
from unittest import mock

import pytest
import torch
from repetitions import one_of, repetition
from runs import ROOT, call, checkpoint, difference, log_of, metrics, script
from short_runs import TWO_STEPS, Tiny
from systems import SYSTEMS
from torch import nn

from common import config
from common.optim import load_state_dicts
from common.weights import read_weights
from moge import train as moge_train
from stereo import loss as stereo_loss
from stereo import train as stereo_train
from stereo.options import add_initial_term


@pytest.fixture
def tiny(tmp_path, tmp_path_factory):
    return Tiny(tmp_path, tmp_path_factory)


def lines_with(text: str, word: str) -> list[str]:
    return [line for line in text.splitlines() if word in line]


# ------------------------------------------------------------------------------ stereo


def test_the_initial_term_is_the_smooth_l1_of_the_initial_disparity_alone():
    start = torch.full((1, 1, 4, 4), 2.0, requires_grad=True)  # 8 pixels at the full size
    truth = torch.full((1, 16, 16), 11.0)
    out = {"init": start, "preds": [torch.zeros(1, 1, 16, 16)]}
    loss = stereo_loss.initial_disparity_loss(out, truth, truth > 0)
    loss.sum().backward()
    assert loss.item() == pytest.approx(2.5) and (start.grad < 0).all()


@pytest.fixture
def train_stereo(tiny, tmp_path):
    """With the losses of stereo_v1.json, and without a weight decay to move idle weights."""
    published = config.read(ROOT / "stereo" / "configs" / "stereo_v1.json")
    options = {"loss": json.dumps(published["loss"]), "train_iters": 3}
    options["optimizer.params.0.weight_decay"] = 0
    options["ema"] = False

    def train(name: str, **more) -> str:
        tiny.train("stereo", options, more, {"workspace": tmp_path / name})
        return log_of(tmp_path / name)

    return train


def initial_head(workspace, step: int) -> torch.Tensor:
    weights = checkpoint(workspace, step)["model"]
    return [it for name, it in weights.items() if name.startswith("classifier.") and it.ndim > 1][
        -1
    ]


def has_term(workspace, step: int) -> bool:
    return any("initial" in key for key in metrics(workspace)[step] if key.startswith("loss/"))


@pytest.mark.expensive
def test_a_new_stereo_run_gets_the_initial_term_and_keeps_it(train_stereo, tmp_path):
    (line,) = lines_with(train_stereo("new"), "loss.stereo.initial")
    assert "WARNING" not in line
    assert not lines_with(train_stereo("new", max_steps=2), "WARNING: no loss")
    assert has_term(tmp_path / "new", 1) and has_term(tmp_path / "new", 2)
    assert not initial_head(tmp_path / "new", 1).equal(initial_head(tmp_path / "new", 2))


@repetition
def test_a_fine_tuning_gets_the_initial_term_too(train_stereo, tmp_path):
    train_stereo("first")
    train_stereo("tuned", init=tmp_path / "first")
    assert has_term(tmp_path / "tuned", 1)
    assert not initial_head(tmp_path / "tuned", 1).equal(initial_head(tmp_path / "first", 1))


@pytest.mark.parametrize(
    "row, is_added",
    [
        ({"all": {"function": "foundation_stereo_loss", "weight": 1.0}}, False),
        ({"l1": {"function": "disparity_l1_loss", "weight": 1.0}}, True),
        (
            {
                "all": {"function": "foundation_stereo_loss", "weight": 0.0},
                "l1": {"function": "disparity_l1_loss", "weight": 1.0},
            },
            True,
        ),
        (
            {
                "initial": {"function": "initial_disparity_loss", "weight": 0.0},
                "l1": {"function": "disparity_l1_loss", "weight": 1.0},
            },
            False,
        ),
    ],
    ids=["has one", "lacks one", "has one of weight 0", "switched off"],
)
def test_the_term_is_added_only_where_it_is_missing(row, is_added):

    cfg = stereo_train.parse(
        ["--loss", json.dumps({"stereo": row, "invalid": {}}), "--workspace", "unused"]
    )
    add_initial_term(cfg, print)
    added = {"initial": {"function": "initial_disparity_loss", "weight": 1.0}} if is_added else {}
    assert cfg.loss == {"stereo": row | added, "invalid": {}}


# ------------------------------------------------------------------------------ mvdiff


@pytest.mark.expensive
def test_mvdiffs_second_stage_starts_from_the_last_step(tiny, tmp_path):
    configs = ROOT / "mvdiff" / "configs"
    first = config.read(configs / "image.yaml").workspace
    small = {"ema": False, "vis_every": 0}

    def stage(name: str, init: str, **options) -> str:
        recipe = tmp_path / "stage.yaml"
        recipe.write_text(json.dumps({"init": init}))
        _, _, base, *words = tiny.words("mvdiff", small, options, {"workspace": name})
        files = ["--config", ROOT / base, "--config", recipe]
        return script(ROOT / "mvdiff" / "train.py", *files, *words, cwd=tmp_path)

    stage(first, str(ROOT / "mvdiff" / "tiny"), max_steps=2)
    best, last = (checkpoint(tmp_path / first, step)["model"] for step in (1, 2))
    shutil.copy(tmp_path / first / "checkpoint" / "00000001.pt", tmp_path / first / "best.pt")
    assert not best["conv_out.weight"].equal(last["conv_out.weight"])

    second = {"from_scratch": False, "trainable_modules": "[joint_mid]"}
    stage("new", config.read(configs / "joint.yaml").init, **second)
    assert checkpoint(tmp_path / "new", 1)["model"]["conv_out.weight"].equal(
        last["conv_out.weight"]
    )


# ------------------------------------------------------------------------------ official keys


@pytest.fixture
def parse(tmp_path, capsys):
    """(the options, the lines that name ignored ones) of a config file with one dotted key."""

    def parse(system: str, key: str, value, *words: str):
        for name in reversed(key.split(".")):
            value = {name: value}
        (tmp_path / "official.yaml").write_text(json.dumps(value))
        words = ("--config", f"{tmp_path}/official.yaml", f"workspace={tmp_path}/run", *words)
        cfg = import_module(f"{system}.train").parse(list(words))
        return cfg, lines_with(capsys.readouterr().out, "ignored")

    return parse


@pytest.mark.parametrize(
    "system, key, usual, other",
    [
        ("lbm", "stride", 4, 8),
        ("lbm", "val_vis_delta", 0.8, 0.3),
        ("stereo", "model.n_downsample", 2, 3),
        ("stereo", "model.feature_type", "dinov2", "resnet"),
        ("pi3", "model.pos_type", "rope100", "rope50"),
        ("pi3", "model.decoder_size", "large", "small"),
        ("mvdiff", "use_8bit_adam", False, True),
        ("mvdiff", "revision", None, "fp16"),
    ],
)
def test_an_official_key_that_is_ignored_is_named(parse, system, key, usual, other):
    expected, _ = parse(system, key, usual)
    cfg, (line,) = parse(system, key, other)
    assert key in line and cfg == expected


@pytest.mark.parametrize(
    "system, key, value, ours, expected",
    [
        ("mvdiff", "train_dataset.img_wh", [512, 512], "data.resolution", 512),
        ("lbm", "augmentation", False, "data.augment", False),
        ("lbm", "val_memory_size", 7, "val.memory_size", 7),
        ("pi3", "train.resolution", [[112, 84]], "data.resolution", [112, 84]),
        ("pi3", "train.random_reslution", True, "data.resolution", None),
    ],
)
def test_an_official_key_is_translated(parse, system, key, value, ours, expected):
    cfg, warnings = parse(system, key, value)
    assert config.find(cfg, ours) == expected and warnings == []


@pytest.mark.parametrize(
    "section, typed, expected",
    [
        ({"num_epoch": 3}, "train.resolution=[[112,84]]", [112, 84]),
        ({"resolution": [[112, 84]]}, "train.random_reslution=true", None),
        ({"random_reslution": True, "resolution": [[112, 84]]}, "", None),
        ({"resolution": [[112, 84]], "random_reslution": True}, "", None),
        ({"resolution": [[112, 84]], "random_reslution": False}, "", [112, 84]),
        ({"random_reslution": True}, "data.resolution=[56,42]", [56, 42]),
        ({"random_reslution": True}, "train.random_reslution=false", [224, 224]),
    ],
)
def test_pi3s_official_sizes_in_any_order_and_on_the_command_line(parse, section, typed, expected):
    cfg, _ = parse("pi3", "train", section, *typed.split())
    assert cfg.data.resolution == expected and cfg.data.num_resolution == -1


def test_pi3_needs_a_size_if_it_samples_none(parse):
    with pytest.raises(ValueError, match=r"data\.resolution"):
        parse("pi3", "data.resolution", None, "train.random_reslution=false")


def test_img_wh_yields_to_our_own_key(parse):
    cfg, (warning,) = parse("mvdiff", "train_dataset.img_wh", [512, 512], "data.resolution=128")
    assert cfg.data.resolution == 128 and "img_wh" in warning


# ------------------------------------------------------------------------------ weights files


def state_of(model) -> dict:
    return (model if isinstance(model, nn.Module) else model.unet).state_dict()


def overwrite(path) -> None:
    """In place, which a mapped tensor would show. Truncating would end the process instead."""
    with open(path, "r+b") as file:
        file.write(bytes(path.stat().st_size))


FILES = [(system, "zip") for system in SYSTEMS] + [("moge", "legacy"), ("lbm", "safetensors")]


@pytest.mark.parametrize(
    "system, form", [*FILES, pytest.param("mvdiff", "safetensors", marks=repetition)]
)
def test_a_loaded_model_does_not_depend_on_its_file(system, form, tmp_path):
    small = ROOT / system / "small.safetensors"
    load = import_module(f"{system}.weights").load_model
    model = load("small")
    if form == "safetensors":
        path = shutil.copy(small, tmp_path / small.name)
    else:
        path = tmp_path / "model.pt"
        content = read_weights(small)[1] | {"model": state_of(model)}  # float32: needs no cast
        torch.save(content, path, _use_new_zipfile_serialization=form == "zip")
    if form == "legacy" and torch.__version__ >= "2.16":  # which refuses that format
        with pytest.raises(ValueError, match=r"model\.pt has the file format of .* convert it"):
            load(path)
    else:
        loaded = load("small", unet=path) if system == "mvdiff" else load(path)
        overwrite(path)
        assert not difference(state_of(loaded), state_of(model))


def test_weights_that_a_program_has_read_do_not_depend_on_their_file(tmp_path):
    import_module("lbm.weights").load_model("small")  # which maps files only while it runs
    torch.save({"weight": torch.ones(4096)}, tmp_path / "model.pt")
    weights, _ = read_weights(tmp_path / "model.pt")
    overwrite(tmp_path / "model.pt")
    assert weights["weight"].eq(1).all()


def test_resumed_moments_are_copies():
    layer = nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(layer.parameters())
    moments = {"step": torch.tensor(3.0), "exp_avg": torch.ones(2), "exp_avg_sq": torch.ones(2)}
    saved = {"state": {0: moments}, "param_groups": [{"param_names": ["bias"]}]}
    load_state_dicts(layer, [optimizer], [saved])
    expected = {key: value.clone() for key, value in moments.items()}
    for value in moments.values():
        value.zero_()
    assert not difference(dict(optimizer.state[layer.bias]), expected)


# ------------------------------------------------------------------------------ moge


@pytest.mark.expensive
@pytest.mark.parametrize(
    "start", one_of(["init", "resume", "scratch", "lora", "part"], "init", "part")
)
def test_skipping_moges_random_initialisation_changes_no_result(start, tiny, tmp_path):
    first = tiny.first("moge")
    options = {
        "init": {"init": first, "seed": 5},
        "resume": TWO_STEPS | {"max_steps": 2},
        "scratch": {},
        "lora": {"init": first, "lora": 2, "seed": 5},
        "part": {"init": tmp_path / "part.pt", "init_allow": "[head]", "seed": 5},
    }[start]
    weights, about = read_weights(first)
    encoder = {name: value for name, value in weights.items() if not name.startswith("head.")}
    torch.save({"model": encoder, "config": about["config"]}, tmp_path / "part.pt")
    ends = []
    for name, context in {"skipped": moge_train.NoRandomInit, "drawn": nullcontext}.items():
        if start == "resume":
            shutil.copytree(first, tmp_path / name)
        words = tiny.words("moge", options, {"workspace": tmp_path / name})
        with mock.patch.object(moge_train, "NoRandomInit", side_effect=context) as skip:
            assert call(moge_train.main, *words[1:]) == 0
        assert skip.called == (start in ("init", "resume"))
        ends.append(checkpoint(tmp_path / name, options.get("max_steps", 1))["model"])
    assert not difference(*ends)
