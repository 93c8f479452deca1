"""`convert` reads its results back, counts the labels that it leaves out, and fails where training
could not use the output.
"""

import json
import re
import shutil

import cv2
import invariances
import numpy as np
import pytest
from invariances import Change
from open_scenes import render_scene, write_omega
from repetitions import one_of
from runs import call
from sources import files_in

from common import verdict
from common.files import disk
from common.files.depth import write_depth
from lbm.readers import list_sequences, load_tracks
from lbm.tools import data as lbm_tool
from moge import readers as moge_readers
from moge.tools import data as moge_tool
from pi3.layouts.folder import RGBDFolder
from pi3.tools import data as pi3_tool
from stereo.readers import list_pairs, read_truth
from stereo.tools import data as stereo_tool

SMALL = Change(size=(64, 48), focal=(55.0, 55.0))
DEPTH = invariances.view(SMALL, 0.0).depth


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    """pi3's comparison of poses and depth takes a second, and is not the subject here."""
    monkeypatch.setattr(pi3_tool, "examine_each", lambda *_: [verdict.Finding("")])
    disk.tell_once.cache_clear()


def sequence(folder, depth=None, change=SMALL, K=None):
    """Two frames, both with this depth and K if given."""
    invariances.write_sequence(folder, change, 2)
    for name in ("000", "001"):
        if depth is not None:
            np.save(folder / "depth" / f"{name}.npy", depth)
        if K is not None:
            np.savetxt(folder / "intrinsics" / f"{name}.txt", K)
    return folder


def pi3_converts(source, out, **options) -> RGBDFolder:
    """The reader of the result."""
    assert pi3_tool.convert(source, out, 800, 1, None, options) == []
    return RGBDFolder(out)


def first_depth(reader: RGBDFolder) -> np.ndarray:
    return reader.depth(reader.read(0, 0).depth)


def share_left_out(output):
    return float(re.search(r"([\d.]+)% of the labels were dropped", output)[1]) / 100


# ------------------------------------------------------------------------------ all four


SOURCES = {
    "lbm": (lbm_tool, invariances.write_video, ("--frames", 2)),
    "stereo": (stereo_tool, invariances.write_pairs, ()),
    "moge": (moge_tool, invariances.write_sequence, ()),
    "pi3": (pi3_tool, invariances.write_sequence, ()),
}


def spoil_writer(system, monkeypatch):
    """Make the converter store its labels 0.3 % too large."""
    owner, name, place = {
        "lbm": (lbm_tool, "write_sequence", 2),
        "stereo": (stereo_tool, "encode_fsd", 0),
        "moge": (moge_readers, "write_depth", 1),
        "pi3": (pi3_tool, "write_png16", 1),
    }[system]
    write = getattr(owner, name)

    def spoilt(*arguments, **options):
        arguments = list(arguments)
        arguments[place] = (arguments[place] * 1.003).astype(arguments[place].dtype)
        return write(*arguments, **options)

    monkeypatch.setattr(owner, name, spoilt)


@pytest.mark.parametrize("system", SOURCES)
def test_wrong_output_is_an_error_and_earlier_results_stay(system, tmp_path, monkeypatch, capsys):
    tool, write, options = SOURCES[system]
    source = write(tmp_path / "in", SMALL, 2)
    assert call(tool.main, "convert", source, tmp_path / "out", *options) == 0
    assert re.search(r"Verified \d of \d .* 0.1%", capsys.readouterr().out)
    before = files_in(tmp_path / "out")

    spoil_writer(system, monkeypatch)
    for out in ("out", "new"):
        with pytest.raises(ValueError, match="misread"):
            call(tool.main, "convert", source, tmp_path / out, *options, "--overwrite")
    assert files_in(tmp_path / "out") == before
    assert all(name.endswith(".pkl") for name in files_in(tmp_path / "new"))


