"""stereo/weights.py and tools/convert.py: official files, and the settings that weights carry."""

import json
import shlex
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import runs
import torch
import yaml
from runs import ROOT, call, checkpoint, log_of, metrics, script

from common import config
from stereo import baselines, export
from stereo import weights as stereo_weights
from stereo.codec import read_disparity
from stereo.model import FoundationStereo
from stereo.options import complete, parse
from stereo.tools.data import write_pair
from stereo.tools.textures import textured_pair
from stereo.weights import LOOKUP_KERNEL, PATCH_KERNEL, load_model, read_network

pytestmark = pytest.mark.usefixtures("run_opencv_once")


@pytest.mark.expensive
@pytest.mark.filterwarnings("ignore:for .*copying from a non-meta parameter")
def test_published_files_load_by_name(tmp_path):
    """As released: {"model": ...}, and a cfg.yaml beside it, which does not name the ViT's size."""
    for width, name in {384: "vits", 768: "vitb", 1024: "vitl"}.items():
        kernels = {PATCH_KERNEL: torch.zeros(width, 1), LOOKUP_KERNEL: torch.zeros(1)}
        assert stereo_weights.vit_size(kernels, "a file") == name
    table = json.loads((ROOT / "tests/parity/cases/stereo/state_dict_vits.json").read_text())
    state = {f"module.{name}": torch.zeros(()).expand(shape) for name, shape in table.items()}
    path = tmp_path / "model_best_bp2.pth"
    torch.save({"model": state, "global_step": 200000}, path)
    theirs = "corr_implementation: reg\nmax_disp: 320\nmixed_precision: true\n"
    (tmp_path / "cfg.yaml").write_text(theirs)
    with torch.device("meta"):
        model = load_model(path, "meta")
    assert model.feature.mono_dim == 32 and model.max_disp == 320
    state.popitem()
    torch.save({"model": state}, path)
    with torch.device("meta"), pytest.raises(ValueError, match="is missing"):
        load_model(path, "meta")


@pytest.mark.expensive
def test_weights_of_the_edgenext_alone(tmp_path):
    model = FoundationStereo(vit_size=None, cnn_dims=(16, 24, 32, 40), cnn_depths=(1, 1, 1, 1))
    weights = {"head.fc.weight": torch.zeros(2)}
    for name, value in model.feature.state_dict().items():
        if name.startswith("st"):
            weights[name] = torch.zeros_like(value)
    torch.save(weights, tmp_path / "edgenext.pth")
    start = {"init": None, "vit_checkpoint": None, "cnn_checkpoint": tmp_path / "edgenext.pth"}
    start["model"] = SimpleNamespace(vit_size=None)
    stereo_weights.initial_weights(model, SimpleNamespace(**start), print)
    assert not model.feature.stem[0].weight.any()
    assert not model.feature.stages[2].blocks[0].gamma.any()


@pytest.mark.expensive
def test_weights_keep_the_arguments_of_their_network(tmp_path):
    small = {"vit_size": None, "volume_dim": 8, "cnn_dims": (16, 24, 32, 40), "max_disp": 64}
    small |= {"cnn_depths": (1, 1, 1, 1), "hidden_dims": (16, 16, 16)}
    small |= {"legacy_head_attention": True}
    model = FoundationStereo(**small)
    saved = {"model": model.state_dict(), "model_config": small | {"low_memory": False}}
    torch.save(saved, tmp_path / "00000007.pt")
    loaded = load_model(tmp_path / "00000007.pt")
    assert loaded.max_disp == 64 and loaded.cost_agg.atts["4"].sa[0].self_attn.over_heads


VITS = {LOOKUP_KERNEL: torch.zeros(1), PATCH_KERNEL: torch.zeros(384)}  # what tells the network


def convert(source, target, code=0) -> str:
    return script("stereo/tools/convert.py", "-i", source, "-o", target, code=code)


def test_converted_weights_have_what_the_official_code_reads(tmp_path):
    source, target = tmp_path / "in.pth", tmp_path / "out/model.pth"
    torch.save({"model": VITS, "config": {"max_disp": 192}, "step": 7}, source)
    assert "cannot load" not in convert(source, target)
    expected = {"vit_size": "vits", "max_disp": 192, "corr_levels": 2, "corr_radius": 4}
    expected |= {"hidden_dims": [128] * 3, "n_gru_layers": 3, "n_downsample": 2}
    beside = target.with_name("cfg.yaml")
    assert yaml.safe_load(beside.read_text()) == expected | {"mixed_precision": True}
    stored = torch.load(target, weights_only=True)
    assert (stored["global_step"], stored["epoch"]) == (7, 0)

    # A published file keeps its values, also in a folder that an earlier version has written
    published = expected | {"mixed_precision": False, "valid_iters": 16}
    (tmp_path / "cfg.yaml").write_text(yaml.safe_dump(published))
    torch.save({"model": VITS, "global_step": 9, "epoch": 3}, source)
    beside.write_text("vit_size: vits\nmax_disp: 192\n")
    convert(source, target)
    assert yaml.safe_load(beside.read_text()) == published
    stored = torch.load(target, weights_only=True)
    assert (stored["global_step"], stored["epoch"]) == (9, 3)
    assert "cfg.yaml" in convert("small", target, code=2)  # which is of another network


