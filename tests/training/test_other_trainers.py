"""Schedules, configs, weights and runs that come from other trainers."""

import json
import shutil
from argparse import Namespace
from importlib import import_module
from pathlib import Path

import pytest
import runs
import torch
import trivial
import yaml
from option_trials import SKIPPED
from repetitions import one_of
from runs import ROOT, script
from short_runs import start
from systems import SYSTEMS, tiny_data
from trivial_runs import home as home

import lbm.weights
import stereo.options
import stereo.weights
from common import config
from common.validation import Validation
from lbm.model import LBM

expensive = pytest.mark.expensive


@pytest.fixture
def command(tmp_path, tmp_path_factory, monkeypatch):
    """Returns the words of a tiny run. file: the content of a config file after tiny.yaml."""
    monkeypatch.chdir(ROOT)
    for target, value in SKIPPED.items():
        monkeypatch.setattr(target, lambda *_, value=value: value)

    def words(name: str, options: dict, file: dict | None = None) -> list[str]:
        data = tiny_data(tmp_path_factory, name)
        found = SYSTEMS[name].words(data, tmp_path / "run", {"workers": 0}, options)
        if file:
            (tmp_path / "theirs.yaml").write_text(yaml.safe_dump(file))
            found[3:3] = ["--config", str(tmp_path / "theirs.yaml")]
        return [word for word in found if not word.endswith("=None")]

    return words


# ------------------------------------------------------------------------------ schedules

BOTH = ("stereo", "moge")
PEAK = 3e-4
ONE_CYCLE = {"type": "OneCycleLR", "params": {"max_lr": PEAK, "total_steps": 50}}
COSINE = {"type": "CosineAnnealingLR", "params": {"T_max": 50}}


def after_a_warm_up(schedule: dict) -> dict:
    parts = [{"type": "LinearLR", "params": {"total_iters": 2}}, schedule]
    return {"type": "SequentialLR", "params": {"schedulers": parts, "milestones": [2]}}


@expensive
@pytest.mark.parametrize("name", BOTH)
@pytest.mark.parametrize("key", ["lr", "encoder_lr"])
def test_a_rate_that_one_cycle_replaces_is_refused(name, key, command):
    error = script(*command(name, {key: 7e-5}, {"lr_scheduler": ONE_CYCLE}), code=2).splitlines()[
        -1
    ]
    assert "max_lr" in error and ("encoder_lr" in error) == (key == "encoder_lr")


@expensive
@pytest.mark.parametrize(
    ("name", "rate", "schedule"),
    [
        pytest.param("stereo", PEAK, ONE_CYCLE, id="the peak"),
        pytest.param("moge", 7e-5, after_a_warm_up(ONE_CYCLE), id="used earlier"),
    ],
)
def test_rates_that_take_effect_are_accepted(name, rate, schedule, command):
    found = start(command(name, {"lr": rate, "encoder_lr": rate}, {"lr_scheduler": schedule}))
    assert {group["lr"] for group in found.optimizers[0].param_groups} == {rate}


@expensive
@pytest.mark.parametrize(
    ("name", "schedule"),
    [
        pytest.param("moge", ONE_CYCLE, id="one cycle"),
        pytest.param("stereo", COSINE, id="cosine"),
        pytest.param("moge", after_a_warm_up(COSINE), id="later"),
    ],
)
def test_a_rate_of_0_is_refused_before_any_work(name, schedule, command, monkeypatch):
    monkeypatch.setattr(Validation, "resume", lambda *_: pytest.fail("the validation began"))
    words = command(name, SYSTEMS[name].validate | {"encoder_lr": 0}, {"lr_scheduler": schedule})
    output = script(*words, code=2)
    [error] = [line for line in output.splitlines() if line.startswith("error")]
    option = "--encoder_lr" if schedule is ONE_CYCLE else "--freeze_encoder"
    assert "lr_scheduler" in error and option in error
    assert "Traceback" not in output


@expensive
@pytest.mark.parametrize("name", BOTH)
def test_a_frozen_encoder_may_have_a_rate_of_0(name, command, tmp_path):
    options = {"freeze_encoder": "true", "max_steps": 1}
    script(*command(name, options, {"lr_scheduler": ONE_CYCLE, "encoder_lr": 0}))
    assert runs.metrics(tmp_path / "run")[1]["train/lr"] == pytest.approx(PEAK / 25)


# ------------------------------------------------------------------------------ runs


def train_trivially(folder: Path, **options) -> trivial.Outcome:
    usual = {"data.root": "train.json", "workspace": "run", "epochs": 2, "max_steps": 2}
    outcome = trivial.train(folder, usual | options)
    assert not outcome.refusal
    return outcome


@pytest.mark.parametrize("state", ["checkpoint", "checkpoint-500", "ckpts/checkpoint_7"])
def test_a_run_of_another_trainer_is_kept(state, home):
    file = home / "run" / state / "optimizer.bin"
    file.parent.mkdir(parents=True)
    file.write_bytes(b"moments")
    assert train_trivially(home).first_step == 0
    assert train_trivially(home, max_steps=3).first_step == 2
    assert file.read_bytes() == b"moments"


