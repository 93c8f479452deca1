"""pi3/eval.py with real networks: what it scores, what it leaves out, and what it writes."""

import json
import re
import shutil
from unittest import mock

import cv2
import invariances
import numpy as np
import pytest
import torch
from evaluations import ROOM
from invariances import CHANGES, Change
from pi3_drive import quick_refinement as quick_refinement
from pi3_runs import fit, save_x
from pi3_scenes import small_scenes, write, write_folder
from pi3_walks import walk, write_sequence
from runs import ROOT, call, checkpoint, generated, run, script
from tiny_pi3 import WIDTHS

from common.pretrained import ENCODER
from pi3 import eval as evaluation
from pi3.inference.inputs import read_scene
from pi3.model import Pi3
from pi3.readers import RGBDFolder, find_reader

pytestmark = pytest.mark.usefixtures("run_opencv_once")
QUICK = "--width", 56, "--no_check", "--metrics", "pose"
POSES = "--checkpoint", "small", *QUICK


@pytest.fixture
def sequences(tmp_path):
    for name in "abc":
        write_folder(tmp_path / "data" / name)
    return tmp_path / "data"


def test_what_is_left_out_is_named(sequences, tmp_path):
    command, out = ("pi3/eval.py", "--data", sequences, *POSES), tmp_path / "new/scores.json"
    (sequences / "b/color/001.jpg").write_bytes(b"cut")
    assert "b/color/001.jpg" in script(*command, "--out", out, code=1)
    assert list(json.loads(out.read_text())["sequences"]) == ["a", "c"]

    shutil.rmtree(sequences / "b")
    for i in range(4):
        write(sequences / f"a/depth/{i:03d}.png", np.zeros((96, 128), np.uint16))
    output = script(*command, "--metrics", "depth", "--align", "median")
    assert "a: cannot evaluate depth" in output and "depth AbsRel (%)" in output


@pytest.mark.parametrize(
    "words, named",
    [
        ("--min_frames 5", "5 usable frames"),
        ("--kind tartanair --depth_scale 5000", "--depth_scale"),
        ("--conditions poses", "--conditions"),
    ],
)
def test_options_that_do_not_fit_are_refused(words, named, sequences):
    assert named in script("pi3/eval.py", "--data", sequences, *POSES, *words.split(), code=2)


@pytest.mark.expensive
def test_wrong_poses_are_refused_until_the_named_option_is_passed(tmp_path_factory, tmp_path):
    options = "--scenes 1 --val_scenes 0 --frames 8 --fov 60 60 --size 120x160".split()
    data = shutil.copytree(generated(tmp_path_factory, "pi3", *options), tmp_path / "data")
    for path in data.glob("*/pose/*.txt"):
        np.savetxt(path, np.linalg.inv(np.loadtxt(path)))
    command = "pi3/eval.py", "--data", data, *"--checkpoint small --metrics pose --width 56".split()
    error = script(*command, code=2)
    assert "data.folder.poses=world_to_camera" in error and "data.folder.KEY as --KEY" in error
    script(*command, "--poses", "world_to_camera")


def test_views_are_drawn_and_resized_as_in_the_official_protocol(sequences, monkeypatch):
    read = mock.Mock(wraps=evaluation.read_views)
    monkeypatch.setattr(evaluation, "read_views", read)
    call(evaluation.main, "--data", sequences, *POSES, "--views", 3)
    drawn = [it.args[2] for it in read.call_args_list]
    rng = np.random.RandomState(42)
    assert drawn == [rng.choice(4, 3, replace=False).tolist() for _ in "abc"]
    scene = read(RGBDFolder(sequences), 0, [0, 1], 66)  # 128x96, asked for 66 x 49.5
    assert scene["images"].shape == (2, 56, 56, 3) and scene["maps"][0].shape == (96, 128)
    # The corners see what they saw before.
    x, y, z = np.linalg.inv(scene["intrinsics"][0])[:, 2] * scene["depth"][0, 0, 0]
    assert x / z == pytest.approx((-0.5 + 64 / 56 - 64) / 100, abs=1e-4)
    assert y / z == pytest.approx((-0.5 + 48 / 56 - 48) / 100, abs=1e-4)


