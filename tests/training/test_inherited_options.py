"""What a run says of rates and options that it inherits, and of layers that it has not trained."""

import json
import re
from functools import partial

import pytest
import runs
import systems
import torch
from fine_tunings import fine_tune
from test_moge_model import V2

from common.run import Run
from common.weights import read_weights
from moge.model import MoGeV2

pytestmark = pytest.mark.expensive

LOW_RATE, REPLACED = "LoRA factors train at", "as in the weights"
PUBLISHED = ("--init_section", "none")  # own.yaml as for published weights


class StartedError(BaseException):
    """Ends a run before its first step."""


@pytest.fixture
def train(tmp_path_factory):
    return partial(fine_tune, tmp_path_factory)


@pytest.fixture
def start(train, tmp_path_factory, monkeypatch):
    """A function that returns what a new run logs before its first step."""
    begin = Run.start

    def stop(*arguments, **options):
        begin(*arguments, **options)
        raise StartedError

    def log_of(name: str, *words, **options) -> str:
        workspace = tmp_path_factory.mktemp("run")
        with monkeypatch.context() as patch, pytest.raises(StartedError):
            patch.setattr(Run, "start", stop)
            train(name, workspace, *words, **options)
        return runs.log_of(workspace)

    return log_of


def lines_with(words: str, log: str) -> list[str]:
    return [line for line in log.splitlines() if words in line]


# ------------------------------------------------------------------------------ LoRA's rate


@pytest.mark.parametrize("name", systems.NAMES)
def test_lora_warns_of_an_inherited_rate_until_the_advice_is_followed(start, name):
    words = ["--lora", 2, *PUBLISHED, *(["--model.train_conf", "false"] if name == "pi3" else [])]
    (warning,) = lines_with(LOW_RATE, start(name, *words))
    advice = re.findall(r"(--\w*lr) ([\d.e-]*\d)", warning)
    before = float(re.search(rf"{LOW_RATE} ([\d.e-]+)", warning)[1])
    assert advice and all(float(rate) > before for _, rate in advice)
    log = start(name, *words, *(word for pair in advice for word in pair))
    assert LOW_RATE not in log and "lr has no effect" not in log
    rows = [row for row in runs.parts_table(log) if "LoRA" in row[0] and row[2] != "frozen"]
    advised = float(advice[0][1])
    assert rows and all(float(row[2]) == pytest.approx(advised, rel=0.05) for row in rows)


def test_lora_warns_of_the_encoders_rate_if_only_the_other_is_set(start):
    """Even if the typed rate happens to be the one that own.yaml has for the encoder."""
    (warning,) = lines_with(LOW_RATE, start("pi3", "--lora", 2, "--lr", 5e-5))
    assert "--encoder_lr" in warning and "--lr" not in warning


def test_lora_warns_if_a_users_file_sets_only_the_rank(start, tmp_path):
    (tmp_path / "mine.yaml").write_text("lora: 2")
    assert LOW_RATE in start("pi3", "--config", tmp_path / "mine.yaml")


@pytest.mark.parametrize(
    ("name", "words", "file"),
    [
        ("pi3", "--lora null", "lora: 2"),
        ("pi3", "--lora 2 --lr 1e-6 --freeze_encoder true", ""),
        ("pi3", "--lora 2", "{lr: 1.0e-5, encoder_lr: 1.0e-6}"),
        ("moge", "--lora 2", "optimizer: {type: AdamW, params: [{params: {}, lr: 1.0e-5}]}"),
        ("mvdiff", "--lora 2", ""),  # `small` has a high rate
    ],
)
def test_chosen_rates_and_full_fine_tuning_get_no_warning(start, tmp_path, name, words, file):
    (tmp_path / "mine.yaml").write_text(file or "{}")
    log = start(name, "--config", tmp_path / "mine.yaml", *words.split())
    assert LOW_RATE not in log and REPLACED not in log


def test_a_run_that_was_too_slow_is_not_told_to_lower_its_rate(train, tmp_path):
    words = "--lora 2 --encoder_lr 1e-30 --val.first true --steps 1"
    output = train("moge", tmp_path, *words.split())
    (advice,) = lines_with("Next:", output)
    assert "another learning rate" in advice and "lower" not in advice
    assert "untrained" not in output  # the factors are new, but change nothing at first


# ------------------------------------------------------------------------------ a new head