def test_a_frame_that_training_refuses_does_not_stop_the_others(tmp_path, monkeypatch):
    def write_png16(path, values, write=pi3_tool.write_png16):
        write(path, np.uint8(values) if path.stem == "000001" else values)

    monkeypatch.setattr(pi3_tool, "write_png16", write_png16)
    source = invariances.write_sequence(tmp_path / "in", SMALL, 4)
    (fault,) = pi3_tool.convert(source, tmp_path / "out", 800, 1, None, {})
    assert "frame 000001: " in fault and "16 bits" in fault
    reader = RGBDFolder(tmp_path / "out")
    assert len(reader.numbers(0)) == 3 and not reader.left_out


# ------------------------------------------------------------------------------ moge and pi3


MILLIMETRES = np.uint16((DEPTH * 1000).round())
METRES = MILLIMETRES / np.float32(1000)
IS_SKY = np.indices(DEPTH.shape)[0] < 10
CAMERA = {"fx": 55, "fy": 55, "cx": 31.5, "cy": 23.5}
DOUBLED = {"fx": 110, "fy": 110, "cx": 63.5, "cy": 47.5}
# The depth files, changes to camera.json, options; the metres, or what the refusal names
FOLDERS = {
    "millimetres": (MILLIMETRES, {}, "", METRES),
    "metres": (METRES, {}, "", METRES),
    "stated unit": (MILLIMETRES * 5, {"depth_scale": 5000}, "", METRES),
    "replica": (np.uint16(METRES * 6553.5), {"scale": 6553.5}, "", METRES),
    "option over file": (MILLIMETRES, {"depth_scale": 5000}, "--depth_scale 1000", METRES),
    "float millimetres": (np.float32(MILLIMETRES), {}, "", "--depth_scale"),
    "float millimetres, typed": (np.float32(MILLIMETRES), {}, "--depth_scale 1000", METRES),
    "far plane": (np.where(IS_SKY, 1000, METRES), {}, "", np.where(IS_SKY, 0, METRES)),
    "other aspect ratio": (MILLIMETRES[6:42], {}, "", "depth/000.npy"),
    "other size": (MILLIMETRES, DOUBLED, "", "--camera_size 128 96"),
    "other size, typed": (MILLIMETRES, DOUBLED, "--camera_size 128 96", METRES),
}


@pytest.mark.parametrize("case", FOLDERS)
def test_moge_and_pi3_give_the_same_metres_or_the_same_refusal(case, tmp_path):
    stored, camera, options, expected = FOLDERS[case]
    source = sequence(tmp_path / "s", stored)
    shutil.rmtree(source / "intrinsics")
    (source / "camera.json").write_text(json.dumps(CAMERA | camera))

    def convert(tool, out):
        return call(tool.main, "convert", source, tmp_path / out, *options.split())

    if isinstance(expected, str):
        with pytest.raises(ValueError, match=expected) as of_moge:
            convert(moge_tool, "moge")
        with pytest.raises(ValueError, match=re.escape(str(of_moge.value))):
            convert(pi3_tool, "pi3")
    else:
        assert convert(moge_tool, "moge") == convert(pi3_tool, "pi3") == 0
        instance = moge_readers.read_instance(tmp_path / "moge/s/000")
        reader = RGBDFolder(tmp_path / "pi3")
        assert instance["metric"] and reader.in_metres(0)
        np.testing.assert_allclose(np.nan_to_num(instance["depth"]), expected, rtol=1e-3)
        np.testing.assert_allclose(first_depth(reader), expected, rtol=1e-3)


@pytest.mark.parametrize("stray", [1e-4, 1e-6, 1e-15])
def test_one_value_near_zero_changes_no_other(stray, tmp_path):
    depth = DEPTH * 3
    depth[5, 5] = stray
    moge_tool.convert(sequence(tmp_path / "s", depth), tmp_path / "out")
    found = moge_readers.read_instance(tmp_path / "out/s/000")["depth"]
    np.testing.assert_allclose(found, depth, rtol=1e-3)
    write_depth(tmp_path / "official.png", depth)
    assert moge_readers.read_depth(tmp_path / "official.png").max() < 10.01


