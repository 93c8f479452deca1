"""pi3/options.py: official and former keys, rates, and options that act or are refused."""

import json
import shlex
import shutil
from unittest import mock

import numpy as np
import pytest
from pi3_walks import walk, write_sequence
from runs import ROOT, call, metrics, script
from short_runs import Started
from tiny_pi3 import NET

from pi3.options import complete, parse
from pi3.train import main, network_of_run

SHORT = "steps=1 workers=0 batch_size=2 data.image_num_range=[2,2] data.resolution=[42,28]".split()
SHORT += ["val.image_num=2", "data.check=false", "vis_every=0"]
OWN = ["--config", ROOT / "pi3/configs/own.yaml"]
TUNE = [*OWN, "init=small", "data.replay=0", "val.keep=off"]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """Two data sets of one sequence each, without a held-out part."""
    folder = tmp_path_factory.mktemp("options")
    write_sequence(folder / "train/one", walk(8)[:3])
    write_sequence(folder / "other/two", walk(8)[4:7])
    return folder


def train(home, run, *words, code=0) -> str:
    place = ["--data", home / "train", "--workspace", run]
    return script("pi3/train.py", *words, *SHORT, *place, code=code)


@pytest.mark.parametrize(
    "words, option",
    [
        ("freeze_encoder=true encoder_lr=1e-2", "--encoder_lr"),
        ("freeze_encoder=true lora=2 encoder_lr=1e-2", "--encoder_lr"),
        ("lora=2 lora_layers=[encoder.*] lr=1e-2", "--lr"),
        ("betas=[0.5,0.999]", "--betas"),
        ("conf_target=expo", "conf_target"),
        ("loss.metric=2", "--loss.metric"),
        ("data.scannet.root=somewhere", "--data.scannet.root"),
        ("val.samples.folder=2", "train/one"),
    ],
)
def test_what_would_be_ignored_is_refused_before_training(home, tmp_path, words, option):
    assert option in train(home, tmp_path / "run", *TUNE, *words.split(), code=2)
    assert not (tmp_path / "run").exists()


def test_both_rates_act(home, tmp_path):
    train(home, tmp_path, *TUNE, "lr=3e-2", "encoder_lr=1e-2")
    row = metrics(tmp_path)[1]  # the end of the schedule
    assert (row["train/lr"], row["train/lr_encoder"]) == pytest.approx((3e-7, 1e-7))


@pytest.mark.parametrize("init, rate", [("small", 1e-3), ("base", 1e-3), ("official", 2e-4)])
def test_lora_has_a_rate_of_its_own(init, rate):
    words = [*map(str, OWN), f"init={init}"]
    assert parse([*words, "lora=8"]).lr == rate > parse(words).lr
    assert parse([*words, "lora=8", "lr=1e-5"]).lr == 1e-5


def test_a_value_in_the_users_file_wins_over_that_of_the_weights(tmp_path):
    """Also if it is the default, as 1024 is."""
    (tmp_path / "mine.yaml").write_text("model:\n  point_out: 1024\n")
    cfg = parse([*map(str, TUNE), "--config", str(tmp_path / "mine.yaml")])
    complete(cfg)
    assert (cfg.model.point_out, cfg.model.camera_dim) == (1024, 96)


def test_official_names_of_keys(tmp_path):
    """In a file as well as on the command line."""
    path = tmp_path / "official.yaml"
    path.write_text(
        """
        model: {pos_type: rope100, decoder_size: large, ckpt: weights.pt}
        train:
          max_img_per_gpu: 24
          random_reslution: 5
          optimizer: {lr: 1e-5, betas: [0.9, 0.95]}
        log: {ckpt_interval: 10}
        """
    )
    cfg = parse([*NET, "--config", str(path), "train.num_workers=2", "train.num_epoch=3"])
    assert (cfg.batch_size, cfg.data.num_resolution, cfg.lr) == (24, 5, 1e-5)
    assert (cfg.betas, cfg.ckpt_interval, cfg.init) == ([0.9, 0.95], 10, "weights.pt")
    assert (cfg.workers, cfg.epochs) == (2, 3)
    cfg = parse([*NET, "model.num_dec_blk_to_checkpoint=2", "model.dec_depth=6"])
    assert network_of_run(cfg).blocks_kept == 4