@pytest.mark.parametrize(
    "config, inference, told",
    [
        ({}, {}, ["attend over disparities"]),
        ({"legacy_head_attention": True, "corr_levels": 4}, {"iters": 32}, ["attend over heads"]),
        ({}, {"iters": 8, "refine": True}, ["disparities", "--valid_iters 8", "--no-refine"]),
        ({"hidden_dims": [64] * 3}, {}, ["does not support hidden_dims"]),
        ({"n_gru_layers": 2}, {}, ["does not support n_gru_layers=2"]),
    ],
)
def test_convert_names_what_the_official_code_does_otherwise(config, inference, told, tmp_path):
    torch.save({"model": VITS, "config": config, "inference": inference}, tmp_path / "in.pth")
    _, *lines = convert(tmp_path / "in.pth", tmp_path / "out/model.pth").splitlines()
    assert all(words in line for words, line in zip(told, lines, strict=True))


@pytest.mark.expensive
def test_converted_weights_follow_the_suffix_and_keep_their_settings(tmp_path):
    for _ in range(2):  # the second time beside its own cfg.yaml
        assert "cannot load" in convert("base", tmp_path / "model.pt")
    convert(tmp_path / "model.pt", tmp_path / "again.safetensors")
    base = load_model("base").state_dict()
    for path in (tmp_path / "model.pt", tmp_path / "again.safetensors"):
        model = load_model(path)
        assert model.inference_settings == {"iters": 1, "refine": True}
        assert all(torch.equal(value, base[key]) for key, value in model.state_dict().items())


# ------------------------------------------------------------------------ iterations and refinement

TRAIN = """stereo/train.py --config stereo/configs/own.yaml batch_size=1 data.image_sizes=[[64,64]]
    train_iters=1 data.replay=0 data.check=false val.keep=off workers=0 amp=off ema=false
    checkpointing=false"""
LEFT, RIGHT, TRUTH = textured_pair(np.random.default_rng(0), (64, 96))


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """Pairs, and `run`: a copy of base, fine-tuned for a step. It is better without SGBM."""
    place = tmp_path_factory.mktemp("settings")
    for part in ("train", "val"):
        write_pair(place / part, "0", [LEFT, RIGHT], [TRUTH])
    for path in place.glob("train/left/rgb/*"):  # so that it is no copy of the held-out file
        path.write_bytes(path.read_bytes() + b"\0")
    shutil.copy(ROOT / "stereo/base.safetensors", place / "copy.safetensors")
    train(place, "run", f"init={place}/copy.safetensors", "val.iters=2", "steps=1")
    return place


def train(place, name, *more) -> str:
    places = f"data.datasets.0.path={place}/train", f"workspace={place / name}"
    return script(*TRAIN.split(), *places, *more)


def evaluate(place, weights, *more) -> tuple[float, tuple[int, bool]]:
    """The error, and the iterations and refinement that eval.py has used."""
    words = "--data", place / "val", "--no_check", "--out", place / "scores.json"
    script("stereo/eval.py", "--checkpoint", weights, *words, *more)
    result = json.loads((place / "scores.json").read_text())
    used = result["options"]["iters"], result["options"]["refine"]
    return result[Path(weights).stem]["per_image"]["epe"], used


@pytest.mark.expensive
def test_the_printed_command_reproduces_the_validation(place):
    (line,) = [it for it in log_of(place / "run").splitlines() if it.startswith("Evaluate: ")]
    script(*shlex.split(line)[2:], "--out", place / "printed.json")
    printed = json.loads((place / "printed.json").read_text())
    result = printed[Path(printed["options"]["checkpoint"]).stem]
    best = min(row["val/epe"] for row in metrics(place / "run").values())
    assert result["per_image"]["epe"] == pytest.approx(best, rel=1e-6)
    refined, used = evaluate(place, place / "run", "--refine")
    assert used == (2, True) and refined > 1.01 * best


@pytest.mark.expensive
def test_infer_follows_the_weights_unless_told_otherwise(place, tmp_path):
    def infer(*more) -> np.ndarray:
        images = place / "val/left/rgb/0.png", place / "val/right/rgb/0.png"
        script("stereo/infer.py", *images, "--checkpoint", place / "run", "--out", tmp_path, *more)
        return read_disparity(tmp_path / "0.pfm", "value")

    model = load_model(place / "run")
    assert model.inference_settings == {"iters": 2}  # without the refinement of its init
    alone = model.infer(LEFT, RIGHT)
    assert np.array_equal(alone, model.infer(LEFT, RIGHT, iters=2))
    assert np.array_equal(infer(), alone)
    assert np.array_equal(infer("--refine"), baselines.refine(LEFT, RIGHT, alone))
    once = model.infer(LEFT, RIGHT, iters=1)
    assert np.array_equal(infer("--iters", 1, "--no-refine"), once) and (once != alone).any()


