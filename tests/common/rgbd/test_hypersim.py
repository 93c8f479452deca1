"""common/rgbd/hypersim.py, for pi3 and for moge's convert: the geometry of every kind of lens, the
official split, incomplete downloads, and data checks that trust a true camera.
"""

import csv
import errno
import os
import shutil
import sys
from pathlib import Path

import cv2
import hypersim_scenes as scenes
import numpy as np
import pytest
import runs
from hypersim_scenes import CAMERAS, GEOMETRY, ORIENTATIONS, POSITIONS, PREVIEW, SPLIT
from hypersim_scenes import distance_file, image_file, lens, write_array, write_scene
from repetitions import one_of
from scipy.spatial.transform import Rotation

from common.files import storage
from common.rgbd import folder as rgbd
from common.rgbd import hypersim
from common.tools import commands
from moge.readers import read_instance
from pi3 import agreement
from pi3.dataset import Mixture
from pi3.readers import find_reader, open_reader

pytestmark = pytest.mark.usefixtures("run_opencv_once")
expensive = pytest.mark.expensive
A, B, C, D = (f"ai_001_00{number}" for number in range(1, 5))
LENSES = {
    "ordinary": lens(),
    "shifted": lens(shift=(-0.12, 0.21), fov=70),
    "tilted": lens(shift=(0.1, 0), tilt=(0, -12)),
    "skewed": lens(tilt=(-15, 12)),
    "steep": lens(tilt=(0, 41)),  # the principal point is outside the image
}


@pytest.fixture
def root(tmp_path) -> Path:
    return tmp_path / "set"


def tool(system: str, *words, code: int = 0) -> str:
    return runs.script(f"{system}/tools/data.py", *words, code=code)


def convert(root: Path, code: int = 0) -> str:
    return tool("moge", "convert", root, root.with_name("out"), code=code)


def converted(root: Path) -> list[str]:
    return (root.with_name("out") / ".index.txt").read_text().split()


def check(system: str, root: Path, code: int = 0) -> str:
    return tool(system, "check", root, "--out", root.with_name(f"{system}.png"), code=code)


def train(root: Path, *more: str, code: int = 0) -> str:
    words = "data.weights.tartanair=0 val.samples.tartanair=0 data.weights.hypersim=1 batch_size=2"
    words += " model.dec_depth=2 max_steps=1 log_every=1 vis_every=0 workers=0 val.image_num=2"
    words += " data.image_num_range=[2,2]"
    places = f"data.hypersim.root={root}", f"workspace={root.with_name('run')}"
    config = "--config", "pi3/configs/tiny.yaml"
    return runs.script("pi3/train.py", *config, *words.split(), *places, *more, code=code)


def error_of(output: str) -> str:
    assert output.count("error:") == 1 and "Traceback" not in output
    assert "error:" in output.splitlines()[-1]
    return output.splitlines()[-1]


def frames_of(reader) -> dict[str, list[int]]:
    return {reader.name(item): reader.numbers(item) for item in range(len(reader))}


def scenes_of(reader) -> list[str]:
    return [name.partition("/")[0] for name in frames_of(reader)]


def unproject(depth: np.ndarray, K: np.ndarray) -> np.ndarray:
    """As the networks do it: without a skew."""
    y, x = np.indices(depth.shape)
    rays = np.stack([(x - K[0, 2]) / K[0, 0], (y - K[1, 2]) / K[1, 1], np.ones(x.shape)], -1)
    return rays * depth[..., None]


def world_points(depth: np.ndarray, K: np.ndarray, pose: np.ndarray) -> np.ndarray:
    return unproject(depth, K) @ pose[:3, :3].T + pose[:3, 3]


def camera_points(instance: dict) -> np.ndarray:
    height, width = instance["depth"].shape
    K = instance["intrinsics"] * [[width], [height], [1]] - [[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]]
    return unproject(instance["depth"], K)


