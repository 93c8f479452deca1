"""Config files of users: copies of the project's, single keys, and wrong values."""

import shutil
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from narrow_starts import as_words
from option_trials import BASELINES, Bench
from repetitions import long_only
from runs import ROOT, script
from systems import NAMES
from test_shipped_configs import RECIPES, SHIPPED, Recipe

from common import config
from common import options as shipped
from common.options import is_shipped
from moge.training import loss_table


def parse(name: str, *words) -> config.Config:
    return import_module(f"{name}.train").parse(list(map(str, words)))


def written(folder: Path, text: str) -> str:
    (folder / "mine.yaml").write_text(text, encoding="utf-8")
    return f"config={folder}/mine.yaml"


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
def test_an_unedited_copy_gives_the_same_options(case, tmp_path):
    name = case.split("-")[0]
    options = as_words(RECIPES.get(case, Recipe()).options)
    originals = [f"config={it}" for it in files_of(case)]
    copies = [f"config={shutil.copy(it, tmp_path)}" for it in files_of(case)]
    assert parse(name, *copies, *options) == parse(name, *originals, *options)


@pytest.mark.expensive
@pytest.mark.parametrize("preset", ["small", *long_only("base")])
@pytest.mark.parametrize("name", ["mvdiff", *long_only("lbm", "stereo", "moge", "pi3")])
def test_a_copied_own_yaml_and_a_runs_config_train_as_own_yaml(
    name, preset, bench, fetch, tmp_path
):
    if preset == "base":
        fetch("facebook/dinov2-small")
    words, own = BASELINES[f"{name}-{preset}"], f"{name}/configs/own.yaml"
    usual = bench.train(words)
    run = shutil.copytree(bench.folder / "run", tmp_path / "run")
    assert len(usual.digests) == 2
    assert bench.train([words[0], f"config={run}/config.yaml"]) == usual
    copy = shutil.copy(ROOT / own, tmp_path)
    assert bench.train([word.replace(own, copy) for word in words]) == usual


def test_a_users_file_inside_configs_is_not_the_projects(tmp_path, monkeypatch):
    monkeypatch.setattr(shipped, "_PROJECT", tmp_path)
    folder = tmp_path / "lbm/configs"
    folder.mkdir(parents=True)
    assert is_shipped(folder / "own.yaml")
    cfg = parse("lbm", written(folder, "model: {input_size: [384, 512]}"))
    assert cfg.is_chosen("model.input_size")


# ------------------------------------------------------------------------------ what they set


@pytest.mark.parametrize("first", [None, "tiny.yaml"])
@pytest.mark.parametrize(
    ("name", "label", "function", "dropped"),
    [
        ("moge", "synthetic", "edge_loss", "global"),
        ("stereo", "stereo", "gradient_loss", "sequence"),
    ],
)
def test_loss_terms_are_dropped_only_on_request(name, label, function, dropped, first, tmp_path):
    words = [f"config={ROOT / name}/configs/{first}"] if first else []
    with_file = lambda tree: parse(name, *words, written(tmp_path, yaml.dump(tree)))
    term = {"function": function, "weight": 1}
    table = {"loss": {label: {"edge": term}}}
    with pytest.raises(ValueError, match=f"{label}.{dropped}"):
        with_file(table)
    assert list(with_file(table | {"replace": ["loss"]}).loss[label]) == ["edge"]
    assert {dropped, "edge"} <= with_file({f"loss.{label}.edge": term}).loss[label].keys()


@pytest.mark.parametrize("name", NAMES)
def test_a_parent_file_is_refused_with_the_spelling_that_works(name, tmp_path):
    with pytest.raises(ValueError, match="--config"):
        parse(name, written(tmp_path, "base: a.yaml"))


@pytest.mark.parametrize("name", NAMES)
def test_val_off_turns_validation_off(name, tmp_path):
    tiny = f"config={ROOT / name}/configs/tiny.yaml"
    without = parse(name, tiny, "val=null")
    assert without.val != parse(name, tiny).val
    for words in (["--val", "off"], [written(tmp_path, "val: off")]):
        assert parse(name, tiny, *words) == without


@pytest.mark.parametrize(
    ("name", "option"),
    [
        ("lbm", "model.memory_size=0"),
        ("lbm", "model.top_k_regions=0"),
        ("moge", "loss.normal.weight=0"),
        ("moge", "loss.synthetic.normal=false"),
        ("moge", "loss.other=null"),
        ("stereo", "optimizer.params.0.params.exclude=null"),
    ],
)
def test_a_wrong_value_ends_in_one_error_line(name, option, tmp_path):
    words = [f"{name}/train.py", f"config={name}/configs/tiny.yaml", f"workspace={tmp_path}/run"]
    for last in (option, written(tmp_path, option.replace("=", ": "))):
        (line,) = script(*words, last, code=2).splitlines()
        assert line.startswith("error: ") and option.partition("=")[0] in line


@pytest.mark.parametrize("name", ["moge", "stereo"])
def test_a_part_of_the_optimizer_merges_in_a_file_and_is_refused_if_typed(name, tmp_path):
    in_file = parse(name, written(tmp_path, "optimizer: {betas: [0.5, 0.9]}"))
    assert in_file == parse(name, "optimizer.betas=[0.5,0.9]") != parse(name)
    with pytest.raises(ValueError, match="optimizer"):
        parse(name, "optimizer={betas: [0.5, 0.9]}")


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


def test_a_switch_that_swallows_the_next_option_is_refused():
    with pytest.raises(ValueError, match=r"val\.first.*lr=1e-5"):
        parse("lbm", "--val.first", "lr=1e-5")


# ------------------------------------------------------------------------------ MoGe-2's losses

MOGE_2 = SimpleNamespace(version="v2", normal_head=True, scale_head=True, mask_head=True)


def test_a_single_key_in_a_file_changes_only_that_key_of_moge_2(tmp_path):
    cfg = parse("moge", written(tmp_path, "loss.sfm.global.weight: 2"))
    table = loss_table.losses_for(MOGE_2, cfg)
    assert table.sfm["global"].weight == 2 and table.sfm["global"].params.align_resolution == 48
    assert table == loss_table.losses_for(MOGE_2, parse("moge", "loss.sfm.global.weight=2"))