def test_configs_of_earlier_versions(tmp_path):
    """Keys that are gone are accepted; no interval means an epoch."""
    path = tmp_path / "config.yaml"
    path.write_text(
        """
        data:
          tartanair: {whole_prob: 0.1}
          scannet: {whole_prob: 0.1, invalid_list: null}
          folder: {label: ScanNet}
        model: {num_dec_blk_not_to_checkpoint: null}
        train: {iters_per_epoch: 50}
        log: {ckpt_interval: 2}
        save_every: null
        validate_every: null
        """
    )
    cfg = parse(["--config", str(path), *NET])
    assert (cfg.save_every, cfg.validate_every) == (100, 50)
    assert network_of_run(cfg).blocks_kept == 4
    cfg = parse(["--config", str(path), "save_every=30", "validate_every=0"])
    assert (cfg.save_every, cfg.validate_every) == (30, 0)


def test_without_held_out_data_nothing_is_validated_until_there_is_some(home, tmp_path):
    words = [*TUNE, "max_steps=1"]
    output = train(home, tmp_path, *words)
    assert "--val" in output and "Weights:" in output and "Evaluate:" not in output
    assert not (tmp_path / "checkpoint/best.pt").exists()
    assert not any(key.startswith("val/") for row in metrics(tmp_path).values() for key in row)
    train(home, tmp_path, *words, "--val", home / "other", "val.samples.folder=1")
    assert metrics(tmp_path)[1]["val/point_error"] > 0


def test_the_recipe_for_overfitting_validates_on_its_sequence(home, tmp_path):
    train(home, tmp_path, "--config", ROOT / "pi3/configs/overfit.yaml", *NET)
    assert metrics(tmp_path)[1]["val/point_error"] > 0


def test_the_printed_command_gives_the_table_in_the_units_of_the_run(home, tmp_path):
    shutil.copytree(home / "train", tmp_path / "train")
    shutil.copytree(home / "other", tmp_path / "train/val")
    form = ["data.folder.depth_scale=500", "data.folder.half_pixel=true", "val.samples.folder=2"]
    output = train(tmp_path, tmp_path / "run", *TUNE, *form)
    _, *command = shlex.split(output.partition("Evaluate: ")[2])
    script(*command, "--metrics", "pose", "--out", tmp_path / "scores.json")
    progress = json.loads((tmp_path / "run/progress.json").read_text())
    table = json.loads((tmp_path / "scores.json").read_text())["table"]
    for name in ("point_error", "abs_rel", "auc@30"):
        assert table[name] == pytest.approx(progress["scores"][str(progress["best"])]["own"][name])


@pytest.mark.expensive
@pytest.mark.parametrize(
    "recipe, per_metre, words, is_refused",
    [
        ("tiny_x", 1000, [], True),
        ("tiny_x", 1000, ["data.folder.depth_scale=1000"], False),
        ("tiny_x", 1, [], False),
        ("tiny", 1000, [], False),  # Pi3 has no scale
    ],
)
def test_pi3x_checks_the_unit_of_depth(recipe, per_metre, words, is_refused, tmp_path, monkeypatch):
    frames = walk(8)[:3]
    folder = write_sequence(tmp_path / "train/one", frames)
    for file, (_, depth, _) in zip(sorted(folder.glob("depth/*")), frames, strict=True):
        file.unlink()
        np.save(file.with_suffix(".npy"), np.float32(depth * per_metre))
    monkeypatch.setattr("pi3.agreement.check", mock.Mock(side_effect=Started))  # the next check
    words = ["--config", ROOT / f"pi3/configs/{recipe}.yaml", *words, "data.weights.tartanair=0"]
    words += ["data.weights.folder=1", f"data={folder.parent}", "val=null"]
    refusal = pytest.raises(ValueError, match=r"--data\.folder\.depth_scale")
    with refusal if is_refused else pytest.raises(Started):
        call(main, *words, f"workspace={tmp_path}/run")


def test_train_takes_the_option_that_the_readers_messages_name():
    assert parse(["--depth_scale", "256"]).data.folder.depth_scale == 256
