"""The command line that all five train.py share: its options, their refusals, and names that stay
as they were typed.
"""

import json
from dataclasses import replace
from importlib import import_module

import pytest
from runs import ROOT, checkpoint, difference, script
from short_runs import parse
from short_runs import tiny as tiny
from systems import NAMES

from common import config, stop
from common import options as parsing


def parse_own(name: str, words: str):
    return parse(name, f"config={name}/configs/own.yaml", "init=small", *words.split())


# What the shared options stand for, given the folder D that `synth` has written
OWN_KEYS = {
    "lbm": "data.root={D}/movi_f val.root={D}/tapvid_davis.pkl backbone_lr=0.1",
    "stereo": "data.datasets.0.path={D}/train optimizer.params.1.lr=1e-05",
    "moge": "data.datasets.0.path={D} optimizer.params.1.lr=1e-05 optimizer.weight_decay=0.02",
    "pi3": "data.folder.root={D} encoder_lr=1e-05 weight_decay=0.02",
    "mvdiff": "data.root={D} weight_decay=0.02",
}
VAL_KEYS = {"stereo": "val.datasets.0.path", "moge": "val.datasets.0.path"}
VAL_KEYS |= {"pi3": "data.folder.test_root", "lbm": "val.root", "mvdiff": "val.root"}


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_shared_options_become_the_folders_keys(name, tiny):
    folder = tiny.data(name)
    rate = "" if name == "mvdiff" else "--encoder_lr 1e-5"
    cfg = parse_own(name, f"--data {folder} --steps 300 --lr 1e-4 --weight_decay 0.02 {rate}")
    expected = dict(word.split("=") for word in OWN_KEYS[name].format(D=folder).split())
    assert {key: str(config.find(cfg, key)) for key in expected} == expected and cfg.steps == 300
    cfg = parse_own(name, "--data mine.py:Train --val mine.py:Val --overfit")
    assert config.find(cfg, VAL_KEYS[name]) == "mine.py:Val" and cfg.overfit


@pytest.mark.parametrize(
    "name, recipe, key",
    [("moge", "v1.json", "data.datasets.0.path"), ("pi3", "train_pi3_lowres.yaml", "co3d.root")],
)
def test_a_mixture_names_the_key_to_use(name, recipe, key):
    with pytest.raises(ValueError, match=key):
        parse(name, "--config", f"{name}/configs/{recipe}", "data=mine")


@pytest.mark.parametrize("name", NAMES)
def test_only_a_misspelt_option_gets_a_hint(name):
    with pytest.raises(ValueError, match=r"'batch_sise'.*'batch_size'"):
        parse_own(name, "--batch_sise 1")
    for key in ("out", "device", "elephant"):
        with pytest.raises(ValueError, match=f"'{key}'.*no such option"):
            parse_own(name, f"--{key} x")


def test_lists_of_patterns_and_of_numbers():
    cfg = parse_own("moge", "--lora_layers *backbone*,*neck*")
    assert cfg.lora_layers == ["*backbone*", "*neck*"]
    assert parse("mvdiff", "model.layers_per_block=[1,2,1]").model.layers_per_block == [1, 2, 1]


@pytest.mark.parametrize(
    ("words", "named"),
    [("--init --lr 1", "--init needs"), ("--data", "--data needs"), ("--val.first lr=1", "lr=1")],
)
def test_an_option_without_its_value_is_refused(words, named):
    with pytest.raises(ValueError, match=f"(?=.*{words.split()[0][2:]}).*{named}"):
        parse("lbm", *words.split())


EMPTY = {
    "lbm": "workspace data.root model.input_size",
    "stereo": "workspace model.hidden_dims data.image_augmentation",
    "moge": "workspace data.image_augmentation data.fov_range_relative",
    "pi3": "betas data.image_num_range",
    "mvdiff": "workspace data.root betas val.guidance",
}


@pytest.mark.parametrize("name", NAMES)
def test_an_empty_option_is_refused(name, tiny):
    for key in [*EMPTY[name].split(), "lora_layers"]:
        assert f"error: '{key}' is empty" in tiny.train(name, {"lora": 2, key: "null"}, code=2)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, words, option",
    [
        ("pi3", "--freeze_encoder --encoder_lr 1e-5", "encoder_lr"),
        ("mvdiff", "--epochs 1", "epochs"),
    ],
)
def test_an_option_without_an_effect_is_refused(name, words, option, tiny):
    assert option in script(*tiny.words(name), *words.split(), code=2).splitlines()[-1]


