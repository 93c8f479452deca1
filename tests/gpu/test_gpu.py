"""The scripts and `infer` on the pretended GPU, with 16 bits and the default kernels.

CI runs each kind of test on one card or for some systems, `make test-long` all the others.
"""

import json
import math
import shutil
import sys
from functools import partial
from unittest.mock import MagicMock

import fine_tunings
import forks
import numpy as np
import pytest
import runs
import test_notebook
import test_readme
import test_small
import torch
from gpu_programs import assert_near
from pretended_gpu import CARDS
from repetitions import long_only
from runs import checkpoint, difference, log_of, metrics, run
from systems import NAMES, SYSTEMS, tiny_data
from tiny_exports import list_files, picture

from common.images import write_image
from common.tools.onnx import OnnxFile
from pi3.nets.segformer import SegFormer

slow = pytest.mark.slow
PRECISION = {"h100": "bfloat16", "t4": "float16"}


def cases(names=NAMES, **in_ci: str):
    """Parametrize by `name` and `card`. in_ci: each name's card that is not marked slow."""
    values = []
    for name in names:
        for card in CARDS:
            marks = pytest.mark.expensive if in_ci.get(name) == card else slow
            values.append(pytest.param(name, card, marks=marks))
    return pytest.mark.parametrize("name, card", values)


def program(*words, card: str = "h100", **options) -> str:
    return run("tests/gpu/gpu_programs.py", *words, gpu=card, **options)


@pytest.fixture
def train(tmp_path, tmp_path_factory):
    """train(name, card, options, ...): two steps of the tiny network in 16 bits, into `workspace`
    below tmp_path. Returns the output.
    """

    def train(name: str, card: str, *options: dict, workspace="run", ranks=0, **env: str) -> str:
        short = {"amp": "on", "max_steps": 2, "workers": 0}
        short |= {"compile": "off"} if name == "lbm" else {}
        data = tiny_data(tmp_path_factory, name)
        words = SYSTEMS[name].words(data, tmp_path / workspace, short, *options)
        output = run(*words, gpu=card, ranks=ranks, timeout=800, **env)
        assert "cuda:0" in output and PRECISION[card] in output.replace(",", " ").split()
        rows = metrics(tmp_path / workspace).values()
        losses = [row["loss/loss"] for row in rows if "loss/loss" in row]
        assert losses and all(map(math.isfinite, losses))
        return output

    return train


# ------------------------------------------------------------------------------ the GPU itself


def test_it_refuses_what_a_gpu_refuses():
    program("refuses_what_a_gpu_refuses")


@pytest.mark.parametrize("card", CARDS)
def test_it_has_its_own_autocast_and_generator(card):
    program("has_its_own_autocast_and_generator", card == "h100", card=card)


@pytest.mark.expensive
def test_it_computes_what_a_cpu_does():
    program("computes_what_a_cpu_does", ranks=2)


@pytest.mark.expensive
def test_batch_norms_of_stereo_take_the_statistics_of_all_ranks():
    program("computes_what_a_cpu_does", "stereo", ranks=2)


def test_lbm_refuses_a_named_kernel_that_fails_when_it_loads(tmp_path):
    program = tmp_path / "load.py"
    lines = ["import sys", "sys.path.insert(0, '.')", "sys.modules['mmcv'] = None"]
    lines += ["from lbm.weights import load_model", "load_model('small', 'cuda', msda='mmcv')"]
    program.write_text("\n".join(lines))
    assert "ValueError: msda mmcv does not work on cuda:0" in run(program, gpu="h100", code=1)


@slow
def test_its_command_line():
    code = "import torch; print(torch.cuda.get_device_name(), torch.ones(2, device='cuda') + 1)"
    output = run("tests/pretended_gpu.py", "--card", "t4", "-c", code)
    assert output == "imagined T4 tensor([2., 2.], device='cuda:0')\n"


# ------------------------------------------------------------------------------ train.py


