"""What a run prints, draws and exports tells the same story."""

import re
import shutil

import numpy as np
import pytest
from repetitions import one_of
from runs import ROOT, log_of, once, script
from short_runs import Tiny
from systems import NAMES, tiny_data

from common.runtime.bars import progress_bar
from common.scoring.results import Measure, Progress, Result
from common.scoring.report import Report
from mvdiff.eval import summary
from mvdiff.eval import table as mvdiff_table
from mvdiff.readers import spread_over_meshes

INPUTS = {
    "lbm": "demo/clip --grid 2 --no_video",
    "stereo": "demo/left.jpg demo/right.jpg --scale 0.25",
    "moge": "demo/cup.jpg --resize 64",
    "pi3": "demo/shelf/color --interval 8",
    "mvdiff": "demo/object.png --steps 1",
}


def report_of(before: dict, after: dict, sources=None) -> Report:
    """Of a run whose sets have these errors, on 10 samples."""
    progress = Progress([Measure("epe", "EPE", "px")], 0.05, 0, {})
    for step, errors in enumerate((before, after)):
        mean = {"epe": float(np.mean(list(errors.values())))}
        sets = {name: {"epe": error} for name, error in errors.items()}
        samples = dict.fromkeys(map(str, range(10)), mean)
        progress.add(step, {"own": Result(mean, samples, sets=sets, sources=sources or {})})
    return Report(progress, "object", source=("mesh", "meshes"))


def test_the_verdict_names_a_set_that_got_worse():
    report = report_of({"a": 4.0, "b": 2.0}, {"a": 1.5, "b": 3.0})
    assert report.verdict() == "Improved: EPE fell 25.0%. Worse than before: EPE on b rose 50.0%."
    assert report.table()[-1].split() == "EPE on b (px) ↓ 2.000 3.000 +50.0%".split()


def test_samples_of_one_source_count_as_one():
    report = report_of({"a": 4.0}, {"a": 2.0}, {str(n): str(n % 2) for n in range(10)})
    assert report.table()[0] == "10 validation objects from 2 meshes"
    assert report.verdict().startswith(
        "Inconclusive: EPE fell 50.0%, but on only 10 objects from 2"
    )
    rows = [{"object": f"{'ab'[n % 2]}_pose{n}", "psnr": 20 + 2 * (n % 2)} for n in range(10)]
    assert summary(rows)["error"]["psnr"] == pytest.approx(1)
    assert spread_over_meshes(["a_pose0", "a_pose1", "b_pose0", "b_pose1", "c"]) == [0, 2, 4, 1, 3]


@pytest.mark.parametrize("second, cell", [("a_pose1", "± n/a"), ("b_pose0", "± 1.000")])
def test_poses_of_one_mesh_show_no_standard_error(second, cell):
    rows = [{"object": "a_pose0", "psnr": 20}, {"object": second, "psnr": 22}]
    assert mvdiff_table({"run": summary(rows) | {"objects": rows}}).endswith(cell)


@pytest.mark.expensive
def test_mvdiff_counts_and_draws_meshes(tmp_path, tmp_path_factory):
    source = tiny_data(tmp_path_factory, "mvdiff") / "000"
    for number, name in enumerate(["a_pose0", "b_pose0", "b_pose1", "c_pose0", "c_pose1"]):
        shutil.copytree(source / f"0000{number}", tmp_path / "data" / name)
    options = {"data.root": tmp_path / "data", "val.objects": 4, "val.steps": 1, "val.drawn": 2}
    output = Tiny(tmp_path, tmp_path_factory).train("mvdiff", options)
    assert "1 object for training, 4 objects from 2 meshes held out" in output
    assert "only 4 validation objects from 2 meshes; use at least 10 meshes" in output