def assert_shows_the_box(world: np.ndarray, image: np.ndarray, is_known: np.ndarray) -> None:
    """The points lie on the walls, and the pixels have the walls' colours there."""
    assert is_known.mean() > 0.85
    inner = cv2.erode(np.uint8(is_known), np.ones((9, 9))) > 0
    off_walls = np.maximum(scenes.LOW - world, world - scenes.HIGH).max(-1)
    assert np.abs(off_walls[inner]).max() < 0.025
    assert np.abs(image - scenes.waves(world))[inner].mean() < 2


def copy_as_plain_folder(reader, folder: Path) -> np.ndarray:
    """Writes the first sequence as color/, depth/ and pose/. Returns its intrinsics."""
    for part in ("color", "depth", "pose"):
        (folder / part).mkdir(parents=True)
    for number in reader.numbers(0):
        image, depth, K, pose, *_ = reader.read(0, number)
        cv2.imwrite(str(folder / f"color/{number}.png"), image)
        np.save(folder / f"depth/{number}.npy", depth)
        np.savetxt(folder / f"pose/{number}.txt", pose)
    np.savetxt(folder / "intrinsics.txt", K)
    return K


# ------------------------------------------------------------------------------ geometry


SIZE = (160, 120)
FLOAT16 = 0.003  # metres: the rounding of the stored distances


@pytest.mark.parametrize(("name", "unit"), [("ordinary", 1), ("shifted", 0.0254), ("tilted", 1e-3)])
def test_pi3_reads_the_true_world_points(name, unit, root):
    truth = write_scene(root, M=LENSES[name], unit=unit, size=SIZE)
    reader = find_reader(root)
    assert frames_of(reader) == {f"{A}/cam_00": [0, 1]} and reader.in_metres(0)
    for number in range(2):
        image, depth, K, pose, *_ = reader.read(0, number)
        world = world_points(reader.depth(depth), K, pose)
        np.testing.assert_allclose(world, truth[number], atol=FLOAT16)
        assert_shows_the_box(world, image, depth > 0)
        assert np.linalg.det(pose) == pytest.approx(1) and (depth > 0).all()


@expensive
def test_image_and_depth_stay_aligned_under_a_skew(root):
    write_scene(root, M=LENSES["skewed"], size=SIZE)
    reader = find_reader(root)
    assert abs(reader.camera_of(0, *SIZE).intrinsics[0, 1]) > 5
    image, depth, K, pose, *_ = reader.read(0, 1)
    assert K[0, 1] == 0
    assert_shows_the_box(world_points(depth, K, pose), image, depth > 0)

    convert(root)
    instance = read_instance(root.with_name("out") / converted(root)[1])
    world = camera_points(instance) @ pose[:3, :3].T + pose[:3, 3]
    assert_shows_the_box(world, instance["image"], np.isfinite(instance["depth"]))


@pytest.mark.parametrize("name", one_of(["ordinary", "shifted", "tilted", "steep"], "tilted"))
def test_moge_converts_the_true_camera_points(name, root):
    """An instance has no pose, so any rotation is right."""
    truth = write_scene(root, M=LENSES[name], size=SIZE)
    convert(root)
    for folder, world, place in zip(converted(root), truth, scenes.poses(2)[1], strict=True):
        instance = read_instance(root.with_name("out") / folder)
        assert instance["metric"]
        found, wanted = camera_points(instance).reshape(-1, 3), (world - place).reshape(-1, 3)
        rotation = Rotation.align_vectors(wanted, found)[0]
        np.testing.assert_allclose(rotation.apply(found), wanted, atol=FLOAT16)
        assert_shows_the_box(world, instance["image"], np.isfinite(instance["depth"]))