def validate_draw_and_save(name: str, card: str, train, folder) -> dict:
    """Returns the run's options. In float16 the first steps only search for the loss's scale."""
    last = 2 if card == "h100" else 16
    options = {"max_steps": last, "save_every": last - 1, "workers": 1}
    options |= {"validate_every": last, "vis_every": last}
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
    options = validate_draw_and_save(name, card, train, folder)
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


@cases(["lbm"], lbm="h100")
def test_lbm_is_compiled_by_default(name, card, train):
    """By Dynamo and AOTAutograd, without Inductor."""
    assert "compile: on" in train(name, card, {"compile": "auto", "max_steps": 1})


@slow
@pytest.mark.parametrize("name", [name for name in NAMES if name != "lbm"])
def test_the_others_can_be_compiled(name, train):
    train(name, "h100", {"compile": "true", "max_steps": 1})


# ------------------------------------------------------------------------------ lbm's kernels


@pytest.mark.expensive
def test_lbm_trains_in_any_loop_and_warns_of_the_slow_kernel():
    output = program("lbm_trains_in_any_loop", "torch")
    assert output.count("UserWarning: attention kernel: torch, the slowest; not mmcv (") == 1


@slow
def test_lbm_trains_in_any_loop_with_triton():
    assert "Warning" not in program("lbm_trains_in_any_loop", "triton", TRITON_INTERPRET="1")


# Triton's interpreter is slow
ONE_POINT = {"max_steps": 1, "data.points": 1, "data.min_points": 1}
ONE_POINT |= {"model.num_heads": 1, "model.top_k_regions": 1}
NO_MMCV = "not mmcv (ModuleNotFoundError: No module named 'mmcv')"


@pytest.mark.expensive
@pytest.mark.parametrize(
    "options, interpret, line",
    [
        ({}, "0", f"torch, the slowest; {NO_MMCV}; not triton ("),
        ({"deterministic": "true"}, "1", "torch; mmcv and triton are not deterministic"),
        pytest.param({}, "1", f"triton; {NO_MMCV}", marks=slow),
        pytest.param({"compile": "auto"}, "1", f"triton; {NO_MMCV}", marks=slow),
        pytest.param({"model.msda": "torch"}, "1", "torch, set by msda", marks=slow),
    ],
    ids=["fall-back", "deterministic", "triton", "triton-compiled", "set"],
)
def test_one_line_names_the_kernel(options, interpret, line, train, tmp_path):
    output = train("lbm", "h100", ONE_POINT, options, TRITON_INTERPRET=interpret)
    assert output.count("attention kernel") == 1
    assert f"attention kernel: {line}" in (tmp_path / "run" / "log.txt").read_text()


@pytest.mark.expensive
def test_lbm_trains_with_cuda_graphs(train, tmp_path):
    """In 16 bits and with dropout. Gradients differ by rounding, so only one step is compared."""
    options = {"max_steps": 1, "accumulation": 2, "batch_size": 1, "model.dropout": 0.1}
    options |= {"data.frames": 2, "model.num_layers": 2}
    for graphs in ("false", "true"):
        output = train("lbm", "h100", options, {"cuda_graphs": graphs}, workspace=graphs)
        assert ("cuda_graphs: on" in output) == (graphs == "true")
    eager, replayed = (metrics(tmp_path / it)[1] for it in ("false", "true"))
    assert replayed["loss/loss"] == pytest.approx(eager["loss/loss"], rel=1e-5)
    assert replayed["train/grad_norm"] == pytest.approx(eager["train/grad_norm"], rel=1e-2)
    eager, replayed = (checkpoint(tmp_path / it, 1)["model"] for it in ("false", "true"))
    statistics = [key for key in eager if "running_" in key]
    assert statistics
    for key in statistics:
        torch.testing.assert_close(replayed[key], eager[key], rtol=1e-4, atol=1e-4)


