"""lbm/weights.py and tools/convert.py: official files, other sizes, and the settings and parts that
a fine-tuning keeps.
"""

import argparse
import json
import shutil
from argparse import Namespace
from pathlib import Path

import numpy as np
import pytest
import runs
import torch
from repetitions import one_of, repetition
from runs import checkpoint, metrics, script
from systems import tiny_data
from tiny_lbm import SIZE, SMALL, assert_same, small

from common.weights import read_weights
from lbm import export, train
from lbm.model import LBM
from lbm.readers import load_frames, load_tracks
from lbm.tools.data import write_sequence
from lbm.weights import load_model, load_resnet18, load_weights, settings_of_run, stored_settings


@pytest.mark.expensive
def test_official_files_load(tmp_path):
    model, other = small(), small(seed=1)
    state = other.state_dict()
    training = {"model": {f"module.{k}": v for k, v in state.items()}, "optimizer": {}, "epoch": 3}
    training["args"] = argparse.Namespace(**SMALL, lr=5e-4, epoch_num=150, amp=True)
    for name, content in (("released", {"model": state}), ("training", training), ("bare", state)):
        torch.save(content, tmp_path / f"{name}.pt")
        load_weights(model, tmp_path / f"{name}.pt")
        assert all(torch.equal(v, state[k]) for k, v in model.state_dict().items())
    ours = {"model": state, "config": SMALL | {"input_size": list(SIZE)}}
    torch.save(ours, tmp_path / "ours.pt")
    for name in ("ours", "training"):
        loaded = load_model(tmp_path / f"{name}.pt")
        assert not loaded.training and loaded.memory_size == SMALL["memory_size"]
        assert torch.equal(loaded.backbone.proj1.weight, state["backbone.proj1.weight"])


def test_memory_of_another_size_is_interpolated(tmp_path):
    torch.save(small(memory_size=5).state_dict(), tmp_path / "five.pt")
    model = small(memory_size=3)
    load_weights(model, tmp_path / "five.pt")
    want = small(memory_size=5).with_memory_size(3).transformer.layers[1].stream_time_emb
    assert torch.equal(model.transformer.layers[1].stream_time_emb, want)


@pytest.mark.expensive
def test_weights_that_do_not_fit_are_named(tmp_path):
    state = small().state_dict()
    del state["backbone.proj1.bias"]
    torch.save(state, tmp_path / "partial.pt")
    with pytest.raises(ValueError, match=r"backbone\.proj1\.bias"):
        load_weights(small(), tmp_path / "partial.pt")
    torch.save(small(input_size=(64, 64)).state_dict(), tmp_path / "size.pt")
    with pytest.raises(ValueError, match=r"input_size \[64, 64\].*\[384, 512\]"):
        load_model(tmp_path / "size.pt")


@pytest.mark.expensive
def test_weights_serve_another_input_size(tmp_path):
    state = small(input_size=(64, 64)).state_dict()
    torch.save({"model": state, "config": SMALL | {"input_size": [64, 64]}}, tmp_path / "size.pt")
    model = small()
    assert "input_size [64, 96]" in load_weights(model, tmp_path / "size.pt")
    place, old = (
        weights["backbone.frame_pos_embedding"] for weights in (model.state_dict(), state)
    )
    assert torch.allclose(place.mean((2, 3)), old.mean((2, 3)), atol=0.02)
    assert torch.allclose(place[..., 1::3], (old[..., 0::2] + old[..., 1::2]) / 2, atol=1e-6)
    same = load_model(tmp_path / "size.pt", input_size=SIZE).state_dict()
    assert all(torch.equal(value, same[name]) for name, value in model.state_dict().items())


