"""Warnings and errors about config files: a user's are checked, and the project's are not."""

import shutil
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import yaml
from narrow_starts import as_words
from option_trials import BASELINES, Bench
from repetitions import long_only
from runs import ROOT, script
from systems import NAMES
from test_shipped_configs import RECIPES, SHIPPED, Recipe

import moge.weights
from common import config
from common.command_line import warn_of_idle, warnings_of
from common.options import shipped
from common.training import inherited
from moge.training import loss_table


def parse(name: str, *words) -> config.Config:
    return import_module(f"{name}.train").parse(list(map(str, words)))


def written(folder: Path, text: str) -> str:
    (folder / "mine.yaml").write_text(text, encoding="utf-8")
    return f"config={folder}/mine.yaml"


def warnings(cfg: config.Config, rules=()) -> list[str]:
    said = list(warnings_of(cfg))
    warn_of_idle(cfg, rules, said.append)
    return said


@pytest.fixture(scope="module")
def bench(tmp_path_factory) -> Bench:
    return Bench(tmp_path_factory)


# ------------------------------------------------------------------------------ whose file it is


@pytest.mark.rule
def test_the_list_of_shipped_configs_is_complete():
    listed = {name: f"{shipped._IN_ALL} {more}".split() for name, more in shipped._OTHERS.items()}
    assert {f"{name}-{file}" for name in listed for file in listed[name]} == SHIPPED


def files_of(case: str) -> list[Path]:
    name, file = case.split("-")
    names = RECIPES.get(case, Recipe()).on_top_of, file
    return [ROOT / name / "configs" / it for it in names if it]


@pytest.mark.parametrize("case", sorted(SHIPPED))
def test_no_rule_applies_to_a_shipped_config(case):
    words = [f"config={file}" for file in files_of(case)]
    for preset in ("none", "small", "base") if "own" in case else ("auto",):
        cfg = parse(case.split("-")[0], *words, f"init_section={preset}")
        every_key = " ".join(it.key for it in cfg.given if it.key != "init_section")
        assert warnings(cfg, [(every_key, "of a test")]) == []


def warnings_without_a_run(name: str, cfg: config.Config) -> list[str]:
    """With stand-ins for the data sets, and for every network but moge's, which has no values."""
    said, more = [], []
    if name == "moge":
        with torch.device("meta"):
            model = moge.weights.build(cfg.model)
        cfg.loss = loss_table.losses_for(model, cfg)
        loss_table.warn_of_other_table(cfg, model, said.append)
        sets = [{"source": {"label_type": "synthetic"} | it} for it in cfg.data.datasets]
        more = [model, config.Config({"trained": sets})]
    elif name == "stereo":
        sets = [{"label_type": "stereo"} | cfg.data | it for it in cfg.data.datasets]
        more = [[config.Config(it | {"augment": it["image_augmentation"]}) for it in sets]]
    elif name == "mvdiff":
        more = [SimpleNamespace(class_embedding=torch.nn.Linear(1, 1))]
    return said + warnings(cfg, import_module(f"{name}.command_line").idle_options(cfg, *more))


@pytest.mark.expensive  # the first network on the meta device imports much of PyTorch
@pytest.mark.parametrize("case", sorted(SHIPPED))
def test_an_unedited_copy_gets_at_most_one_warning(case, tmp_path):
    name = case.split("-")[0]
    words = [f"config={shutil.copy(it, tmp_path)}" for it in files_of(case)]
    cfg = parse(name, *words, *as_words(RECIPES.get(case, Recipe()).options))
    said = warnings_without_a_run(name, cfg)
    assert len(said) <= 1, said


@pytest.mark.expensive
@pytest.mark.parametrize("preset", ["small", *long_only("base")])
@pytest.mark.parametrize("name", ["mvdiff", *long_only("lbm", "stereo", "moge", "pi3")])
def test_warnings_of_a_copied_own_yaml_and_of_a_runs_config(name, preset, bench, fetch, tmp_path):
    if preset == "base":
        fetch("facebook/dinov2-small")
    words, own = BASELINES[f"{name}-{preset}"], f"{name}/configs/own.yaml"
    usual = bench.train(words, 0)
    run = shutil.copytree(bench.folder / "run", tmp_path / "run")
    again = bench.train([words[0], f"config={run}/config.yaml"], 0)
    assert not again.error and again.warnings <= usual.warnings
    copy = shutil.copy(ROOT / own, tmp_path)
    copied = bench.train([word.replace(own, copy) for word in words], 0)
    assert not copied.error and len(copied.warnings - usual.warnings) <= 1


def test_a_users_file_inside_configs_is_checked(tmp_path, monkeypatch):
    monkeypatch.setattr(shipped, "_PROJECT", tmp_path)
    folder = tmp_path / "lbm/configs"
    folder.mkdir(parents=True)
    assert shipped.is_shipped(folder / "own.yaml")
    cfg = parse("lbm", written(folder, "model: {input_size: [384, 512]}\nlora_layers: [a]"))
    cfg.init, cfg.model.input_size = "small", [192, 256]
    assert "model.input_size is [192, 256] as in the weights" in inherited.about_adopted(cfg)[0]
    assert warnings(cfg) == ["WARNING: lora_layers has no effect because lora is not set"]


# ------------------------------------------------------------------------------ warnings


