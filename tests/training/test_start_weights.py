"""What a new run starts from and says about it, what a run that has begun keeps, and by which score
the best weights are chosen where only a head trains.
"""

import json
from types import SimpleNamespace

import pytest
import torch
from repetitions import LARGEST, one_of, repetition
from runs import ROOT, checkpoint, log_of, metrics, parts_table
from short_runs import TWO_STEPS, Tiny
from systems import NAMES, SYSTEMS
from torchvision.models import resnet18

import moge.eval
import moge.train
import pi3.training.old_runs
import pi3.train
import stereo.train
from common import config, optim
from common.resume.saved import Saved
from common.scoring.results import Measure
from common.weights import read_weights
from common.zoo import hub
from common.zoo.origins import origins_of
from stereo.model import FoundationStereo
from stereo.weights import BRANCHES, build_model

WIDE = {"model.backbone_dim": 256, "lr": 0}  # lbm with the shape of ResNet-18
EDGENEXT = {"model.cnn_dims": "[48,96,160,304]", "model.cnn_depths": "[3,3,9,3]", "ema": False}


@pytest.fixture
def tiny(tmp_path, tmp_path_factory):
    return Tiny(tmp_path, tmp_path_factory)


def starts(workspace) -> dict[str, str]:
    rows = parts_table(log_of(workspace))
    return {part: it.removeprefix("loaded from ") for part, *_, it in rows}


def forget(workspace, key: str) -> None:
    """Make a run one of a version without this option, whose checkpoints had no record."""
    for path in workspace.glob("checkpoint/*_optimizer.pt"):
        training = torch.load(path, weights_only=True)
        training["started_from"] = training.pop("record")["checkpoint"]
        torch.save(training, path)
    stored = config.read(workspace / "config.yaml")
    del stored[key]
    config.save(stored, workspace / "config.yaml")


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
def test_without_internet_and_runs_that_began_at_random(
    name, options, file, switch, tiny, tmp_path, monkeypatch
):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "empty"))
    line = tiny.train(name, options, code=2).splitlines()[-1]
    assert line.startswith("error: ") and f"--{file}" in line and f"--{switch}" in line
    tiny.train(name, options, {switch: "true"})
    assert set(starts(tiny.workspace).values()) == {"new"}
    forget(tiny.workspace, switch)
    for step, launch in ((2, tiny.train), (3, tiny.start)):
        assert "this run started with a random" in launch(name, options, {"max_steps": step})
        assert config.read(tmp_path / "run" / "config.yaml")[switch] is True


@pytest.mark.expensive
def test_stereo_fetches_the_edgenext_beside_a_file_for_the_vit(tmp_path, monkeypatch):
    source = FoundationStereo(vit_size="vits").feature
    cnn = torch.nn.ModuleDict({"stem": source.stem, "stages": source.stages})
    torch.save(cnn.state_dict(), tmp_path / "cnn.pt")
    torch.save(source.dino.depth_anything.state_dict(), tmp_path / "vit.pt")
    monkeypatch.setattr(hub, "download", {BRANCHES["cnn"].source: tmp_path / "cnn.pt"}.get)
    cfg = stereo.train.parse([f"vit_checkpoint={tmp_path / 'vit.pt'}", "model.vit_size=vits"])
    model = build_model(cfg, SimpleNamespace(text=print))
    assert torch.equal(model.feature.stem[0].weight, source.stem[0].weight)
    parts = "feature.dino.weight", "feature.stem.weight", "cnet.weight"
    expected = [str(tmp_path / "vit.pt"), BRANCHES["cnn"].source, "new"]
    assert [origins_of(model).of(name) for name in parts] == expected


@pytest.mark.expensive
def test_a_moge_run_keeps_the_zoom_that_it_began_with(tiny, tmp_path):
    entries = moge.train.parse(["--config", "moge/configs/v1.json"]).data.datasets
    assert [entry.fov_range_relative for entry in entries] == [[0.5, 1.0]] * 3
    today = entries[1] | {"label_type": "synthetic"}
    before = {key: value for key, value in today.items() if key != "fov_range_relative"}

    def zoom_after(step, entry, **options):
        (tmp_path / "data.json").write_text(json.dumps({"data": {"datasets": [entry]}}))
        output = tiny.train("moge", {"config": tmp_path / "data.json", "max_steps": step}, options)
        stored = config.read(tmp_path / "run" / "config.yaml").data.datasets[0]
        return stored.get("fov_range_relative"), "as when this run started" in output

    assert zoom_after(1, before) == (None, False)
    assert zoom_after(2, today) == zoom_after(3, today) == (None, True)
    typed = {"data.datasets.0.fov_range_relative": "[0.5,1.0]"}
    assert zoom_after(4, today, **typed) == ([0.5, 1.0], False)


def test_own_yaml_of_pi3_keeps_a_file_of_the_published_weights(tmp_path, monkeypatch):
    def init(saved, *words):
        cfg = pi3.train.parse(["--config", str(ROOT / "pi3/configs/own.yaml"), *words])
        pi3.training.old_runs.keep_init(cfg, saved, SimpleNamespace(text=print))
        return cfg.init

    monkeypatch.chdir(tmp_path)
    file = "ckpts/Pi3/model.safetensors"
    saved = lambda: Saved(folder=tmp_path / "checkpoint", step=1)
    assert init(None) == "official"
    config.save({"init": file}, tmp_path / "config.yaml")
    assert init(saved()) == file
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).touch()
    assert init(None) == "official" == init(saved(), "init=official")
    config.save({"init": "official"}, tmp_path / "config.yaml")
    assert init(saved()) == "official"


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
    groups = [{"params": {"include": [f"{trained}.*"]}, "lr": 1e-3}, {"lr": 0}]
    optimizer = optim.build_optimizer(model, {"type": "AdamW", "params": groups})
    names = ("depth_scale_invariant.rel", "depth_metric.rel", "normal.mae")
    measures = [Measure(name, name) for name in names]
    found = moge.eval.changing_first(measures, SimpleNamespace(model=model, optimizer=optimizer))
    assert [measure.name for measure in found[:1]] == ([first] if first else [])
    assert len(found) == (3 if first else 0)
