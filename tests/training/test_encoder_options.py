"""Which parameters the encoder's options reach, and which losses moge's section `base` has."""

import json
from types import SimpleNamespace

import pytest
import torch

from common import config, optim
from common.lora import add_lora
from lbm import train as lbm_train
from moge import train
from moge.training import preserve
from moge.training.loss_table import losses_for
from moge.weights import build


def parse(system, words: str, *more: str):
    name = system.__package__
    return system.parse([*f"--config {name}/configs/own.yaml --init base {words}".split(), *more])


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
        ("--lora 2", {1e-3}, set()),
        ("--lora 2 --lr 3e-4", {3e-4}, set()),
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
        ("loss.sfm.normal_map.weight=0", ["no loss for label type sfm trains normal"]),
        ("data.datasets.0.label_type=lidar", ["no loss for label type lidar trains normal"]),
    ],
)
def test_a_protected_output_without_a_loss_is_reported(words, expected):
    lines = []
    teacher = SimpleNamespace(cfg=parse(train, words), protected=["normal"])
    preserve._describe(teacher, SimpleNamespace(text=lines.append))
    faults = [line.rpartition(":")[0] for line in lines[1:]]
    assert faults == expected


# ------------------------------------------------------------------------------ lbm


@pytest.mark.parametrize(
    "words, stages",
    [
        ("", 0),
        ("--no-freeze_encoder", None),
        ("trained_stages=1 --no-freeze_encoder", 1),
        ("trained_stages=0 --no-freeze_encoder", 0),
        ("--encoder_lr 1e-4", 0),
        ("--freeze_encoder", 0),
    ],
)
def test_the_resnet_of_base_trains_only_on_request(words, stages):
    assert parse(lbm_train, words).trained_stages == stages