@pytest.mark.parametrize("first", [None, "tiny.yaml"])
@pytest.mark.parametrize(
    ("name", "label", "function", "dropped"),
    [
        ("moge", "synthetic", "edge_loss", "global"),
        ("stereo", "stereo", "gradient_loss", "sequence"),
    ],
)
def test_dropped_loss_terms_are_named(name, label, function, dropped, first, tmp_path):
    words = [f"config={ROOT / name}/configs/{first}"] if first else []
    term = {"function": function, "weight": 1}
    cfg = parse(name, *words, written(tmp_path, yaml.dump({"loss": {label: {"edge": term}}})))
    (line,) = warnings(cfg)
    assert f"drops loss.{label}.{dropped}" in line and list(cfg.loss[label]) == ["edge"]
    cfg = parse(name, *words, written(tmp_path, yaml.dump({f"loss.{label}.edge": term})))
    assert warnings(cfg) == [] and {dropped, "edge"} <= cfg.loss[label].keys()


@pytest.mark.parametrize("name", NAMES)
def test_keep_every_warns_if_its_steps_are_not_saved(name):
    for keep, save, warns in [(5, 7, True), (5, 0, True), (14, 7, False), (1, 7, False)]:
        cfg = parse(name, f"keep_every={keep}", f"save_every={save}")
        assert ["save_every" in line for line in warnings(cfg)] == [True] * warns
        assert cfg.save_every == save


@pytest.mark.parametrize(
    ("text", "remedy"), [("val: null", "val: off"), ("base: a.yaml", "--config")]
)
@pytest.mark.parametrize("name", NAMES)
def test_an_ignored_line_gets_the_spelling_that_works(name, text, remedy, tmp_path):
    (line,) = warnings(parse(name, written(tmp_path, text)))
    assert remedy in line


@pytest.mark.parametrize("name", NAMES)
def test_val_off_turns_validation_off(name, tmp_path):
    tiny = f"config={ROOT / name}/configs/tiny.yaml"
    without = parse(name, tiny, "val=null")
    assert without.val != parse(name, tiny).val
    for words in (["--val", "off"], [written(tmp_path, "val: off")]):
        cfg = parse(name, tiny, *words)
        assert cfg == without and warnings(cfg) == []


@pytest.mark.parametrize(
    ("name", "option"),
    [
        ("lbm", "model.memory_size=0"),
        ("lbm", "model.top_k_regions=0"),
        ("moge", "loss.normal.weight=0"),
        ("moge", "loss.synthetic.normal=false"),
        ("moge", "loss.other=null"),
        ("stereo", "optimizer.params.0.params.exclude=null"),
        ("moge", "optimizer={betas: [0.5, 0.9]}"),
        ("stereo", "optimizer={betas: [0.5, 0.9]}"),
    ],
)
def test_a_wrong_value_ends_in_one_error_line(name, option, tmp_path):
    words = [f"{name}/train.py", f"config={name}/configs/tiny.yaml", f"workspace={tmp_path}/run"]
    for last in (option, written(tmp_path, option.replace("=", ": "))):
        (line,) = script(*words, last, code=2).splitlines()
        assert line.startswith("error: ") and option.partition("=")[0] in line


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("lbm", "val.videos"),
        ("moge", "val.images"),
        ("stereo", "val.pairs"),
        ("pi3", "max_steps"),
        ("mvdiff", "data.max_objects"),
    ],
)
def test_none_is_null_on_the_command_line_but_wrong_in_a_file(name, key, tmp_path):
    tiny = f"config={ROOT / name}/configs/tiny.yaml"
    assert parse(name, tiny, f"{key}=None") == parse(name, tiny, f"{key}=null")
    words = [f"{name}/train.py", tiny, f"workspace={tmp_path}/run"]
    (line,) = script(*words, written(tmp_path, f"{key}: None"), code=2).splitlines()
    assert line.startswith("error: ") and key in line


def test_mvdiff_takes_a_number_of_layers_for_each_block():
    assert parse("mvdiff", "model.layers_per_block=[1,2,1]").model.layers_per_block == [1, 2, 1]


def test_a_switch_that_swallows_the_next_option_says_so():
    (line,) = warnings(parse("lbm", "--val.first", "lr=1e-5"))
    assert "val.first" in line and "lr=1e-5" in line


# ------------------------------------------------------------------------------ MoGe-2's losses

MOGE_2 = SimpleNamespace(version="v2", normal_head=True, scale_head=True, mask_head=True)


def test_a_single_key_in_a_file_changes_only_that_key_of_moge_2(tmp_path):
    cfg = parse("moge", written(tmp_path, "loss.sfm.global.weight: 2"))
    table = loss_table.losses_for(MOGE_2, cfg)
    assert table.sfm["global"].weight == 2 and table.sfm["global"].params.align_resolution == 48
    assert table == loss_table.losses_for(MOGE_2, parse("moge", "loss.sfm.global.weight=2"))


@pytest.mark.expensive
@pytest.mark.parametrize("stored", [32, 48])  # by 0.17, and by later versions
def test_a_resumed_moge_2_keeps_its_term(stored, bench, fetch, tmp_path):
    fetch("facebook/dinov2-small")
    words = bench.arguments(BASELINES["moge-default-losses"])
    words += [written(tmp_path, "loss.sfm.global.weight: 2"), f"workspace={tmp_path}/run"]
    key = "loss.sfm.global.params.align_resolution"
    script("moge/train.py", *words, "max_steps=1", "ema=false", f"{key}={stored}")
    term = loss_table.losses_for(MOGE_2, parse("moge", *words)).sfm["global"]
    assert (term.weight, term.params.align_resolution) == (2, stored)


def test_moge_2_warns_that_it_replaces_the_table_of_moge_1(tmp_path):
    table = yaml.safe_load((ROOT / "moge/configs/default.yaml").read_text())["loss"]
    said = []
    cfg = parse("moge", written(tmp_path, yaml.dump({"loss": table})))
    loss_table.warn_of_other_table(cfg, MOGE_2, said.append)
    assert len(said) == 1 and "MoGe-2's are used instead" in said[0]
