"""Options that take a path or a name stay as written, and a config cannot expand without limit."""

import importlib
import json
from dataclasses import replace
from functools import partial

import pytest
from runs import ROOT, script

from common import config
from common import options as parsing
from common.options import keep_as_written

COMMON = "workspace checkpoint init remote_cache data.replay_from val.keep"
OPTIONS = {
    "lbm": "data.root data.exclude val.root resnet18",
    "stereo": "vit_checkpoint cnn_checkpoint data.datasets.0.path data.datasets.0.name"
    " data.datasets.0.exclude data.datasets.0.index val.datasets.0.path",
    "moge": "backbone_weights data.datasets.0.path data.datasets.0.name data.datasets.0.depth"
    " data.datasets.0.index data.datasets.0.exclude val.datasets.0.split",
    "pi3": "name vggt_path encoder_weights sky.ckpt data.folder.root data.folder.test_root"
    " data.folder.exclude data.folder.camera data.wai.scenes data.wai.test_scenes data.wai.depth"
    " data.vggt_omega.masks",
    "mvdiff": "data.root data.cache data.object_list data.invalid_list val.root val.pictures"
    " parts.unet parts.unet_config parts.vae",
}
PLAIN = ["2024_01", "2024-01-05", "1.10", "0041", "12:30", "yes"]  # valid in a file without quotes


def schema_of(system: str):
    """Before a trainer translates its options, which would look at the disk."""
    schema = importlib.import_module(f"{system}.options").SCHEMA
    return replace(schema, translate=lambda _: None)


def parse(system: str, *words) -> config.Config:
    words = ["--config", str(ROOT / system / "configs" / "tiny.yaml"), *map(str, words)]
    return parsing.parse(words, "", schema_of(system))


@pytest.mark.parametrize("system", OPTIONS)
def test_on_the_command_line(system):
    keys = f"{COMMON} {OPTIONS[system]}".split()
    for name in [*PLAIN, "run #2", "#1", "x: y", "[old] run", "{a}", "&a", "- a", "a "]:
        cfg = parse(system, *(f"{key}={name}" for key in keys))
        assert {key: config.find(cfg, key) for key in keys} == dict.fromkeys(keys, name)


@pytest.mark.parametrize("system", OPTIONS)
def test_in_a_file(system, tmp_path):
    keys = f"{COMMON} {OPTIONS[system]}".split()
    for name in PLAIN:
        (tmp_path / "a.yaml").write_text("".join(f"{key}: {name}  # why\n" for key in keys))
        cfg = parse(system, "--config", tmp_path / "a.yaml")
        assert {key: config.find(cfg, key) for key in keys} == dict.fromkeys(keys, name)


def test_in_lists_sections_and_under_other_names(tmp_path):
    entry = "{path: 2024_01, name: no, exclude: [0041, 1.10], weight: 2}"
    expected = {"path": "2024_01", "name": "no", "exclude": ["0041", "1.10"], "weight": 2}
    assert parse("stereo", f"data.datasets=[{entry}]").data.datasets == [expected]
    assert parse("stereo", "data.datasets.0.exclude=[0041]").data.datasets[0].exclude == ["0041"]
    assert parse("stereo", "init_allow=0,1.10").init_allow == ["0", "1.10"]
    text = f"seed: &n 1_0\nfinetune: *n\nsmall: {{workspace: 1_1}}\ndata: {{datasets: [{entry}]}}"
    (tmp_path / "a.yaml").write_text(text)
    cfg = parse("stereo", "--config", tmp_path / "a.yaml", "init_section=small")
    assert (cfg.seed, cfg.init, cfg.workspace, cfg.data.datasets) == (10, "1_0", "1_1", [expected])
    (tmp_path / "a.json").write_text('{"workspace": 2024}')
    assert parse("pi3", "--config", tmp_path / "a.json").workspace == "2024"


def test_in_the_config_of_moge_s_evaluation(tmp_path):
    (tmp_path / "sets.yaml").write_text("2024_01: {path: 2024_02}")
    words = ["--checkpoint", "small", "--config", "sets.yaml"]
    assert "2024_02" in script(ROOT / "moge/eval.py", *words, code=2, cwd=tmp_path)
    as_written = partial(keep_as_written, option_of=str)
    assert list(config.read(tmp_path / "sets.yaml", as_written)) == ["2024_01"]


def test_words_with_a_meaning():
    cfg = parse("pi3", "init=null", "val.keep=off", "data.wai.masks=[]", "--no-remote_cache")
    assert (cfg.init, cfg.val.keep, cfg.data.wai.masks) == (None, "off", [])
    assert cfg.remote_cache is False
    assert parse("pi3", "--init", "'run #2'").init == "run #2"  # as one had to write it up to 0.12
    assert parse("lbm", "--workspace", "no").workspace == "no"
    with pytest.raises(ValueError, match="--init needs a path or a name"):
        parse("pi3", "--init", "--lr", "1")
    with pytest.raises(ValueError, match="--data needs a folder"):
        parse("pi3", "--data")


def test_options_that_a_user_adds_keep_their_types(tmp_path):
    """Though they are called like a path of one of the trainers."""
    defaults = config.read(schema_of("moge").defaults)
    defaults.data |= {"cache": False, "scale_list": None}
    defaults.data.noise = config.Config({"camera": False, "depth": None, "exclude": None})
    schema = replace(schema_of("moge"), defaults=tmp_path / "default.yaml")
    config.save(defaults, schema.defaults)
    values = {"cache": True, "scale_list": [1, 2], "noise.camera": True, "noise.depth": 0.5}
    values = {f"data.{key}": value for key, value in (values | {"noise.exclude": 255}).items()}
    typed = [f"{key}={str(value).lower()}" for key, value in values.items()]
    (tmp_path / "own.yaml").write_text("\n".join(typed).replace("=", ": "))
    (tmp_path / "own.json").write_text(json.dumps(values | {"data.cache": 1}))
    for words in (typed, *(["--config", f"{tmp_path}/own.{it}"] for it in ("yaml", "json"))):
        cfg = parsing.parse(words, "", schema)
        assert {key: config.find(cfg, key) for key in values} == values


def test_a_stored_name_that_is_a_number_is_read_as_text(tmp_path):
    """As a run's config.yaml is when the run resumes."""
    stored = config.read(ROOT / "stereo/configs/tiny.yaml")
    stored.data.datasets[0] |= {"name": 2024, "exclude": [41]}
    config.save(stored, tmp_path / "config.yaml")
    (entry,) = parse("stereo", "--config", tmp_path / "config.yaml").data.datasets
    assert (entry.name, entry.exclude) == ("2024", ["41"])


@pytest.mark.parametrize("form", ["[{}]", "{{<<: [{}]}}"])
def test_aliases_cannot_expand_without_limit(form, tmp_path):
    lines = ["a0: &a0 {key: 1}"]
    lines += [f"a{n}: &a{n} " + form.format(", ".join([f"*a{n - 1}"] * 10)) for n in range(1, 7)]
    (tmp_path / "a.yaml").write_text("\n".join(lines))
    with pytest.raises(
        ValueError, match=r"a\.yaml: its aliases add more than 1,000,000 characters"
    ):
        config.read(tmp_path / "a.yaml")