@pytest.mark.expensive
def test_weights_of_a_gpu_kernel_load_and_convert_without_it(tmp_path):
    state, config = small().state_dict(), SMALL | {"input_size": list(SIZE), "msda": "mmcv"}
    torch.save({"model": state, "config": config}, tmp_path / "weights.pt")
    assert load_model(tmp_path / "weights.pt").transformer.vis_layer.kernel == "auto"
    script("lbm/tools/convert.py", "-i", tmp_path / "weights.pt", "-o", tmp_path / "lbm.pt")
    released = torch.load(tmp_path / "lbm.pt", weights_only=True)
    assert released.keys() == {"model", "config"}
    torch.testing.assert_close(released["model"], state, rtol=0, atol=0)


@pytest.mark.expensive
def test_torchvision_resnet18_loads(tmp_path):
    from torchvision.models import resnet18

    torch.manual_seed(3)
    theirs = resnet18().eval()
    torch.save(theirs.state_dict(), tmp_path / "resnet18.pth")
    model = LBM(input_size=SIZE).eval()
    load_resnet18(model, tmp_path / "resnet18.pth")
    x = torch.randn(1, 3, 64, 64)
    stem = theirs.maxpool(theirs.relu(theirs.bn1(theirs.conv1(x))))
    want = theirs.layer3(theirs.layer2(theirs.layer1(stem)))
    ours = model.backbone
    assert_same([ours.layer3(ours.layer2(ours.layer1(x)))], [want], 1e-5)


SHAPE = {"input_size": [64, 64], "embed_dim": 32, "num_layers": 2, "num_neighbors": 2}
SHAPE |= {"top_k_regions": 2, "memory_size": 2, "dropout": 0.0, "random_memory_mask_drop": 0.0}
SHAPE |= {"visibility_threshold": 0.1}  # so that it remembers


@pytest.fixture(scope="module")
def refined(tmp_path_factory) -> Path:
    """Tiny weights that are marked as `base` is."""
    torch.manual_seed(0)
    path = tmp_path_factory.mktemp("refined") / "first.pt"
    content = {"model": LBM(**SHAPE).state_dict(), "config": SHAPE}
    torch.save(content | {"inference": {"refine": True}}, path)
    return path


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["a.pt", "a.safetensors"])
def test_convert_writes_the_format_of_the_suffix(refined, tmp_path, name):
    script("lbm/tools/convert.py", "-i", refined, "-o", tmp_path / name)
    weights, about = read_weights(tmp_path / name)
    assert about == {"config": SHAPE, "inference": {"refine": True}}
    torch.testing.assert_close(weights, read_weights(refined)[0], rtol=0, atol=0)


OTHER_VALUES = {
    "input_size": ([256, 320], "config: input_size: [256, 320]"),
    "embed_dim": (64, "no option for embed_dim: 64"),
    "backbone_dim": (128, "no option for backbone_dim: 128"),
    "in_channels": (4, "no option for in_channels: 4"),
    "num_layers": (2, "config: num_layers: 2"),
    "num_heads": (8, "config: num_heads: 8"),
    "num_neighbors": (4, "config: num_neighbors: 4"),
    "top_k_regions": (4, "config: top_k_regions: 4"),
    "memory_size": (6, "config: memory_size: 6"),
    "visibility_threshold": (0.5, "model.visibility_treshold = 0.5"),
    "spatial_penalty": (100, "spa_corr_thre: 100"),
    "dropout": (0.0, ""),
    "random_memory_mask_drop": (0.0, ""),
    "msda": ("torch", ""),
    "checkpointing": (True, ""),
}


def test_convert_says_what_to_set_for_every_argument(tmp_path):
    assert OTHER_VALUES.keys() == LBM.__init__.__kwdefaults__.keys()
    for key, (value, advice) in OTHER_VALUES.items():
        torch.save({"model": {"a": torch.ones(1)}, "config": {key: value}}, tmp_path / "in.pt")
        output = script("lbm/tools/convert.py", "-i", tmp_path / "in.pt", "-o", tmp_path / "out.pt")
        always = 0 if "no option" in advice else 1  # the size of the memory
        assert advice in output and output.count("WARNING") == always + bool(advice), key


# ------------------------------------------------------------------------------ fine-tuning


