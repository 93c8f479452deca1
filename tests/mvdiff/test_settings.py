"""inference/settings.py: weights carry how they are sampled, and warn of what was never trained."""

import json
import shlex
import shutil

import numpy as np
import pytest
import torch
from mvdiff_runs import renders as renders
from mvdiff_runs import small
from PIL import Image
from repetitions import repetition
from runs import ROOT, log_of, metrics, script

from common.weights import read_weights
from mvdiff import infer, weights
from mvdiff.model import UNet

pytestmark = pytest.mark.expensive

IMAGE = ROOT / "demo" / "object.png"


@pytest.fixture(scope="module")
def coloured(tmp_path_factory):
    """A run on colours alone and without condition dropout, whose objects fill 24 of 32 pixels."""
    folder = tmp_path_factory.mktemp("coloured")
    for number in range(3):
        pixels = np.zeros((32, 32, 4), np.uint8)
        pixels[4:28, 10:22] = (80 * number, 90, 200, 255)
        (folder / "data" / f"box{number}").mkdir(parents=True)
        for view in ("front", "right", "back", "left"):
            Image.fromarray(pixels).save(folder / "data" / f"box{number}" / f"rgb_000_{view}.png")
    options = """data.pred_type=color model.cd_attention_mid=false noise.drop_conditions=false
        val.objects=1 val.steps=3 val.guidance=[1.0,3.0] val.eta=0.5 validate_every=2"""
    script(*small(folder / "data", folder / "run", options, "data.check=false"))
    return folder / "run"


def test_a_run_stores_what_it_trained_and_validated(coloured, tmp_path):
    trained = {"one_step": False, "dropout": False, "views": ["front"], "sizes": [0.75, 0.75]}
    expected = {"steps": 3, "guidance": 1, "eta": 0.5, "domain": "color", "crop_size": 0.75}
    expected |= {"condition_view": "front", "trained": trained}
    script("mvdiff/tools/convert.py", "-i", coloured, "-o", tmp_path / "released")
    for name in (coloured, f"{coloured}:2", coloured / "pipeline", tmp_path / "released"):
        assert weights.load_model(name).inference_settings == expected, name
    for name in ("unet.safetensors", "unet.pt"):
        script("mvdiff/tools/convert.py", "-i", coloured, "-o", tmp_path / name)
        assert read_weights(tmp_path / name)[1]["inference"] == expected
        assert weights.load_model(coloured, tmp_path / name).inference_settings == expected


def test_the_printed_command_gives_the_score_of_the_validation(coloured, tmp_path):
    (line,) = [line for line in log_of(coloured).splitlines() if line.startswith("Evaluate:")]
    output = script(*shlex.split(line)[2:], "--out", tmp_path / "scores.json")
    assert "settings: steps 3, guidance 1, eta 0.5," in output and "WARNING" not in output
    scores = json.loads((tmp_path / "scores.json").read_text())
    assert [name for name in scores if name.startswith("guidance")] == ["guidance 1"]
    expected = metrics(coloured)[2]["val/psnr_unseen"]
    assert scores["guidance 1"]["mean"]["psnr_unseen"] == pytest.approx(expected, rel=1e-5)


def test_infer_writes_only_what_was_trained_unless_asked(coloured, tmp_path):
    words = ["mvdiff/infer.py", IMAGE, "--checkpoint", coloured, "--out"]
    output = script(*words, tmp_path / "a")
    assert "eta 0.5, domain color," in output and "WARNING" not in output
    assert len(list(tmp_path.glob("a/*/rgb_*"))) == 4 and not list(tmp_path.glob("a/*/normals_*"))
    model = weights.load_model(coloured)
    views = model.infer(IMAGE)
    assert list(views) == ["color"]
    written = np.asarray(Image.open(tmp_path / "a" / "object" / "rgb_000_front.png"))
    assert np.array_equal(written[..., :3], views["color"][0])

    asked = ["--domain", "joint", "--guidance", 2, "--condition_view", "left"]
    output = script(*words, tmp_path / "b", *asked)
    assert "domain joint, condition_view left (option)" in output
    assert len(list(tmp_path.glob("b/*/normals_*"))) == 4
    for setting in ("domain joint", "guidance 2", "condition_view left"):
        assert f"WARNING: {setting}:" in output
    with pytest.warns(UserWarning, match="domain joint"):
        assert list(model.infer(IMAGE, domain="joint")) == ["normal", "color"]


def object_size(condition: torch.Tensor) -> int:
    """The longer side in pixels of what is not white in an input image (3, R, R) in [-1, 1]."""
    rows, columns = np.nonzero((condition.amin(0) < 0.5).numpy())
    return 1 + max(np.ptp(rows), np.ptp(columns))


