"""stereo/infer.py and inference/: finding pairs, the scale, clouds, and what is refused."""

import sys
from pathlib import Path

import cv2
import invariances
import numpy as np
import pytest
import runs
from evaluations import CAMERAS, know_disparities
from invariances import CHANGES, Change
from repetitions import one_of
from runs import ROOT, call, script
from scipy.spatial import cKDTree
from stereo_pairs import pairs as pairs
from stereo_pairs import put_middlebury, rendered, wall
from stereo_pairs import three as three

from common.files.images import read_image, write_image
from stereo import agreement, eval, infer
from stereo.draw import unproject
from stereo.inference.network import choose_scale, fitting_scale, memory_of
from stereo.inference.results import _has_neighbours, _png_codes, consistent
from stereo.model import FoundationStereo
from stereo.readers import list_pairs

pytestmark = pytest.mark.usefixtures("run_opencv_once")


@pytest.mark.expensive
def test_the_official_flags_name_the_views_and_denoise_the_cloud(pairs, tmp_path):
    (tmp_path / "K.txt").write_text("100 0 63.5 0 100 47.5 0 0 1\n0.1\n")
    words = f"""stereo/infer.py --left_file {pairs}/val/left/rgb --right_file {pairs}/val/right/rgb
        --checkpoint small --intrinsics {tmp_path}/K.txt --out {tmp_path}/out"""
    script(*words.split(), "--denoise_cloud", 1, "--denoise_radius", 1e-6)  # all points are alone
    for name in ("0000", "0001"):
        assert b"element vertex 0\n" in (tmp_path / f"out/{name}.ply").read_bytes()
        assert np.load(tmp_path / f"out/{name}_depth.npy").any()


@pytest.mark.expensive
def test_inference_refuses_what_it_cannot_use(pairs, tmp_path):
    left = pairs / "val/left/rgb/0000.jpg"
    small = tmp_path / "small.png"
    write_image(small, np.zeros((50, 60, 3), np.uint8))
    words = ("--checkpoint", "small", "--out", tmp_path / "out", "--iters", 1)
    with pytest.raises(ValueError, match=r"60x50.*128x96"):
        call(infer.main, left, small, *words)
    with pytest.raises(ValueError, match="matching file names"):
        call(infer.main, left.parent, tmp_path, *words)
    assert call(infer.main, left, *words) == 2
    output = script("stereo/infer.py", left, "nowhere.png", *words, code=2)
    assert output.splitlines()[-1].startswith("error: nowhere.png")


def test_views_in_one_folder_are_paired(tmp_path):
    """As ZED cameras export them."""
    for name in ("left000000", "right000000", "left000001", "right000001"):
        write_image(tmp_path / "all" / f"{name}.png", np.zeros((8, 8, 3), np.uint8))
        write_image(tmp_path / name.rstrip("01") / f"{name}.png", np.zeros((8, 8, 3), np.uint8))
    for folders in (("all", "all"), ("left", "right")):
        pairs = infer.find_pairs(*(tmp_path / folder for folder in folders))
        views = [(Path(pair.left).stem, Path(pair.right).stem) for pair in pairs]
        assert views == [("left000000", "right000000"), ("left000001", "right000001")]
    with pytest.raises(ValueError, match="matching file names"):
        infer.find_pairs(tmp_path / "left", tmp_path / "left")


def test_points_of_a_plane():
    camera = {"fx": 100.0, "fy": 50.0, "cx": 31.5, "cy": 23.5, "baseline": 0.1, "doffs": 2.0}
    disparity = np.full((48, 64), 8.0, np.float32)
    disparity[0, 0] = np.nan
    disparity[1, 1] = -5
    disparity[2, 2] = 3
    points = unproject(disparity, camera)
    depth = points[..., 2]
    assert depth[10, 10] == pytest.approx(1.0) and depth[2, 2] == pytest.approx(2.0)
    assert depth[0, 0] == depth[1, 1] == 0 and points.dtype == np.float32
    assert np.allclose(points[-1, -1], [(63 - 31.5) / 100, (47 - 23.5) / 50, 1.0], atol=1e-6)
    centred = {name: camera[name] for name in ("fx", "fy", "baseline", "doffs")}
    assert np.array_equal(unproject(disparity, centred), points)