def test_the_report_names_a_head_that_the_best_weights_have_untrained(train, tmp_path):
    """Only the scale head learns, so the score that chooses the best weights cannot improve."""
    torch.manual_seed(0)
    config = V2 | {"scale_head": None}
    init, workspace = tmp_path / "init.pt", tmp_path / "run"
    torch.save({"model": MoGeV2(**config).state_dict(), "config": config}, init)
    groups = [{"params": {"include": ["scale_head.*"]}, "lr": 0.01}, {"params": {}, "lr": 0.0}]
    loss = {"global": {"function": "affine_invariant_global_loss", "weight": 1}}
    loss["global"]["params"] = {"align_resolution": 4}
    loss["metric_scale"] = {"function": "metric_scale_loss", "weight": 1}
    words = "--init_allow scale_head --data.datasets.0.depth_unit 1 --val.first true --steps 2"
    words = [*words.split(), "--model.scale_head", json.dumps(V2["scale_head"])]
    words += ["--optimizer.params", json.dumps(groups), "--loss", json.dumps({"sfm": loss})]
    words += ["--preserve", "[]"]
    train("moge", workspace, *words, init=init)
    output = train("moge", workspace, *words, "--max_steps", 2, init=init)  # resumes

    (warning,) = lines_with("untrained", output)
    assert f"in scale_head. --checkpoint {workspace}:2 " in warning
    scores = json.loads((workspace / "progress.json").read_text())["scores"]
    shown = re.search(r"metric AbsRel ([\d.]+)\D+-> ([\d.]+)", warning).groups()
    for step, text in zip("02", shown, strict=True):
        digits = len(text.partition(".")[2])
        assert text == f"{100 * scores[step]['own']['depth_metric.rel']:.{digits}f}"
    (best, about), (last, _) = read_weights(workspace), read_weights(f"{workspace}:2")
    assert about["step"] == 0
    assert {place.split(".")[1] for place in runs.difference(best, last)} == {"scale_head"}


# ------------------------------------------------------------------------------ adopted options


@pytest.mark.parametrize(
    ("name", "key", "value", "stored"),
    [
        ("lbm", "input_size", "[384, 512]", "[192, 256]"),
        ("stereo", "max_disp", "416", "64"),
    ],
)
def test_a_value_of_the_users_file_is_not_replaced_silently(
    start, tmp_path, name, key, value, stored
):
    file = tmp_path / "mine.yaml"
    file.write_text(f"model: {{{key}: {value}}}")
    (warning,) = lines_with(REPLACED, start(name, "--config", file))
    assert f"model.{key} is {stored} {REPLACED}, not {value} as in {file}" in warning
    assert REPLACED not in start(name, "--config", file, f"--model.{key}", value)


def test_values_that_are_obeyed_get_no_warning(start, tmp_path):
    (tmp_path / "mine.yaml").write_text("model: {max_disp: 32, corr_radius: 4}")
    assert REPLACED not in start("stereo", "--config", tmp_path / "mine.yaml")


def test_values_of_shipped_files_get_no_warning(start, train, tmp_path):
    """own.yaml has `train_conf: false` for `small`, and these weights descend from it."""
    train("pi3", tmp_path, "--model.train_conf", "true", "--validate_every", 0)
    assert REPLACED not in start("pi3", init=tmp_path)


# ------------------------------------------------------------------------------ mvdiff's views


@pytest.fixture(scope="module")
def four_views(tmp_path_factory):
    data = systems.tiny_data(tmp_path_factory, "mvdiff")
    options = {"model.sparse_mv_attention": "true", "max_steps": 1, "workers": 0}
    options |= {"model.block_out_channels": "[16,16]", "model.layers_per_block": 1}
    make = lambda folder: runs.script(*systems.SYSTEMS["mvdiff"].words(data, folder, options))
    return runs.once(tmp_path_factory, "four_views", make)


def test_a_users_file_overrides_the_views_of_the_weights(train, four_views, tmp_path):
    (tmp_path / "mine.yaml").write_text("{model: {num_views: 6}, validate_every: 0}")
    train("mvdiff", tmp_path / "run", "--config", tmp_path / "mine.yaml", init=four_views)
    assert runs.checkpoint(tmp_path / "run", 1)["config"]["num_views"] == 6


def test_a_run_of_0_16_resumes_with_its_six_views(train, four_views, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("mvdiff.weights.adopt_views", lambda *_: None)
        train("mvdiff", tmp_path, "--validate_every", 0, init=four_views)
    output = train("mvdiff", tmp_path, "--validate_every", 0, "--max_steps", 2, init=four_views)
    config = runs.checkpoint(tmp_path, 2)["config"]
    assert (config["num_views"], config["sparse_mv_attention"]) == (6, False)
    assert "num_views" not in output
