"""A trainer's options: default.yaml lists them, later files and the command line win, and a
mistake ends in one line that names the key.
"""

from functools import partial
from importlib import import_module

import pytest
import yaml
from runs import ROOT, script
from systems import NAMES

from common import config
from common import options as parsing
from common.command_line import refuse_idle
from common.options import NULLABLE, Schema

REFERENCE = """\
# where results go
workspace: out
checkpoint: latest     # latest | none | a step
amp: "on"              # bf16 | fp16 | off
lr: 0.1                # learning rate
steps: 100
shift: -1              # pixels
flip: true             # mirror images
note: null
size: [384, 512]
train:
  # weight decay
  decay: 1e-2
  url: "http://a//b#c" # where from
data:
  root: here
  sets: [{name: a, weight: 1.0}]
"""


@pytest.fixture
def reference(tmp_path):
    path = tmp_path / "default.yaml"
    path.write_text(REFERENCE)
    (tmp_path / "aliases.yaml").write_text("{output: workspace, flip_it: flip, old_switch: null}")
    return path


@pytest.fixture
def parse(reference):
    schema = Schema(reference, free=("data",), nullable=(*NULLABLE, "steps"))
    return lambda *words: parsing.parse(list(map(str, words)), "Trains a thing.", schema)


def parse_for(name: str, *words):
    return import_module(f"{name}.options").parse(list(map(str, words)))


@pytest.fixture
def file(tmp_path):
    """Writes a new config file, and returns the argument that names it."""

    def write(text: str) -> str:
        path = tmp_path / f"file_{len(list(tmp_path.iterdir()))}.yaml"
        path.write_text(text)
        return f"--config={path}"

    return write


def refused(parse, *argv) -> str:
    with pytest.raises(ValueError) as error:
        parse(*argv)
    assert "\n" not in str(error.value)
    return str(error.value)


# ------------------------------------------------------------------------------ the command line


def test_help_prints_every_key_default_and_comment(parse, capsys):
    with pytest.raises(SystemExit) as end:
        parse("--lr", "3", "--help", "all")
    out = capsys.readouterr().out
    assert end.value.code == 0 and "Trains a thing." in out
    shown = ["lr: 0.1", "decay: 1e-2", "flip: true"]
    shown += ["# where results go", "# learning rate", "# weight decay"]
    assert [text for text in shown if text not in out] == []


def test_defaults_and_attribute_access(parse):
    cfg = parse()
    assert cfg.lr == 0.1 and cfg.train.decay == 0.01 and cfg["train"]["url"] == "http://a//b#c"
    assert cfg.data.sets[0].name == "a"
    with pytest.raises(AttributeError, match="no key 'learning'"):
        _ = cfg.learning


def test_every_way_to_write_an_override(parse):
    for argv in (["--lr", "1e-4"], ["--lr=1e-4"], ["lr=1e-4"]):
        assert parse(*argv).lr == 1e-4
    assert parse("--train.decay", "3").train.decay == 3.0
    assert parse("train.decay=.5").train.decay == 0.5
    assert parse("--output", "x").workspace == "x"
    assert parse("--size", "1,2").size == [1, 2] == parse("size=[1, 2]").size
    assert parse("lr=1", "lr=2").lr == 2.0
    assert parse("--train.url=http://x/?a=b").train.url == "http://x/?a=b"
    assert type(parse("--lr", "1").lr) is float and type(parse("--steps", "1e5").steps) is int
    assert parse("--shift", "-2").shift == -2


def test_switches(parse):
    assert parse("--no-flip").flip is False and parse("--no_flip").flip is False
    assert parse("--flip").flip is True
    assert parse("--flip", "1").flip is True and parse("flip=0").flip is False
    assert parse("--flip", "false").flip is False and parse("--flip=off").flip is False
    cfg = parse("--flip", "lr=2")  # a switch does not swallow an override
    assert cfg.flip is True and cfg.lr == 2
    assert parse("--no-flip-it").flip is False
    assert parse("--amp").amp == "on" and parse("--no-amp").amp == "off"
    assert parse("--amp", "off").amp == "off"
    assert parse("--amp", "--lr", "2").amp == "on"