@pytest.mark.parametrize(
    ("unit", "suffix"), [(1e-7, "npy"), (0.005, "npy"), (1, "png"), (50, "npy")]
)
def test_pi3_keeps_depth_of_any_size(unit, suffix, tmp_path):
    source = sequence(tmp_path / "s", change=SMALL._replace(unit=unit))
    reader = pi3_converts(source, tmp_path / "out", depth_scale=1)
    np.testing.assert_allclose(first_depth(reader), DEPTH * unit, rtol=1e-3)
    assert (tmp_path / f"out/s/depth/000000.{suffix}").exists()


def test_pi3_writes_a_png_if_only_a_few_pixels_are_near(tmp_path):
    depth = DEPTH.copy()
    depth[:8, :8] = 0.3004
    reader = pi3_converts(sequence(tmp_path / "s", depth), tmp_path / "out")
    assert {path.suffix for path in (tmp_path / "out/s/depth").iterdir()} == {".png"}
    np.testing.assert_allclose(first_depth(reader), depth, 0, 0.000501)


@pytest.mark.parametrize("near", ["000", "001"])
def test_moge_reads_both_kinds_of_depth_that_pi3_writes(near, tmp_path):
    """A frame that is mostly nearer than half a metre gets floats, the others millimetres."""
    source = sequence(tmp_path / "s", DEPTH)
    np.save(source / "depth" / f"{near}.npy", DEPTH / 8)
    pi3_converts(source, tmp_path / "pi3")
    assert {path.suffix for path in (tmp_path / "pi3/s/depth").iterdir()} == {".npy", ".png"}
    moge_tool.convert(tmp_path / "pi3/s", tmp_path / "out")
    for name in ("000", "001"):
        found = moge_readers.read_instance(tmp_path / f"out/s/000{name}")["depth"]
        np.testing.assert_allclose(found, np.load(source / "depth" / f"{name}.npy"), rtol=2e-3)


def test_moge_counts_each_reason(tmp_path, capsys):
    depth = np.full((48, 64), 2, np.float32)
    depth[:, 32:] = 9
    moge_tool.convert(sequence(tmp_path / "s", depth), tmp_path / "out", border=4, max_depth=5)
    shares = r"WARNING: 63.5% .*36.5% .*--max_depth 5.* 27.1% .*--border"
    assert re.search(shares, capsys.readouterr().out)
    before = files_in(tmp_path / "out")
    with pytest.raises(ValueError, match=r"100.0% .*--max_depth 1"):
        moge_tool.convert(tmp_path / "s", tmp_path / "out", overwrite=True, max_depth=1)
    assert files_in(tmp_path / "out") == before
    with pytest.raises(ValueError, match=r"no depth .*negative values"):
        moge_tool.convert(sequence(tmp_path / "negative", -depth), tmp_path / "other")


@pytest.mark.parametrize("tool", [moge_tool, pi3_tool])
def test_transparent_and_undistorted_pixels_are_counted(tool, tmp_path, capsys):
    source = sequence(tmp_path / "alpha")
    for path in (source / "color").iterdir():
        image = cv2.cvtColor(cv2.imread(str(path)), cv2.COLOR_BGR2BGRA)
        image[:12, :, 3] = 0
        cv2.imwrite(str(path), image)
    call(tool.main, "convert", source, tmp_path / "out")
    assert re.search(r"\(25.0% .*transparent", capsys.readouterr().out)

    K, lens = invariances.view(SMALL, 0.0).K, np.array([-0.2, 0, 0, 0])
    source = sequence(tmp_path / "barrel", K=[55, 55, 31.5, 23.5, *lens])
    call(tool.main, "convert", source, tmp_path / "out")
    pixels = np.float32(np.indices((64, 48))).reshape(2, -1).T
    moved = cv2.undistortPoints(pixels[:, None], K, lens, P=K)[:, 0]
    outside = (np.abs(moved - (31.5, 23.5)) > (32, 24)).any(1).mean()
    assert share_left_out(capsys.readouterr().out) == pytest.approx(outside, abs=0.03)


