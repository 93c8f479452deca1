"""Config: the file is the list of options, the command line wins, and wrong input ends with one
line and exit code 2.
"""

import argparse
import json
import math
from importlib import import_module

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st
from runs import ROOT, script
from systems import NAMES

from common import config
from common import options as parsing
from common.command_line import refuse_idle
from common.options import NULLABLE, Schema, is_shipped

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


def parse_with(defaults, *words):
    return parsing.parse(list(map(str, words)), "", Schema(defaults))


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


def test_help_prints_every_key_default_and_comment(parse, capsys):
    with pytest.raises(SystemExit) as end:
        parse("--lr", "3", "--help", "all")
    out = capsys.readouterr().out
    assert end.value.code == 0 and "Trains a thing." in out
    for text in (
        "# where results go",
        "lr: 0.1",
        "# learning rate",
        "decay: 1e-2",
        "# weight decay",
        "flip: true",
    ):
        assert text in out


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
    assert "'workspace'" in refused(parse, "--workspace", "null")
    assert parse("--workspace", "a: b: [").workspace == "a: b: ["


def test_unknown_key_names_the_nearest(parse, tmp_path):
    assert "did you mean 'steps'" in refused(parse, "--stepz", "3")
    assert "did you mean 'train.decay'" in refused(parse, "--decay", "3")
    assert "unknown key 'train.dekay': did you mean 'train.decay'" in refused(
        parse, "train.dekay=3"
    )
    (tmp_path / "mine.yaml").write_text("train: {dekay: 1}")
    line = refused(parse, "--config", str(tmp_path / "mine.yaml"))
    assert "mine.yaml" in line and "'train.dekay'" in line and "'train.decay'" in line


@pytest.mark.parametrize(
    "argv",
    [
        ["--steps", "2.5"], ["--steps", "x"], ["--lr", "fast"], ["--lr", "true"], ["--flip", "3"],
        ["--steps"], ["--train", "3"], ["--size", "a,b"], ["size=[1.5,2]"], ["steps={a: 1}"],
        ["--no-steps"], ["size={a: 1}"],
    ],
)  # fmt: skip
def test_wrong_type(parse, argv):
    key = argv[0].removeprefix("--").removeprefix("no-").split("=")[0]
    line = refused(parse, *argv)
    assert f"'{key}" in line and "must be" in line


@pytest.mark.parametrize(
    "option", ["lr=-0.1", "lr=.nan", "grad_clip=-1", "keep_last=-1", "max_steps=-1"]
)
def test_a_negative_number_is_refused(option):
    """Some did harm: a negative clip turned the gradient round, and -1 checkpoints kept one."""
    key = option.split("=")[0]
    with pytest.raises(ValueError, match=f"'{key}' must not be negative, but is"):
        parse_for("pi3", option)
    assert parse_for("pi3", "data.num_resolution=-1").data.num_resolution == -1


def test_an_empty_step_is_refused():
    with pytest.raises(ValueError, match="accumulation must be at least 1, not 0"):
        parse_for("lbm", "--accumulation", "0")
    with pytest.raises(ValueError, match="'batch_size' is empty"):
        parse_for("lbm", "--batch_size", "null")
    with pytest.raises(ValueError, match=r"val\.iters must be at least 1, not 0"):
        parse_for("stereo", "val.iters=0")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("lr:", "'lr' is empty"),
        ("train: {decay: }", "'train.decay' is empty"),
        ("LR: 5e-5", "unknown key 'LR': did you mean 'lr'?"),
        ("train:\n\tdecay: 1", "line 2 begins with a tab: YAML requires spaces"),
    ],
)
def test_slips_of_the_pen_are_named(parse, tmp_path, text, reason):
    (tmp_path / "a.yaml").write_text(text)
    assert reason in refused(parse, "--config", str(tmp_path / "a.yaml"))


def test_what_a_web_page_or_a_comment_leaves_does_no_harm(parse, tmp_path):
    (tmp_path / "a.yaml").write_text("lr:\u00a05e-5\ntrain:\n\u00a0 decay: 2\ndata:\n  # root: x\n")
    cfg = parse("--config", str(tmp_path / "a.yaml"))
    assert (cfg.lr, cfg.train.decay, cfg.data.root) == (5e-5, 2.0, "here")


def test_stray_argument(parse):
    assert "unexpected argument 'lr'" in refused(parse, "lr", "3")


