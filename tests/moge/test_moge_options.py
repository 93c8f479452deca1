"""What moge's config files and typed options mean together, and which are refused."""

import json

import pytest
import torch
import yaml
from runs import ROOT, checkpoint, metrics, script
from test_moge_train import TINY, V2
from test_moge_train import images as images

from common import config, optim
from common.command_line import refuse_idle
from common.log import Logger
from common.weights import read_weights
from moge import train, weights
from moge.options import complete, parse
from moge.training.loss_table import default_losses, idle_terms_of_version_1

CONFIGS = ROOT / "moge" / "configs"
OWN = ["--config", str(CONFIGS / "own.yaml")]
SHORT = """data.image_sizes=[[56,42]] data.check=false data.replay=0 workers=0 accumulation=1
    batch_size=1 log_every=1 --val null""".split()


@pytest.fixture
def file(tmp_path):
    def write(tree: dict) -> list[str]:
        (tmp_path / "mine.yaml").write_text(yaml.dump(config.plain(tree)))
        return ["--config", str(tmp_path / "mine.yaml")]

    return write


@pytest.fixture
def version_2(tmp_path) -> str:
    torch.save({"model_config": V2, "model": weights.build(V2).state_dict()}, tmp_path / "v2.pt")
    return str(tmp_path / "v2.pt")


def completed(*words: str):
    cfg = parse(list(words))
    complete(cfg)
    return cfg


# ------------------------------------------------------------------------------ sections


def test_a_key_of_the_model_in_a_file_changes_only_itself(file):
    tiny = ["--config", str(CONFIGS / "tiny.yaml")]
    expected = config.read(CONFIGS / "tiny.yaml").model | {"num_res_blocks": 0}
    assert parse([*tiny, *file({"model": {"num_res_blocks": 0}})]).model == expected


def test_a_key_of_the_model_changes_the_network_of_the_initial_weights(file, version_2):
    change = {"model": {"encoder": {"encoder_options": {"trained_blocks": 1}}}}
    expected = config.Config(V2)
    expected.encoder.encoder_options.trained_blocks = 1
    assert completed("--init", version_2, *file(change)).model == expected


def test_a_misspelt_key_of_the_model_is_refused_but_not_a_stored_one(file, tmp_path):
    with pytest.raises(ValueError, match=r"model\.num_res_block\b"):
        completed(*file({"model": {"num_res_block": 0}}))
    torch.save({"config": V2 | {"parts": 3}, "model": {"a": torch.ones(1)}}, tmp_path / "fork.pt")
    with pytest.warns(UserWarning, match="parts"):
        assert completed("--init", str(tmp_path / "fork.pt")).model.neck == V2["neck"]


def test_sparse_depth_has_full_weight_in_a_fine_tuning(version_2):
    table = completed(*OWN, "--init", version_2).loss
    published = default_losses(weights.build(V2))
    published.lidar["global"].params.sparsity_aware = True
    assert table == published


def test_a_network_of_the_other_version_inherits_no_argument(file):
    section = {key: value for key, value in V2.items() if key != "num_tokens_range"}
    assert parse(file({"model": section})).model == section


def test_a_copy_of_the_defaults_fine_tunes_version_2_with_its_losses(file, version_2):
    cfg = completed(*file(config.read(CONFIGS / "default.yaml")), "--init", version_2)
    assert cfg.model == V2 and cfg.loss == default_losses(weights.build(V2))


@pytest.mark.parametrize("name", ["v1.json", "v2.json"])
def test_an_official_config_replaces_its_sections(name):
    cfg, tree = completed("--config", str(CONFIGS / name)), config.read(CONFIGS / name)
    for section in ("model", "loss", "optimizer", "lr_scheduler"):
        assert cfg[section] == tree[section]


def test_a_partial_table_of_losses_is_refused_unless_it_is_meant(file):
    table = {"synthetic": {"normal": {"function": "normal_loss", "weight": 0.5}}}
    with pytest.raises(ValueError, match=r"mine\.yaml.*synthetic\.global"):
        parse(file({"loss": table}))
    assert parse(file({"loss": table, "replace": ["loss"]})).loss == table