def test_masks_of_public_sets_are_counted(tmp_path, capsys):
    scene = tmp_path / "in/scene"
    views = render_scene(2)
    write_omega(scene, views)
    (scene / "valid").mkdir()
    mask = np.zeros(views[0]["depth"].shape, np.uint8)
    mask[:, ::2] = 255
    for path in (scene / "images").iterdir():
        cv2.imwrite(str(scene / "valid" / f"{path.stem}.png"), mask)
    moge_tool.convert(tmp_path / "in", tmp_path / "out", masks=["valid"])
    output = capsys.readouterr().out
    assert share_left_out(output) == pytest.approx(0.5, abs=0.02) and "see --masks" in output


def test_polycam_counts_what_the_phone_guesses(tmp_path, capsys):
    root = tmp_path / "in/keyframes"
    millimetres = np.full((48, 64), 2000, np.uint16)
    millimetres[:12] = 6000
    for part in ("cameras", "depth"):
        (root / part).mkdir(parents=True)
    for number, view in enumerate(invariances.views(SMALL, 2)):
        camera = {"fx": 55, "fy": 55, "cx": 31.5, "cy": 23.5}
        camera |= {f"t_{i}{j}": view.pose[i, j] for i in range(3) for j in range(4)}
        (root / f"cameras/{number}.json").write_text(json.dumps(camera))
        invariances.write_image(root / f"images/{number}.jpg", view.image)
        cv2.imwrite(str(root / f"depth/{number}.png"), millimetres)
    pi3_converts(tmp_path / "in", tmp_path / "out")
    output = capsys.readouterr().out
    assert share_left_out(output) == 0.25 and "beyond 5 m" in output


# ------------------------------------------------------------------------------ stereo


def pairs(folder, disparity):
    invariances.write_pairs(folder, SMALL, 2)
    for path in (folder / "disparity").iterdir():
        np.save(path, np.float32(disparity))
    return folder


@pytest.mark.expensive
@pytest.mark.parametrize(
    "mark", one_of([np.nan, -999, -9999, -32768, np.finfo(np.float32).min], -9999)
)
def test_negative_disparities_are_counted_and_the_offset_keeps_them(mark, tmp_path, capsys):
    disparity = np.tile(np.linspace(-4.1, 11.9, 64), (48, 1))
    disparity[:8] = mark
    source = pairs(tmp_path / "in", disparity)
    call(stereo_tool.main, "convert", source, tmp_path / "out")
    output = capsys.readouterr().out
    assert share_left_out(output) == pytest.approx(17 / 64, abs=1e-3) and "--x_offset" in output
    call(stereo_tool.main, "convert", source, tmp_path / "out", "--x_offset", 6)
    assert "100% of the labels" in capsys.readouterr().out
    found = read_truth(list_pairs(tmp_path / "out")[0])
    np.testing.assert_allclose(found[8:], disparity[8:] + 6, rtol=1e-3)
    assert not found[:8].any()


@pytest.mark.expensive
def test_disparities_below_a_pixel_keep_their_precision(tmp_path):
    disparity = np.tile(np.linspace(0.05, 0.6, 64), (48, 1))
    stereo_tool.convert(list_pairs(pairs(tmp_path / "in", disparity)), tmp_path / "out")
    np.testing.assert_allclose(read_truth(list_pairs(tmp_path / "out")[0]), disparity, rtol=1e-6)


