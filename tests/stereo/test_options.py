"""stereo/options.py: recipes, old names, and the options that follow from the initial weights."""

import json

import pytest
from runs import ROOT

from stereo import train
from stereo.options import add_initial_term, complete, parse

# Options that have other names today, or none, as the runs of the first release noted them
OLD_CONFIG = """
data:
  datasets: [{path: data/fsd, index: null, exclude: null}]
  val_datasets: [{path: data/val}]
  erase_scale: 2.0
  flip_probability: 0.1
  vertical_flip_probability: 0.2
  epoch_sampling: true
  resize_to_fit: true
model: {vit_size: null, low_memory: false, volume_dim: 12}
num_iterations: 700
batch_size_forward: 3
gradient_accumulation_steps: 2
valid_iters: 5
validate_pairs: 6
bn: sync
enable_ema: false
enable_gradient_checkpointing: false
amp: off
amp_dtype: null
enable_mlflow: true
"""


def test_old_option_names_keep_their_meaning(tmp_path):
    (tmp_path / "config.yaml").write_text(OLD_CONFIG)
    cfg = parse(["--config", str(tmp_path / "config.yaml")])
    assert (cfg.steps, cfg.batch_size, cfg.accumulation) == (700, 3, 2)
    assert cfg.ema is False and cfg.amp == "off"
    assert (cfg.val.iters, cfg.val.pairs, cfg.val.datasets) == (5, 6, [{"path": "data/val"}])
    data = cfg.data
    assert (data.flip_probability, data.vertical_flip_probability) == (0.1, 0.2)
    assert data.erase_scale == 2 and data.resize_to_fit
    assert not cfg.checkpointing and cfg.model.volume_dim == 12


def test_stereo_v1_and_the_default_recipe_have_their_schedules():
    cfg = parse([f"config={ROOT}/stereo/configs/stereo_v1.json", "data.stereo_augmentation=true"])
    assert cfg.data.stereo_augmentation is True and cfg.steps == 100000 and cfg.amp == "off"
    group = {"initial_lr": 1e-4}
    steps = (0, 500, 1000, 21000, 99999)
    factors = [train.lr_factor(step, cfg.steps, group, cfg) for step in steps]
    assert factors == pytest.approx([0, 0.5, 1, 0.5, 0.1])
    paper = parse([])
    factors = [train.lr_factor(step, 50000, group, paper) for step in (0, 999, 39999, 40000)]
    # The last fifth, however many steps there are
    assert factors == pytest.approx([1e-3, 1, 1, 0.1])


@pytest.mark.parametrize("start", [[], ["init=small"]], ids=["scratch", "init"])
@pytest.mark.parametrize("recipe, added", [("stereo_v1.json", True), ("own.yaml", False)])
def test_a_new_run_has_one_loss_for_the_initial_disparity(recipe, added, start):
    cfg = parse([f"config={ROOT}/stereo/configs/{recipe}", *start])
    complete(cfg)
    assert ("initial" in cfg.loss.stereo) == added


@pytest.mark.parametrize(
    "words, rate",
    [("lora=4", 2e-4), ("lora=4 init=small", 1e-3), ("lora=4 init=base", 1e-3)]
    + [("init=base", 2e-4), ("lr=3e-4 lora=4 init=base", 3e-4)],
)
def test_lora_has_its_own_rate(words, rate):
    cfg = parse([f"config={ROOT}/stereo/configs/own.yaml", *words.split()])
    assert cfg.optimizer.params[0].lr == rate


@pytest.mark.parametrize(
    ("words", "iters"), [("train_iters=40", 40), ("train_iters=40 val.iters=3", 3)]
)
def test_the_weights_run_with_the_iterations_that_they_have_trained(words, iters):
    cfg = parse(words.split())
    complete(cfg)
    assert cfg.val.iters == iters


def test_the_weights_decide_the_vit_unless_it_is_typed(tmp_path):
    (tmp_path / "mine.yaml").write_text("model: {vit_size: vitl}")
    cfg = parse(["--config", str(tmp_path / "mine.yaml"), "--init", "small"])
    complete(cfg)
    assert cfg.model.vit_size is None and cfg.model.max_disp == 64
    with pytest.raises(ValueError, match=r"model\.vit_size"):
        complete(parse(["--init", "small", "model.vit_size=vitl"]))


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

    cfg = parse(["--loss", json.dumps({"stereo": row, "invalid": {}}), "--workspace", "unused"])
    add_initial_term(cfg, print)
    added = {"initial": {"function": "initial_disparity_loss", "weight": 1.0}} if is_added else {}
    assert cfg.loss == {"stereo": row | added, "invalid": {}}
