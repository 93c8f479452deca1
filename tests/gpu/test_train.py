"""train.py on the pretended GPU, with 16 bits and the default kernels."""

import json
import shutil

import fine_tunings
import pytest
import runs
import torch
from gpu_runs import cases, program
from gpu_runs import train as train
from pretended_gpu import CARDS
from repetitions import long_only
from runs import checkpoint, difference, log_of, metrics, run
from systems import NAMES, SYSTEMS, tiny_data

from common import dist
from pi3.nets.segformer import SegFormer

slow = pytest.mark.slow


def validate_draw_and_save(name: str, card: str, train, folder, **more: str) -> dict:
    """Returns the run's options. In float16 the first steps only search for the loss's scale."""
    last = 2 if card == "h100" else 16
    options = {"max_steps": last, "save_every": last - 1, "workers": 1}
    options |= {"validate_every": last, "vis_every": last, **more}
    train(name, card, SYSTEMS[name].validate, options)
    assert difference(checkpoint(folder, last - 1)["model"], checkpoint(folder, last)["model"])
    assert metrics(folder)[last]["train/skipped"] < last - 1
    assert any(key.startswith("val/") for key in metrics(folder)[last])
    assert (folder / "checkpoint" / "best.pt").exists()
    assert (folder / "vis" / f"step_{last:08d}" / "val_samples.png").exists()
    return options


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["stereo", "mvdiff"])
def test_training_validates_draws_and_saves(name, train, tmp_path):
    validate_draw_and_save(name, "h100", train, tmp_path / "run")


@cases(lbm="h100", moge="h100", pi3="t4")
def test_training_validates_draws_saves_and_resumes(name, card, train, tmp_path):
    folder = tmp_path / "run"
    options = validate_draw_and_save(name, card, train, folder, deterministic="true")
    last = options["max_steps"]
    shutil.copytree(folder, tmp_path / "again")
    again = {"checkpoint": last - 1, "workers": 0}
    output = train(name, card, SYSTEMS[name].validate, options, again, workspace="again")
    assert f"resumed at step {last - 1}" in output
    runs.same_end(tmp_path / "again", folder, last, but=runs.STARTED_FROM)
    if name == "moge":  # the same command once more scores best.pt on the device
        output = train(name, card, SYSTEMS[name].validate, options)
        assert "already finished" in output and "have changed" not in output


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["stereo", *long_only("lbm", "moge", "pi3", "mvdiff")])
def test_two_ranks(name, train, tmp_path):
    """They share the card. stereo's batch statistics are those of both."""
    train(name, "h100", {"max_steps": 1}, ranks=2)
    assert "; 2 processes" in log_of(tmp_path / "run")


@pytest.mark.expensive
def test_batch_norms_of_stereo_take_the_statistics_of_all_ranks():
    program("shares_batch_norms", ranks=2)


@cases(mvdiff="h100")
def test_fine_tuning_with_replay_and_lora(name, card, tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, name)
    words = [f"{name}/train.py", "--config", f"{name}/configs/own.yaml", "--init", "small"]
    words += fine_tunings.DATA[name].replace("{}", str(data)).split()
    words += fine_tunings.SHORT.split()
    words += ["accumulation=1", "max_steps=2", "amp=on", "lora=2", "data.replay=0.5"]
    words += ["compile=off"] if name == "lbm" else []
    shutil.copytree(data, tmp_path / "replay")  # as if generated before
    (tmp_path / "replay" / "done").touch()
    output = run(*words, f"workspace={tmp_path}", gpu=card, timeout=800)
    assert "cuda:0" in output and "LoRA" in log_of(tmp_path)
    assert "generated scenes to mix in" in log_of(tmp_path)
    scores = json.loads((tmp_path / "progress.json").read_text())["scores"]
    assert scores["0"]["own"] and scores["0"]["own"].keys() == scores["2"]["own"].keys()
    if card == "h100":  # in float16 both steps may be skipped
        assert scores["0"]["own"] != scores["2"]["own"]


PI3X = {"model.network": "pi3x", "model.metric_dim": 48, "model.metric_heads": 3}
PI3X |= {"model.conv_widths": "[16,16,16]", "model.train_conf": "true", "model.dec_depth": 4}
PI3X |= {"conf_freeze": "false", "sky.ckpt": "null", "conditions.plain": 0}
PI3X |= {"conditions.poses": 1, "conditions.depths": 1}


@pytest.mark.expensive
@pytest.mark.parametrize(
    "parallel, ranks, card",
    [
        ("ddp", 0, "h100"),
        pytest.param("ddp", 2, "t4", marks=slow),
        pytest.param("fsdp", 2, "h100", marks=slow),  # which refuses float16
    ],
)
def test_pi3x(parallel, ranks, card, train, tmp_path, tmp_path_factory):
    """With known cameras and depth; then it is scored with them."""
    train("pi3", card, SYSTEMS["pi3"].validate, PI3X, {"parallel": parallel}, ranks=ranks)
    first = metrics(tmp_path / "run")[1]
    assert first["loss/given_depth"] > 0 and first["loss/given_rotation"] > 0
    words = ["--checkpoint", tmp_path / "run", "--data", tiny_data(tmp_path_factory, "pi3")]
    words += "--kind tartanair --limit 1 --metrics depth --conditions depths rays poses".split()
    assert "metric_abs_rel" in run("pi3/eval.py", *words, gpu=card)


