"""`--lora` in all five train.py: what trains, at which rate, and what can be shared."""

import json
from functools import partial

import pytest
import torch
from fine_tunings import fine_tune
from repetitions import LARGEST, all_but, one_of, repetition
from runs import checkpoint, log_of, metrics, parts_table, run, script
from safetensors.torch import save_file
from short_runs import parse
from short_runs import tiny as tiny
from systems import MOGE, NAMES, SYSTEMS
from tiny_moge import V2

from common import lora
from common.tools import publish
from common.weights import read_tensors, read_weights
from lbm.weights import INPUT_LAYER
from mvdiff.weights import SMALL
from pi3.weights import load_model


@pytest.fixture
def train(tiny):
    def command(name: str, *words: str, code: int = 0) -> str:
        return script(*tiny.words(name, {"vis_every": 0}), *words, code=code)

    return command


def trained(workspace, step: int = 1) -> list[str]:
    groups = checkpoint(workspace, step, "optimizer")["optimizers"][0]["param_groups"]
    return [name for group in groups for name in group["param_names"]]


# ------------------------------------------------------------------------------ what trains


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "moge"))
def test_a_run_trains_only_factors_which_can_be_shared(name, tiny, tmp_path):
    workspace = tiny.workspace
    assert "no gradient" not in tiny.train(name, {"lora": 2, "max_steps": 2})
    rows = parts_table(log_of(workspace))
    assert {part for part, _, rate, _ in rows if rate != "frozen"} == {"LoRA factors"}

    first, last = (read_tensors(workspace / f"checkpoint/0000000{step}.pt")[0] for step in (1, 2))
    changed = [key for key in last if not torch.equal(first[key], last[key])]
    assert len(changed) > 4
    assert [key for key in changed if not (lora.is_factor(key) or "num_batches" in key)] == []

    factors = tmp_path / "mine.safetensors"
    script(f"{name}/tools/convert.py", "-i", workspace, "-o", factors, "--lora_only")
    frozen = {key: value for key, value in last.items() if not lora.is_factor(key)}
    merged = publish.add_factors(frozen, factors)
    torch.testing.assert_close(merged, read_weights(workspace)[0], rtol=1e-4, atol=1e-5)
    with pytest.raises(ValueError, match="only a LoRA adapter"):
        read_weights(factors)
    with pytest.raises(ValueError, match="different base weights"):
        publish.add_factors({key: 2 * value for key, value in frozen.items()}, factors)


WITH_FROZEN_PARTS = {
    "moge-unread-block": {"model": json.dumps(MOGE | {"intermediate_layers": [0]})},
    "pi3-frozen-encoder": {"freeze_encoder": "true"},
    "pi3-confidence": {"model.train_conf": "true", "conf_freeze": "false", "sky.ckpt": "null"},
    "stereo-monocular": {"model.vit_size": "vits", "allow_random_vit": "true", "ema": "false"},
}


@pytest.mark.slow
@pytest.mark.parametrize("case", [*NAMES, *WITH_FROZEN_PARTS])
def test_lora_runs_on_two_ranks(case, tiny, tmp_path):
    name = case.partition("-")[0]
    options = SYSTEMS[name].two | {"lora": 2, "max_steps": 3, "workers": 0}
    options |= WITH_FROZEN_PARTS.get(case, {})
    run(*SYSTEMS[name].words(tiny.data(name), tmp_path, options), ranks=2)
    weights, _ = read_tensors(tmp_path / "checkpoint" / "00000003.pt")
    moved = [key for key, value in weights.items() if key.endswith(lora.B) and value.any()]
    assert len(moved) >= 4  # the linear layers of one transformer block


LAST_BLOCK = MOGE | {"encoder_options": MOGE["encoder_options"] | {"trained_blocks": 1}}


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, option, frozen",
    [
        ("pi3", "--freeze_encoder", "encoder."),
        pytest.param("stereo", "--freeze_encoder", "feature.stages.", marks=repetition),
        ("moge", f"model={json.dumps(LAST_BLOCK)}", "backbone.blocks.0."),
    ],
    ids=["pi3", "stereo", "moge"],
)
def test_lora_leaves_frozen_parts_frozen(name, option, frozen, train, tmp_path):
    for step in (1, 2):
        train(name, "lora=2", f"max_steps={step}", option)
        names = trained(tmp_path / "run", step)
        assert names and not [it for it in names if it.startswith(frozen)]


KEPT_FEATURES = ["freeze_encoder=true", "keep_features=true", "data.augment=false"]


@pytest.mark.parametrize(
    "name, words, option",
    [
        ("moge", ["lora=2", "freeze_encoder=true"], "freeze_encoder"),
        ("moge", [f"model={json.dumps(V2)}", "checkpointing=features"], "--checkpointing false"),
        ("pi3", ["lora=2", "lora_layers=encoder*", *KEPT_FEATURES], "lora_layers"),
    ],
)
def test_options_that_need_a_frozen_encoder_are_refused_if_it_trains(name, words, option, train):
    assert option in train(name, *words, code=2).splitlines()[-1]


@pytest.mark.expensive
def test_lora_from_plain_weights_and_a_rate_without_parameters(train, tiny, tmp_path):
    torch.save({"model": checkpoint(tiny.first("moge"), 1)["model"]}, tmp_path / "plain.pt")
    words = ["lora=2", f"checkpoint={tmp_path}/plain.pt", "encoder_lr=0.001"]
    assert "lr has no effect" in train("moge", *words, "lr=0.01", code=2)
    train("moge", *words)
    assert all(".lora_" in name for name in trained(tmp_path / "run"))