def test_labels_need_a_folder_of_their_own(three, tmp_path, capsys):
    views = three / "left/rgb/0000.png", three / "right/rgb/0000.png"
    words = *views, "--checkpoint", "small", "--iters", 1, "--out", tmp_path / "out"
    assert call(infer.main, *words, "--labels", tmp_path / "out") == 2
    assert "--labels" in capsys.readouterr().err and not (tmp_path / "out").exists()
    assert call(infer.main, *words, "--labels", tmp_path / "out/labels") == 0
    assert len(list_pairs(tmp_path / "out/labels")) == 1


def test_images_without_the_other_view_are_counted(three, capsys):
    (three / "right/rgb/0001.png").unlink()
    (three / "right/rgb/._0001.png").write_bytes(b"\0\5\26\7")
    pairs = infer.find_pairs(three / "left/rgb", three / "right/rgb")
    assert [pair.name for pair in pairs] == ["0000", "0002"]
    assert "other view: 0001" in capsys.readouterr().out


@pytest.mark.expensive
def test_a_pair_that_is_not_rectified_is_refused_by_infer_and_named_by_eval(tmp_path, capsys):
    left, right, truth, _ = rendered((160, 240))
    assert agreement.find_points(left, right).rows < 0.5
    views = put_middlebury(tmp_path, left, np.roll(right, 8, 0), truth)
    words = ("--checkpoint", "small", "--iters", 1, "--scale", 0.4)
    with pytest.raises(ValueError, match=r"im0: .* 8\.0 rows"):
        call(infer.main, *views, "--out", tmp_path, *words)
    assert call(infer.main, *views, "--out", tmp_path, *words, "--scale", 0.15) == 0
    out = tmp_path / "scores.csv"
    assert call(eval.main, "--data", tmp_path, "--out", out, *words) == 0
    assert "disp0.pfm: the pair is not rectified" in capsys.readouterr().out
    header, row = out.read_text().splitlines()
    assert header.startswith("pair,method,") and len(row.split(",")) == len(header.split(","))


@pytest.mark.expensive
def test_pairs_that_do_not_fit_into_the_memory_run_smaller(monkeypatch):
    model = FoundationStereo(vit_size=None, max_disp=64)
    whole = memory_of(model, (3000, 4000))
    assert whole > 4 * memory_of(model, (1500, 2000))
    monkeypatch.setattr("stereo.inference.network.free_memory", lambda device: whole / 4)
    scale = fitting_scale(model, (3000, 4000))
    needed = [memory_of(model, (3000 * part, 4000 * part)) for part in (scale, 1.06 * scale)]
    assert needed[0] <= whole / 4 < needed[1] and fitting_scale(model, (480, 640)) == 1
    with pytest.raises(ValueError, match=rf"4000x3000 .*--scale {scale:.2f}"):
        fitting_scale(model, (3000, 4000), scale=1.0)


@pytest.mark.expensive
def test_pairs_beyond_the_range_of_the_network_run_smaller():
    model = FoundationStereo(vit_size=None, max_disp=64)
    rng = np.random.default_rng(0)
    texture = cv2.GaussianBlur(rng.integers(0, 256, (240, 700, 3), dtype=np.uint8), (0, 0), 2)
    texture = cv2.normalize(texture, None, 0, 255, cv2.NORM_MINMAX)
    points = agreement.find_points(texture[:, :500], texture[:, 100:600])
    _, farthest = points.reach()
    assert farthest == pytest.approx(100, abs=1) and points.rows < 0.5

    assert choose_scale(model, (240, 500), 50.0) == (1, "")
    scale, why = choose_scale(model, (240, 500), farthest)
    assert scale < 0.64 and "100 px" in why and "scale 0.45" in why
    # Coarse to fine reaches twice as far
    assert choose_scale(model, (240, 500), farthest, coarse_to_fine=True) == (1, "")
    assert choose_scale(model, (240, 500), farthest, asked=1.0) == (1, "")


@pytest.mark.expensive
def test_a_swapped_pair_of_a_folder_fails_and_a_distant_one_does_not(tmp_path: Path):
    for name, disparity in {"a": 20, "b": -20, "c": -1, "d": 20}.items():
        for side, image in zip(("left", "right"), wall(disparity, 160), strict=True):
            write_image(tmp_path / side / f"{name}.png", image)
    words = "stereo/infer.py", tmp_path / "left", tmp_path / "right", "--checkpoint", "small"
    assert "b: " in script(*words, "--scale", 1, "--out", tmp_path / "out", code=2).splitlines()[-1]
    assert sorted(it.stem for it in tmp_path.glob("out/*.pfm")) == ["a", "c", "d"]
    assert "x_offset" in script(*words, "--x_offset", 100, "--out", tmp_path / "far", code=2)
    assert not list(tmp_path.glob("far/*.pfm"))