@pytest.fixture(scope="module")
def data(tmp_path_factory) -> Path:
    return tiny_data(tmp_path_factory, "lbm")


def relabelled(data: Path, folder: Path, has_hidden: bool) -> Path:
    """The tiny clips with every other point hidden after frame 0, or of unknown visibility."""
    for clip in (data / "movi_f").glob("0*"):
        coords, hidden, _ = load_tracks(clip)
        hidden[::2, 1:] = True
        known = np.ones_like(hidden) if has_hidden else ~hidden
        video = load_frames(clip, coords.shape[1])
        write_sequence(folder / clip.name, video, coords.swapaxes(0, 1), ~hidden.T, known.T)
    return folder


def fine_tune(root: Path, init: Path, workspace: Path, *more: str, code: int = 0) -> str:
    words = "data.frames=2 data.points=8 data.check=false data.aug_scale=0.1 val.root=null"
    words += " batch_size=1 max_steps=1 log_every=1 workers=0 amp=off weight_decay=0 epochs=1"
    paths = f"data.root={root}", f"init={init}", f"workspace={workspace}"
    config = "--config", "lbm/configs/own.yaml"
    return script("lbm/train.py", *config, *words.split(), *paths, *more, code=code)


def test_the_included_weights_have_their_settings():
    assert stored_settings("base") == {"refine": True} and stored_settings("small") == {}
    base = load_model("base")
    assert (base.default_memory_size, base.spatial_penalty) == (20, 100)


@repetition
def test_a_run_passes_on_its_settings(data, refined, tmp_path, monkeypatch):
    run, videos = tmp_path / "run", data / "tapvid_davis.pkl"
    init = shutil.copy(refined, tmp_path)
    validation = f"val.root={videos}", "val.memory_size=3", "val.drawn=0"
    fine_tune(data / "movi_f", init, run, *validation)
    Path(init).unlink()
    fine_tune(data / "movi_f", init, run, *validation, "max_steps=2")
    wanted = {"memory_size": 3}  # refinement can undo what a fine-tuning has learned
    assert stored_settings(run) == stored_settings(f"{run}:2") == wanted

    def evaluate(*options: str) -> dict:
        words = "--checkpoint", run, "--data", videos, "--out", tmp_path / "scores.json"
        script("lbm/eval.py", *words, *options)
        return json.loads((tmp_path / "scores.json").read_text())

    progress = json.loads((run / "progress.json").read_text())
    best = progress["scores"][str(progress["best"])]["own"]["error"]
    own, official = evaluate(), evaluate("--benchmark", "davis")["options"]
    assert own["run"]["error"] == best and own["options"]["memory_size"] == 3
    assert (official["memory_size"], official["refine"]) == (20, False)

    sizes = []
    real = LBM._remembering
    monkeypatch.setattr(LBM, "_remembering", lambda *it: sizes.append(it[1]) or real(*it))
    monkeypatch.setattr(export, "export_model", lambda *_: None)
    monkeypatch.setattr("sys.argv", ["", "--checkpoint", str(run), "--out", f"{tmp_path}/a.onnx"])
    export.main()
    frames = load_frames(data / "movi_f/0000", 3)
    load_model(run).infer(frames, 1)
    load_model(run).infer(frames, 1, 20)
    words = "lbm/infer.py", data / "movi_f/0000/frames", "--checkpoint", run, "--grid", 1
    words += ("--no_video",)
    assert "refined with" in script(*words, "--out", tmp_path / "a", "--refine")
    assert "unrefined" in script(*words, "--out", tmp_path / "b", "--memory_size", 5)
    assert sizes == [3, 3, 20, 3, 5]


@pytest.mark.parametrize(
    ("options", "memory_size"),
    [
        ("", 7),
        ("val.root=v", 7),
        ("val.memory_size=3", 7),  # without a validation
        ("val.root=v val.memory_size=3", 3),
        ("val.root=v val.dataset=kinetics", 36),
        ("val.root=v val.memory_size=null", None),
    ],
)
def test_the_memory_is_that_of_the_validation_or_else_of_init(tmp_path, options, memory_size):
    torch.save({"model": {"a": torch.ones(1)}, "inference": {"memory_size": 7}}, tmp_path / "a.pt")
    cfg = train.parse([f"init={tmp_path}/a.pt", *options.split()])
    assert settings_of_run(cfg, {}).get("memory_size") == memory_size


