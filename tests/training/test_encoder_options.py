"""Which parameters the encoder's options reach, and which losses moge's section `base` has."""

import json
from types import SimpleNamespace

import pytest
import torch

from common import config, optim
from common.options import presets
from common.zoo.lora import add_lora
from lbm import command_line as lbm_options
from lbm import train as lbm_train
from moge import command_line, train
from moge.training import preserve
from moge.training.loss_table import losses_for
from moge.weights import build


def parse(system, words: str, *more: str):
    name = system.__package__
    return system.parse([*f"--config {name}/configs/own.yaml --init base {words}".split(), *more])


@pytest.fixture
def resume(monkeypatch):
    """A function that lets commands continue a run of 0.11 or earlier with these options."""

    def stored(options: dict) -> None:
        run = presets.Resumed(None, {"init": "base", "init_section": "base"} | options, 6)
        monkeypatch.setattr(presets, "resumed_run", lambda *_: run)

    return stored


def like_base(**changes):
    section = config.read("moge/configs/base.yaml").model
    section.encoder.intermediate_layers = [0, 1]
    section.encoder.encoder_options = {"embed_dim": 48, "depth": 2, "num_heads": 2}
    section.encoder.backbone = "dinov2_vits14_reg"
    with torch.device("meta"):
        return build(section | {key: section[like] for key, like in changes.items()})


# ------------------------------------------------------------------------------ moge's rates


@pytest.mark.parametrize(
    "words, encoder, others",
    [
        ("", {1e-6}, {2e-4}),
        ("--encoder_lr 1e-5 --lr 1e-3", {1e-5}, {1e-3}),
        ("--lora 2", {2e-4}, set()),
        ("--lora 2 --lr 1e-3", {1e-3}, set()),
        ("--lora 2 --encoder_lr 1e-5", {1e-5}, set()),
    ],
)
def test_the_rates_of_base(words, encoder, others):
    cfg, model = parse(train, words), like_base()
    if cfg.lora:
        add_lora(model, cfg.lora, ["*"])
    groups = optim.parameter_groups(model, cfg.optimizer.params)
    rates = {id(value): group["lr"] for group in groups for value in group["params"]}
    assert {rates.pop(id(it)) for it in model.backbone.parameters() if it.requires_grad} == encoder
    assert set(rates.values()) == others


def test_an_earlier_recipe_keeps_its_single_rate_with_a_warning(resume):
    resume({"optimizer": {"type": "AdamW", "params": [{"params": {}, "lr": 2e-4}]}})
    lines = []
    command_line.warn_of_single_rate(parse(train, ""), like_base(), lines.append)
    assert len(lines) == 1 and "decoder's learning rate, 0.0002" in lines[0]


def groups_of(*patterns: list[str], rates=(1e-4, 1e-5, 1e-6)) -> list[dict]:
    return [{"params": {"include": it}, "lr": lr} for it, lr in zip(patterns, rates, strict=False)]


def rates_with_encoder_lr(groups: list[dict]) -> list[float]:
    cfg = parse(train, "", f"optimizer.params={json.dumps(groups)}", "encoder_lr=0.5")
    return [group.lr for group in cfg.optimizer.params]


WIDER = ["*head.output*"], ["*backbone.*", "head.projects.*"]
ENCODER_FIRST = ["*backbone.*"], ["head.*"]


@pytest.mark.parametrize(
    "patterns, expected",
    [
        (WIDER, [1e-4, 0.5]),
        ((["head.*"], ["*.attn.*", "*.mlp.*"]), [1e-4, 0.5]),
        (ENCODER_FIRST, [0.5, 1e-5]),
        (
            (["*head*"], ["neck.*", "encoder.output_projections.*"], ["*backbone*"]),
            [1e-4, 1e-5, 0.5],
        ),
        ((["*"],), [1e-4, 0.5]),
    ],
)
def test_the_group_of_encoder_lr(patterns, expected):
    assert rates_with_encoder_lr(groups_of(*patterns)) == expected


@pytest.mark.parametrize(
    "patterns, added, rates",
    [(WIDER, [["*backbone.*"]], [1e-4, 1e-5, 0.5]), (ENCODER_FIRST, [], [1e-4, 0.5])],
    ids=["0.11", "0.10"],
)
def test_a_resumed_run_keeps_the_group_of_encoder_lr(patterns, added, rates, resume):
    resume({"optimizer": {"type": "AdamW", "params": groups_of(*patterns, *added, rates=rates)}})
    assert rates_with_encoder_lr(groups_of(*patterns)) == rates


# ------------------------------------------------------------------------------ moge's losses


def test_base_has_the_loss_of_normals_for_a_head_and_dense_depth():
    with_loss = lambda table: {label for label, row in table.items() if "normal_map" in row}
    assert not with_loss(losses_for(like_base(), parse(train, "")))
    table = losses_for(like_base(normal_head="points_head"), parse(train, ""))
    assert with_loss(table) == {"sfm", "synthetic", "good_real"} and "rough_real" in table
    typed = parse(train, "loss.sfm.normal_map.weight=1")
    assert with_loss(losses_for(like_base(), typed)) == {"sfm"}


@pytest.mark.parametrize(
    "words, expected",
    [
        ("", []),
        ("loss.sfm.normal_map.weight=0", ["WARNING: no loss for label type sfm trains normal"]),
        ("data.datasets.0.label_type=lidar", ["no loss for label type lidar trains normal"]),
    ],
)
def test_a_protected_output_without_a_loss_is_reported(words, expected):
    lines = []
    state = SimpleNamespace(protected=["normal"], log=SimpleNamespace(text=lines.append))
    preserve.describe_preserved(parse(train, words), state)
    faults = [line.rpartition(":")[0] for line in lines[1:]]
    assert [it.removesuffix(", so it is only distilled") for it in faults] == expected


# ------------------------------------------------------------------------------ lbm


def stages_and_warning(words: str) -> tuple[int | None, bool]:
    cfg, lines = parse(lbm_train, words), []
    lbm_options.warn_of_frozen_resnet(cfg, lines.append)
    return cfg.trained_stages, bool(lines)


@pytest.mark.parametrize(
    "words, expected",
    [
        ("", (0, False)),
        ("--no-freeze_encoder", (None, False)),
        ("trained_stages=1 --no-freeze_encoder", (1, False)),
        ("trained_stages=0 --no-freeze_encoder", (0, True)),
        ("--encoder_lr 1e-4", (0, True)),
        ("backbone_lr=0.1", (0, True)),
        ("--freeze_encoder", (0, False)),
    ],
)
def test_the_resnet_of_base_trains_or_the_run_says_why_not(words, expected):
    assert stages_and_warning(words) == expected


def test_a_resumed_run_keeps_its_resnet_frozen(resume):
    resume({"trained_stages": 0})
    assert stages_and_warning("--no-freeze_encoder") == (0, True)