def test_nan_is_unknown(root):
    write_scene(root)
    hole = np.zeros((48, 64), bool)
    hole[10:20, 30:45] = True
    world = scenes.points(lens(), *(it[1] for it in scenes.poses(2)), (64, 48))
    distance = np.linalg.norm(world - scenes.poses(2)[1][1], axis=-1)
    write_array(root / A / distance_file(1), np.float16(np.where(hole, np.nan, distance)))
    reader = find_reader(root)
    depth = reader.depth(reader.read(0, 1).depth)
    assert np.array_equal(depth == 0, hole) and np.isfinite(depth).all()
    convert(root)
    depth = read_instance(root.with_name("out") / converted(root)[1])["depth"]
    assert np.array_equal(np.isnan(depth), hole) and not np.isinf(depth).any()


def test_a_frame_has_the_pose_of_its_number(root):
    """The authors have left out frames and whole cameras."""
    truth = write_scene(root, count=4)
    for number in (0, 2):
        (root / A / image_file(number)).unlink()
        (root / A / distance_file(number)).unlink()
    for folder in (PREVIEW, GEOMETRY, "_detail/cam_00"):
        (root / A / folder).rename(root / A / folder.replace("cam_00", "cam_02"))
    reader = find_reader(root)
    assert frames_of(reader) == {f"{A}/cam_02": [1, 3]} and not reader.left_out
    np.testing.assert_allclose(world_points(*reader.read(0, 3)[1:4]), truth[3], atol=FLOAT16)


def test_a_packed_copy_reads_the_same(root, tmp_path):
    write_scene(root, A, LENSES["skewed"])
    write_scene(root, B, split="val")
    commands.pack(root, tmp_path / "packed")
    expected = find_reader(root).read(0, 1)
    shutil.rmtree(root)
    reader = find_reader(tmp_path / "packed")
    assert frames_of(reader) == {f"{A}/cam_00": [0, 1]}
    assert all(map(np.array_equal, reader.read(0, 1)[:4], expected[:4]))
    assert scenes_of(open_reader("hypersim", tmp_path / "packed", "test")) == [B]


@expensive
def test_moge_converts_a_packed_copy(root, tmp_path):
    write_scene(tmp_path / "download")
    commands.pack(tmp_path / "download", root)
    convert(root)
    image = (tmp_path / "out" / converted(root)[0] / "image.jpg").read_bytes()
    assert image == (tmp_path / "download" / A / image_file(0)).read_bytes()


# ------------------------------------------------------------------------------ which scenes


def test_only_the_official_training_scenes_are_trained_on(root):
    for name, split in {A: "test", B: "train", C: "val", D: "train"}.items():
        write_scene(root, name, split=split)
    assert scenes_of(find_reader(root)) == [B, D]
    assert scenes_of(open_reader("hypersim", root, "test")) == [C]
    convert(root)
    assert {name.partition("/")[0] for name in converted(root)} == {B, D}
    assert sorted(path.name for path in root.with_name("out").glob("ai_*")) == [B, D]


def test_a_download_without_a_training_scene_is_refused(root):
    write_scene(root, A, split="val")
    write_scene(root, B, split="test")
    assert SPLIT in error_of(convert(root, code=2))
    with pytest.raises(ValueError, match=SPLIT):
        find_reader(root)


@expensive
def test_scenes_that_pi3_cannot_crop_are_counted_and_moge_keeps_them(root):
    for name, M in {A: LENSES["steep"], B: LENSES["tilted"], C: lens(shift=(0.7, 0))}.items():
        write_scene(root, name, M)
    reader = find_reader(root)
    assert scenes_of(reader) == [B] and "2 sequences" in reader.left_out
    assert Mixture([reader]).read((0, 2, 28, 28))["sequence"] == f"{B}/cam_00"
    convert(root)
    assert len(converted(root)) == 6
    shutil.rmtree(root / B)
    assert "2 sequences" in error_of(check("pi3", root, code=2))