@pytest.mark.expensive
def test_lora_trains_a_new_head_and_its_file_holds_it(train, tiny, tmp_path):
    first = tiny.first("pi3")
    words = f"init={first} lora=2 model.train_conf=true conf_freeze=false sky.ckpt=null"
    for step in (1, 2):
        train("pi3", *words.split(), f"max_steps={step}")
        whole = [name for name in trained(tmp_path / "run", step) if ".lora_" not in name]
        assert {name.partition(".")[0] for name in whole} == {"conf_decoder", "conf_head"}
    factors, merged = tmp_path / "lora.safetensors", tmp_path / "merged.safetensors"
    script("pi3/tools/convert.py", "-i", tmp_path / "run", "-o", factors, "--lora_only")
    script("pi3/tools/convert.py", "-i", first, "--lora", factors, "-o", merged)
    states = (load_model(name).state_dict() for name in (merged, tmp_path / "run"))
    torch.testing.assert_close(*states, rtol=1e-4, atol=1e-5)


@pytest.mark.expensive
def test_lora_trains_the_image_input_that_mvdiff_adds(train, tmp_path):
    weights, about = read_weights(SMALL)
    weights["conv_in.weight"] = weights["conv_in.weight"][:, :12].contiguous()
    save_file(weights, tmp_path / "unet.safetensors", {"config": json.dumps(about["config"])})
    words = f"parts.unet={tmp_path}/unet.safetensors from_scratch=false model.block_out_channels=[]"
    train("mvdiff", *words.split(), "lora=2", "warmup_steps=0", "noise.drop_rate=0")
    assert checkpoint(tmp_path / "run", 1)["model"]["conv_in.weight"][:, 12:].any()


RGBD = """
import numpy as np

def Clips():
    video = np.random.default_rng(0).integers(0, 255, (4, 64, 64, 4), np.uint8)
    tracks = np.full((4, 2, 2), 30, np.float32)
    return [{"video": video, "tracks": tracks, "visible": np.ones((4, 2), bool)}]
"""


@pytest.mark.expensive
@pytest.mark.parametrize("option", one_of(["lora=2", "trained_stages=0"], "lora=2"))
def test_a_fourth_channel_trains_in_a_frozen_backbone(option, train, tiny, tmp_path):
    (tmp_path / "rgbd.py").write_text(RGBD)
    first = tiny.first("lbm")
    words = f"init={first} model.in_channels=4 data.root={tmp_path}/rgbd.py:Clips {option}"
    kernel = 0
    for step in (1, 2):
        train("lbm", *words.split(), f"max_steps={step}")
        before, kernel = kernel, checkpoint(tmp_path / "run", step)["model"][INPUT_LAYER][:, 3]
        assert (kernel != before).any()


# ------------------------------------------------------------------------------ its rate

STEPS = 12


def lora_rates(workspace) -> set[float]:
    rows = parts_table(log_of(workspace))
    return {float(rate) for part, _, rate, _ in rows if "LoRA" in part and rate != "frozen"}


@pytest.mark.expensive
@pytest.mark.parametrize("name", all_but(NAMES, long=LARGEST))
def test_lora_learns_at_the_rate_that_it_gets(name, tiny, tmp_path, monkeypatch):
    """Every step has the same batch and dropout. `small` was trained on such data already."""
    monkeypatch.setattr("common.dist.seed_step", lambda seed, step: torch.manual_seed(seed))
    words = f"--lora 4 --overfit true --val null --steps {STEPS} --max_steps {STEPS} --log_every 1"
    fine_tune(tiny.factory, name, tmp_path, *words.split())
    rows = metrics(tmp_path)
    assert rows[STEPS]["loss/loss"] < 0.98 * rows[1]["loss/loss"]


@pytest.mark.expensive
@pytest.mark.parametrize("section", ["none", "small", "base"])
@pytest.mark.parametrize("name", NAMES)
def test_every_section_gives_all_factors_a_high_rate(name, section, tiny):
    """Also those in the encoder, which has a far lower rate in a full fine-tuning.

    `none` is own.yaml as for the published weights.
    """
    words = ["--lora", 2, "--init_section", section]
    words += ["--model.train_conf", "false"] if name == "pi3" else []
    assert min(lora_rates(tiny.start_fine_tuning(name, *words))) >= 2e-4


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_a_users_rate_wins_over_that_of_lora(name, tiny, tmp_path):
    (tmp_path / "mine.yaml").write_text("{lora: 2, lr: 3.0e-6}")
    assert 3e-6 in lora_rates(tiny.start_fine_tuning(name, "--lora", 2, "--lr", 3e-6))
    assert 3e-6 in lora_rates(tiny.start_fine_tuning(name, "--config", tmp_path / "mine.yaml"))


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_only_runs_with_lora_get_its_rate(name, tmp_path):
    own = partial(parse, name, f"config={name}/configs/own.yaml", "init=official")
    (tmp_path / "mine.yaml").write_text("lora: 2")
    in_file = f"config={tmp_path}/mine.yaml"
    assert own(in_file) == own("lora=2")
    assert own(in_file, "lora=null") == own() != own("lora=2") | {"lora": None}
