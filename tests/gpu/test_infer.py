"""infer.py, `model.infer` and the tools on the pretended GPU give the results of a CPU. Weights
that the scripts store in 16 bits give the results of float32 weights under autocast.
"""

import json

import numpy as np
import pytest
import runs
from contract import NETWORKS
from gpu_programs import assert_near
from gpu_runs import EVALUATION, INFER, cases, program
from pretended_gpu import CARDS
from runs import run
from systems import NAMES, tiny_data
from tiny_exports import list_files, picture

from common.images import write_image

slow = pytest.mark.slow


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
    amp = {"moge": ["--amp", "fp16"], "mvdiff": []}.get(name, ["--amp", "on"])
    words = [f"{name}/infer.py", *INFER[name].split(), *amp, "--checkpoint", "small", "--out"]
    runs.script(*words, tmp_path / "cpu")
    output = run(*words, tmp_path / "gpu", gpu=card)
    assert_same_results(tmp_path / "gpu", tmp_path / "cpu")
    assert output.count("attention kernel") == (name == "lbm")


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


# ------------------------------------------------------------------------------ weights in 16 bits

ROUNDED = "tests/support/rounded_weights.py"


@pytest.mark.expensive
@pytest.mark.parametrize("card", ["h100", pytest.param("t4", marks=slow)])
def test_rounded_networks_give_the_same_bits(card):
    run(ROUNDED, "network_gives_the_same", *NETWORKS, gpu=card)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name, card",
    [("pi3", "h100")]
    + [pytest.param(name, "h100", marks=slow) for name in ("lbm", "moge")]
    + [pytest.param(name, "t4", marks=slow) for name in ("stereo", "mvdiff")],
)
def test_infer_py_gives_the_same_bits(name, card, tmp_path):
    words = [*INFER[name].split(), "--checkpoint", "small", "--amp", "on"]
    program = [ROUNDED, "script_gives_the_same", f"{name}/infer.py", tmp_path]
    assert "stored in torch.float16" in run(*program, *words, gpu=card)
    files = [*tmp_path.glob("plain/**/*.npz"), *tmp_path.glob("plain/**/*.png")]
    assert files
    for file in files:
        other = tmp_path / "rounded" / file.relative_to(tmp_path / "plain")
        if file.suffix == ".npz":
            np.testing.assert_equal(dict(np.load(other)), dict(np.load(file)))
        else:
            assert other.read_bytes() == file.read_bytes()


def scores_in(value: object) -> object:
    """The content of a file of scores, without what differs between two runs."""
    if isinstance(value, list):
        return [scores_in(item) for item in value]
    if isinstance(value, dict):
        kept = value.keys() - {"seconds", "fps", "out"}
        return {key: scores_in(value[key]) for key in kept}
    return value


@slow
@pytest.mark.parametrize("name", INFER)
def test_eval_py_gives_the_same_scores(name, tmp_path, tmp_path_factory):
    below, *options = EVALUATION[name].split()
    words = ["--data", tiny_data(tmp_path_factory, name) / below, *options]
    words += ["--checkpoint", "small", "--amp", "on"]
    program = [ROUNDED, "script_gives_the_same", f"{name}/eval.py", tmp_path]
    assert "stored in torch.float16" in run(*program, *words, gpu="h100")
    found = json.loads((tmp_path / "rounded" / "scores.json").read_text())
    expected = json.loads((tmp_path / "plain" / "scores.json").read_text())
    np.testing.assert_equal(scores_in(found), scores_in(expected))


# ------------------------------------------------------------------------------ overflows

OVERFLOWING = """
import sys, torch
from importlib import import_module
from common import dist

def amplify(layer, inputs, output):
    if isinstance(layer, torch.nn.Conv2d) and layer.in_channels == 3:
        return output * 1e6

torch.nn.modules.module.register_module_forward_hook(amplify)
sys.argv.pop(0)
dist.run(import_module(sys.argv[0]).main)
"""


@pytest.mark.expensive
@pytest.mark.parametrize("name", INFER)
def test_an_overflow_is_no_result(name, tmp_path):
    """The first layer's output exceeds fp16, the default precision."""
    words = [f"{name}.infer", *INFER[name].split(), "--checkpoint", "small", "--out", tmp_path]
    last_line = run("-c", OVERFLOWING, *words, gpu="h100", code=2).splitlines()[-1]
    assert "not finite" in last_line and "--amp bf16" in last_line