def test_file_then_command_line(parse, tmp_path):
    (tmp_path / "a.yaml").write_text(
        "lr: 1e-4\namp: off\ncheckpoint: 500\nsteps: null\noutput: there\ntrain:\n  decay: 5\n"
    )
    cfg = parse("--config_path", str(tmp_path / "a.yaml"), "--train.decay=6")
    assert (cfg.lr, cfg.amp, cfg.checkpoint, cfg.steps, cfg.workspace) == (
        1e-4,
        "off",
        "500",
        None,
        "there",
    )
    assert cfg.train == {"decay": 6.0, "url": "http://a//b#c"}


@pytest.mark.parametrize(
    "text",
    [
        "amp: [1]", "lr: 'x'", "flip: 3", "steps: true", "train: 3", "train: [1]",
        "size: 3", "size: [a]",
    ],
)  # fmt: skip
def test_wrong_type_in_a_file(parse, tmp_path, text):
    (tmp_path / "a.yaml").write_text(text)
    line = refused(parse, "--config", str(tmp_path / "a.yaml"))
    assert f"'{text.split(':')[0]}" in line and "must be" in line and "a.yaml" in line


def test_json_with_comments(parse, tmp_path):
    text = (
        '{ # first\n "lr": 1e-4, // second "x"\n "train": {"url": "https://h//p#q \\" // no"}, //'
        ' {\n "note": "a // b"}\n#'
    )
    (tmp_path / "a.json").write_text(text)
    cfg = parse("--config", str(tmp_path / "a.json"))
    assert cfg.lr == 1e-4 and cfg.train.url == 'https://h//p#q " // no' and cfg.note == "a // b"
    assert cfg.steps == 100


def test_files_as_editors_write_them(parse, tmp_path, monkeypatch):
    """JSON with comments, byte-order marks, UTF-16, Windows' line ends, ~ for the home folder."""
    vs_code = '{\n  /* mine: "x", */\n  "lr": 0.5, "size": [1, 2,],\n  "note": "a,] /* b */",\n}\n'
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        (tmp_path / "a.json").write_text(vs_code, encoding=encoding)
        cfg = parse("--config", str(tmp_path / "a.json"))
        assert (cfg.lr, cfg.size, cfg.note) == (0.5, [1, 2], "a,] /* b */")
        (tmp_path / "a.yaml").write_bytes("lr: 0.5\r\nnote: ä\r\n".encode(encoding))
        cfg = parse("--config", str(tmp_path / "a.yaml"))
        assert (cfg.lr, cfg.note) == (0.5, "ä")
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "a.yaml").write_text("data: {sets: [{path: ~/b}]}\nworkspace: ~/c")
    cfg = parse("--config=~/a.yaml", "note=~/d")
    places = (cfg.data.sets[0].path, cfg.workspace, cfg.note)
    assert places == tuple(f"{tmp_path}/{name}" for name in "bcd")


def test_a_config_is_found_from_any_folder(parse, tmp_path, monkeypatch):
    """By the name that it has below the project's folder."""
    folder = tmp_path / "project" / "lbm" / "configs"
    folder.mkdir(parents=True)
    (folder / "default.yaml").write_text("lr: 1.0\nworkspace: out")
    (folder / "tiny.yaml").write_text("lr: 2.0")
    monkeypatch.chdir(tmp_path)
    words = ["--config", "lbm/configs/tiny.yaml"]
    assert parse_with(folder / "default.yaml", *words).lr == 2


def test_null_for_a_list_that_may_be_empty(parse, tmp_path):
    (tmp_path / "default.yaml").write_text("sets: []\nsize: [1, 2]\nworkspace: out")
    cfg = parse_with(tmp_path / "default.yaml", "sets=null", "size=null")
    assert (cfg.sets, cfg.size) == ([], None)