def test_strings_stay_as_typed(parse):
    assert parse("--workspace", "2024_01").workspace == "2024_01"
    assert parse("--workspace", "1e5").workspace == "1e5"
    assert parse("--checkpoint", "5000").checkpoint == "5000"
    assert parse("--checkpoint", "none").checkpoint == "none"
    assert parse("--note", "7").note == 7 and parse("--note", "null").note is None
    assert parse("--size", "null").size is None and parse("--size", "None").size is None
    assert parse("--note", "None").note is None and parse("--workspace", "None").workspace == "None"
    assert parse("--checkpoint=None").checkpoint == "None"  # null would start the run over
    assert "'workspace'" in refused(parse, "--workspace", "null")
    assert parse("--workspace", "a: b: [").workspace == "a: b: ["


def test_an_option_without_meaning_here_is_accepted_and_named(parse, tmp_path, capsys):
    """Commands written for other trainers go on working, with or without a value."""
    assert parse("--old_switch") == parse("--old_switch", "7") == parse()
    assert capsys.readouterr().out == 2 * "ignored options: old_switch\n"
    (tmp_path / "a.yaml").write_text("old_switch: true")
    assert parse("--config", str(tmp_path / "a.yaml")) == parse()
    assert capsys.readouterr().out == "ignored options: old_switch\n"


def test_an_empty_list_turns_a_file_option_off():
    value_of = partial(parsing.value_of, parse_for("mvdiff").schema)
    assert value_of("data.exclude", "[]") is value_of("data.cache", "0") is False
    assert value_of("checkpoint", "0") == "0"


@pytest.mark.parametrize(
    "text, value",
    [
        *(
            (name, name)
            for name in ("2024_01", "007", "2024-01-05", "2024-01-05T10:30:00", "12:30")
        ),
        ("100_000", 100000),
        ("1e-3", 0.001),
    ],
)
def test_an_added_option_tells_names_from_numbers(text, value, parse, file):
    assert parse(f"note={text}").note == parse(file(f"note: {text}")).note == value


def test_a_free_section_keeps_its_numbers_and_takes_dates_as_text(parse, file):
    cfg = parse(file("data: {step: 2_5000, day: 2024-01-05}"), "data.last=1_0000")
    assert (cfg.data.step, cfg.data.last, cfg.data.day) == (25000, 10000, "2024-01-05")


def test_null_for_a_list_that_may_be_empty(parse, reference):
    reference.write_text(REFERENCE + "sets: []")
    cfg = parse("sets=null", "size=null")
    assert (cfg.sets, cfg.size) == ([], None)


# ------------------------------------------------------------------------------ mistakes


def test_a_mistake_is_named_with_the_nearest_key(parse, file):
    assert "did you mean 'steps'" in refused(parse, "--stepz", "3")
    assert "did you mean 'train.decay'" in refused(parse, "--decay", "3")
    assert "'train.dekay': did you mean 'train.decay'" in refused(parse, "train.dekay=3")
    assert "'LR': did you mean 'lr'" in refused(parse, file("LR: 5e-5"))
    line = refused(parse, file("train: {dekay: 1}"))
    assert ".yaml" in line and "'train.dekay'" in line and "'train.decay'" in line
    assert "argument 'lr'" in refused(parse, "lr", "3")
    assert "'lr' is empty" in refused(parse, file("lr:"))
    assert "'train.decay' is empty" in refused(parse, file("train: {decay: }"))


def test_a_wrong_type_is_refused_by_its_key(parse, file):
    typed = ["--steps 2.5", "--steps x", "--steps", "--no-steps", "--lr fast", "--lr true"]
    typed += ["--flip 3", "--train 3", "--size a,b"]
    for words in [*map(str.split, typed), ["size=[1.5,2]"], ["steps={a: 1}"], ["size={a: 1}"]]:
        key = words[0].removeprefix("--").removeprefix("no-").split("=")[0]
        line = refused(parse, *words)
        assert f"'{key}" in line and "must be" in line
    written = ["amp: [1]", "lr: 'x'", "flip: 3", "steps: true", "train: 3", "train: [1]"]
    for text in [*written, "size: 3", "size: [a]"]:
        line = refused(parse, file(text))
        assert f"'{text.split(':')[0]}" in line and "must be" in line and ".yaml" in line


NEGATIVE = ["lr=-0.1", "lr=.nan", "grad_clip=-1", "keep_last=-1", "max_steps=-1"]


