"""The stored runs of plain.py, a trainer of 0.5 to 0.22, continue in train.py."""

import json
import shutil

import pytest
import runs
import torch
from runs import ROOT

from common import config
from common.weights import read_weights

HERE = ROOT / "tests" / "released"
from archives import all_stored

# Small samples, for the runs of 0.5, which have stored only their network
SIZES = {
    "lbm": "data.frames=2 data.points=8 batch_size=1",
    "stereo": "data.image_sizes=[[96,64]] train_iters=1 batch_size=1",
    "moge": "data.image_sizes=[[112,84]] batch_size=1",
    "pi3": "data.resolution=[42,28] data.image_num_range=[2,2] batch_size=2",
    "mvdiff": "data.resolution=64 data.pred_type=joint batch_size=1 accumulation=1",
}
ON_THE_STORED_DATA = {
    "pi3": "data.scannet.root={} data.weights.tartanair=0 data.weights.co3d=0"
    " val.samples.scannet=0 val.samples.co3d=0",
    "mvdiff": "--data {} val.objects=0 val.train_objects=0",
}


def command(system: str, version: str, home) -> list[str]:
    """Unpacks the run to home/plain, and returns the words that continue it."""
    place = HERE / version / system
    shutil.unpack_archive(place / "plain.tar.xz", home, filter="data")
    if system == "mvdiff" and version != "776e621":  # the archive leaves out the frozen parts
        for part in ("vae", "image_encoder", "scheduler"):
            shutil.copytree(ROOT / "mvdiff/tiny" / part, home / "plain" / part)
    data = json.loads((place / "plain.json").read_text())["data"]
    data = shutil.copytree(HERE / "data", home / "data") / data
    words = ON_THE_STORED_DATA.get(system, "--data {}").format(data)
    words += f" --workspace {home}/plain workers=0 log_every=1 amp=off steps=6"
    words += f" {SIZES[system]}" * (version == "776e621")
    return [f"{system}/train.py", *words.split()]


def file_in(run):
    return run / "unet/model.bin" if (run / "unet").exists() else run / "model.pt"


@pytest.mark.expensive
@pytest.mark.parametrize("system, version", all_stored("plain.tar.xz"))
def test_a_run_goes_on_with_its_weights_moments_and_recipe(system, version, tmp_path):
    words = command(system, version, tmp_path)
    run = tmp_path / "plain"
    content = file_in(run).read_bytes()
    old = torch.load(file_in(run), weights_only=True)
    assert "resumed at step 2" in runs.script(*words, "max_steps=3")

    new = runs.checkpoint(run, 3, "optimizer")["optimizers"][0]
    steps = [int(moments["step"]) for moments in new["state"].values()]
    assert steps.count(3) == sum(it["step"] == 2 for it in old["optimizer"]["state"].values()) > 0
    # One step leaves 0.999 of each second moment, and adds to it
    names = [name for group in new["param_groups"] for name in group["param_names"]]
    now = {names[number]: it["exp_avg_sq"] for number, it in new["state"].items()}
    for moments in old["optimizer"]["state"].values():
        least = 0.998 * moments["exp_avg_sq"]
        assert any(it.shape == least.shape and (it >= least).all() for it in now.values())
    weights = old["model"] | old.get("trained", {})
    trained = runs.checkpoint(run, 3)["model"]
    assert 0 < max((trained[name] - weights[name]).abs().max() for name in now) < 5e-3

    if recipe := old.get("recipe"):
        cfg = config.read(run / "config.yaml")
        for key in ("batch_size", "seed"):
            assert cfg[key] == recipe[key]
        assert new["param_groups"][0]["initial_lr"] == recipe["lr"]
    assert "resumed at step 3" in runs.script(*words, "max_steps=4")
    assert read_weights(run)[1]["step"] == 4  # the folder now stands for the new weights
    assert file_in(run).read_bytes() == content


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["lbm", "mvdiff"])
def test_a_finished_run_keeps_its_length_and_weights(system, tmp_path):
    words = command(system, "13f0513", tmp_path)
    words.remove("steps=6")
    assert "already finished at step 2" in runs.script(*words)
    old = torch.load(file_in(tmp_path / "plain"), weights_only=True)
    assert runs.difference(read_weights(tmp_path / "plain/checkpoint")[0], old["model"]) == []


@pytest.mark.expensive
def test_a_typed_option_changes_the_run_or_is_refused(tmp_path):
    words = command("lbm", "13f0513", tmp_path)
    assert "model.embed_dim" in runs.script(*words, "model.embed_dim=32", code=2)
    runs.script(*words, "--lr", 0.25, "max_steps=3")
    assert config.read(tmp_path / "plain/config.yaml").lr == 0.25


@pytest.mark.expensive
def test_mvdiff_takes_the_init_that_its_run_began_with(tmp_path):
    words = command("mvdiff", "13f0513", tmp_path)
    path = file_in(tmp_path / "plain")
    saved = torch.load(path, weights_only=True)
    torch.save(saved | {"recipe": saved["recipe"] | {"init": "first"}}, path)
    for step in (2, 3):
        output = runs.script(*words, "--init", "first", f"max_steps={step + 1}")
        assert f"resumed at step {step}" in output