@pytest.mark.expensive
def test_eval_sees_the_views_of_infer(tmp_path):
    folder = invariances.write_sequence(tmp_path / "room", Change(), 4)
    for name, other in (("001", "portrait"), ("002", "wide")):
        frame = invariances.view(CHANGES[other], int(name) / 3)
        invariances.write_image(folder / "color" / f"{name}.png", frame.image)
        np.save(folder / "depth" / f"{name}.npy", frame.depth)
        np.savetxt(folder / "intrinsics" / f"{name}.txt", frame.K)
    reader = find_reader(tmp_path)
    truth = evaluation.read_views(reader, 0, [0, 1, 2, 3], 0, 30_000)
    photos = sorted(folder.glob("color/*"))
    assert np.array_equal(truth["images"], read_scene(photos, None, 4, 30_000).images)
    assert np.median(invariances.off_surface(truth["points"]), (1, 2)).max() < 0.01
    for full, small in zip(truth["maps"], truth["depth"], strict=True):
        assert np.median(np.abs(cv2.resize(full, small.shape[::-1]) / small - 1)) < 0.01


def test_scores_as_a_table(tmp_path):
    scores = {"room 1": {"ate": 0.25, "acc": 1.0}, "room 2": {"ate": 0.5}}
    evaluation.report({"small": evaluation.Scored(scores, [], {})}, tmp_path / "scores.csv")
    table = (tmp_path / "scores.csv").read_text().splitlines()
    assert table == ["sequence,acc,ate,refined", "room 1,1.0,0.25,False", "room 2,,0.5,False"]


@pytest.mark.expensive
def test_two_ranks_score_draw_and_permute(tmp_path, tmp_path_factory):
    words = ["--checkpoint", "small", "--kind", "tartanair", "--split", "train", "--width", 56]
    words += ["--data", small_scenes(tmp_path_factory), "--max_points", 500, "--align", "median"]
    words += ["--permutation", "--pictures", tmp_path / "pictures", "--out", tmp_path / "a.json"]
    run("pi3/eval.py", *words, ranks=2)
    content = json.loads((tmp_path / "a.json").read_text())
    assert len(content["sequences"]) == 2 and content["all"]["ate"] > 0
    assert content["all"]["permutation"] < 1e-4  # the order of the views does not matter
    assert len(list((tmp_path / "pictures").glob("*_map.png"))) == 2


@pytest.mark.expensive
def test_two_ranks_find_the_layout_of_a_folder(tmp_path):
    """The other layouts are tried first, and only rank 0 lists the files."""
    lines = ["from common import dist", "from pi3.readers import find_reader", "dist.start()"]
    lines += ["print('found', len(find_reader('demo/shelf')))", "dist.finish()"]
    (tmp_path / "program.py").write_text("\n".join(lines))
    assert run(tmp_path / "program.py", ranks=2, PYTHONPATH=str(ROOT)).count("found 1") == 2


@pytest.mark.expensive
def test_pi3x_is_scored_in_metres_and_with_conditions(sequences, tmp_path):
    words = ["--data", sequences, *QUICK, "--checkpoint", save_x(tmp_path), "--limit", 1]
    words += ["--metrics", "depth", "--out", tmp_path / "a.json"]
    errors = []
    for known in ([], ["--conditions", "depths", "rays", "poses"]):
        script("pi3/eval.py", *words, *known)
        errors.append(json.loads((tmp_path / "a.json").read_text())["all"]["metric_abs_rel"])
    assert errors[1] < errors[0]


@pytest.mark.expensive
def test_all_of_a_long_trajectory_is_refined(tmp_path, fetch, monkeypatch):
    """`base` refines the 3 views drawn for the poses at once, and the 31 frames in two chunks."""
    fetch(ENCODER)
    counts = []

    def refine(images, out, *_):
        counts.append(len(list(images)))
        return out

    monkeypatch.setattr("pi3.inference.chunks.refine", refine)
    invariances.write_sequence(tmp_path / "data/room", ROOM, 31)
    words = ["--data", tmp_path / "data", "--no_check", "--width", 56, "--views", 3]
    words += ["--metrics", "pose", "trajectory", "--out", tmp_path / "scores.json"]
    script("pi3/eval.py", *words)
    assert sorted(counts) == [3, 18, 19]  # which share 6 frames
    assert json.loads((tmp_path / "scores.json").read_text())["refined"] is True