@pytest.mark.parametrize(
    ("name", "word", "reason"),
    [
        *(("pi3", word, "negative") for word in NEGATIVE),
        ("lbm", "accumulation=0", "at least 1"),
        ("stereo", "val.iters=0", "at least 1"),
        ("lbm", "batch_size=null", "is empty"),
        ("stereo", "steps=null", "is empty"),
        ("moge", "low_resolution_training_steps=null", "is empty"),
        ("mvdiff", "val.steps=null", "is empty"),
        ("lbm", "stepz=3", "unknown"),
        ("lbm", "steps=x", "must be"),
        ("lbm", f"seed={2**64}", "seed"),
        ("lbm", "--config=nowhere.yaml", "no such file"),
    ],
)
def test_a_value_without_meaning_ends_train_py_with_one_line_and_code_2(name, word, reason):
    (line,) = script(f"{name}/train.py", word, code=2).splitlines()
    assert line.startswith("error: ") and reason in line
    assert word.removeprefix("--config=").split("=")[0] in line


def test_a_negative_number_is_taken_where_it_has_a_meaning():
    assert parse_for("pi3", "data.num_resolution=-1").data.num_resolution == -1


@pytest.mark.parametrize("name", ["lbm", "stereo", "moge", "pi3"])  # mvdiff ignores it
def test_the_local_rank_of_another_launcher_is_refused(name):
    for word in ("--local-rank=0", "--local_rank=1"):
        assert "local_rank" in refused(parse_for, name, word)


# ------------------------------------------------------------------------------ files


def test_values_of_a_file_get_the_types_of_their_defaults(parse, file):
    text = "lr: 1e-4\namp: off\ncheckpoint: 500\nsteps: null\noutput: there\ntrain:\n  decay: 5\n"
    cfg = parse("--config_path", file(text).partition("=")[2], "--train.decay=6")
    expected = {"lr": 1e-4, "amp": "off", "checkpoint": "500", "steps": None, "workspace": "there"}
    assert changes(parse(), cfg) == expected | {"train.decay": 6.0}
    cfg = parse(file("lr: '1e-4'\nsteps: \"3\"\nworkspace: '12'"))
    assert (cfg.lr, cfg.steps, cfg.workspace) == (1e-4, 3, "12")
    assert parse(file("workspace: 2024_01")).workspace == "2024_01"
    assert parse(file("# nothing\n")) == parse(file("data:\n  # root: x\n")) == parse()


def test_a_tilde_is_the_home_folder(parse, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "a.yaml").write_text("data: {sets: [{path: ~/b}]}\nworkspace: ~/c")
    cfg = parse("--config=~/a.yaml", "note=~/d")
    places = (cfg.data.sets[0].path, cfg.workspace, cfg.note)
    assert places == tuple(f"{tmp_path}/{name}" for name in "bcd")


def test_a_config_is_found_from_any_folder_by_its_name_in_the_project(tmp_path, monkeypatch):
    tiny = parse_for("lbm", "--config", ROOT / "lbm/configs/tiny.yaml")
    monkeypatch.chdir(tmp_path)
    assert parse_for("lbm", "--config", "lbm/configs/tiny.yaml") == tiny != parse_for("lbm")


def test_a_free_section_takes_any_key(parse, file):
    mine = file("replace: [data]\ndata:\n  sets: [{name: b, extra: 1}, {name: c}]\n")
    cfg = parse(mine, "data.sets.1.name=d", "--data.new.depth", "3")
    assert cfg.data == {"sets": [{"name": "b", "extra": 1}, {"name": "d"}], "new": {"depth": 3}}


def test_values_may_be_named_and_used_again(parse, tmp_path):
    text = """
lr: &rate 1e-4
train:
  decay: *rate
size: &size [96, 128]
data:
  sets:
    - &first {name: b, size: *size, options: {flip: true}}
    - &second {<<: *first, name: c}
    - {<<: [*second, {weight: 2}], size: 3}
"""
    (tmp_path / "a.yaml").write_text(text)
    cfg = parse("--config", str(tmp_path / "a.yaml"), "data.sets.0.options.flip=false", "size.0=32")
    assert cfg.lr == cfg.train.decay == 1e-4 and cfg.size == [32, 128]
    assert cfg.data.sets == [
        {"name": "b", "size": [96, 128], "options": {"flip": False}},
        {"name": "c", "size": [96, 128], "options": {"flip": True}},
        {"name": "c", "size": 3, "options": {"flip": True}, "weight": 2},
    ]
    tree = config.read(tmp_path / "a.yaml")
    tree.data.sets[0]["size"][0] = 0
    assert tree.size == tree.data.sets[1]["size"] == [96, 128]