@pytest.mark.expensive
def test_overfit_repeats_the_first_step_and_resumes_exactly(tiny, tmp_path, monkeypatch):
    seen = []

    def noting(*arguments, next_step=stop.Stop.next):
        (batch,) = next_step(*arguments)
        seen.append(batch["position"].tolist())
        return [batch]

    monkeypatch.setattr(stop.Stop, "next", noting)
    for run, last in (("whole", 2), ("run", 1), ("run", 2)):
        options = {"workspace": tmp_path / run, "max_steps": last}
        script(*tiny.words("moge", options), "--overfit", "--steps", 2)
    assert seen == 4 * seen[:1]
    assert not difference(*(checkpoint(tmp_path / run, 2)["model"] for run in ("whole", "run")))


# ------------------------------------------------------------------------------ names as typed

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
    schema = import_module(f"{system}.options").SCHEMA
    return replace(schema, translate=lambda _: None)


def as_typed(system: str, *words) -> config.Config:
    words = ["--config", str(ROOT / system / "configs" / "tiny.yaml"), *map(str, words)]
    return parsing.parse(words, "", schema_of(system))


@pytest.mark.parametrize("system", OPTIONS)
def test_paths_and_names_stay_as_written(system, tmp_path):
    keys = f"{COMMON} {OPTIONS[system]}".split()
    values = lambda cfg: {key: config.find(cfg, key) for key in keys}
    for name in [*PLAIN, "run #2", "#1", "x: y", "[old] run", "{a}", "&a", "- a", "a "]:
        typed = as_typed(system, *(f"{key}={name}" for key in keys))
        assert values(typed) == dict.fromkeys(keys, name)
    for name in PLAIN:
        (tmp_path / "a.yaml").write_text("".join(f"{key}: {name}  # why\n" for key in keys))
        assert values(as_typed(system, "--config", tmp_path / "a.yaml")) == dict.fromkeys(
            keys, name
        )


def test_names_stay_as_written_in_lists_in_sections_and_under_aliases(tmp_path):
    entry = "{path: 2024_01, name: no, exclude: [0041, 1.10], weight: 2}"
    expected = {"path": "2024_01", "name": "no", "exclude": ["0041", "1.10"], "weight": 2}
    assert as_typed("stereo", f"data.datasets=[{entry}]").data.datasets == [expected]
    assert as_typed("stereo", "data.datasets.0.exclude=[0041]").data.datasets[0].exclude == ["0041"]
    assert as_typed("stereo", "init_allow=0,1.10").init_allow == ["0", "1.10"]
    text = f"seed: &n 1_0\nfinetune: *n\nsmall: {{workspace: 1_1}}\ndata: {{datasets: [{entry}]}}"
    (tmp_path / "a.yaml").write_text(text)
    cfg = as_typed("stereo", "--config", tmp_path / "a.yaml", "init_section=small")
    assert (cfg.seed, cfg.init, cfg.workspace, cfg.data.datasets) == (10, "1_0", "1_1", [expected])
    (tmp_path / "a.json").write_text('{"workspace": 2024}')
    assert as_typed("pi3", "--config", tmp_path / "a.json").workspace == "2024"


def test_null_off_and_quotes_keep_their_meaning_in_a_name():
    cfg = as_typed("pi3", "init=null", "val.keep=off", "data.wai.masks=[]", "--no-remote_cache")
    assert (cfg.init, cfg.val.keep, cfg.data.wai.masks) == (None, "off", [])
    assert cfg.remote_cache is False
    assert (
        as_typed("pi3", "--init", "'run #2'").init == "run #2"
    )  # as one had to write it up to 0.12
    assert as_typed("lbm", "--workspace", "no").workspace == "no"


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
    (entry,) = as_typed("stereo", "--config", tmp_path / "config.yaml").data.datasets
    assert (entry.name, entry.exclude) == ("2024", ["41"])
