"""What a new run starts from and says about it, and by which score the best
weights are chosen where only a head trains.
"""

from types import SimpleNamespace

import pytest
import torch
from repetitions import LARGEST, one_of, repetition
from runs import checkpoint, log_of, metrics, parts_table
from short_runs import TWO_STEPS, Tiny
from systems import NAMES, SYSTEMS
from torchvision.models import resnet18

import stereo.train
from common import hub, optim
from common.origins import origins_of
from common.weights import read_weights
from moge.training.sets import measures_of
from moge.training.validation import MEASURES
from stereo.model import FoundationStereo
from stereo.weights import BRANCHES

WIDE = {"model.backbone_dim": 256, "lr": 0}  # lbm with the shape of ResNet-18
EDGENEXT = {"model.cnn_dims": "[48,96,160,304]", "model.cnn_depths": "[3,3,9,3]", "ema": False}


@pytest.fixture
def tiny(tmp_path, tmp_path_factory):
    return Tiny(tmp_path, tmp_path_factory)


def starts(workspace) -> dict[str, str]:
    rows = parts_table(log_of(workspace))
    return {part: it.removeprefix("loaded from ") for part, *_, it in rows}


RANDOM = {
    "lbm": ["ResNet", "feature fusion", "transformer"],
    "stereo": ["EdgeNeXt", "stereo network"],
    "moge": ["encoder", "decoder"],
    "pi3": ["encoder", "decoder", "point head", "camera head", "remaining layers"],
    "mvdiff": ["UNet", "camera embedding", "cross-domain attention"],
}


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "pi3", "mvdiff", long=LARGEST))
def test_every_run_names_the_weights_of_each_part(name, tiny):
    others = ["autoencoder", "image encoder"] if name == "mvdiff" else []
    frozen = dict.fromkeys(others, "mvdiff/tiny")
    first = tiny.first(name)
    assert starts(first) == dict.fromkeys(RANDOM[name], "new") | frozen
    assert [part for part, _, rate, _ in parts_table(log_of(first)) if rate == "frozen"] == others
    tiny.copy_first(name)
    tiny.start(name, TWO_STEPS, {"max_steps": 2})
    resumed = starts(tiny.workspace)
    assert all(resumed.pop(part).endswith("/run/pipeline") for part in others)
    assert resumed == dict.fromkeys(RANDOM[name], "step 1")


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(["lbm", "stereo", "moge", "pi3"], "moge", long=LARGEST))
def test_the_table_has_the_optimizers_rates(name, tiny, tmp_path):
    encoder, *others = RANDOM[name]
    tiny.start(name, {"lr": 3e-4, "encoder_lr": 2e-5})
    rates = {part: rate for part, _, rate, _ in parts_table(log_of(tiny.workspace))}
    assert (rates[encoder], rates[others[-1]]) == ("2e-05", "0.0003")
    output = tiny.start(name, {"freeze_encoder": "true", "workspace": tmp_path / "frozen"})
    assert f"WARNING: newly initialised weights are frozen in: {encoder}" in output


@pytest.mark.expensive
def test_a_part_that_is_half_new_has_two_rows(tiny):
    first = tiny.first("lbm")
    tiny.train("lbm", {"init": first, "model.num_layers": 3, "init_allow": "['*']"})
    rows = parts_table(log_of(tiny.workspace))
    origins = [origin for part, *_, origin in rows if part == "transformer"]
    assert origins == [f"loaded from {first}", "new"]


@pytest.mark.expensive
def test_lbm_starts_from_imagenet_and_resumes_without_it(tiny, tmp_path, monkeypatch):
    resnet = resnet18()
    torch.save(resnet.state_dict(), tmp_path / "resnet.pt")
    with monkeypatch.context() as patch:
        patch.setattr(hub, "download", {"timm/resnet18.tv_in1k": tmp_path / "resnet.pt"}.get)
        tiny.train("lbm", WIDE)
    assert starts(tiny.workspace)["ResNet"] == "timm/resnet18.tv_in1k"
    weights = checkpoint(tiny.workspace, 1)["model"]
    assert torch.equal(weights["backbone.layer3.1.conv2.weight"], resnet.layer3[1].conv2.weight)
    monkeypatch.setattr(hub, "download", None)
    output = tiny.start("lbm", WIDE, {"max_steps": 2})
    assert "resumed at step 1" in output and "random" not in output


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("name", "options", "file", "switch"),
    [
        ("lbm", WIDE, "resnet18", "allow_random_backbone"),
        pytest.param("stereo", EDGENEXT, "cnn_checkpoint", "allow_random_cnn", marks=repetition),
    ],
)
def test_without_internet_a_random_start_needs_its_switch(
    name, options, file, switch, tiny, tmp_path, monkeypatch
):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "empty"))
    line = tiny.train(name, options, code=2).splitlines()[-1]
    assert line.startswith("error: ") and f"--{file}" in line and f"--{switch}" in line
    tiny.train(name, options, {switch: "true"})
    assert set(starts(tiny.workspace).values()) == {"new"}