def test_a_run_that_starts_from_a_checkpoints_file_continues_it(home):
    train_trivially(home)
    options = {"checkpoint": "run/checkpoint/00000002.pt", "workspace": "second", "max_steps": 4}
    second = train_trivially(home, **options)
    assert second.first_step == 2
    assert "WARNING" not in second.output


# ------------------------------------------------------------------------------ stereo


@pytest.fixture
def openstereo(tmp_path) -> Path:
    """The weights of `small` in a checkpoint of OpenStereo, whose cfg.yaml lacks the range."""
    weights, about = stereo.weights.read_network("small")
    sizes = {key: value for key, value in about["config"].items() if key != "max_disp"}
    (tmp_path / "cfg.yaml").write_text(json.dumps(sizes))
    states = {f"{part}_state": {} for part in ("optimizer", "scheduler", "scaler")}
    torch.save({"epoch": 4, "model_state": weights, **states}, tmp_path / "epoch_4.pth")
    return tmp_path / "epoch_4.pth"


def store_range(checkpoint: Path) -> None:
    path = checkpoint.with_name("cfg.yaml")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"max_disp": 96}))


def test_a_checkpoint_of_openstereo_loads_only_with_its_range(openstereo):
    with pytest.raises(ValueError, match=rf"{openstereo.name}.*--max_disp"):
        stereo.weights.load_model(openstereo)
    loaded = stereo.weights.load_model(openstereo, max_disp=64).state_dict()
    assert runs.difference(loaded, stereo.weights.load_model("small").state_dict()) == []


def test_a_users_file_with_an_optimizer_state_needs_no_range(openstereo):
    content = torch.load(openstereo, weights_only=True)
    content["model"] = content.pop("model_state")
    torch.save(content, openstereo)
    assert stereo.weights.load_model(openstereo).max_disp == 416


def test_a_known_range_is_used(openstereo):
    assert stereo.weights.load_model(openstereo, max_disp=128).max_disp == 128
    store_range(openstereo)
    assert stereo.weights.load_model(openstereo).max_disp == 96


def test_a_file_in_the_published_format_has_the_published_range(openstereo):
    weights = torch.load(openstereo, weights_only=True)["model_state"]
    torch.save({"model": weights, "epoch": 4}, openstereo)
    assert stereo.weights.load_model(openstereo).max_disp == 416


@expensive
def test_convert_refuses_an_unknown_range(openstereo, tmp_path):
    words = ["stereo/tools/convert.py", "-i", openstereo, "-o", tmp_path / "out/model.pth"]
    assert "max_disp" in script(*words, code=2)
    assert not (tmp_path / "out/cfg.yaml").exists()
    store_range(openstereo)
    script(*words)
    assert config.read(tmp_path / "out/cfg.yaml").max_disp == 96


@expensive
def test_init_refuses_an_unknown_range(openstereo):
    parse = import_module("stereo.train").parse
    with pytest.raises(ValueError, match=r"model\.max_disp"):
        stereo.options.complete(parse([f"init={openstereo}"]))
    cfg = parse([f"init={openstereo}", "model.max_disp=96"])
    stereo.options.complete(cfg)
    assert cfg.model.max_disp == 96


@expensive
def test_an_unused_aspect_ratio_of_a_data_set_is_refused_only_if_typed(command):
    typed = {"data.datasets.0.aspect_ratio_range": "[0.5,2]"}
    error = script(*command("stereo", typed), code=2).splitlines()[-1]
    assert "data.datasets.0.aspect_ratio_range" in error and "data.image_sizes" in error
    file = {"data": {"datasets": [{"name": "theirs", "aspect_ratio_range": [0.5, 2.0]}]}}
    assert start(command("stereo", {}, file)).cfg.data.datasets[0].name == "theirs"


@expensive
@pytest.mark.parametrize("key", ["aspect_ratio_range", "aspect_ratios"])
def test_other_unknown_keys_of_a_data_set_are_refused(key, command):
    """Without fixed sizes, a range of aspect ratios would be expected to act."""
    options = {f"data.datasets.0.{key}": "[0.5,2]"}
    if key == "aspect_ratio_range":
        options |= {"data.image_sizes": "null", "data.area_range": "[4096,4096]"}
        options |= {"data.aspect_ratio_range": "[1,1]"}
    assert key in script(*command("stereo", options), code=2).splitlines()[-1]


# ------------------------------------------------------------------------------ lbm

SHAPE = {"input_size": [32, 64], "embed_dim": 32, "num_layers": 2}
CHANGED = {"memory_size": 5, "top_k_regions": 2}


def loaded_lbm(content: dict, is_converted: bool, folder: Path) -> LBM:
    path = folder / "checkpoint.pt"
    torch.save(content, path)
    if is_converted:
        script("lbm/tools/convert.py", "-i", path, "-o", folder / "out/lbm.pt")
        path = folder / "out/lbm.pt"
    return lbm.weights.load_model(path)