@pytest.mark.expensive
@pytest.mark.parametrize("way", ["fused", *long_only("graphs")])
def test_lbm_gets_the_same_gradients_from_cuda_graphs_and_fused_attention(way):
    """By the tests that `make gpu` runs on a real one."""
    words = ["tests/lbm/test_lbm_model.py", "-n0", "-m", "gpu", "-k", way]
    assert "1 passed" in run("-m", "pytest", *words, gpu="h100")


@slow
def test_make_gpu_times_lbm_with_cuda_graphs():
    assert "cuda_graphs: on" in program("times_a_step_with_graphs", timeout=800)


@pytest.mark.expensive
def test_lbm_says_what_cuda_graphs_need():
    program("lbm_refuses_graphs_that_cannot_work")


# ------------------------------------------------------------------------------ the other scripts


INFER = {
    "lbm": "demo/clip --grid 3 --max_frames 3",
    "stereo": "demo/left.jpg demo/right.jpg --iters 2 --scale 0.25 --format npz",
    "moge": "demo/cup.jpg --num_tokens 50 --resize 100",
    "pi3": "demo/shelf/color --interval 7 --pixel_limit 5000",
    "mvdiff": "demo/object.png --steps 1",
}


def assert_same_results(found, expected) -> None:
    """Two folders of infer.py have the same files, whose arrays are near each other."""
    files = list_files(expected)
    assert files and list_files(found) == files
    for file in files:
        if file.suffix == ".npy":
            assert_near(np.load(found / file), np.load(expected / file))
        if file.suffix == ".npz":
            for key, values in np.load(expected / file).items():
                if values.dtype.kind == "f":
                    assert_near(np.load(found / file)[key], values)


@cases(lbm="t4", stereo="h100", moge="h100", pi3="h100", mvdiff="t4")
def test_inference_gives_the_results_of_a_cpu(name, card, tmp_path):
    """--amp has its default value."""
    amp = {"moge": ["--amp", "fp16"], "mvdiff": []}.get(name, ["--amp", "on"])
    words = [f"{name}/infer.py", *INFER[name].split(), *amp, "--checkpoint", "small", "--out"]
    runs.script(*words, tmp_path / "cpu")
    output = run(*words, tmp_path / "gpu", gpu=card)
    assert_same_results(tmp_path / "gpu", tmp_path / "cpu")
    assert output.count("attention kernel") == (name == "lbm")


@cases(pi3="t4")
def test_evaluation_finds_the_small_models_good(name, card, tmp_path):
    """By the measures of test_small.py."""

    def evaluate(system: str) -> dict:
        synth, options = test_small.UNSEEN[system]
        runs.script("-m", "synth", system, tmp_path / "data", "--seed", 99, *synth.split())
        words = [*options.format(tmp_path / "data").split(), "--amp", "on"]
        run(f"{system}/eval.py", *words, "--out", tmp_path / "scores.json", gpu=card, timeout=800)
        return json.loads((tmp_path / "scores.json").read_text())

    getattr(test_small, f"test_{name}")(evaluate)


@cases(lbm="h100", stereo="h100", moge="h100", pi3="h100", mvdiff="h100")
def test_infer_of_a_loaded_model(name, card):
    program("infers_as_on_a_cpu", name, card=card)


EXPORT = {"stereo": "--size 60 90 --iters 2"}  # the demo's pair at INFER's --scale


@slow
@pytest.mark.parametrize("name", [name for name in NAMES if name != "mvdiff"])
def test_exports(name, tmp_path):
    """On a machine with a GPU, onnxruntime may still compute on the CPU."""
    file = tmp_path / "model.onnx"
    words = ["--checkpoint", "small", "--out", file, *EXPORT.get(name, "").split()]
    run(f"{name}/export.py", *words, gpu="h100", timeout=800)
    words = [f"{name}/infer.py", *INFER[name].split(), "--onnx", file, "--out"]
    runs.script(*words, tmp_path / "cpu")
    for card in CARDS:
        run(*words, tmp_path / card, gpu=card)
        assert_same_results(tmp_path / card, tmp_path / "cpu")