@cases(["pi3"], pi3="h100")
def test_third_stage(name, card, train, tmp_path):
    """The confidence head is trained alone, with the network that finds the sky."""
    train(name, card, {"max_steps": 1}, workspace="second")
    torch.save({"state_dict": SegFormer().state_dict()}, tmp_path / "sky.pth")
    stage = {"init": tmp_path / "second", "model.train_conf": "true"}
    stage |= {"sky.ckpt": tmp_path / "sky.pth", "data.resolution": "[56,42]"}
    train(name, card, SYSTEMS[name].validate, stage)
    assert metrics(tmp_path / "run")[2]["val/loss/confidence"] > 0
    before = checkpoint(tmp_path / "second", 1)["model"]
    after = checkpoint(tmp_path / "run", 2)["model"]
    assert difference(before, {key: after[key] for key in before}) == []


@pytest.mark.pretended  # a real one takes minutes, and `make gpu` compiles in other parts
@cases(["lbm"], lbm="h100")
def test_lbm_can_be_compiled(name, card, train):
    """On the pretended GPU by Dynamo and AOTAutograd, without Inductor."""
    assert "compile: on" in train(name, card, {"compile": "on", "max_steps": 1})


@slow
@pytest.mark.parametrize("name", [name for name in NAMES if name != "lbm"])
def test_the_others_can_be_compiled(name, train):
    train(name, "h100", {"compile": "true", "max_steps": 1})


@slow
@pytest.mark.parametrize("card", CARDS)
def test_mvdiff_trains_from_a_cache(card, train, tmp_path, tmp_path_factory):
    _, *words = SYSTEMS["mvdiff"].words(tiny_data(tmp_path_factory, "mvdiff"), tmp_path / "run")
    run("mvdiff/tools/data.py", "cache", tmp_path / "cache", *words, "amp=on", gpu=card)
    train("mvdiff", card, {"data.cache": tmp_path / "cache"})


MESH = """
import os, torch
from common import dist

device = dist.start(5000)
os.environ["LOCAL_WORLD_SIZE"] = "2"
mesh = dist.machines(device)
for name in mesh.mesh_dim_names:
    group = mesh.get_group(name)
    seconds = group._get_backend(device).options._timeout.total_seconds()
    ranks = torch.distributed.get_process_group_ranks(group)
    print(f"{dist.rank()} {name} {ranks} {seconds:.0f}\\n", end="", flush=True)
dist.finish()
"""


@pytest.mark.expensive
@pytest.mark.torch_from("2.10")
def test_the_groups_of_fsdp_wait_as_long_as_the_default_group(tmp_path):
    (tmp_path / "mesh.py").write_text(MESH)
    output = run(tmp_path / "mesh.py", ranks=4, PYTHONPATH=str(runs.ROOT))
    seconds = f"{dist.GROUP_TIMEOUT.total_seconds():.0f}"
    assert f"1 machine [1, 3] {seconds}" in output and f"2 rank [2, 3] {seconds}" in output


@cases(stereo="h100")  # moge, lbm and pi3 show it by their resume
def test_deterministic_runs_give_the_same_weights(name, card, train, tmp_path):
    for workspace in ("first", "second"):
        train(name, card, {"deterministic": "true"}, workspace=workspace)
    first, second = (checkpoint(tmp_path / it, 2)["model"] for it in ("first", "second"))
    assert difference(first, second) == []


NOTING_AUTOCAST = """
import sys, torch
from importlib import import_module

def note(module, _):
    if not torch.is_grad_enabled() and torch.is_autocast_enabled("cuda"):
        dtypes.add(torch.get_autocast_dtype("cuda"))

dtypes = set()
torch.nn.modules.module.register_module_forward_pre_hook(note)
sys.path.insert(0, "")
sys.argv = sys.argv[1:]
import_module(sys.argv[0].split("/")[0] + ".train").main()
print("evaluated in", dtypes)
"""


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name", ["pi3", *(pytest.param(it, marks=slow) for it in ("stereo", "mvdiff"))]
)
def test_validation_has_the_precision_of_the_training(name, tmp_path, tmp_path_factory):
    """In fp16, weights that are healthy in bf16 could overflow, and would never be the best."""
    options = SYSTEMS[name].validate | {"amp": "on", "steps": 1, "workers": 0}
    words = SYSTEMS[name].words(tiny_data(tmp_path_factory, name), tmp_path / "run", options)
    output = run("-c", NOTING_AUTOCAST, *words, gpu="h100")
    assert "evaluated in {torch.bfloat16}" in output
    assert (tmp_path / "run" / "checkpoint" / "best.pt").exists()