@pytest.mark.parametrize("side, expected", [(17, 24), (25, 25), (32, 24)])
def test_objects_get_the_size_that_they_had_in_training(
    coloured, tmp_path, monkeypatch, side, expected
):
    pixels = np.zeros((32, 32, 4), np.uint8)
    top = (32 - side) // 2
    pixels[top : top + side, 14:18] = (0, 0, 0, 255)
    Image.fromarray(pixels).save(tmp_path / "bar.png")
    conditions = []

    def sampler(*_):
        def generate(batch):
            conditions.append(batch["condition"][0])
            return torch.ones(1, 1, 4, 3, 32, 32)

        return generate

    monkeypatch.setattr("mvdiff.model.sampler", sampler)
    monkeypatch.setattr(weights, "sampler", sampler)
    script(infer.__file__, tmp_path / "bar.png", "--checkpoint", coloured, "--out", tmp_path / "a")
    weights.load_model(coloured).infer(pixels)
    assert list(map(object_size, conditions)) == [expected, expected]


def without(words: list[str], *keys: str) -> list[str]:
    return [word for word in words if word.partition("=")[0].removeprefix("--") not in keys]


@repetition  # of stereo: a run inherits the settings
def test_a_run_without_validation_inherits_the_settings(coloured, renders, tmp_path):
    """And keeps them when it resumes, although its initial weights have changed."""
    shutil.copytree(coloured / "pipeline", tmp_path / "start")
    options = f"init={tmp_path}/start from_scratch=false ema=false accumulation=1"
    words = small(renders, tmp_path / "run", options, config="image")
    words = without(words, "val.steps", "val.guidance")
    script(*words, "--max_steps=1")
    first = weights.load_model(tmp_path / "run").inference_settings
    assert [first[key] for key in ("steps", "guidance", "eta", "domain")] == [3, 3, 0.5, "joint"]
    assert 0.4 < first["crop_size"] < 0.7 and first["trained"]["dropout"]
    for file in (tmp_path / "start" / "unet").glob("*.safetensors"):
        file.unlink()
    script(*words)
    assert weights.load_model(f"{tmp_path / 'run'}:2").inference_settings == first


def sampling(name) -> tuple:
    unet = weights.load_model(name).unet
    return unet.steps, unet.guidance


def test_validation_keeps_to_what_is_trained_unless_told_otherwise(renders, tmp_path):
    options = "val.objects=1 steps=1 validate_every=1 noise.one_step=true ema=false"
    words = without(small(renders, tmp_path / "a", options), "val.steps")
    output = script(*words)
    (note,) = [line for line in log_of(tmp_path / "a").splitlines() if "Evaluate:" in line]
    assert "val.steps is 1" in output and "--steps 1 " in note
    assert sampling(tmp_path / "a") == sampling(tmp_path / "a" / "pipeline") == (1, 2)

    output = script(*small(renders, tmp_path / "b", "seed=3", options))
    assert "WARNING: validation uses steps 2" in output
    assert "--num_validation_samples 1 --steps 2 " in output and "--seed 3 " in output


def test_a_run_that_stored_no_settings_keeps_the_defaults(renders, tmp_path, monkeypatch):
    options = "val.objects=1 val.guidance=[1.0,2.0] validate_every=2 ema=false"
    words = small(renders, tmp_path / "run", options)
    with monkeypatch.context() as earlier:
        earlier.setattr("mvdiff.inference.settings.settings_of_run", lambda *_: {})
        earlier.setattr("mvdiff.inference.settings.validate_as_trained", lambda *_: None)
        script(*words, "--max_steps=1")
    script(*words)
    assert sampling(f"{tmp_path / 'run'}:2") == (50, 2)
    assert "--num_validation_samples 1 --steps 2 --guidance 1.0" in log_of(tmp_path / "run")


@pytest.mark.parametrize("name, steps", [("base", 1), ("small", 5)])
def test_no_setting_depends_on_the_name_of_the_included_weights(tmp_path, name, steps):
    shutil.copy(ROOT / "mvdiff" / f"{name}.safetensors", tmp_path / "mine.safetensors")
    for file in (None, tmp_path / "mine.safetensors"):
        unet = weights.load_model(name, file).unet
        assert (unet.steps, unet.guidance, unet.object_size) == (steps, 1, 0.54)


def test_the_attributes_of_a_unet_and_its_settings_are_one():
    model = weights.load_model("small")
    model.unet.steps = 2
    assert model.inference_settings["steps"] == 2 and UNet.steps == 50
    two = model.infer(IMAGE)["color"]
    model.inference_settings["steps"] = 1
    assert model.unet.steps == 1
    assert np.array_equal(model.infer(IMAGE, steps=2)["color"], two)
    assert not np.array_equal(model.infer(IMAGE)["color"], two)


def test_an_export_names_the_settings_for_the_official_code(tmp_path):
    output = script("mvdiff/tools/convert.py", "-i", "small", "-o", tmp_path / "out")
    assert "use num_inference_steps=5, guidance_scale=1, images of 64 x 64, crop_size=35" in output
    config = weights.read_config(tmp_path / "out", "unet")
    assert config["down_block_types"] == ["CrossAttnDownBlockMV2D"] * 2 + ["DownBlock2D"]
    assert config["up_block_types"] == ["UpBlock2D"] + ["CrossAttnUpBlockMV2D"] * 2
    assert config["class_embed_type"] == "projection" and "attention" not in config
    assert len(weights.read_config(tmp_path / "out", "vae")["down_block_types"]) == 4
    assert sampling(tmp_path / "out") == (5, 1)
