"""What a run starts from, part by part, and what its log says about that."""

import shutil
from types import SimpleNamespace

import pytest
import torch
from repetitions import LARGEST, all_but, long_only, one_of, repetition
from runs import ROOT, checkpoint, log_of, metrics, parts_table, script
from short_runs import TWO_STEPS
from short_runs import tiny as tiny
from systems import NAMES, SYSTEMS
from torchvision.models import resnet18

import stereo.train
from common import hub
from common.origins import origins_of
from common.weights import read_weights
from stereo.model import FoundationStereo
from stereo.weights import BRANCHES

WIDE = {"model.backbone_dim": 256, "lr": 0}  # lbm with the shape of ResNet-18
EDGENEXT = {"model.cnn_dims": "[48,96,160,304]", "model.cnn_depths": "[3,3,9,3]", "ema": False}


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
    assert any("WARNING" in line and f"in: {encoder}" in line for line in output.splitlines())


@pytest.mark.expensive
@pytest.mark.parametrize("name", all_but(NAMES, long=LARGEST))
def test_init_from_a_run_names_its_step(name, tiny):
    first = tiny.first(name)
    output = tiny.start(name, {"init": first}, {"from_scratch": False} if name == "mvdiff" else {})
    assert f" from {first}, step 1" in output


@pytest.mark.expensive
def test_mvdiff_resumes_without_its_init(tiny, tmp_path):
    init = {"init": shutil.copytree(ROOT / "mvdiff" / "tiny", tmp_path / "start")}
    tiny.train("mvdiff", init)
    shutil.rmtree(init["init"])
    assert "resumed at step 1" in tiny.train("mvdiff", init, {"max_steps": 2})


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


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("moge", "init=small backbone_weights=other.pt"),
        ("pi3", "init=small encoder_weights=other.pt"),
        ("pi3", "load_vggt=true encoder_weights=other.pt"),
        ("pi3", "load_vggt=false vggt_path=other.pt"),
        ("stereo", "init=small cnn_checkpoint=other.pt"),
        ("lbm", "init=small model.embed_dim=64 init_allow=* resnet18=other.pt"),
    ],
)
def test_weights_that_would_be_ignored_are_refused(name, words, tiny):
    output = script(*tiny.words(name), *words.split(), code=2)
    assert f"error: {words.split()[-1]} " in output and "ignored" in output


# ------------------------------------------------------------------------------ new heads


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
def test_a_confidence_head_in_the_weights_freezes_nothing(tiny, tmp_path):
    options = {"model.train_conf": "true", "conf_freeze": "false", "workspace": tmp_path / "first"}
    tiny.train("pi3", options, {"sky.ckpt": "null"})
    for step in (1, 2):
        tiny.train("pi3", {"init": tmp_path / "first", "sky.ckpt": "null", "max_steps": step})
        groups = checkpoint(tiny.workspace, step, "optimizer")["optimizers"][0]["param_groups"]
        assert any(name.startswith("decoder.") for it in groups for name in it["param_names"])


@pytest.mark.expensive
def test_a_part_that_is_half_new_has_two_rows(tiny):
    first = tiny.first("lbm")
    tiny.train("lbm", {"init": first, "model.num_layers": 3, "init_allow": "['*']"})
    rows = parts_table(log_of(tiny.workspace))
    origins = [origin for part, *_, origin in rows if part == "transformer"]
    assert origins == [f"loaded from {first}", "new"]


NEW = {
    "lbm": "transformer.vis_head",
    "stereo": "classifier",
    "moge": "head.projects",
    "pi3": "camera_head",
    "mvdiff": "conv_out",
}


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["moge", *long_only("lbm", "pi3", "stereo", "mvdiff")])
def test_init_allow_names_what_is_new_or_left_over(name, tiny, tmp_path):
    """The error's own advice makes the run start, from all other weights."""
    old = shutil.copytree(tiny.first(name), tmp_path / "old")
    saved = checkpoint(old, 1)
    new = NEW[name]
    kept = {key: value for key, value in saved["model"].items() if not key.startswith(f"{new}.")}
    saved["model"] = kept | {"old_head.0.weight": torch.ones(1)}
    file = old / "checkpoint" / "changed.pt"
    torch.save(saved, file)
    words = tiny.words(name, {"init": file}, {"from_scratch": False} if name == "mvdiff" else {})
    advice = script(*words, code=2).split()[-1]
    assert advice == f"init_allow={new},old_head"
    assert "old_head.0.weight" in script(*words, advice)
    key = next(key for key, value in kept.items() if value.ndim > 1)
    trained = checkpoint(tiny.workspace, 1)["model"]
    torch.testing.assert_close(trained[key], kept[key], atol=5e-3, rtol=0)