def test_a_free_section_takes_any_key(parse, tmp_path):
    (tmp_path / "a.yaml").write_text(
        "replace: [data]\ndata:\n  sets: [{name: b, extra: 1}, {name: c}]\n"
    )
    cfg = parse("--config", str(tmp_path / "a.yaml"), "data.sets.1.name=d", "--data.new.depth", "3")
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


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        (
            "tag.yaml",
            "lr: !!python/object/apply:os.system ['touch {marker}']",
            "could not determine a constructor",
        ),
        ("endless.yaml", "data: &a {sets: [*a]}", "recursive node"),
        ("merged.yaml", "data: &a {new: 1}\ntrain: {<<: *a, decay: 1, decay: 2}", "'decay'"),
        ("deep.json", "[" * 50000, ""),
        ("list.yaml", "- a\n- b\n", "expected a mapping of keys, found a list"),
        ("word.json", "true", "expected a mapping of keys, found a bool"),
        ("broken.json", '{"lr": 1 /*\n*/ "steps": 2}', "line 2"),
        (
            "twice.yaml",
            "train: {decay: 1}\nlr: 1\ntrain: {url: a}",
            "the key 'train' appears twice",
        ),
        ("twice.json", '{"train": {"decay": 1, "decay": 2}}', "the key 'decay' appears twice"),
        ("bytes.yaml", "\0\1", ""),
        ("missing.yaml", None, "no such file"),
    ],
)
def test_hostile_or_broken_file_is_refused_by_name(parse, tmp_path, name, text, reason):
    marker = tmp_path / "marker"
    if text is not None:
        (tmp_path / name).write_text(text.replace("{marker}", str(marker)))
    line = refused(parse, "--config", str(tmp_path / name))
    assert line.count(name) == 1 + (text is None) and reason in line and not marker.exists()


def test_a_saved_config_reads_back_equal(parse, tmp_path):
    cfg = parse("lr=1e-5", "--note", "'1e-4'", "amp=off")
    assert cfg.note == "1e-4"
    config.save(cfg, tmp_path / "config.yaml")
    assert (
        config.read(tmp_path / "config.yaml")
        == cfg
        == parse("--config", str(tmp_path / "config.yaml"))
    )
    assert yaml.safe_load((tmp_path / "config.yaml").read_text())["data"]["sets"] == [
        {"name": "a", "weight": 1.0}
    ]


@pytest.mark.parametrize(
    "text, reason",
    [("0", "0: must be at least 1"), ("x", "invalid int value"), ("1.5", "invalid int value")],
)
def test_numbers_of_an_argparse_line_are_within_their_limits(capsys, text, reason):
    parser = argparse.ArgumentParser()
    parser.add_argument("--limit", type=config.number(int, 1))
    parser.add_argument("--share", type=config.number(float, 0, 1))
    args = parser.parse_args(["--limit", "3", "--share", "0.5"])
    assert (args.limit, args.share) == (3, 0.5)
    for words, told in (
        (["--limit", text], reason),
        (["--share", "2"], "2: must be at least 0 and at most 1"),
    ):
        with pytest.raises(SystemExit):
            parser.parse_args(words)
        assert told in capsys.readouterr().err


# Hypothesis looks through all of Unicode for an alphabet of its own: 6 s
ALPHABET = "".join(map(chr, range(0x3000))) + "\ufeff\ufffe\uffff\U0001f600\U0010ffff"
SHORT = st.text(ALPHABET, max_size=5)
LEAVES = st.none() | st.booleans() | st.floats() | SHORT
BRANCHES = lambda inner: st.lists(inner, max_size=3) | st.dictionaries(SHORT, inner, max_size=3)
TREES = st.recursive(LEAVES, BRANCHES, max_leaves=8).map(json.dumps)


@pytest.mark.expensive
@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.one_of(st.text(ALPHABET, max_size=80), st.binary(max_size=80), TREES))
def test_read_gives_a_config_or_a_value_error(tmp_path_factory, content):
    folder = tmp_path_factory.getbasetemp()
    for name in ("fuzz.yaml", "fuzz.json"):
        data = content.encode("utf-8", "ignore") if isinstance(content, str) else content
        (folder / name).write_bytes(data)
        try:
            assert isinstance(config.read(folder / name), config.Config)
        except ValueError as error:
            assert name in str(error)


def test_an_option_without_meaning_here_is_accepted_and_named(parse, tmp_path, capsys):
    """Commands written for other trainers go on working, with or without a value."""
    assert parse("--old_switch") == parse("--old_switch", "7") == parse()
    assert capsys.readouterr().out == 2 * "ignored options: old_switch\n"
    (tmp_path / "a.yaml").write_text("old_switch: true")
    assert parse("--config", str(tmp_path / "a.yaml")) == parse()
    assert capsys.readouterr().out == "ignored options: old_switch\n"


@pytest.mark.parametrize("value", ["!!timestamp x", "!!bool x", "!!int ''"])
def test_a_value_that_does_not_fit_its_tag_is_refused_by_name(value, tmp_path):
    (tmp_path / "tagged.yaml").write_text(f"lr: {value}\n")
    with pytest.raises(ValueError, match=r"tagged\.yaml"):
        config.read(tmp_path / "tagged.yaml")