def test_a_saved_config_reads_back_equal(parse, tmp_path):
    cfg, path = parse("lr=1e-5", "--note", "'1e-4'", "amp=off"), tmp_path / "config.yaml"
    config.save(cfg, path)
    assert cfg.note == "1e-4" and config.read(path) == cfg == parse("--config", path)
    assert yaml.safe_load(path.read_text())["data"]["sets"] == [{"name": "a", "weight": 1.0}]


def test_a_section_for_the_small_network_alone(parse, reference, file):
    own = file("steps: 50\nlr: 1\nsmall: {steps: 7, train: {decay: 0.5}}\n")
    reference.write_text(REFERENCE + "init: null\ninit_section: auto\n")
    assert parse(own).steps == parse(own, "--init", "other.pt").steps == 50
    changed = changes(parse(), parse(own, "--init", "small", "--lr", "3"))
    of_section = {"steps": 7, "train.decay": 0.5, "init_section": "small"}
    assert changed == of_section | {"lr": 3, "init": "small"}


def test_later_files_win_and_the_command_line_wins_over_all(parse, file):
    first, second = file("lr: 1\nsteps: 1\nshift: 1"), file("lr: 2\nsteps: 2")
    cfg = parse("lr=3", first, second)
    assert (cfg.lr, cfg.steps, cfg.shift) == (3, 2, 1)
    assert parse(second, first).steps == parse(first, second, first).steps == 1


def changes(before, after) -> dict:
    old, new = (config.flatten(it, lists=True) for it in (before, after))
    return {
        key: new.get(key, "unset") for key in old | new if old.get(key, ...) != new.get(key, ...)
    }


@pytest.mark.parametrize(
    ("name", "text", "changed"),
    [
        ("lbm", "model: {dropout: 0.3}", {"model.dropout": 0.3}),
        ("lbm", "loss: {visibility: 2}", {"loss.visibility": 2}),
        ("pi3", "model: {dec_depth: 2}", {"model.dec_depth": 2}),
        ("stereo", "model: {max_disp: 64}", {"model.max_disp": 64}),
        ("moge", "model: {dim_proj: 48}", {"model.dim_proj": 48}),
        ("moge", "optimizer: {eps: 0.5}", {"optimizer.eps": 0.5}),
        ("mvdiff", "data: {resolution: 64}", {"data.resolution": 64}),
    ],
)
def test_one_nested_key_changes_only_itself(name, text, changed, file):
    assert changes(parse_for(name), parse_for(name, file(text))) == changed


RECIPE = """
workspace: out
model: {width: 1, depth: 2}
optimizer: {type: AdamW, eps: 0.1}
lr_scheduler: {type: StepLR, gamma: 0.5}
loss: {synthetic: {points: {weight: 1}, normal: {weight: 2}}, lidar: {points: {weight: 3}}}
"""


@pytest.fixture
def recipe(tmp_path):
    """Parses with the sections of RECIPE, which take any key, as moge's do."""
    (tmp_path / "recipe.yaml").write_text(RECIPE)
    free = ("model", "optimizer", "lr_scheduler", "loss")
    return lambda *words: parsing.parse(words, "", Schema(tmp_path / "recipe.yaml", free=free))


def test_replace_names_the_sections_that_do_not_merge(recipe, file):
    text = "model: {width: 5}\noptimizer: {betas: 0.9}\n"
    merged, replaced = recipe(file(text)), recipe(file(f"{text}replace: [model]"))
    assert merged.model == {"width": 5, "depth": 2} and replaced.model == {"width": 5}
    assert replaced.optimizer == merged.optimizer == {"type": "AdamW", "eps": 0.1, "betas": 0.9}
    assert "replace" not in replaced
    later = recipe(file(f"{text}replace: [model]"), file("model: {heads: 3}"), "model.size=4")
    assert later.model == {"width": 5, "heads": 3, "size": 4}