@pytest.mark.expensive
def test_a_run_is_used_with_the_settings_that_it_has_inherited(tmp_path, quick_refinement):
    data, folder, out = tmp_path / "data", tmp_path / "run", tmp_path / "scores.json"
    write_sequence(data / "one", walk(8)[:4])
    write_sequence(data / "val/two", walk(8)[4:])
    stored = {"refine": True, "edge": "none"}
    content = {"model": Pi3(**WIDTHS).state_dict(), "config": WIDTHS, "inference": stored}
    torch.save(content, tmp_path / "init.pt")
    words = [data, folder, f"init={tmp_path}/init.pt", "data.folder.z_far=5"]
    fit(*words, "max_steps=1")
    (tmp_path / "init.pt").unlink()
    fit(*words)
    assert checkpoint(folder, 3)["inference"].items() >= stored.items()

    def evaluate(*words) -> dict:
        options = "--checkpoint", folder, "--no_check", "--metrics", "pose", "--out", out
        output = script("pi3/eval.py", *options, *words)
        return json.loads(out.read_text()) | {"output": output}

    scores, progress = evaluate("--data", data), json.loads((folder / "progress.json").read_text())
    best = progress["scores"][str(progress["best"])]["own"]
    assert list(scores["sequences"]) == ["two"] and scores["refined"]
    for name in ("point_error", "abs_rel", "auc@30"):
        assert scores["table"][name] == pytest.approx(best[name])
    figure = re.search(r"validation samples.*point error (\S+) %", scores["output"])[1]
    assert float(figure) == pytest.approx(100 * best["point_error"], rel=0.01)
    scores = evaluate("--data", data, "--split", "train", "--no-refine")
    assert list(scores["sequences"]) == ["one"] and not scores["refined"]
    assert not scores.get("table")
    assert evaluate("--data", data / "one", "--no-refine", "--table")["table"]

    words = ["pi3/infer.py", data / "one/color", "--checkpoint", folder, "--out"]
    output = script(*words, tmp_path / "a")
    assert "(from the weights)" in output and "refining with" in output
    assert np.load(tmp_path / "a/cameras.npz")["keep"].all()
    output = script(*words, tmp_path / "b", "--no-refine")
    assert "refine off (option)" in output and "refining with" not in output


@pytest.mark.slow
def test_a_run_on_a_tripod_keeps_its_measure(tmp_path):
    tripod = Change(travel=0.0, origin=(3.1, -0.7, 12.9))
    for name, focal in (("one", 200.0), ("val/two", 220.0)):  # copies would be refused
        change = tripod._replace(focal=(focal, focal))
        folder = invariances.write_sequence(tmp_path / "data" / name, change, 4)
        shutil.rmtree(folder / "depth")
    words = ["pi3/train.py", "--config", "pi3/configs/own.yaml", "--init", "small", "workers=0"]
    words += ["--data", tmp_path / "data", f"workspace={tmp_path / 'run'}", "data.check=false"]
    words += ["data.replay=0", "val.keep=off", "val.samples.folder=2", "batch_size=4"]
    script(*words, "max_steps=1")
    earlier = json.loads((tmp_path / "run/progress.json").read_text())["scores"]
    said = script(*words, "max_steps=2")
    assert not re.search(r"\bnan\b", said)
    progress = json.loads((tmp_path / "run/progress.json").read_text())
    assert [progress["scores"][step] for step in "01"] == [earlier[step] for step in "01"]
    assert not (tmp_path / "run/earlier_1").exists()  # where outdated scores would go
    last, best = (progress["scores"][str(step)]["own"] for step in (2, progress["best"]))
    assert last["auc@30"] > 20 and "trans_deg" not in last
    words = ["--checkpoint", tmp_path / "run", "--data", tmp_path / "data/val", "--no_check"]
    script("pi3/eval.py", *words, "--metrics", "pose", "--out", tmp_path / "scores.json")
    table = json.loads((tmp_path / "scores.json").read_text())["table"]
    assert table["auc@30"] == pytest.approx(best["auc@30"])