@pytest.mark.expensive
def test_stereo_fetches_the_edgenext_beside_a_file_for_the_vit(tmp_path, monkeypatch):
    source = FoundationStereo(vit_size="vits").feature
    cnn = torch.nn.ModuleDict({"stem": source.stem, "stages": source.stages})
    torch.save(cnn.state_dict(), tmp_path / "cnn.pt")
    torch.save(source.dino.depth_anything.state_dict(), tmp_path / "vit.pt")
    monkeypatch.setattr(hub, "download", {BRANCHES["cnn"].source: tmp_path / "cnn.pt"}.get)
    cfg = stereo.train.parse([f"vit_checkpoint={tmp_path / 'vit.pt'}", "model.vit_size=vits"])
    model = stereo.train.build_model(cfg, {}, SimpleNamespace(text=print))
    assert torch.equal(model.feature.stem[0].weight, source.stem[0].weight)
    parts = "feature.dino.weight", "feature.stem.weight", "cnet.weight"
    expected = [str(tmp_path / "vit.pt"), BRANCHES["cnn"].source, "new"]
    assert [origins_of(model).of(name) for name in parts] == expected


# ------------------------------------------------------------------------------ the best weights


@pytest.mark.expensive
def test_the_confidence_stage_has_a_new_head_and_is_chosen_by_its_loss(tiny, tmp_path):
    first = tiny.first("pi3")
    stage = {"init": first, "model.train_conf": "true", "sky.ckpt": "null", "val.first": "false"}
    options = {"max_steps": 6, "save_every": 2, "lr": 1e-3}
    tiny.train("pi3", SYSTEMS["pi3"].validate, stage, options)
    loaded = dict.fromkeys(RANDOM["pi3"], str(first))
    assert starts(tiny.workspace) == loaded | {"confidence head": "new"}
    rows = metrics(tmp_path / "run")
    assert len({rows[step]["val/point_error"] for step in (2, 4, 6)}) == 1
    assert min((2, 4, 6), key=lambda step: rows[step]["val/loss/confidence"]) == 6
    assert read_weights(tmp_path / "run")[1]["step"] == 6


@pytest.mark.expensive
def test_without_a_score_that_can_change_the_last_weights_count(tiny, tmp_path):
    """Pi3X's layers for known cameras: the validation gives it images alone."""
    x = {"model.network": "pi3x", "model.train_conf": "true", "conf_freeze": "false"}
    x |= {"model.metric_dim": 16, "model.metric_heads": 1, "model.conv_widths": "[32,32,32]"}
    x |= {"sky.ckpt": "null", "lora": 2, "lora_layers": "['pose_inject_blk.*']", "max_steps": 4}
    assert "the final weights" in tiny.train("pi3", SYSTEMS["pi3"].validate, x)
    assert read_weights(tmp_path / "run")[1]["step"] == 4


@pytest.mark.parametrize(
    ("trained", "first"),
    [
        ("neck", "depth_scale_invariant.rel"),
        ("points_head", "depth_scale_invariant.rel"),
        ("scale_head", "depth_metric.rel"),
        ("normal_head", "normal.mae"),
        ("mask_head", None),
    ],
)
def test_moge_is_chosen_by_the_score_of_the_head_that_trains(trained, first):
    parts = ("encoder", "neck", "points_head", "scale_head", "normal_head", "mask_head")
    model = torch.nn.ModuleDict({part: torch.nn.Linear(1, 1) for part in parts})
    model.version = "v2"
    groups = [{"params": {"include": [f"{trained}.*"]}, "lr": 1e-3}, {"lr": 0}]
    optimizer = optim.build_optimizer(model, {"type": "AdamW", "params": groups})
    found = measures_of(model, [optimizer])
    assert [measure.name for measure in found[:1]] == ([first] if first else [])
    assert {it.name for it in found} == ({it.name for it in MEASURES} if first else set())