@pytest.mark.expensive
def test_export_follows_the_weights(place, monkeypatch):
    seen = []
    monkeypatch.setattr(export, "export_model", lambda model, out, size, n, _: seen.append(n))
    for words in ([place / "run"], [place / "run", "--iters", 5], ["base"]):
        call(export.main, "--out", place / "a.onnx", "--checkpoint", *words)
    assert seen == [2, 5, 1]


@pytest.mark.expensive
def test_included_weights_keep_their_defaults_under_any_name(place):
    assert load_model("small").inference_settings == {"iters": 1}
    assert evaluate(place, place / "copy.safetensors", "--iters", 2)[1] == (2, True)
    base = load_model("base")
    assert np.array_equal(base.infer(LEFT, RIGHT), base.infer(LEFT, RIGHT, iters=1))


@pytest.mark.expensive
def test_a_run_inherits_the_iterations_and_resumes_without_its_init(place):
    shutil.copy(place / "run/checkpoint/00000001.pt", place / "start.pt")
    words = f"init={place}/start.pt", "init_section=none", "steps=2", "val.datasets=[]"
    assert "val.iters is 2" in train(place, "next", *words, "max_steps=1")
    (place / "start.pt").unlink()
    assert "val.iters" not in train(place, "next", *words)
    assert checkpoint(place / "next", 2)["inference"] == {"iters": 2}


# ------------------------------------------------------------------------------ other trainers


@pytest.mark.expensive
def test_export_keeps_the_comments_of_a_config_beside_it(tmp_path):
    export = "stereo/tools/convert.py", "-i", "small", "-o", tmp_path / "model.pth"
    script(*export)
    config = tmp_path / "cfg.yaml"
    complete = config.read_text()
    texts = [f"# note {n}\n" + complete.replace("mixed_precision: true\n", "") for n in range(2)]
    for text in texts:
        config.write_text(text)
        assert "cfg.yaml.unused" in script(*export) and config.read_text() == complete
    config.write_text(f"# complete\n{complete}")
    script(*export)
    found = [path.read_text() for path in sorted(tmp_path.glob("cfg.yaml*"))]
    assert found == [f"# complete\n{complete}", *texts]


@pytest.fixture
def openstereo(tmp_path) -> Path:
    """The weights of `small` in a checkpoint of OpenStereo, whose cfg.yaml lacks the range."""
    weights, about = read_network("small")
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
        load_model(openstereo)
    loaded = load_model(openstereo, max_disp=64).state_dict()
    assert runs.difference(loaded, load_model("small").state_dict()) == []


def test_a_users_file_with_an_optimizer_state_needs_no_range(openstereo):
    content = torch.load(openstereo, weights_only=True)
    content["model"] = content.pop("model_state")
    torch.save(content, openstereo)
    assert load_model(openstereo).max_disp == 416


def test_a_known_range_is_used(openstereo):
    assert load_model(openstereo, max_disp=128).max_disp == 128
    store_range(openstereo)
    assert load_model(openstereo).max_disp == 96


def test_a_file_in_the_published_format_has_the_published_range(openstereo):
    weights = torch.load(openstereo, weights_only=True)["model_state"]
    torch.save({"model": weights, "epoch": 4}, openstereo)
    assert load_model(openstereo).max_disp == 416


@pytest.mark.expensive
def test_convert_refuses_an_unknown_range(openstereo, tmp_path):
    words = ["stereo/tools/convert.py", "-i", openstereo, "-o", tmp_path / "out/model.pth"]
    assert "max_disp" in script(*words, code=2)
    assert not (tmp_path / "out/cfg.yaml").exists()
    store_range(openstereo)
    script(*words)
    assert config.read(tmp_path / "out/cfg.yaml").max_disp == 96


@pytest.mark.expensive
def test_init_refuses_an_unknown_range(openstereo):
    with pytest.raises(ValueError, match=r"model\.max_disp"):
        complete(parse([f"init={openstereo}"]))
    cfg = parse([f"init={openstereo}", "model.max_disp=96"])
    complete(cfg)
    assert cfg.model.max_disp == 96


def test_load_model_names_a_range_beyond_that_of_the_training(capsys):
    load_model("small", max_disp=64)
    assert not capsys.readouterr().out
    load_model("small", max_disp=224)
    assert capsys.readouterr().out.count("max_disp 224 exceeds the 64 px") == 1