@pytest.mark.parametrize("value", ["model", "[workspace]", "[modle]", "true", "[{model: 1}]"])
def test_replace_takes_only_a_list_of_free_sections(value, recipe, file):
    assert "'replace'" in refused(recipe, file(f"replace: {value}"))


def test_another_type_and_a_whole_recipe_replace(recipe, file):
    assert recipe(file("optimizer: {type: SGD}")).optimizer == {"type": "SGD"}
    assert recipe(file("optimizer: {type: AdamW}")).optimizer.eps == 0.1
    whole = "{model: {width: 5}, optimizer: {type: AdamW}, lr_scheduler: {type: StepLR}, loss: {}}"
    assert recipe(file(whole)) == yaml.safe_load(whole) | {"workspace": "out"}


def test_a_partial_table_of_losses_is_refused(recipe, file):
    partial = "loss: {synthetic: {points: {weight: 5}}}"
    assert "synthetic.normal" in refused(recipe, file(partial))
    assert recipe(file(f"{partial}\nreplace: [loss]")).loss == yaml.safe_load(partial)["loss"]
    own_network = file(f"{partial}\nmodel: {{encoder: other}}")
    assert recipe(own_network).loss == yaml.safe_load(partial)["loss"]
    dotted = "loss.synthetic.points.weight"
    assert changes(recipe(), recipe(file(f"{dotted}: 5"))) == {dotted: 5}


def test_with_lora_applies_only_with_lora_and_yields_to_the_user(file):
    own = file("lr: 0.1\nwith_lora: {lr: 0.2}")
    assert parse_for("lbm", own).lr == 0.1 and parse_for("lbm", own, "lora=4").lr == 0.2
    assert parse_for("lbm", own, "lora=4", "lr=0.3").lr == 0.3
    assert parse_for("lbm", own, file("lr: 0.4\nlora: 4")).lr == 0.4


@pytest.mark.parametrize("in_file", [False, True])
def test_a_value_of_the_user_holds_even_if_it_is_the_default(in_file, parse, file):
    cfg = parse(file("train: {decay: 1e-2}") if in_file else "train.decay=1e-2")
    cfg.adopt("train", {"decay": 5.0, "url": "of the weights", "unknown": 1})
    assert cfg.train == {"decay": 0.01, "url": "of the weights"}


# ------------------------------------------------------------------------------ idle options


@pytest.mark.parametrize(
    "words", ["lora_layers=[a]", "data.replay_from=old", "steps=5 epochs=3", "data.aug_scale=2"]
)
def test_a_typed_option_without_effect_is_refused(words):
    idle = [("data.aug_*", "augmentation is off")]
    pairs = [word.split("=") for word in words.split()]
    with pytest.raises(ValueError, match=f"--{pairs[-1][0]} "):
        refuse_idle(parse_for("lbm", *words.split()), idle)


IDLE = [("loss.global_points", "model.use_global_points is off")]


@pytest.mark.parametrize("start", ["", "own.yaml", "default.yaml"])
def test_a_value_of_a_file_without_effect_is_refused(start, file):
    text = (ROOT / "pi3/configs" / start).read_text() if start else ""
    refuse_idle(parse_for("pi3", file(f"{text}\nloss.points: 5")), IDLE)
    with pytest.raises(ValueError, match=r"loss.global_points in .*yaml has no effect"):
        refuse_idle(parse_for("pi3", file(f"{text}\nloss.global_points: 5.5")), IDLE)


@pytest.mark.parametrize(
    "text, typed",
    [
        ("epochs: 77", ["steps=5"]),
        ("{epochs: 77, steps: 5}", []),
        ("{ema: false, ema_decay: 0.9713}", []),  # also if that is the default
        ("loss.global_points: 5.5", ["model.use_global_points=false"]),
        ("data.replay_from: some/path", []),
    ],
)
def test_a_file_may_keep_what_the_user_has_turned_off(text, typed, file):
    cfg = parse_for("mvdiff" if "ema" in text else "pi3", file(text), *typed)
    assert refuse_idle(cfg, IDLE) is None