@pytest.mark.parametrize("is_converted", one_of([False, True], False))
def test_the_options_in_an_official_lbm_file_build_its_network(is_converted, tmp_path):
    weights = LBM(**SHAPE, **CHANGED).state_dict()
    args = Namespace(**SHAPE, **CHANGED, lr=5e-4, movi_f_root="/data/kubric", amp=True)
    content = {"model": {f"module.{key}": it for key, it in weights.items()}, "args": args}
    model = loaded_lbm(content, is_converted, tmp_path)
    assert (model.memory_size, model.transformer.layers[0].candidates) == (5, 2)
    assert runs.difference(model.state_dict(), weights) == []


@expensive
@pytest.mark.parametrize("is_converted", one_of([False, True], False))
def test_the_options_of_a_users_own_lbm_trainer_are_not_read(is_converted, tmp_path):
    weights = LBM().state_dict()
    content = {"model": weights, "args": Namespace(input_size=224, memory_size=None)}
    model = loaded_lbm(content, is_converted, tmp_path)
    assert runs.difference(model.state_dict(), weights) == []


# ------------------------------------------------------------------------------ mvdiff


@pytest.fixture
def mvdiff(command):
    """As `command`, but without tiny.yaml, which sets the domains and their attention."""

    def words(options: dict, file: dict | None = None) -> list[str]:
        usual = {"init": "mvdiff/tiny", "from_scratch": "true", "amp": "off", "accumulation": 1}
        found = command("mvdiff", usual | {"validate_every": 0} | options, file)
        return [found[0], *found[3:]]

    return words


STAGE_2 = {"unet_from_pretrained_kwargs": {"cd_attention_mid": True}}


@expensive
@pytest.mark.parametrize(("file", "expected"), [(STAGE_2, "joint"), (None, "mix")])
def test_cross_domain_attention_implies_both_domains(file, expected, mvdiff):
    found = start(mvdiff({}, file))
    assert found.cfg.data.pred_type == expected
    assert found.model.joins_domains == (expected == "joint")


@expensive
def test_a_pred_type_in_a_file_is_not_replaced(mvdiff):
    output = script(*mvdiff({}, STAGE_2 | {"pred_type": "mix"}), code=2)
    assert "data.pred_type" in output.splitlines()[-1]


@pytest.fixture
def unet_config(tmp_path) -> dict:
    """The option that names a UNet's config with cross-domain attention."""
    content = json.loads((ROOT / "mvdiff/tiny/unet/config.json").read_text())
    (tmp_path / "unet.json").write_text(json.dumps(content | {"cd_attention_mid": True}))
    return {"parts.unet_config": tmp_path / "unet.json"}


@expensive
def test_a_new_run_takes_cross_domain_attention_from_a_unet_config(unet_config, mvdiff):
    script(*mvdiff(unet_config | {"max_steps": 1}))
    resumed = start(mvdiff(unet_config))
    assert "resumed at step 1" in resumed.output
    assert resumed.model.joins_domains and resumed.cfg.data.pred_type == "joint"


@expensive
@pytest.mark.parametrize("value", one_of([True, False], True))
def test_a_typed_value_overrules_a_unet_config(value, unet_config, mvdiff):
    found = start(mvdiff(unet_config | {"model.cd_attention_mid": json.dumps(value)}))
    assert found.model.joins_domains == value
    assert found.cfg.data.pred_type == ("joint" if value else "mix")


@expensive
def test_colours_alone_need_no_cross_domain_attention(
    unet_config, mvdiff, tmp_path, tmp_path_factory
):
    without_normals = shutil.ignore_patterns("normals*")
    shutil.copytree(tiny_data(tmp_path_factory, "mvdiff"), tmp_path / "rgb", ignore=without_normals)
    found = start(mvdiff(unet_config | {"data.root": None, "data": tmp_path / "rgb"}, STAGE_2))
    assert found.cfg.data.pred_type == "color"
    assert not found.model.joins_domains


# ------------------------------------------------------------------------------ pi3

KEPT = "model.num_dec_blk_not_to_checkpoint"


@pytest.fixture
def stage_1(command, tmp_path):
    """Trains with so many blocks that are not recomputed. Returns the options of a later stage."""

    def train(blocks: int) -> dict:
        script(*command("pi3", {KEPT: blocks, "steps": 1, "workspace": tmp_path / "first"}))
        return {"init": tmp_path / "first"}

    return train


@expensive
@pytest.mark.parametrize(("first", "second"), one_of([(30, 4), (1, 1)], (30, 4)))
def test_a_later_stage_recomputes_at_least_the_default(first, second, stage_1, command):
    found = start(command("pi3", stage_1(first)))
    assert config.find(found.cfg, KEPT) == second


@expensive
def test_a_later_stage_keeps_its_own_value_when_it_resumes(stage_1, command):
    options = stage_1(30)
    script(*command("pi3", options | {KEPT: 30, "max_steps": 1}))
    found = start(command("pi3", options | {KEPT: 30}))
    assert "resumed at step 1" in found.output
    assert config.find(found.cfg, KEPT) == 30