def test_onnx_files_run_on_the_gpu_of_onnxruntime(tmp_path, monkeypatch):
    """By a stand-in for onnxruntime-gpu, which cannot use the pretended GPU."""
    both = ["CUDAExecutionProvider", "CPUExecutionProvider"]
    runtime = MagicMock(get_available_providers=lambda: both)
    monkeypatch.setitem(sys.modules, "onnxruntime", runtime)
    (tmp_path / "model.onnx").touch()
    for gpu, providers in ((True, both), (False, both[1:])):
        OnnxFile(tmp_path / "model.onnx", gpu)
        runtime.InferenceSession.assert_called_with(tmp_path / "model.onnx", providers=providers)


@slow
@pytest.mark.parametrize("card", CARDS)
def test_mvdiff_trains_from_a_cache(card, train, tmp_path, tmp_path_factory):
    _, *words = SYSTEMS["mvdiff"].words(tiny_data(tmp_path_factory, "mvdiff"), tmp_path / "run")
    run("mvdiff/tools/data.py", "cache", tmp_path / "cache", *words, "amp=on", gpu=card)
    train("mvdiff", card, {"data.cache": tmp_path / "cache"})


@slow
def test_a_panorama(tmp_path):
    write_image(tmp_path / "around.png", picture(32, 64))
    words = ["moge/infer.py", tmp_path / "around.png", "--panorama", "--checkpoint", "small"]
    words += ["--num_tokens", 20, "--out"]
    runs.script(*words, tmp_path / "cpu")
    run(*words, tmp_path / "gpu", gpu="h100", timeout=800)
    assert_same_results(tmp_path / "gpu", tmp_path / "cpu")


@slow
def test_pi3_benchmark_of_fixed_frames(tmp_path):
    scene = tmp_path / "scene"
    (scene / "depths").mkdir(parents=True)
    (scene / "frames.txt").write_text("0.png\n1.png\n")
    cameras = np.stack([np.eye(4)[:3]] * 2)
    cameras[1, 0, 3] = 1
    np.savez(scene / "cameras.npz", extrinsics=cameras)
    for number in range(2):
        write_image(scene / f"images/{number}.png", picture(60, 80, number))
        np.savez(scene / f"depths/{number}.npz", depth=np.full((60, 80), 2.0))
    (tmp_path / "frames.json").write_text('{"scene": [0, 1]}')
    words = ["pi3/tools/benchmark.py", "--checkpoint", "small", "--data", tmp_path, "--side", 56]
    words += ["--frames", tmp_path / "frames.json", "--out"]
    runs.script(*words, tmp_path / "cpu.json")
    run(*words, tmp_path / "gpu.json", gpu="h100")
    cpu, gpu = (json.loads((tmp_path / f"{it}.json").read_text())["all"] for it in ("cpu", "gpu"))
    assert gpu["AbsRel"] == pytest.approx(cpu["AbsRel"], abs=0.02)


@slow
def test_moge_aligns_as_on_a_cpu():
    """By the test that is otherwise left to a real GPU."""
    output = run("-m", "pytest", "tests/moge/test_moge_alignment.py", "-m", "gpu", gpu="h100")
    assert "1 passed" in output


# ------------------------------------------------------------------------------ demo and notebook


@pytest.fixture
def every_script_has_a_gpu(monkeypatch):
    monkeypatch.setattr(forks, "start", partial(forks.start, gpu="h100"))


@slow
def test_the_demo(every_script_has_a_gpu, tmp_path, monkeypatch, capsys, fetch):
    test_readme.test_demo_small(tmp_path, monkeypatch, capsys, fetch)
    assert "cuda:0" in (tmp_path / "my demo" / "training_1" / "log.txt").read_text()


@slow
def test_the_notebook(every_script_has_a_gpu, tmp_path, monkeypatch, fetch):
    """From `base`, as on a CPU: the official weights that it takes on a GPU are a download."""
    test_notebook.test_notebook(tmp_path, monkeypatch, fetch)
    assert "cuda:0" in (tmp_path / "run" / "log.txt").read_text()