@expensive
@pytest.mark.parametrize("place", one_of([A, "mine"], A))
def test_a_users_own_conversion_inside_the_download_is_still_read(place, root):
    """Before 0.20, that was the only way to use the data set."""
    write_scene(root, A)
    write_scene(root, B)
    copy_as_plain_folder(find_reader(root), root / place)
    assert list(frames_of(find_reader(root))) == [place]
    assert scenes_of(open_reader("hypersim", root)) == [A, B]
    (root / SPLIT).unlink()
    storage.tell_once.cache_clear()
    output = tool("pi3", "index", root)
    assert "folder train: 1 sequence" in output and f"such as {root / place}" in output
    convert(root)
    assert converted(root) == [f"{place}/0", f"{place}/1"]


@pytest.mark.parametrize("stray", one_of([f"{A}/images/a.jpg", "images/a.jpg", f"{A}/rgb/a.txt"]))
def test_a_stray_file_does_not_hide_the_download(stray, root):
    write_scene(root)
    (root / stray).parent.mkdir(exist_ok=True)
    shutil.copy(root / A / image_file(0), root / stray)
    assert scenes_of(find_reader(root)) == [A]


def test_a_folder_of_another_user_does_not_stop_the_detection(root, monkeypatch):
    def list_pairs(folder):
        if folder.name == "private":
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(folder))
        return rgbd.list_pairs(folder)

    write_scene(root)
    (root / "private").mkdir()
    monkeypatch.setattr(hypersim, "list_pairs", list_pairs)
    assert scenes_of(find_reader(root)) == [A]


@expensive
def test_moge_warns_of_a_room_in_both_splits(root):
    write_scene(root, A)
    write_scene(root, B)
    for folder in (PREVIEW, GEOMETRY, "_detail/cam_00"):
        shutil.copytree(root / B / folder, root / B / folder.replace("cam_00", "cam_01"))

    def splitting(val: int, code: int = 0) -> str:
        return tool("moge", "convert", root, root.with_name(f"{val}"), "--val", val, code=code)

    assert f"one recording ({B})" in splitting(2)
    assert "one recording" not in splitting(4)
    for number in range(2):  # a sequence that fails is on neither side
        (root / B / distance_file(number).replace("cam_00", "cam_01")).write_bytes(b"")
    assert "one recording" not in splitting(0, code=1)


# ------------------------------------------------------------------------------ downloads


PAGE = '<!DOCTYPE html>\n<html lang="en">\n<head><title>ml-hypersim, "main"</title></head>\n</html>'


def spoil(table: Path, fault: str) -> None:
    lines = table.read_text().splitlines(keepends=True)
    table.unlink()
    if fault != "missing":
        table.write_text(PAGE if fault == "page" else "".join(it for it in lines if B not in it))


@pytest.mark.parametrize("fault", one_of(["missing", "no row", "page"], "missing"))
@pytest.mark.parametrize("table", [CAMERAS, SPLIT])
def test_a_faulty_table_is_named_with_its_source(table, fault, root):
    write_scene(root, A)
    write_scene(root, B)
    sound = (root / table).read_text()
    spoil(root / table, fault)
    for output in (convert(root, code=2), check("pi3", root, code=2)):
        line = error_of(output)
        assert str(root / table) in line and "/apple/ml-hypersim/" in line
        assert fault != "no row" or B in line
    (root / table).write_text(sound)
    assert scenes_of(find_reader(root)) == [A, B]


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("M_cam_from_uv_00", "0"),
        ("M_cam_from_uv_11", "nan"),
        ("M_cam_from_uv_22", "x"),
        ("settings_units_info_meters_scale", "0"),
        ("settings_units_info_meters_scale", "-1"),
    ],
)
def test_an_impossible_camera_is_refused(column, value, root):
    write_scene(root)
    (row,) = csv.DictReader((root / CAMERAS).read_text().splitlines())
    with open(root / CAMERAS, "w", newline="") as file:
        csv.writer(file).writerows([row, (row | {column: value}).values()])
    with pytest.raises(ValueError, match=f"{CAMERAS}.*{A}"):
        find_reader(root)