def test_the_section_of_init_excuses_a_files_value_only_by_turning_something_off(file):
    idle = [("data.pixel_count_range", "data.resolution is set")]
    idle += [("loss.confidence", "model.train_conf is off")]
    own = f"--config={ROOT}/pi3/configs/own.yaml"
    start = lambda text: parse_for("pi3", own, file(text), "--init", "small")
    refuse_idle(start("loss.confidence: 0.37"), idle)
    with pytest.raises(ValueError, match=r"pixel_count_range in .*yaml has no effect"):
        refuse_idle(start("data.pixel_count_range: [20000, 30000]"), idle)


@pytest.mark.parametrize(
    "name, key, size", [("moge", "image_sizes", [[140, 140]]), ("pi3", "resolution", [140, 140])]
)
def test_a_size_beside_match_aspect_is_refused_in_a_new_run(name, key, size, file, tmp_path):
    own = (ROOT / name / "configs/own.yaml").read_text()
    for init in ("small", "base"):
        assert parse_for(name, file(own), f"init={init}").data.match_aspect
    words = file(f"{own}\ndata.{key}: {size}"), f"workspace={tmp_path}/run"
    with pytest.raises(ValueError, match=f"data.{key}, which its data.match_aspect"):
        parse_for(name, *words)
    assert parse_for(name, *words, "data.match_aspect=true").data[key] == size
    (tmp_path / "run/checkpoint").mkdir(parents=True)
    assert parse_for(name, *words).data.match_aspect


@pytest.mark.parametrize("name", NAMES)
def test_an_official_key_passes_only_with_the_value_that_is_implemented(name, file, tmp_path):
    aliases = config.flatten(config.read(ROOT / name / "configs" / "aliases.yaml"))
    fixed = {alias: it[0] for alias, it in aliases.items() if isinstance(it, list)}
    assert parse_for(name, file(config.as_json(fixed))) == parse_for(name)
    for alias in fixed:
        with pytest.raises(ValueError, match=f"only {alias}=.* is implemented"):
            parse_for(name, file(f"{alias}: other"))
    (tmp_path / "checkpoint").mkdir()  # a run that has begun with it goes on
    others = file(config.as_json(dict.fromkeys(fixed, "other")))
    assert parse_for(name, others, f"workspace={tmp_path}").ignored.keys() == fixed.keys()


@pytest.mark.parametrize(
    "name, key",
    [("lbm", "max_bad_fraction"), ("moge", "ema_decay"), ("stereo", "data.flip_probability")],
)
def test_a_fraction_lies_between_0_and_1(name, key):
    assert [config.find(parse_for(name, f"{key}={it}"), key) for it in (0, 1)] == [0, 1]
    with pytest.raises(ValueError, match="between 0 and 1"):
        parse_for(name, f"{key}=1.5")


def test_the_same_options_are_accepted_where_they_act():
    words = "lora=4 lora_layers=[a] data.replay=0.5 data.replay_from=old epochs=3".split()
    cfg = parse_for("lbm", *words)
    refuse_idle(cfg, [])
    assert (cfg.lora_layers, cfg.data.replay_from, cfg.epochs) == (["a"], "old", 3)


# ------------------------------------------------------------------------------ the five trainers


@pytest.mark.parametrize("name", NAMES)
def test_an_alias_sets_the_option_that_it_names(name):
    aliases = config.flatten(config.read(ROOT / name / "configs" / "aliases.yaml"))
    defaults = parse_for(name)
    checked = 0
    for alias, key in aliases.items():
        key = key.removesuffix("?") if isinstance(key, str) else ""
        default = config.find(defaults, key)
        if type(default) in (int, float) and default > 0:
            other = 2 * default if default >= 1 else default / 2
            by_alias = parse_for(name, f"{alias}={other}")
            assert by_alias == parse_for(name, f"{key}={other}") != defaults, alias
            checked += 1
    assert checked


@pytest.mark.parametrize("name", NAMES)
def test_each_shipped_config_reads_back_equal(name, tmp_path):
    """As a run's config.yaml, which must repeat the run."""
    paths = list(filter(parse_for(name).schema.is_shipped, (ROOT / name / "configs").iterdir()))
    for path in paths:
        below = [f"--config={path.with_stem('base')}"] if path.stem.startswith("base_") else []
        cfg = parse_for(name, *below, "--config", path)
        config.save(cfg, tmp_path / "config.yaml")
        assert changes(cfg, parse_for(name, "--config", tmp_path / "config.yaml")) == {}, path
    assert len(paths) >= 3
