"""stereo/eval.py: which pairs and pixels it scores, and at which size."""

import json
import re
import shutil
import threading
from functools import cache, partial
from pathlib import Path

import cv2
import invariances
import numpy as np
import pytest
import runs
import stereo_trees
import torch
from evaluations import SHAPES, forbidden, know_disparities
from evaluations import run_benchmark as run_benchmark
from evaluations import run_eval as run_eval
from invariances import CHANGES, Change
from repetitions import one_of, repetition
from runs import ROOT, call, script
from stereo_pairs import failing_disk, put_middlebury, wall, write_parts
from stereo_pairs import pairs as pairs
from stereo_pairs import three as three
from stereo_trees import put

from common.files import storage
from stereo import eval, infer
from stereo.codec import encode_pfm
from stereo.inference import network
from stereo.readers import list_pairs, read_views
from stereo.training import validation
from stereo.weights import load_model

pytestmark = pytest.mark.usefixtures("run_opencv_once")


@pytest.mark.expensive
def test_eval_scores_the_held_out_part_and_says_what_it_scored(tmp_path: Path):
    data = write_parts(tmp_path / "data", "train", "test")
    weights = shutil.copy(ROOT / "stereo/small.safetensors", tmp_path / "weights.safetensors")
    words = "stereo/eval.py", "--checkpoint", weights, "--no_check", "--out", tmp_path / "a.json"
    for root, names in ((data, ["test/a", "test/b"]), (data / "train", ["a", "b"])):
        script(*words, "--data", root)
        result = json.loads((tmp_path / "a.json").read_text())
        assert [row["pair"] for row in result["weights (network)"]["per_pair"]] == names
        assert (result["weights"], result["data"]) == (str(weights), str(root))
        assert result["options"]["iters"] == 1 and result["step"] is result["averaged"] is None


@pytest.mark.expensive
def test_evaluation_goes_on_without_a_bad_pair(pairs, tmp_path, capsys):
    shutil.copytree(pairs / "train", tmp_path / "set")
    (tmp_path / "set/right/rgb/0002.jpg").write_bytes(b"")
    out, bad = tmp_path / "new" / "scores.json", tmp_path / "lists" / "bad.txt"
    words = ("--data", tmp_path / "set", "--exclude", bad, "--exclude_above", 101, "--out", out)
    words += ("--baselines", "--iters", 1)
    with pytest.raises(ValueError, match="1 of 4"):
        call(eval.main, *words)
    assert "right/rgb/0002.jpg" in capsys.readouterr().out
    assert bad.read_text() == "0002\n"
    results = json.loads(out.read_text())
    matched, constant = results["SGBM (OpenCV)"], results["best constant"]
    assert len(matched["per_pair"]) == 3
    assert matched["per_image"]["epe"] < constant["per_image"]["epe"]
    for wrong in ("--max_disparity 0", "--limit 0", "--iters 0", "--scale 0"):
        assert call(eval.main, "--data", tmp_path / "set", *wrong.split()) == 2


@pytest.mark.expensive
def test_the_score_is_that_of_the_result_of_infer(tmp_path):
    """Also of a pair whose disparities exceed the range of the network."""
    left, right = wall(100)
    views = put_middlebury(tmp_path, left, right, np.full(left.shape[:2], 100, np.float32))
    words = ("--checkpoint", "small", "--iters", 1)
    assert call(infer.main, *views, *words, "--out", tmp_path, "--format", "npz") == 0
    found = np.load(tmp_path / "im0.npz")["disparity"]
    assert call(eval.main, "--data", tmp_path, *words, "--out", tmp_path / "scores.json") == 0
    scores = json.loads((tmp_path / "scores.json").read_text())["small"]
    assert scores["per_image"]["epe"] == pytest.approx(np.abs(found - 100).mean(), rel=1e-4)
    plain = eval.predictor(load_model("small"), 1)(left, right)
    assert np.abs(plain - found).mean() > 1  # at the whole size