def test_a_png_stores_a_few_outliers_as_unknown():
    disparity = np.full((20, 20), 2.0, np.float32)
    disparity[0, :3] = 300, -3, -0.1
    assert _png_codes(disparity, "a", print)[0, :4].tolist() == [0, 0, 1, 512]
    disparity[1] = 256
    with pytest.raises(ValueError, match="--format"):
        _png_codes(disparity, "a", print)


PAIR = "stereo/infer.py demo/left.jpg demo/right.jpg --checkpoint small --iters 1 --scale 0.25"


@pytest.mark.expensive
def test_points_beyond_z_far_are_counted(tmp_path):
    (tmp_path / "K.txt").write_text("720 0 180 0 720 120 0 0 1\n0.54\n")
    words = [*PAIR.split(), "--out", tmp_path, "--intrinsics", tmp_path / "K.txt"]
    output = script(*words)
    depth = np.load(tmp_path / "left_depth.npy")
    assert f"points removed: {(depth > 10).sum()} beyond 10 m" in output and "--z_far" in output
    output = script(*words, "--z_far", "inf")
    assert f"left.ply: {(depth > 0).sum()} points" in output and "--z_far" not in output


@pytest.mark.parametrize(
    "option", ["--baseline 0.1", "--intrinsics_size 9 9", "--z_far -1", "--max_disp 0", "--hiera 2"]
)
def test_options_that_cannot_act_are_refused(option, tmp_path):
    output = script(*PAIR.split(), "--out", tmp_path / "out", *option.split(), code=2)
    assert option.split()[0] in output.splitlines()[-1] and not (tmp_path / "out").exists()


def test_one_image_is_no_pair_and_a_video_no_image(tmp_path):
    image = ROOT / "demo" / "left.jpg"
    with pytest.raises(ValueError, match=r"left\.jpg was passed twice"):
        infer.find_pairs(image, image)
    with pytest.raises(ValueError, match=r"a\.mp4: expected images, got a video: .*ffmpeg -i"):
        read_image(tmp_path / "a.mp4")


@pytest.mark.parametrize(
    ("words", "hiera"), [("", 0), ("--hiera", 1), ("--hiera 1", 1), ("--hiera 0", 0)]
)
def test_a_switch_of_stereo_needs_no_value(words, hiera, monkeypatch):
    monkeypatch.setattr(sys, "argv", f"infer.py left right {words} --out out".split())
    assert infer.parse_arguments().hiera == hiera


def test_the_left_right_check_drops_what_the_right_camera_does_not_see():
    left = np.float32([[2, 2, 2, 2, 2, 2, 5, 5, 2, 2]])  # an object at columns 6 and 7
    right = np.float32([[2, 5, 5, 2, 2, 2, 2, 2, 2, 2]])
    kept = consistent(left, right)[0]
    assert np.flatnonzero(~kept).tolist() == [0, 1, 3, 4]  # outside the image, behind the object


# ----------------------------------------------------------- with the truth in place of the network


def infer_stereo(capsys, data, out, *options):
    capsys.readouterr()
    images = [data / side / "000.png" for side in ("left", "right")]
    words = ["--checkpoint", "small", "--device", "cpu", "--out", out, *options]
    assert runs.call(infer.main, *images, *words) == 0
    return capsys.readouterr().out


@pytest.mark.expensive
@pytest.mark.parametrize("name", [*CAMERAS, "12_bit"])
def test_results_give_the_depth(name, tmp_path, monkeypatch, capsys):
    change = CHANGES[name]
    know_disparities(monkeypatch, change)
    left, _, truth = invariances.pair(change, 0.0)
    baseline = invariances.BASELINE * change.unit
    (tmp_path / "K.txt").write_text(f"{' '.join(map(str, left.K.ravel()))}\n{baseline}\n")
    camera = ["--intrinsics", tmp_path / "K.txt", "--baseline", baseline, "--z_far", "inf"]
    data = invariances.write_pairs(tmp_path / "d", change)
    screen = infer_stereo(capsys, data, tmp_path / "out", *camera, "--remove_invisible", 0)
    assert "feature matches" not in screen
    assert np.array_equal(cv2.imread(str(tmp_path / "out/000.pfm"), -1), truth)
    np.testing.assert_allclose(np.load(tmp_path / "out/000_depth.npy"), left.depth, 1e-5)
    content = (tmp_path / "out/000.ply").read_bytes().partition(b"end_header\n")[2]
    points = np.frombuffer(content, [("place", "<f4", 3), ("colour", "u1", 3)])["place"]
    expected = invariances.unproject(left.depth, left.K).reshape(-1, 3)
    np.testing.assert_allclose(points, expected, atol=1e-4 * change.unit)