# What a scene of three frames lacks, and its frames that remain
GAPS = {
    image_file(1): [0, 2],
    distance_file(0): [1, 2],
    PREVIEW: [],
    GEOMETRY: [],
    ORIENTATIONS: [],
    POSITIONS: [],
}


def remove(path: Path) -> None:
    shutil.rmtree(path) if path.is_dir() else path.unlink()


@pytest.mark.parametrize("gap", GAPS)
def test_pi3_counts_what_is_missing_until_it_arrives(gap, root, tmp_path):
    write_scene(root, A)
    write_scene(root, B, count=3)
    (root / B / gap).rename(tmp_path / "aside")
    reader = find_reader(root)
    assert frames_of(reader) == {f"{A}/cam_00": [0, 1], f"{B}/cam_00": GAPS[gap]}
    (line,) = reader.left_out.splitlines()
    assert f"{3 - len(GAPS[gap])} of 5 frames" in line and str(root / B / gap) in line
    (tmp_path / "aside").rename(root / B / gap)
    reader = find_reader(root)
    assert reader.numbers(1) == [0, 1, 2] and not reader.left_out


@pytest.mark.parametrize("gap", one_of(GAPS))
def test_moge_names_what_is_missing_and_converts_the_rest(gap, root):
    write_scene(root, A)
    write_scene(root, B, count=3)
    remove(root / B / gap)
    assert convert(root).count(str(root / B / gap)) == 1
    assert len(converted(root)) == 2 + len(GAPS[gap])


@pytest.mark.parametrize("gap", one_of([PREVIEW, GEOMETRY, POSITIONS]))
def test_a_download_without_any_whole_frame_gets_one_line(gap, root):
    write_scene(root)
    remove(root / A / gap)
    output = convert(root, code=2)
    assert str(root) in error_of(output) and str(root / A / gap) in output
    assert str(root / A / gap) in error_of(train(root, code=2))


@pytest.mark.parametrize("factor", [0, 1.1, -1, np.nan])
def test_an_orientation_that_is_no_rotation_costs_only_its_frame(factor, root):
    write_scene(root, count=3)
    orientations, _ = scenes.poses(3)
    orientations[0] *= factor
    write_array(root / A / ORIENTATIONS, orientations)
    reader = find_reader(root)
    (line,) = reader.left_out.splitlines()
    assert reader.numbers(0) == [1, 2] and "1 of 3 frames" in line
    assert str((root / A / ORIENTATIONS).parent) in line


@pytest.mark.parametrize("fault", ["cut", "size"])
def test_a_damaged_distance_map_is_named(fault, root):
    write_scene(root)
    path = root / A / distance_file(1)
    if fault == "cut":
        path.write_bytes(path.read_bytes()[:3000])
    else:
        write_array(path, np.ones((24, 32), np.float16))
    with pytest.raises(ValueError, match=path.name):
        find_reader(root).read(0, 1)


def test_without_h5py_no_index_is_stored(root, monkeypatch):
    write_scene(root)
    for path in [root, *root.rglob("*")]:
        os.utime(path, (1e9, 1e9))  # the index of new files would not be trusted anyway
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "h5py", None)
        assert "h5py" in error_of(convert(root, code=2))
        assert "h5py" in error_of(tool("pi3", "index", root, code=2))
    reader = find_reader(root)
    assert reader.numbers(0) == [0, 1] and not reader.left_out
    with monkeypatch.context() as patch:  # now with a stored index
        patch.setitem(sys.modules, "h5py", None)
        assert "h5py" in error_of(convert(root, code=2))


# ------------------------------------------------------------------------------ checks, training