def test_eval_excludes_a_damaged_pair_but_none_for_an_io_error(three, tmp_path, monkeypatch):
    flaky = lambda pair: failing_disk() if pair.name == "0001" else read_views(pair)
    monkeypatch.setattr(validation, "read_views", flaky)
    (three / "left/rgb/0002.png").write_bytes(b"damaged")
    words = "--data", three, "--checkpoint", "small", "--iters", 1, "--scale", 1, "--no_check"
    with pytest.raises(ValueError, match="2 of 3"):
        call(eval.main, *words, "--exclude", tmp_path / "bad.txt", "--exclude_above", 100)
    assert (tmp_path / "bad.txt").read_text() == "0002\n"


def test_only_the_network_runs_in_the_main_thread(three, monkeypatch):
    in_main = []

    def watched(name, function):
        def run(*arguments):
            in_main.append((name, threading.current_thread() is threading.main_thread()))
            return function(*arguments)

        return run

    match = lambda model, left, *rest: np.ones(left.shape[:2], np.float32)
    monkeypatch.setattr(network, "match", watched("network", match))
    monkeypatch.setattr(network, "find_points", watched("sift", network.find_points))
    monkeypatch.setattr(validation, "read_views", watched("read", read_views))
    monkeypatch.setattr(eval.baselines, "refine", watched("refine", eval.baselines.refine))
    run = eval.predictor(load_model("small"), scale=None, refined=True)
    scored = eval.score(run, list_pairs(three))
    assert [row["pair"] for row in scored["per_pair"]] == ["0000", "0001", "0002"]
    each = [("read", False), ("sift", False), ("network", True), ("refine", False)]
    assert sorted(in_main) == sorted(3 * each)


def test_a_validation_waits_for_its_folder_in_the_main_thread(three, monkeypatch):
    pairs = list_pairs(three)
    away = three.rename(three.with_name("away"))

    def wait_for(root):
        assert threading.current_thread() is threading.main_thread()
        if away.exists():
            away.rename(root)

    monkeypatch.setattr(storage, "wait_for", wait_for)
    read = partial(validation.read_scored, mask="all", max_disparity=np.inf)
    scored = validation.score_pairs(lambda left, right, truth: truth, pairs, read, root=str(three))
    assert (scored["images"], scored["unreadable"]) == (3, {})


# ------------------------------------------------------------------------------ Scene Flow

