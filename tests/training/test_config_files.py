"""Config files that users give to train.py: their own, the official ones, and own.yaml, whose
section follows the initial weights.
"""

import json
from functools import partial
from pathlib import Path

import pytest
import torch
import yaml
from fine_tunings import fine_tune
from repetitions import long_only
from runs import ROOT, script
from short_runs import parse
from short_runs import tiny as tiny
from systems import NAMES

from common import config
from common.weights import read_tensors


def written(folder: Path, text: str) -> str:
    (folder / "mine.yaml").write_text(text, encoding="utf-8")
    return f"config={folder}/mine.yaml"


# ------------------------------------------------------------------------------ a user's file


def test_a_users_file_inside_configs_is_not_the_projects():
    schema = parse("lbm").schema
    assert schema.is_shipped(schema.defaults.with_name("own.yaml"))
    assert not schema.is_shipped(schema.defaults.with_name("mine.yaml"))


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


@pytest.mark.parametrize("form", ["[{}]", "{{<<: [{}]}}"])
def test_aliases_cannot_expand_without_limit(form, tmp_path):
    lines = ["a0: &a0 {key: 1}"]
    lines += [f"a{n}: &a{n} " + form.format(", ".join([f"*a{n - 1}"] * 10)) for n in range(1, 7)]
    with pytest.raises(ValueError, match=r"mine\.yaml.*aliases"):
        parse("lbm", written(tmp_path, "\n".join(lines)))


@pytest.mark.expensive
def test_a_moved_run_resumes_from_its_config(tiny, tmp_path):
    tiny.train("pi3")
    moved = tiny.workspace.rename(tmp_path / "moved")
    words = ["--config", moved / "config.yaml", "--workspace", moved, "max_steps=2"]
    assert "resumed at step 1" in script("pi3/train.py", *words)


# ------------------------------------------------------------------------------ official keys


@pytest.fixture
def official(tmp_path, capsys):
    """(the options, the lines that name ignored ones) of a config file with one dotted key."""

    def with_key(system: str, key: str, value, *words: str):
        for name in reversed(key.split(".")):
            value = {name: value}
        cfg = parse(system, written(tmp_path, json.dumps(value)), *words)
        return cfg, [line for line in capsys.readouterr().out.splitlines() if "ignored" in line]

    return with_key


@pytest.mark.parametrize(
    "system, key, usual, other",
    [
        ("lbm", "stride", 4, 8),
        ("stereo", "model.n_downsample", 2, 3),
        ("stereo", "model.feature_type", "dinov2", "resnet"),
        ("pi3", "model.pos_type", "rope100", "rope50"),
        ("pi3", "model.decoder_size", "large", "small"),
        ("mvdiff", "use_8bit_adam", False, True),
        ("mvdiff", "revision", None, "fp16"),
    ],
)
def test_an_official_key_with_another_value_is_refused(official, system, key, usual, other):
    _, (line,) = official(system, key, usual)
    assert key in line
    with pytest.raises(ValueError, match=f"only {key}="):
        official(system, key, other)


@pytest.mark.parametrize(
    "system, key, value, ours, expected",
    [
        ("mvdiff", "train_dataset.img_wh", [512, 512], "data.resolution", 512),
        ("lbm", "val_vis_delta", 0.3, "model.visibility_threshold", 0.3),
        ("lbm", "augmentation", False, "data.augment", False),
        ("lbm", "val_memory_size", 7, "val.memory_size", 7),
        ("pi3", "train.resolution", [[112, 84]], "data.resolution", [112, 84]),
        ("pi3", "train.random_reslution", True, "data.resolution", None),
    ],
)
def test_an_official_key_is_translated(official, system, key, value, ours, expected):
    cfg, warnings = official(system, key, value)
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
def test_pi3s_official_sizes_in_any_order_and_on_the_command_line(
    official, section, typed, expected
):
    cfg, _ = official("pi3", "train", section, *typed.split())
    assert cfg.data.resolution == expected and cfg.data.num_resolution == -1


def test_pi3_needs_a_size_if_it_samples_none(official):
    with pytest.raises(ValueError, match=r"data\.resolution"):
        official("pi3", "data.resolution", None, "train.random_reslution=false")


def test_img_wh_yields_to_our_own_key(official):
    cfg, (warning,) = official("mvdiff", "train_dataset.img_wh", [512, 512], "data.resolution=128")
    assert cfg.data.resolution == 128 and "img_wh" in warning


# ------------------------------------------------------------------------------ the initial weights


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, included",
    [
        *((name, "small") for name in NAMES),
        ("pi3", "base"),
        *long_only(*((name, "base") for name in NAMES if name != "pi3")),
    ],
)
def test_descendants_get_the_section_and_other_weights_do_not(name, included, tmp_path):
    own = partial(parse, name, f"config={name}/configs/own.yaml", f"workspace={tmp_path}")
    torch.manual_seed(0)
    weights = read_tensors(ROOT / name / f"{included}.safetensors")[0]
    noise = {key: torch.randn(value.shape) for key, value in weights.items()}
    torch.save({key: weights[key] + 1e-3 * noise[key] for key in weights}, tmp_path / "tuned.pt")
    torch.save(noise, tmp_path / "other.pt")
    tuned = f"init={tmp_path}/tuned.pt"
    by_word = own(f"init={included}")
    assert own(tuned) | {"init": included} == by_word
    published = own("init=official")
    for words in ([f"init={tmp_path}/other.pt"], [tuned, "init_section=none"]):
        assert own(*words) | {"init": "official"} == published


@pytest.mark.expensive
def test_a_second_fine_tuning_keeps_the_section_without_the_first(tmp_path, tmp_path_factory):
    first, second = tmp_path / "first", tmp_path / "second"
    train = partial(fine_tune, tmp_path_factory, "moge")
    train(first, "val=null")
    train(second, "val=null", init=first)
    first.rename(tmp_path / "gone")
    output = train(second, "val=null", "max_steps=2", init=first)
    assert "resumed at step 1" in output and "changes from" not in output
    assert config.read(second / "config.yaml").init_section == "small"


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("name", "key", "default", "stored"),
    [("lbm", "input_size", [384, 512], [192, 256]), ("stereo", "max_disp", 416, 64)],
)
def test_a_users_value_wins_over_the_weights(name, key, default, stored, tiny, tmp_path):
    """Even if it is the default."""
    mine = written(tmp_path, f"model: {{{key}: {default}}}")
    for words, expected in (([], stored), ([mine], default)):
        run = tiny.start_fine_tuning(name, *words)
        assert config.read(run / "config.yaml").model[key] == expected


@pytest.mark.expensive
def test_values_of_shipped_files_yield_to_the_weights(tiny, tmp_path):
    """own.yaml has `train_conf: false` for `small`, and these weights descend from it."""
    fine_tune(tiny.factory, "pi3", tmp_path, "--model.train_conf", "true", "--val", "null")
    run = tiny.start_fine_tuning("pi3", init=tmp_path)
    assert config.read(run / "config.yaml").model.train_conf