def test_a_section_for_the_small_network_alone(parse, tmp_path):
    path = tmp_path / "own.yaml"
    path.write_text("steps: 50\nlr: 1\nsmall: {steps: 7, train: {decay: 0.5}}\n")
    reference = tmp_path / "default.yaml"
    reference.write_text(REFERENCE + "init: null\ninit_section: auto\n")
    assert parse("--config", str(path)).steps == 50
    cfg = parse("--config", str(path), "--init", "small", "--lr", "3")
    assert (cfg.steps, cfg.train.decay, cfg.lr) == (7, 0.5, 3)
    assert parse("--config", str(path), "--init", "other.pt").steps == 50
    usual = config.flatten(parse(), lists=True).items()
    changed = dict(it for it in config.flatten(cfg, lists=True).items() if it not in usual)
    assert changed == {
        "lr": 3.0,
        "steps": 7,
        "train.decay": 0.5,
        "init": "small",
        "init_section": "small",
    }


def test_json_configs_are_read_as_json(tmp_path):
    path = tmp_path / "config.json"
    values = {"clip": math.inf, "low": -math.inf, "name": "run \U0001f600", "path": "a\\b/c"}
    path.write_text(json.dumps(values | {"unknown": math.nan}, indent="\t")[:-2] + ", // end\n}")
    tree = config.read(path)
    assert math.isnan(tree.pop("unknown")) and tree == values
    path.write_text("{lr: 1e-4, 'name': a}")
    assert config.read(path) == {"lr": 1e-4, "name": "a"}
    path.write_text('{"lr": 1, "lr": 2}')
    with pytest.raises(ValueError, match=r"config\.json: the key 'lr' appears twice"):
        config.read(path)


def test_aliases_cannot_expand_without_limit(parse, file):
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 12)]
    assert "aliases" in refused(parse, file("\n".join(lines)))


@pytest.mark.parametrize("word", ["stepz=3", "steps=x", "--config=nowhere.yaml", f"seed={2**64}"])
def test_a_mistake_ends_train_py_with_one_line_and_code_2(word):
    (line,) = script("lbm/train.py", word, code=2).splitlines()
    assert line.startswith("error: ") and word.removeprefix("--config=").split("=")[0] in line


# ------------------------------------------------------------------------------ several files


def test_later_files_win_and_the_command_line_wins_over_all(parse, file):
    first, second = file("lr: 1\nsteps: 1\nshift: 1"), file("lr: 2\nsteps: 2")
    cfg = parse("lr=3", first, second)
    assert (cfg.lr, cfg.steps, cfg.shift) == (3, 2, 1)
    assert parse(second, first).steps == parse(first, second, first).steps == 1


def test_names_in_a_file_stay_as_written(parse, file):
    assert parse(file("workspace: 2024_01")).workspace == "2024_01"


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
def test_a_typed_option_without_effect_is_refused_but_none_of_a_file(words, file):
    idle = [("data.aug_*", "augmentation is off")]
    pairs = [word.split("=") for word in words.split()]
    with pytest.raises(ValueError, match=f"--{pairs[-1][0]} "):
        refuse_idle(parse_for("lbm", *words.split()), idle)
    refuse_idle(parse_for("lbm", file("\n".join(map(": ".join, pairs)))), idle)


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
        key = (key or "").removesuffix("?")
        default = config.find(defaults, key)
        if type(default) in (int, float) and default > 0:
            by_alias = parse_for(name, f"{alias}={2 * default}")
            assert by_alias == parse_for(name, f"{key}={2 * default}") != defaults, alias
            checked += 1
    assert checked


@pytest.mark.parametrize("name", NAMES)
def test_each_shipped_config_reads_back_equal(name, tmp_path):
    """As a run's config.yaml, which must repeat the run."""
    paths = list(filter(is_shipped, (ROOT / name / "configs").iterdir()))
    for path in paths:
        below = [f"--config={path.with_stem('base')}"] if path.stem.startswith("base_") else []
        cfg = parse_for(name, *below, "--config", path)
        config.save(cfg, tmp_path / "config.yaml")
        assert changes(cfg, parse_for(name, "--config", tmp_path / "config.yaml")) == {}, path
    assert len(paths) >= 3