@pytest.mark.expensive
def test_only_the_option_leaves_the_visibility_head_alone(data, refined, tmp_path):
    root = relabelled(data, tmp_path / "clips", has_hidden=False)
    first = read_weights(refined)[0]
    output = fine_tune(root, refined, tmp_path / "run", "train_visibility=false")
    output += fine_tune(root, refined, tmp_path / "run", "train_visibility=false", "max_steps=3")
    assert "no gradient" not in output and "train_visibility changes" not in output
    last = checkpoint(tmp_path / "run", 3)["model"]
    changed = [key for key in first if not torch.equal(first[key], last[key])]
    assert len(changed) > 100 and [key for key in changed if ".vis_" in key] == []

    hidden = relabelled(data, tmp_path / "hidden", has_hidden=True)
    others = {"asked": (root, "train_visibility=true"), "labelled": (hidden,)}
    others["key points"] = root, "model.visibility_threshold=0.9"
    replay = "data.replay=1", f"data.replay_from={hidden}"
    others["replayed"] = root, "train_visibility=false", *replay
    for name, (clips, *options) in others.items():
        fine_tune(clips, refined, tmp_path / name, *options)
        is_balanced = "train_visibility: balanced" in (tmp_path / name / "config.yaml").read_text()
        assert is_balanced == (name == "key points")
        assert metrics(tmp_path / name)[1]["loss/visibility"] > 0, name


@pytest.mark.expensive
def test_lora_trains_on_the_running_statistics(data, refined, tmp_path):
    def first_loss(name: str, *options: str) -> float:
        fine_tune(data / "movi_f", refined, tmp_path / name, *options)
        return metrics(tmp_path / name)[1]["loss/loss"]

    frozen = first_loss("frozen", "bn=frozen")
    assert first_loss("lora", "lora=2") == pytest.approx(frozen, rel=1e-5)
    assert first_loss("train", "lora=2", "bn=train") != pytest.approx(frozen, rel=1e-3)


# ------------------------------------------------------------------------ options in official files

OFFICIAL = {"input_size": [32, 64], "embed_dim": 32, "num_layers": 2}
CHANGED = {"memory_size": 5, "top_k_regions": 2}


def loaded_lbm(content: dict, is_converted: bool, folder: Path) -> LBM:
    path = folder / "checkpoint.pt"
    torch.save(content, path)
    if is_converted:
        script("lbm/tools/convert.py", "-i", path, "-o", folder / "out/lbm.pt")
        path = folder / "out/lbm.pt"
    return load_model(path)


@pytest.mark.parametrize("is_converted", one_of([False, True], False))
def test_the_options_in_an_official_lbm_file_build_its_network(is_converted, tmp_path):
    weights = LBM(**OFFICIAL, **CHANGED).state_dict()
    args = Namespace(**OFFICIAL, **CHANGED, lr=5e-4, movi_f_root="/data/kubric", amp=True)
    content = {"model": {f"module.{key}": it for key, it in weights.items()}, "args": args}
    model = loaded_lbm(content, is_converted, tmp_path)
    assert (model.memory_size, model.transformer.layers[0].candidates) == (5, 2)
    assert runs.difference(model.state_dict(), weights) == []


@pytest.mark.expensive
@pytest.mark.parametrize("is_converted", one_of([False, True], False))
def test_the_options_of_a_users_own_lbm_trainer_are_not_read(is_converted, tmp_path):
    weights = LBM().state_dict()
    content = {"model": weights, "args": Namespace(input_size=224, memory_size=None)}
    model = loaded_lbm(content, is_converted, tmp_path)
    assert runs.difference(model.state_dict(), weights) == []
