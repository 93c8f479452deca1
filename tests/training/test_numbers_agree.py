"""What a run prints, draws and exports tells the same story."""

import re
import shutil

import numpy as np
import pytest
from repetitions import one_of
from runs import ROOT, script
from short_runs import Tiny
from systems import NAMES, tiny_data

from common.bars import progress_bar
from mvdiff.eval import table as mvdiff_table
from mvdiff.readers import spread_over_meshes
from mvdiff.training.validation import summary

INPUTS = {
    "lbm": "demo/clip --grid 2 --no_video",
    "stereo": "demo/left.jpg demo/right.jpg --scale 0.25",
    "moge": "demo/cup.jpg --resize 64",
    "pi3": "demo/shelf/color --interval 8",
    "mvdiff": "demo/object.png --steps 1",
}


def test_samples_of_one_source_count_as_one():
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


@pytest.mark.expensive
def test_pi3_counts_its_samples(tmp_path, tmp_path_factory):
    output = Tiny(tmp_path, tmp_path_factory).train("pi3", {"val.samples.tartanair": 3})
    assert "\n3 validation samples" in output


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "lbm", "mvdiff"))
def test_infer_names_the_weights_once_and_explains_its_numbers(name, tmp_path):
    words = [f"{name}/infer.py", *INPUTS[name].split(), "--checkpoint", "small", "--out", tmp_path]
    output = script(*words)
    assert output.count("weights: ") == 1 and output.count("(from the weights)") <= 1
    if name == "lbm":
        visible = np.load(tmp_path / "tracks.npz")["visible"]
        assert f"{visible.mean():.0%} visible" in output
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
    assert f"| median error (px) ↓ | {float(before):g} |" in card
    assert "`trainers3d.lbm.weights`" in card
    assert "official code cannot load" in output and "official demos" not in output
    licence = (tmp_path / "shared/LICENSE").read_text()
    assert all((ROOT / file).read_text() in licence for file in ("LICENSE", "docs/apache-2.0.txt"))


@pytest.mark.rule
def test_the_licence_texts_that_travel_with_common_are_the_repositorys():
    for name, file in (("mit", "LICENSE"), ("apache-2.0", "docs/apache-2.0.txt")):
        copy = ROOT / "common/licence_texts" / f"{name}.txt"
        assert copy.read_bytes() == (ROOT / file).read_bytes()


@pytest.mark.expensive
def test_the_examples_depth_gets_no_hint_about_its_unit(tmp_path):
    assert "--depth_scale" not in script("moge/tools/data.py", "convert", "demo/shelf", tmp_path)


def test_only_the_first_rank_has_bars(monkeypatch):
    for rank in "01":
        monkeypatch.setenv("RANK", rank)
        with progress_bar(range(2), "match images") as bar:
            assert bar.disable == (rank == "1")
