"""Configs, options and weights of today's official MoGe repository."""

import json

import pytest
import torch
from runs import ROOT, metrics, script
from test_moge_train import SMALL, V1, V2
from test_moge_train import images as images

from common import config
from moge import options as command_line
from moge import weights

CONFIGS = ROOT / "moge" / "configs"
OUTPUT_OF = {
    "mask_l2_loss": "mask",
    "mask_bce_loss": "mask",
    "normal_map_loss": "normal",
    "metric_scale_loss": "metric_scale",
}


def regrouped(name: str) -> config.Config:
    """One of our configs in today's official layout."""
    tree = config.read(CONFIGS / name)
    for label, row in tree.loss.items():
        groups = tree.loss[label] = {"points": {}}
        for key, term in row.items():
            groups.setdefault(OUTPUT_OF.get(term.function, "points"), {})[key] = term
    kind = tree.optimizer.pop("type")
    for i, group in enumerate(tree.optimizer.params):
        group.update(name=f"group {i}", type=kind)
    return tree


@pytest.fixture
def parse(tmp_path):
    def parse(tree: dict, words: str = "") -> config.Config:
        (tmp_path / "today.json").write_text(json.dumps(tree))
        return command_line.parse(["--config", str(tmp_path / "today.json"), *words.split()])

    return parse


@pytest.mark.parametrize("name", ["v1.json", "v2.json"])
def test_both_layouts_give_the_same_config(name, parse):
    assert parse(regrouped(name)) == parse(config.read(CONFIGS / name))


@pytest.mark.expensive
def test_both_layouts_train_to_the_same_losses(images, tmp_path):
    (tmp_path / "today.json").write_text(json.dumps(regrouped("tiny.yaml")))
    words = [*SMALL.split(), "--model", json.dumps(V1), "--data.datasets.0.path", images]
    words += ["--max_steps", "3", "--workers", "0"]
    losses = []
    for file in (CONFIGS / "tiny.yaml", tmp_path / "today.json"):
        script("moge/train.py", "--config", file, *words, "--workspace", tmp_path / file.stem)
        last = metrics(tmp_path / file.stem)[3]
        losses.append({tag: value for tag, value in last.items() if tag.startswith("loss/")})
    assert losses[0] == losses[1] and losses[0]["loss/mask_l2"] > 0


@pytest.mark.parametrize("group", ["", "points."])
def test_the_command_line_changes_a_term_in_either_layout(group, parse):
    words = f"loss.synthetic.{group}patch_4.params.level=5 loss.synthetic.mask.weight=3"
    expected = config.read(CONFIGS / "v2.json").loss
    expected.synthetic.patch_4.params.level = 5
    expected.synthetic.mask.weight = 3
    for tree in (regrouped("v2.json"), config.read(CONFIGS / "v2.json")):
        assert parse(tree, words).loss == expected


def test_terms_of_the_same_name_both_count(parse):
    edge, normal = ({"function": name, "weight": 1} for name in ("edge_loss", "normal_map_loss"))
    row = {"points": {"normal": edge}, "normal": {"normal": normal}}
    assert parse({"loss": {"A": row}}).loss["A"] == {"normal": edge, "normal_normal": normal}


def test_the_groups_need_one_type(parse):
    tree = regrouped("v2.json")
    tree.optimizer.params[1].type = "SGD"
    with pytest.raises(ValueError, match=r"types AdamW, SGD: .* --optimizer\.type"):
        parse(tree)
    assert parse(tree, "--optimizer.type Adam").optimizer.type == "Adam"
    del tree.optimizer.params[1]["type"]
    with pytest.raises(ValueError, match="has no type"):
        parse(tree)


@pytest.mark.parametrize(
    "precision, amp, tf32",
    [("fp32", "off", False), ("tf32", "off", True), ("mixed_bf16", "bf16", True)],
)
def test_the_new_options(precision, amp, tf32, capsys):
    words = f"--name a --log_type tensorboard --initial_checkpoint a.pt --precision {precision}"
    cfg = command_line.parse(words.split())
    assert (cfg.init, cfg.checkpoint, cfg.amp, cfg.allow_tf32) == ("a.pt", "latest", amp, tf32)
    assert "ignored options: name, log_type" in capsys.readouterr().out


@pytest.mark.parametrize("tree", [{"model_version": "v3"}, {"model": V2 | {"refiner": {"a": 1}}}])
def test_a_config_of_moge3_is_named(tree, parse):
    with pytest.raises(ValueError, match=r"today\.json describes MoGe-3"):
        parse(tree)


def test_weights_of_moge3_are_named(tmp_path):
    model = weights.build(V2)
    file = tmp_path / "model.pt"
    tensors = model.state_dict() | {"refiner.out.weight": torch.ones(2)}
    torch.save({"model_config": V2 | {"refiner": {"a": 1}}, "model": tensors}, file)
    for read in (
        lambda: weights.load_model(file),
        lambda: weights.load_weights(model, file, V2, []),
        lambda: weights.adopt_arguments(command_line.parse(["--init", str(file)])),
    ):
        with pytest.raises(ValueError, match=r"model\.pt is MoGe-3"):
            read()
    assert "refiner" in "".join(weights.load_weights(model, file, V2, ["refiner"]))
    output = script("moge/tools/convert.py", "-i", file, "-o", tmp_path / "out.pt", code=2)
    assert "model.pt is MoGe-3" in output


def test_official_options_without_a_meaning_here(capsys):
    words = "--vis_gt True --debug False --tb_log_root tb --wandb_project MoGe --gc_every 1000"
    words += " --find_unused_parameters True --num_process_workers 8"
    assert command_line.parse(words.split()) == command_line.parse([])
    assert "ignored options: vis_gt, debug, tb_log_root, " in capsys.readouterr().out


@pytest.mark.parametrize(
    "words, save_every, keep_every",
    [
        ("--checkpoint_every 5000 --rolling_checkpoint_every 500", 500, 5000),
        ("--checkpoint_every=3333", 3333, 3333),
        ("--checkpoint_every 20000", 10000, 20000),
        ("--checkpoint_every 1000 --rolling_checkpoint_every 400", 200, 1000),
        ("--checkpoint_every 1000 --rolling_checkpoint_every 0", 1000, 1000),
        ("--keep_every 5000", 10000, 5000),
    ],
)
def test_the_checkpoints_that_the_official_options_keep_are_saved(words, save_every, keep_every):
    cfg = command_line.parse(words.split())
    assert (cfg.save_every, cfg.keep_every) == (save_every, keep_every)