@pytest.mark.expensive
def test_pi3_counts_sequences(tmp_path, tmp_path_factory):
    output = Tiny(tmp_path, tmp_path_factory).train("pi3", {"val.samples.tartanair": 3})
    assert "\n3 validation samples from 1 sequence" in output


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "lbm", "mvdiff"))
def test_infer_names_the_weights_once_and_explains_its_numbers(name, tmp_path):
    words = [f"{name}/infer.py", *INPUTS[name].split(), "--checkpoint", "small", "--out", tmp_path]
    output = script(*words)
    assert output.count("weights: ") == 1 and output.count("(from the weights)") <= 1
    if name == "lbm":
        found = np.load(tmp_path / "tracks.npz")
        dots = (found["visible"] & (found["uncertainty"] < 0.5)).mean()
        assert f"the preview draws {dots:.0%} as dots" in output
    if name == "mvdiff":
        (crop,) = re.findall(r"crop_size ([\d.]+)", output)
        assert f"crop_size {crop} (option)" in script(*words, "--crop_size", crop)


@pytest.mark.expensive
def test_the_card_has_the_score_of_the_table_and_the_folder_its_licences(
    tmp_path, tmp_path_factory
):
    data = tiny_data(tmp_path_factory, "lbm")
    words = f"--config lbm/configs/own.yaml --init base --data {data}/movi_f --steps 1 --workers 0"
    words += f" --val {data}/tapvid_davis.pkl --data.replay 0 --data.check false --data.frames 2"
    words += f" --data.points 8 --data.min_points 4 --workspace {tmp_path}/run"
    words += " --model.input_size [64,96]"
    table = script("lbm/train.py", *words.split())
    output = script("lbm/tools/convert.py", "-i", tmp_path / "run", "-o", f"{tmp_path}/shared/")
    card = (tmp_path / "shared/README.md").read_text(encoding="utf-8")

    before = re.search(r"^median error \(px\) ↓ +(\S+)", table, re.MULTILINE)[1]
    assert f"| median error (px) ↓ | {float(before):g} |" in card and "as infer.py runs" in card
    assert "`trainers3d.lbm.weights`" in card
    log = log_of(tmp_path / "run")
    assert "--no-refine" not in log and re.search(r"final evaluation: AJ .* -> .*refined AJ", log)
    assert "official code cannot load" in output and "official demos" not in output
    licence = (tmp_path / "shared/LICENSE").read_text()
    assert all((ROOT / file).read_text() in licence for file in ("LICENSE", "docs/apache-2.0.txt"))


@pytest.mark.rule
def test_the_licence_texts_that_travel_with_common_are_the_repositorys():
    for name, file in (("mit", "LICENSE"), ("apache-2.0", "docs/apache-2.0.txt")):
        copy = ROOT / "common/zoo/licence_texts" / f"{name}.txt"
        assert copy.read_bytes() == (ROOT / file).read_bytes()


@pytest.mark.expensive
def test_mvdiff_reports_another_crop_size(tmp_path, tmp_path_factory):
    words = "--config mvdiff/configs/own.yaml --init small --steps 1 --workers 0 --batch_size 1"
    words += " --val.objects 1 --val.steps 1 --val.keep off --data.replay 0 --data.check false"
    make = lambda folder: script("-m", "synth", "mvdiff", folder, "--scenes", 2, "--size", "64x64")
    data = once(tmp_path_factory, "two_objects", make)
    output = script("mvdiff/train.py", *words.split(), "--data", data, "--workspace", tmp_path)
    assert re.search(r"Settings changed.*crop size \d+ instead of crop size \d+", output)


@pytest.mark.expensive
def test_the_examples_depth_gets_no_hint_about_its_unit(tmp_path):
    assert "--depth_scale" not in script("moge/tools/data.py", "convert", "demo/shelf", tmp_path)


def test_only_the_first_rank_has_bars(monkeypatch):
    for rank in "01":
        monkeypatch.setenv("RANK", rank)
        with progress_bar(range(2), "match images") as bar:
            assert bar.disable == (rank == "1")