FILM = {"count": 4, "size": (320, 240)}
VIEWS = {
    "overlapping": {"paint": scenes.speckles},
    "apart": {"paint": scenes.speckles, "turn": 90},
    "flat": {"paint": scenes.grey},
}
TRUE_CAMERAS = [  # shift, tilt, views
    ((-0.12, 0.21), (0, 0.5), "flat"),  # like the camera of ai_037_002
    ((0, 0), (-15, 12), "overlapping"),
    pytest.param((-0.12, 0.21), (0, 0.5), "overlapping", marks=pytest.mark.slow),
    pytest.param((0.3, 0), (0, 0), "apart", marks=pytest.mark.slow),
    pytest.param((0, -0.3), (0, 0), "flat", marks=pytest.mark.slow),
]


def assert_no_blame(output: str) -> None:
    assert "WARNING" not in output, output


@expensive
@pytest.mark.parametrize(("shift", "tilt", "views"), TRUE_CAMERAS, ids=str)
def test_pi3_does_not_blame_a_true_camera(shift, tilt, views, root):
    write_scene(root, M=lens(shift, tilt), **FILM, **VIEWS[views])
    output = check("pi3", root)
    assert_no_blame(output)
    assert views != "overlapping" or "inliers" in output
    assert_no_blame("\n".join(agreement.check([find_reader(root)])))  # as train.py begins


@expensive
@pytest.mark.parametrize(
    ("shift", "tilt", "views"), [*TRUE_CAMERAS, ((0, 0), (0, 41), "apart")], ids=str
)
def test_moge_does_not_blame_a_true_camera(shift, tilt, views, root):
    write_scene(root, M=lens(shift, tilt), **FILM, **VIEWS[views])
    assert_no_blame(convert(root))
    assert_no_blame(check("moge", root.with_name("out")))


@expensive
@pytest.mark.parametrize("fault", [pytest.param("transposed", marks=pytest.mark.slow), "unit"])
def test_wrong_poses_are_found(fault, root):
    write_scene(root, M=LENSES["shifted"], **FILM, **VIEWS["overlapping"])
    orientations, places = scenes.poses(FILM["count"])
    if fault == "transposed":
        write_array(root / A / ORIENTATIONS, orientations.transpose(0, 2, 1))
    else:
        write_array(root / A / POSITIONS, 10 * places / 0.0254)
    assert f"{A}/cam_00" in check("pi3", root, code=1)
    try:
        lines = agreement.check([find_reader(root)])
    except ValueError as error:
        lines = [str(error)]
    assert any(f"{A}/cam_00" in line for line in lines)


@expensive
def test_an_off_centre_camera_in_a_plain_folder_is_still_found(root, tmp_path):
    """Its views give no matches, and its K is that of images of 1.5 times the size."""
    write_scene(root, **FILM, **VIEWS["flat"])
    folder = tmp_path / "plain/a"
    K = copy_as_plain_folder(find_reader(root), folder)
    assert_no_blame(check("pi3", folder.parent))
    np.savetxt(folder / "intrinsics.txt", K * [[1.5], [1.5], [1]])
    assert "intrinsics" in check("pi3", folder.parent, code=1)
    assert "--camera_size" in error_of(convert(folder.parent, code=2))


@expensive
def test_pi3_trains_validates_and_evaluates(root, tmp_path):
    write_scene(root, A, LENSES["skewed"], **FILM, **VIEWS["overlapping"])
    write_scene(root, B, LENSES["shifted"], "val", **FILM, **VIEWS["overlapping"])
    write_scene(root, C, split="test")
    output = train(root, "val.samples.hypersim=1", "validate_every=1")
    assert f"{B}/cam_00" in output and C not in output
    assert not [line for line in output.splitlines() if "WARNING" in line and str(root) in line]
    assert 0 < runs.metrics(tmp_path / "run")[1]["loss/loss"] < np.inf
    assert (tmp_path / "run/checkpoint/best.pt").exists()
    words = "--checkpoint", tmp_path / "run", "--data", root, "--kind", "hypersim", "--width", 112
    runs.script("pi3/eval.py", *words, "--metrics", "depth", "--out", tmp_path / "scores.csv")
    scores = (tmp_path / "scores.csv").read_text()
    assert [name for name in (A, B, C) if name in scores] == [B]