HEIGHT, WIDTH = 96, 320
FAR, NEAR = 8, 100  # `small` searches 64 px
PASSES = {"sceneflow": "frames_finalpass", "sceneflow_clean": "frames_cleanpass"}
LOAD_ONCE = cache(network.load_model)


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """A pair in TRAIN and in TEST. Its lower half is near, and one row is labelled as 200 px."""
    root = tmp_path_factory.mktemp("sceneflow")
    noise = np.random.default_rng(0).integers(0, 256, (HEIGHT // 4, WIDTH // 4, 3), np.uint8)
    left = cv2.resize(noise, (WIDTH, HEIGHT), interpolation=cv2.INTER_CUBIC)
    shifts = np.repeat([FAR, NEAR], HEIGHT // 2)
    right = np.stack([np.roll(row, -shift, 0) for row, shift in zip(left, shifts, strict=True)])
    truth = np.tile(shifts[:, None], WIDTH).astype(np.float32)
    truth[-1] = 200
    for scene in ("TRAIN/B/0003", "TEST/C/0007"):
        put(root / "disparity" / scene / "left/0010.pfm", encode_pfm(truth))
        for frames in PASSES.values():
            put(root / frames / scene / "left/0010.png", left)
            put(root / frames / scene / "right/0010.png", right)
    return root


@pytest.fixture
def evaluate(data, tmp_path, monkeypatch):
    """Runs eval.py with a network that finds FAR everywhere. Returns (scores, the scales used)."""

    def run(*words) -> tuple[dict, list[float]]:
        scales = []

        def match(model, left, right, iters, coarse_to_fine, scale, dtype):
            scales.append(scale)
            return np.full(left.shape[:2], FAR, np.float32)

        monkeypatch.setattr(network, "match", match)
        places = "--data", data, "--out", tmp_path / "scores.json"
        script("stereo/eval.py", "--checkpoint=small", "--no-refine", "--no_check", *places, *words)
        return json.loads((tmp_path / "scores.json").read_text())["small"], scales

    monkeypatch.setattr(network, "free_memory", lambda _: 2**36)
    monkeypatch.setattr(network, "load_model", LOAD_ONCE)
    return run


@pytest.mark.parametrize("dataset", one_of(PASSES, "sceneflow_clean"))
def test_both_passes_score_the_test_pairs_below_192_px(dataset, evaluate):
    scores, _ = evaluate("--dataset", dataset, "--scale=1")
    assert [row["pair"] for row in scores["per_pair"]] == ["TEST/C/0007/0010"]
    assert scores["pixels"] == (HEIGHT - 1) * WIDTH


def test_the_bad_pairs_of_the_clean_pass_include_those_for_training(evaluate, tmp_path):
    exclusion = "--exclude", tmp_path / "bad.txt", "--exclude_above=10"
    scores, _ = evaluate("--dataset=sceneflow_clean", "--scale=1", *exclusion)
    assert "TRAIN/B/0003/0010" in (tmp_path / "bad.txt").read_text().split()
    assert scores["pixels"] == 2 * HEIGHT * WIDTH


@pytest.mark.parametrize(
    "options, scale",
    [
        ("--dataset=sceneflow --max_disparity=64", 1),
        pytest.param("--dataset=sceneflow_clean --max_disparity=64", 1, marks=repetition),
        ("--dataset=sceneflow", pytest.approx(0.7 * 64 / NEAR, rel=0.05)),
        ("--dataset=sceneflow --max_disparity=64 --scale=0.5", 0.5),
    ],
)
def test_only_scored_disparities_or_an_option_shrink_a_pair(options, scale, evaluate):
    assert evaluate(*options.split())[1] == [scale]


def test_a_pair_that_does_not_fit_in_memory_is_shrunk(evaluate, monkeypatch):
    monkeypatch.setattr(network, "memory_of", lambda _, size: size[0] * size[1])
    monkeypatch.setattr(network, "free_memory", lambda _: HEIGHT * WIDTH / 4)
    _, [scale] = evaluate("--dataset=sceneflow", "--max_disparity=64")
    assert scale == pytest.approx(0.5, rel=0.05)


# ------------------------------------------------ benchmarks, and the truth in place of the network


def write_middlebury(folder, height):
    """Disparity 10, in the first row unknown; the left quarter is occluded."""
    image = np.zeros((height, 32, 3), np.uint8)
    truth = np.full((height, 32), 10, np.float32)
    truth[0] = np.inf
    mask = np.full((height, 32), 255, np.uint8)
    mask[:, :8] = 128
    files = {"im0.png": image, "im1.png": image, "mask0nocc.png": mask}
    for name, content in (files | {"disp0GT.pfm": encode_pfm(truth)}).items():
        put(folder / name, content)


def write_kitti(root, folders, number, height, disparity):
    left, right, every, seen = (
        root / "training" / name / f"{number:06d}_10.png" for name in folders
    )
    truth = np.full((height, 128), 256 * disparity, np.uint16)
    truth[0] = 0
    put(left, np.zeros((height, 128, 3), np.uint8))
    put(right, np.zeros((height, 128, 3), np.uint8))
    put(every, truth)
    truth[:, :8] = 0
    put(seen, truth)


@pytest.fixture
def downloads(tmp_path):
    """All four downloads, with pairs of 10 and of 30 known rows. Both KITTIs share a folder."""
    for number, height in enumerate((11, 31)):
        for size in "QHF":
            write_middlebury(tmp_path / f"middlebury/MiddEval3/training{size}/s{number}", height)
        write_middlebury(tmp_path / f"eth3d/s{number}", height)
        folders = ("colored_0", "colored_1", "disp_occ", "disp_noc")
        write_kitti(tmp_path / "kitti", folders, number, height, 10)
        folders = ("image_2", "image_3", "disp_occ_0", "disp_noc_0")
        write_kitti(tmp_path / "kitti", folders, number, height, 100)
    return tmp_path


def predict_constant(monkeypatch):
    def match(model, left, right, iters, coarse_to_fine, scale, dtype):
        assert (model.max_disp, iters, coarse_to_fine, scale) == (416, 32, False, 1)
        return np.full(left.shape[:2], 10, np.float32)

    monkeypatch.setattr(network, "match", match)
    monkeypatch.setattr(eval, "check_pairs", forbidden)
    monkeypatch.setattr(network, "free_memory", lambda device: 1)  # no reason to shrink


@pytest.mark.parametrize(
    "name, count", [("middlebury", 15), ("eth3d", 27), ("kitti12", 194), ("kitti15", 200)]
)
def test_a_benchmark_has_the_published_settings(name, count, downloads, run_benchmark, monkeypatch):
    predict_constant(monkeypatch)
    content, screen = run_benchmark(eval, name, downloads / name.rstrip("125"))
    assert content["small"]["per_image"]["epe"] == (90 if name == "kitti15" else 0)  # which KITTI
    assert content["benchmark"]["deviations"] == [f"incomplete download: 2 of {count} pairs"]
    assert content["benchmark"]["options"]["amp"] == "fp16" and not content["small"]["refined"]
    assert "published: --checkpoint 23-51-11/model_best_bp2.pth" in screen
    assert ("the protocol uses fp16" in screen) != torch.cuda.is_available()
    if name == "middlebury":
        names = [row["pair"] for row in content["small"]["per_pair"]]
        assert names == ["MiddEval3/trainingH/s0", "MiddEval3/trainingH/s1"]
        assert "RAFT-Stereo" in screen  # which scores only 10 of the pairs


@pytest.mark.expensive
def test_middlebury_with_all_pairs_other_sizes_or_no_masks(tmp_path, run_benchmark, monkeypatch):
    predict_constant(monkeypatch)
    for number in range(15):
        write_middlebury(tmp_path / f"trainingH/s{number}", 11)
    _, screen = run_benchmark(eval, "middlebury", tmp_path / "trainingH")
    assert "15 of 15 pairs" in screen and "COMPARABLE" not in screen
    (warning,) = [line for line in screen.splitlines() if "WARNING" in line]
    assert "--max_disp 416" in warning  # the protocol's range exceeds that of `small`
    write_middlebury(tmp_path / "trainingH/mine", 11)
    (tmp_path / "trainingH/mine/mask0nocc.png").unlink()
    with pytest.raises(ValueError, match=r"mine.*1 of 16 pairs"):
        run_benchmark(eval, "middlebury", tmp_path / "trainingH")
    write_middlebury(tmp_path / "trainingQ/s0", 11)
    with pytest.raises(ValueError, match=r"middlebury.* trainingQ and trainingF"):
        run_benchmark(eval, "middlebury", tmp_path / "trainingQ")


def test_noc_needs_every_mask(tmp_path, run_eval):
    def scored(*words: object) -> tuple[str, int]:
        content, _ = run_eval(eval, tmp_path / "set", "--no_check", "--iters", 1, *words)
        return content["options"]["mask"], content["small"]["pixels"]

    for name in "ab":
        write_middlebury(tmp_path / "set" / name, 11)
    assert scored("--dataset", "middlebury") == ("noc", 2 * 10 * 24)
    (tmp_path / "set/b/mask0nocc.png").unlink()
    for words in (("--mask", "noc"), ("--dataset", "middlebury")):
        with pytest.raises(ValueError, match=r"b/im0\.png.*1 of 2 pairs.*--mask all"):
            scored(*words)
    assert scored() == ("all", 2 * 10 * 32)
    (tmp_path / "set/a/mask0nocc.png").unlink()  # as in Middlebury's older sets
    assert scored("--dataset", "middlebury") == ("all", 2 * 10 * 32)
    with pytest.raises(ValueError, match="2 of 2 pairs"):
        scored("--dataset", "middlebury", "--mask", "noc")


def test_eval_says_that_it_shrinks_and_refines(tmp_path, monkeypatch, capsys):
    write_middlebury(tmp_path / "s0", 100)
    monkeypatch.setattr(network, "free_memory", lambda device: 1)
    monkeypatch.setattr(network, "match", lambda model, left, *rest: np.ones(left.shape[:2], "f"))
    monkeypatch.setattr(eval.baselines, "refine", lambda left, right, disparity: disparity)
    assert call(eval.main, "--data", tmp_path, "--no_check", "--out", tmp_path / "a.json") == 0
    screen = capsys.readouterr().out
    assert "memory" in screen and "scale 0.63" in screen
    assert "papers report" not in screen and "--no-refine" in screen
    assert json.loads((tmp_path / "a.json").read_text())["base"]["refined"] is True


@pytest.mark.parametrize("lacking", [0, 1, 2])
@pytest.mark.parametrize("name, masks", [("kitti12", "disp_noc"), ("kitti15", "disp_noc_0")])
def test_kitti_needs_all_masks_for_its_second_column(
    name, masks, lacking, downloads, run_benchmark, monkeypatch
):
    predict_constant(monkeypatch)
    for path in sorted((downloads / "kitti/training" / masks).iterdir())[:lacking]:
        path.unlink()
    content, screen = run_benchmark(eval, name, downloads / "kitti")
    assert len(content["benchmark"]["scores"]) == (1 if lacking else 2)
    assert ("this run, mask noc" in screen) == (not lacking)
    assert (f"masks are missing for {lacking} pair" in screen) == bool(lacking)


@pytest.mark.expensive
@pytest.mark.parametrize("name", [*SHAPES, "12_bit"])
def test_eval_scores_the_truth_perfectly(name, run_eval, tmp_path, monkeypatch):
    know_disparities(monkeypatch, CHANGES[name])
    content, screen = run_eval(eval, invariances.write_pairs(tmp_path / "d", CHANGES[name]))
    for mean in ("per_image", "per_pixel"):
        assert set(content["small"][mean].values()) == {0}
    assert not re.search("left out|skipped|ignored|not available", screen)


@pytest.mark.expensive
def test_eval_counts_labels_that_it_ignores_or_cannot_reach(run_eval, tmp_path, monkeypatch):
    change = Change(focal=(900.0, 900.0))
    know_disparities(monkeypatch, change)
    data = invariances.write_pairs(tmp_path / "d", change)
    truth = np.stack([invariances.pair(change, time)[2] for time in (0.0, 1.0)])
    share = f"{100 * np.mean(truth >= 64):.3g} %"
    assert f"{share} of the labels are ignored" in run_eval(eval, data, "--max_disparity", 64)[1]
    screen = run_eval(eval, data, "--scale", 1)[1]
    assert f"{share} of the labels are outside the search range" in screen
    assert "--max_disp" not in screen
    fitting = 0.9 * 64 / truth.max()
    assert "WARNING" not in run_eval(eval, data, "--scale", fitting)[1]
    assert "WARNING" not in run_eval(eval, data, "--max_disp", 64)[1]
    with pytest.raises(ValueError, match="100 % of the labels"):
        run_eval(eval, data, "--max_disparity", 2)
    know_disparities(monkeypatch, change, np.nan)
    with pytest.raises(ValueError, match=r"small: .* not finite"):
        run_eval(eval, data)


@pytest.mark.expensive
def test_eval_counts_negative_labels(run_eval, tmp_path, monkeypatch):
    know_disparities(monkeypatch, Change())
    data = invariances.write_pairs(tmp_path / "d", Change())
    truth = np.load(data / "disparity/000.npy")
    truth[:96] *= -1
    np.save(data / "disparity/000.npy", truth)
    _, screen = run_eval(eval, data)
    assert "25 % of the labels" in screen and "negative" in screen


def evaluate_stereo_form(form, folder, *options):
    """An eighth of the pair has no labels; Sintel marks it as occluded instead."""
    left, right, truth = stereo_trees.random_pair(0)
    _, files = stereo_trees.forms(left, right, truth)[form]
    for name, content in files.items():
        if "/disparities/" in name:
            content[:3] = content[3:6]
        for split in ("TRAIN", "TEST"):
            stereo_trees.put(folder / name.replace("TRAIN", split), content)
    words = ["--checkpoint", "small", "--iters", 1, "--scale", 1, "--no_check", *options]
    return runs.script("stereo/eval.py", "--data", folder, *words)


@pytest.mark.expensive
@pytest.mark.parametrize("options", [[], ["--dataset", "sceneflow"]], ids=len)
def test_eval_scores_only_the_test_part_of_scene_flow(options, tmp_path):
    evaluate_stereo_form("sceneflow", tmp_path / "data", *options, "--out", tmp_path / "a.json")
    (row,) = json.loads((tmp_path / "a.json").read_text())["small"]["per_pair"]
    assert "TEST" in row["pair"]


@pytest.mark.expensive
def test_eval_does_not_claim_the_occluded_pixels_of_sintel(tmp_path):
    said = evaluate_stereo_form("sintel", tmp_path, "--mask", "all")
    assert "12.5 %" in said and "all pixels" not in said, said
