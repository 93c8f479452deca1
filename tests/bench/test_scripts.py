"""bench/checkpoint.py, data.py and infer.py, each in its smallest form."""

import shutil

import pytest
from runs import generated, run, script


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


@pytest.mark.expensive
def test_infer():
    lines = run("bench/infer.py", "--items", 2, "--size", 48, 32).splitlines()
    names = [line.partition(":")[0] for line in lines]
    systems = ["lbm", "moge", "stereo", "pi3", "mvdiff"]
    evaluations = [f"{system}-eval" for system in systems]
    assert sorted(names) == sorted([*systems, *evaluations, "lbm-no_video", "moge-video"])
    assert all(line.endswith(" ms each") for line in lines)
