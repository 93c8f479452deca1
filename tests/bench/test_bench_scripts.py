"""Every script of bench/ is started, in its smallest form."""

import json
import re
import shutil

import pytest
from runs import ROOT, generated, run, script

ELSEWHERE = {  # {script: the test file that starts it}
    "bench.py": "bench/test_bench.py",
    "plan.py": "bench/test_bench.py",
    "infer.py": "inference/test_inference.py",
}


def test_no_script_is_left_out():
    scripts = [it.name for it in ROOT.glob("bench/*.py") if '"__main__"' in it.read_text()]
    assert ELSEWHERE.keys() < set(scripts)
    for name in scripts:
        tests = ROOT / "tests" / ELSEWHERE.get(name, __file__)
        assert re.search(rf'\b(run|script)\("bench/{name}"', tests.read_text()), name


def last_row(output: str) -> list[str]:
    return [cell.strip() for cell in output.splitlines()[-1].strip("|").split("|")]


@pytest.mark.expensive
def test_checkpoint():
    output = script("bench/checkpoint.py", "lbm", "--gigabytes", 0.001)
    assert output.splitlines()[-1].split()[:2] == ["lbm", "0.21"]


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--samples", 2], ["--cores"]], ids=["start", "cores"])
def test_data(words, tmp_path_factory, tmp_path):
    if "--cores" not in words and not shutil.which("strace"):
        pytest.skip("needs strace")
    options = "--scenes 1 --val_scenes 0 --size 96x128".split()
    shutil.copytree(generated(tmp_path_factory, "stereo", *options), tmp_path / "stereo_few")
    row = last_row(run("bench/data.py", "stereo", "--folder", tmp_path, *words))
    assert row[0] == "stereo" and float(row[-2]) > 0
    if "--cores" in words:  # a fast processor needs 0.0 cores for such small images
        samples, step, milliseconds, cores = map(float, row[-4:])
        expected = samples * milliseconds / 1000 / step
        assert cores == pytest.approx(expected, rel=0.05, abs=0.06)  # all cells are rounded
    else:
        assert float(row[-1]) > 0


@pytest.mark.slow
def test_finetune(tmp_path_factory, tmp_path):
    data = generated(tmp_path_factory, "moge", *"--scenes 4 --val_scenes 2 --size 48x64".split())
    words = ["--own", data, "--recipes", "no replay", "--out", tmp_path]
    words += ["--options", "steps=1 batch_size=1 workers=0"]
    output = run("bench/finetune.py", "moge", *words)
    assert re.fullmatch(r"no replay( +[\d.]+( +[+-]\d+ %){2}){2}", output.splitlines()[-1].strip())


@pytest.mark.slow
def test_gpu(tmp_path):
    output = run("bench/gpu.py", "step pi3-conf", "--small", "--out", tmp_path)
    assert "1 passed, 0 failed" in output and last_row(output)[1].endswith("GB counted")


@pytest.mark.slow
@pytest.mark.parametrize("system", ["lbm", "stereo", "moge", "mvdiff"])
def test_infer_memory(system):
    """pi3: test_weights_once.py."""
    name, _, *cells = last_row(run("bench/infer_memory.py", system, timeout=800))
    in_python, in_scripts = (float(cell.split()[0]) for cell in cells)
    assert name == system and 0 < in_scripts <= in_python


@pytest.mark.slow
def test_peers(tmp_path):
    pytest.importorskip("transformers", minversion="5")
    run("bench/peers.py", "deform", "--rounds", 1, "--out", tmp_path / "peers.json")
    assert json.loads((tmp_path / "peers.json").read_text())["peers"]["deform"]["step_ratio"][0] > 0
