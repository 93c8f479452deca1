"""The options that all five trainers share, and their hints."""

import shutil
from importlib import import_module

import pytest
from runs import ROOT, checkpoint, difference, metrics, script
from systems import NAMES, SYSTEMS, tiny_data

from common import config, stop


def parse(name: str, words: str):
    own = ["--config", f"{name}/configs/own.yaml", "--init", "small"]
    return import_module(f"{name}.options").parse(own + words.split())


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
def test_shared_options_become_the_folders_keys(name, tmp_path_factory):
    folder = tiny_data(tmp_path_factory, name)
    rate = "" if name == "mvdiff" else "--encoder_lr 1e-5"
    cfg = parse(name, f"--data {folder} --steps 300 --lr 1e-4 --weight_decay 0.02 {rate}")
    expected = dict(word.split("=") for word in OWN_KEYS[name].format(D=folder).split())
    assert {key: str(config.find(cfg, key)) for key in expected} == expected and cfg.steps == 300
    cfg = parse(name, "--data mine.py:Train --val mine.py:Val --overfit")
    assert config.find(cfg, VAL_KEYS[name]) == "mine.py:Val" and cfg.overfit


def test_lbm_finds_the_held_out_videos_unless_a_config_has_none(tmp_path, tmp_path_factory):
    folder = tiny_data(tmp_path_factory, "lbm")
    parse = import_module("lbm.options").parse
    cfg = parse([f"data.root={folder}/movi_f"])
    assert cfg.val.root == f"{folder}/tapvid_davis.pkl"
    cfg.val.root = None
    config.save(cfg, tmp_path / "config.yaml")  # as a run without validation does
    assert parse(["--config", str(tmp_path / "config.yaml")]).val.root is None


@pytest.mark.parametrize(
    "name, recipe, key",
    [("moge", "v1.json", "data.datasets.0.path"), ("pi3", "train_pi3_lowres.yaml", "co3d.root")],
)
def test_a_mixture_names_the_key_to_use(name, recipe, key):
    with pytest.raises(ValueError, match=key):
        import_module(f"{name}.options").parse(
            ["--config", f"{name}/configs/{recipe}", "data=mine"]
        )


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    "words, hint",
    [
        ("--out x", "'out'.*no such option"),
        ("--device cpu", "'device'.*no such option"),
        ("--batch_sise 1", "did you mean 'batch_size'"),
        ("--elephant 1", "no such option"),
    ],
)
def test_a_hint_is_right_or_absent(name, words, hint):
    with pytest.raises(ValueError, match=hint):
        parse(name, words)


def test_patterns_may_begin_with_a_star():
    assert parse("moge", "--lora_layers *backbone*,*neck*").lora_layers == ["*backbone*", "*neck*"]


@pytest.fixture
def train(tmp_path, tmp_path_factory):
    def command(name: str, words: str, run: str = "run", code: int = 0) -> str:
        options = {"workers": 0, "accumulation": 1, "vis_every": 0}
        first = SYSTEMS[name].words(tiny_data(tmp_path_factory, name), tmp_path / run, options)
        return script(*first, *words.split(), code=code)

    return command


@pytest.mark.expensive
def test_overfit_repeats_the_first_step_and_resumes_exactly(train, tmp_path, monkeypatch):
    seen = []
    next_step = stop.Stop.next

    def noting(*arguments):
        (batch,) = next_step(*arguments)
        seen.append(batch["position"].tolist())
        return [batch]

    monkeypatch.setattr(stop.Stop, "next", noting)
    train("moge", "--overfit --steps 2", "whole")
    train("moge", "--overfit --steps 2 --max_steps 1")
    train("moge", "--overfit --steps 2")
    assert seen == 4 * seen[:1]
    assert not difference(*(checkpoint(tmp_path / run, 2)["model"] for run in ("whole", "run")))


@pytest.mark.expensive
def test_a_run_in_epochs_resumes_in_steps(train, tmp_path):
    train("pi3", "epochs=1 iters_per_epoch=2 max_steps=1")
    assert "resumed at step 1" in train("pi3", "epochs=1 iters_per_epoch=2 --steps 2")
    assert list(metrics(tmp_path / "run")) == [1, 2]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, words, option",
    [
        ("pi3", "--freeze_encoder --encoder_lr 1e-5", "encoder_lr"),
        ("mvdiff", "--epochs 1", "epochs"),
    ],
)
def test_an_option_without_an_effect_is_refused(name, words, option, train):
    assert option in train(name, f"{words} max_steps=1", code=2).splitlines()[-1]


@pytest.mark.expensive
def test_mvdiff_resumes_without_its_init(train, tmp_path):
    start = shutil.copytree(ROOT / "mvdiff" / "tiny", tmp_path / "start")
    train("mvdiff", f"init={start} max_steps=1")
    shutil.rmtree(start)
    assert "resumed at step 1" in train("mvdiff", f"init={start} max_steps=2")


@pytest.mark.expensive
def test_a_moved_run_resumes_from_its_config(train, tmp_path):
    train("pi3", "max_steps=1")
    moved = (tmp_path / "run").rename(tmp_path / "moved")
    words = ["--config", moved / "config.yaml", "--workspace", moved, "max_steps=2"]
    assert "resumed at step 1" in script("pi3/train.py", *words)