@pytest.mark.expensive
@pytest.mark.parametrize("format", one_of(["pfm", "npz", "png"], "png"))
def test_negative_disparities_read_back_or_are_refused(format, tmp_path, monkeypatch, capsys):
    truth = np.tile(np.linspace(20, -20, 256, dtype=np.float32).round(), (192, 1))
    monkeypatch.setattr("stereo.inference.network.match", lambda *_: truth + 32)
    data = invariances.write_pairs(tmp_path / "d", Change())
    words = [capsys, data, tmp_path / "out", "--x_offset", 32, "--format", format]
    file = tmp_path / f"out/000.{format}"
    if format == "png":
        with pytest.raises(ValueError, match=f"{100 * np.mean(truth < 0):.3g} % .*--format pfm"):
            infer_stereo(*words)
        assert not file.exists()
        truth[1:] = np.abs(truth[1:])  # under 1 % are stored as unknown
        infer_stereo(*words)
        found = cv2.imread(str(file), -1)
        assert np.array_equal(found == 0, truth < 0)
        assert np.abs(found / 256 - truth)[truth >= 0].max() <= 1 / 256
    elif format == "pfm":
        infer_stereo(*words)
        assert np.array_equal(cv2.imread(str(file), -1), truth)
    else:
        infer_stereo(*words)
        assert np.array_equal(np.load(file)["disparity"], truth)
        assert np.load(file)["visible"][0, [5, 128, 250]].tolist() == [False, True, False]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "turns, way, x_offset", [(1, "clockwise", 16), (-1, "counterclockwise", 0)]
)
def test_infer_refuses_a_vertical_pair(turns, way, x_offset, tmp_path, capsys):
    """np.rot90 turns counterclockwise, so the advice undoes it."""
    left, right, truth = invariances.pair(Change())
    views = [np.rot90(it.image, turns).copy() for it in (left, right)]
    for side, image in zip(("left", "right"), views, strict=True):
        invariances.write_image(tmp_path / side / "000.png", image)
    with pytest.raises(ValueError, match=f"vertical pair.* 90 degrees {way}"):
        infer_stereo(capsys, tmp_path, tmp_path / "out", "--iters", 1, "--x_offset", x_offset)
    assert f"90 degrees {way}" in agreement.check(*views, np.rot90(truth, turns)).fault


def test_infer_notices_a_slanted_baseline():
    turn = cv2.getRotationMatrix2D((128, 96), 45, 1.3)
    views = [cv2.warpAffine(it.image, turn, (256, 192)) for it in invariances.pair(Change())[:2]]
    points = agreement.find_points(*views)
    assert not points.are_rectified() and not points.turn_needed()


@pytest.mark.parametrize("count", [0, 5, 30, 600])
def test_denoising_keeps_the_points_with_enough_neighbours(count):
    points = np.random.default_rng(0).normal(0, 0.05, (500, 3))
    within = cKDTree(points).query_ball_point(points, 0.03, return_length=True)
    assert np.array_equal(_has_neighbours(points, count, 0.03), within > count)


@pytest.mark.parametrize("max_disp, is_told", [(128, True), (64, False), (32, False)])
def test_a_range_beyond_that_of_the_training_is_named(max_disp, is_told, tmp_path):
    """It makes the disparities of `small` four times as wrong, also those below 64 px."""
    words = "demo/left.jpg demo/right.jpg --checkpoint small --scale 0.25 --iters 1".split()
    output = script("stereo/infer.py", *words, "--max_disp", max_disp, "--out", tmp_path)
    assert output.count(f"--max_disp {max_disp}") == is_told


def test_another_pair_of_the_same_name_replaces_no_result(tmp_path):
    first, second = (put_middlebury(tmp_path / str(d), *wall(d), np.ones((1, 1))) for d in (8, -2))
    words = "--checkpoint", "small", "--iters", 1, "--scale", 0.4, "--out", tmp_path / "out"
    for _ in range(2):
        assert call(infer.main, *first, *words) == 0
    earlier = (tmp_path / "out/im0.pfm").read_bytes()
    with pytest.raises(ValueError, match=r"was made from.*--overwrite"):
        call(infer.main, *second, *words)
    assert (tmp_path / "out/im0.pfm").read_bytes() == earlier
    assert call(infer.main, *second, *words, "--overwrite") == 0