@pytest.mark.parametrize("word", ["sfm.patch_16={}", "sfm.normal={}", "sfm.mask_l2.weight=0"])
def test_a_term_of_version_2_is_turned_off_only_by_its_weight(word, version_2):
    cfg = completed("--init", version_2, f"loss.{word}")
    with pytest.raises(ValueError, match=f"--loss.{word.partition('=')[0]} "):
        refuse_idle(cfg, idle_terms_of_version_1(cfg, weights.build(V2)))


# ------------------------------------------------------------------------------ learning rates

ONE_CYCLE = {"type": "OneCycleLR", "params": {"max_lr": 1e-3, "total_steps": 100}}
WAITING = {"type": "LambdaLR", "params": {"lr_lambda": ["1", "max(0, epoch - 1000)"]}}


@pytest.mark.parametrize(
    "words, named",
    [
        (["--encoder_lr", "1e-3", "--freeze_encoder"], "--encoder_lr"),
        (["--encoder_lr", "1e-3", "--lr_scheduler", json.dumps(WAITING)], "--encoder_lr"),
        (["--lr", "1e-5", "--lr_scheduler", json.dumps(ONE_CYCLE)], "optimizer.params.0.lr"),
        (["--lr", "6e-4", "--lr_scheduler", json.dumps(ONE_CYCLE)], "optimizer.params.0.lr"),
        (["--lr", "1e-5", "--encoder_lr", "1e-3", "--lora", "2"], "optimizer.params.0.lr"),
    ],
)
def test_a_rate_that_would_be_ignored_is_refused(words, named, images, tmp_path):
    output = script(*TINY, "--data", images, "--workspace", tmp_path / "run", *words, code=2)
    assert named in output.splitlines()[-1] and not (tmp_path / "run").exists()


def rates_of(*words: str) -> set[float]:
    cfg = completed(*OWN, *words)
    optimizer = train.build_optimizer(train.build_model(cfg, {}, Logger("unused")), cfg)
    return {group["lr"] for group in optimizer.param_groups}


def test_lora_has_its_own_rate_and_follows_a_typed_one(version_2):
    assert rates_of("--init", "small", "--lora", "2") == {1e-3}
    assert rates_of("--init", version_2, "--lora", "2") == {2e-4}
    assert rates_of("--init", version_2) == {1e-5, 1e-6}
    for option in ("--lr", "--encoder_lr"):
        assert rates_of("--init", "small", "--lora", "2", option, "3e-3") == {3e-3}
    cfg = parse([*OWN, "--init", "base", "--lora", "2"])
    first = cfg.optimizer.params[0]
    assert first.lr == 1e-3 and optim.chosen("encoder.backbone.qkv.lora_A.weight", first.params)


@pytest.mark.expensive
def test_lora_learns_more_than_at_the_encoders_rate(images, tmp_path):
    def gain(name: str, *more: str) -> float:
        words = [*OWN, *SHORT, "--init", "small", "--data", images, "--lora", 8, "--overfit"]
        script("moge/train.py", *words, "--steps", 10, "--workspace", tmp_path / name, *more)
        rows = metrics(tmp_path / name)
        return rows[1]["loss/global"] - rows[10]["loss/global"]

    assert gain("own") > 5 * gain("low", "--lr", "5e-5") > 0


@pytest.mark.expensive
def test_a_resume_that_omits_the_rate_is_refused(images, tmp_path):
    words = [*TINY, "--data", images, "--workspace", tmp_path, "--workers", 0]
    script(*words, "--lr", "1e-5", "--max_steps", 1)
    assert "optimizer.params.0.lr" in script(*words, "--max_steps", 2, code=2).splitlines()[-1]
    assert max(metrics(tmp_path)) == 1


@pytest.mark.expensive
def test_the_average_of_a_short_run_follows_its_weights(images, tmp_path):
    words = [*TINY, "--data", images, "--workspace", tmp_path, "--workers", 0, "--steps", 8]
    script(*words, "--save_every", 1, "--keep_last", 0)
    name = "head.projects.0.weight"
    first, last = (checkpoint(tmp_path, step)["model"][name] for step in (1, 8))
    assert (read_weights(tmp_path)[0][name] - first).norm() > 0.5 * (last - first).norm()