@pytest.mark.parametrize(
    ("disparity", "cause"),
    [
        (-DEPTH, r"100.0% negative"),
        (DEPTH * 256, r"100.0% at least the image width"),
        (DEPTH[::2, ::2], r"000.npy: 32x24.* 64x48"),
    ],
)
def test_pairs_without_a_usable_disparity_are_an_error(disparity, cause, tmp_path):
    with pytest.raises(ValueError, match=cause):
        call(stereo_tool.main, "convert", pairs(tmp_path / "in", disparity), tmp_path / "out")
    assert not files_in(tmp_path / "out")


def test_a_damaged_validation_pair_does_not_cost_the_training_pairs(tmp_path):
    source = pairs(tmp_path / "in", DEPTH)
    (source / "left/001.png").write_bytes(b"damaged")
    (fault,) = stereo_tool.convert(list_pairs(source), tmp_path / "out", val=1)
    assert "001.png" in fault and len(list_pairs(tmp_path / "out/train")) == 1


def test_recode_counts_negative_disparities(tmp_path, capsys):
    np.save(tmp_path / "a.npy", np.tile(np.float32([-2, -1, 1, 2]), (4, 2)))
    stereo_tool.recode(tmp_path / "a.npy", tmp_path / "a.png", "value")
    assert "dropped (50.0% negative" in capsys.readouterr().out


@pytest.mark.expensive
def test_stereo_compares_the_labels_with_the_images(tmp_path, capsys):
    source = invariances.write_pairs(tmp_path / "in", Change(), 2)
    for path in (source / "disparity").iterdir():
        np.save(path, np.load(path) * 4)
    assert call(stereo_tool.main, "convert", source, tmp_path / "out") == 1
    assert "codec: div:4" in capsys.readouterr().out and len(list_pairs(tmp_path / "out")) == 2


# ------------------------------------------------------------------------------ lbm


def video(folder, shown, place=5.0):
    """A point that is visible in the frames `shown` (T,)."""
    shutil.rmtree(folder, ignore_errors=True)
    invariances.write_image(folder / "frames/0.png", np.zeros((16, 16, 3), np.uint8))
    tracks = np.full((len(shown), 1, 2), place)
    frames = ["0.png"] * len(shown)
    np.savez(folder / "tracks.npz", frames=frames, tracks=tracks, visible=shown[:, None])
    return folder


@pytest.mark.expensive
def test_clips_begin_where_points_appear(tmp_path, capsys):
    out = tmp_path / "out"
    clips, faults = lbm_tool.convert(video(tmp_path / "a", np.arange(34) >= 2), out)
    assert clips == ["a_0002", "a_0010"] and not faults
    assert not load_tracks(out / "kubric/a_0002")[1].any()
    assert "100% of the labels" in capsys.readouterr().out
    lbm_tool.convert(video(tmp_path / "b", np.ones(72, bool)), tmp_path / "gaps", stride=48)
    assert re.search(r"\(33.3% .*--stride", capsys.readouterr().out)
    clips, _ = lbm_tool.convert(video(tmp_path / "a", np.arange(60) % 12 > 0), out)
    assert clips == ["a_0001", "a_0013", "a_0025", "a_0035"] == list(list_sequences(out / "kubric"))
    _, (fault,) = lbm_tool.convert(video(tmp_path / "a", np.ones(24, bool), place=500), out)
    assert re.search("a: .*outside", fault)
    assert re.search(r"WARNING: 100.0% .*\(100.0% outside", capsys.readouterr().out)


@pytest.mark.parametrize("first, cause", [(20, "frame 20.*--frames 14"), (34, "no point")])
def test_a_video_without_a_clip_is_an_error(first, cause, tmp_path):
    words = ("convert", tmp_path / "a", tmp_path / "out")
    video(tmp_path / "a", np.ones(34, bool))
    assert call(lbm_tool.main, *words) == 0
    before = files_in(tmp_path / "out/kubric")
    video(tmp_path / "a", np.arange(34) >= first)
    with pytest.raises(ValueError, match=f"24 frames.*{cause}"):
        call(lbm_tool.main, *words)
    assert files_in(tmp_path / "out/kubric") == before
