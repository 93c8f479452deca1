"""What pi3 does by default with held-out folders, units, mixed shapes and long scenes."""

import json

import numpy as np
import pytest
import street
from pi3_scenes import write_co3d
from runs import ROOT, call, script
from scipy.spatial.transform import Rotation
from test_pi3_exact import Drive, Result, run
from test_pi3_files import DEPTH, METRES, K, write_small
from test_pi3_outputs import capture, convert, photos
from tiny_pi3 import NET

from common.images import read_image
from common.verdict import Finding
from moge.readers import read_instance
from moge.tools import data as moge_tools
from pi3 import metrics
from pi3.dataset import open_data
from pi3.inference import chunks, refine
from pi3.inference.inputs import read_conditions, read_scene
from pi3.nets.geometry import usual_shape
from pi3.options import parse
from pi3.readers import RGBDFolder, find_reader
from pi3.tools import data as tools
from pi3.weights import load_model

pytestmark = pytest.mark.usefixtures("run_opencv_once")

OWN = ["--config", str(ROOT / "pi3/configs/own.yaml"), "init=small"]


@pytest.fixture(autouse=True)
def without_agreement(monkeypatch):
    monkeypatch.setattr(tools, "examine_each", lambda *_: [Finding("")])


def sequences_in(reader, root) -> list[str]:
    return [folder.relative_to(root).as_posix() for folder in reader.sequences]


# ------------------------------------------------------------------------------ held-out folders


@pytest.mark.parametrize(
    "trained, scored, unused",
    [
        ("train", "test", ""),
        ("kitchen train", "val", "test"),
        ("Train/a Train/b", "TEST/c", ""),
        ("training/a", "validation/b", "testing/c"),
        ("desk test", "val/shelf", ""),  # without a train/, it is a name like any other
    ],
)
def test_held_out_folders_are_scored_and_not_trained_on(trained, scored, unused, tmp_path):
    for seed, name in enumerate(f"{trained} {scored} {unused}".split()):
        capture(tmp_path / "in" / name, seed)
    dataset, held_out = open_data(parse([*OWN, "--data", str(tmp_path / "in")]))
    assert sequences_in(dataset.readers[0], tmp_path / "in") == trained.split()
    assert sequences_in(held_out["folder"].readers[0], tmp_path / "in") == [scored]

    assert convert(tmp_path / "in", tmp_path / "out") == 0
    sides = {name.rpartition("/")[2]: "train" for name in trained.split()}
    assert tools._sides_in(tmp_path / "out") == sides | {scored.rpartition("/")[2]: "val"}


def test_an_added_capture_goes_to_the_side_of_its_folder(tmp_path, capsys):
    for seed, name in enumerate(["train/a", "test/b", "test/c", "train/d"]):
        capture(tmp_path / "in" / name, seed)
        if seed:
            assert convert(tmp_path / "in", tmp_path / "out") == 0
    assert tools._sides_in(tmp_path / "out") == {"a": "train", "b": "val", "c": "val", "d": "train"}
    assert "WARNING" not in capsys.readouterr().out
    with pytest.raises(ValueError, match="--val"):
        convert(tmp_path / "in", tmp_path / "out", "--val", 1)


def test_a_test_capture_that_was_converted_for_training_is_refused(tmp_path):
    for seed, name in enumerate(["train/a", "val/b", "test/c"]):
        capture(tmp_path / "in" / name, seed)
    assert convert(tmp_path / "in/test/c", tmp_path / "out") == 0
    with pytest.raises(ValueError, match=r"out has c\b"):
        convert(tmp_path / "in", tmp_path / "out")


def test_own_sequences_may_be_named_like_scannets(tmp_path):
    write_small(tmp_path / "scene0000_00", range(2), colour=".jpg")
    assert isinstance(find_reader(tmp_path), RGBDFolder)


@pytest.mark.expensive
def test_the_list_of_one_category_does_not_hide_the_others(tmp_path):
    root = write_co3d(tmp_path / "co3d")
    (root / "bench").mkdir()
    assert find_reader(root).unlisted() == []
    (root / "bench/frame_annotations.jgz").touch()
    words = ["data.weights.tartanair=0", "data.weights.scannet=0", "load_vggt=false", *NET]
    words += ["--data", root, "--val", "null", "--workspace", tmp_path / "run"]
    assert "bench" in script("pi3/train.py", *words, code=2).splitlines()[-1]


# ------------------------------------------------------------------------------ one RGB-D folder

LENS = {"fx": 20, "fy": 21, "cx": 7.5, "cy": 5.5}
SKY = np.where(np.arange(12)[:, None] < 3, np.float32(1000), METRES)
# {name: (stored depth, camera.json, --depth_scale, the metres or what a refusal names)}
FOLDERS = {
    "millimetres": (DEPTH, LENS, None, METRES),
    "metres": (METRES, LENS, None, METRES),
    "floats in a typed unit": (np.float32(DEPTH), LENS, 1000, METRES),
    "floats in a stated unit": (100 * METRES, LENS | {"depth_scale": 100}, None, METRES),
    "a stated unit": (5 * DEPTH, LENS | {"depth_scale": 5000}, None, METRES),
    "a typed unit beside it": (2 * DEPTH, LENS | {"depth_scale": 5000}, 2000, METRES),
    "a far plane": (SKY, LENS, None, SKY * (SKY < 1000)),
    "a crop of a stated size": (DEPTH, LENS | {"cx": 9.5, "cy": 7, "w": 16, "h": 12}, None, METRES),
    "floats in millimetres": (np.float32(DEPTH), LENS, None, "--depth_scale"),
    "metres per unit": (DEPTH, LENS | {"depth_scale": 0.001}, None, "depth_scale"),
    "another aspect ratio": (DEPTH[:9], LENS, None, "aspect ratio"),
    "another size": (DEPTH, LENS | {"cx": 9.5, "cy": 7}, None, "another size"),
}


@pytest.mark.parametrize("name", FOLDERS)
def test_moge_pi3_and_conditions_read_a_folder_alike(name, tmp_path):
    stored, camera, scale, expected = FOLDERS[name]
    source = write_small(tmp_path / "room", ["0", "1"], depth=stored, ending=".npy")
    (source / "intrinsics.txt").unlink()
    (source / "camera.json").write_text(json.dumps(camera))
    words = ["--depth_scale", scale] if scale else []

    def by_pi3() -> np.ndarray:
        convert(source, tmp_path / "pi3", *words)
        return RGBDFolder(tmp_path / "pi3").read(0, 0).depth

    def by_moge() -> np.ndarray:
        call(moge_tools.main, "convert", source, tmp_path / "moge", *words)
        return np.nan_to_num(read_instance(tmp_path / "moge/room/0")["depth"], posinf=0)

    def as_conditions() -> np.ndarray:
        given = read_conditions(source, {"0": (12, 16, 3)}, (16, 12), depth_scale=scale)
        return given.values["depths"][0, 0].numpy()

    for read in (by_pi3, by_moge, as_conditions):
        if isinstance(expected, str):
            with pytest.raises(ValueError, match=expected):
                read()
        else:
            np.testing.assert_allclose(read(), expected, rtol=1e-3, err_msg=read.__name__)


def test_camera_size_says_which_images_the_intrinsics_are_for(tmp_path):
    source = write_small(tmp_path / "room", range(2))
    (source / "intrinsics.txt").write_text("40 42 15.5 11.5")
    with pytest.raises(ValueError, match="--camera_size 32 24"):
        convert(source, tmp_path / "out")
    assert convert(source, tmp_path / "out", "--camera_size", 32, 24) == 0
    assert np.allclose(RGBDFolder(tmp_path / "out").read(0, 0).intrinsics, K)


@pytest.mark.parametrize("stored", [METRES, np.float32(DEPTH), DEPTH], ids=["m", "mm", "integers"])
def test_a_config_with_the_former_default_unit_gives_metres(stored, tmp_path):
    write_small(tmp_path / "room", range(2), depth=stored, ending=".npy")
    (tmp_path / "old.yaml").write_text("data: {folder: {depth_scale: 1000.0}}")
    words = [*OWN, "--config", str(tmp_path / "old.yaml"), "--data", str(tmp_path / "room")]
    dataset, _ = open_data(parse(words))
    assert np.allclose(dataset.readers[0].read(0, 0).depth, METRES)


def test_a_typed_unit_is_believed(tmp_path):
    write_small(tmp_path, range(2), depth=100 * METRES, ending=".npy")
    dataset, _ = open_data(parse([*OWN, "--data", str(tmp_path), "data.folder.depth_scale=1000"]))
    assert np.allclose(dataset.readers[0].read(0, 0).depth, METRES / 10)


# ------------------------------------------------------------------------------ mixed shapes

WIDE, UPRIGHT = (30, 40, 3), (40, 30, 3)


@pytest.mark.parametrize(
    "shapes, usual",
    [
        ([UPRIGHT, WIDE, WIDE], WIDE),
        ([UPRIGHT, WIDE, WIDE, UPRIGHT], UPRIGHT),
        ([WIDE, UPRIGHT], WIDE),
        ([(30, 41, 3), (30, 42, 3), WIDE, UPRIGHT, UPRIGHT], WIDE),
    ],
)
def test_the_median_aspect_ratio_is_not_cropped(shapes, usual):
    assert usual_shape(shapes) == usual


def test_one_upright_photo_does_not_crop_the_wide_ones(tmp_path):
    files = photos(tmp_path, ["0.png"], UPRIGHT[:2]) + photos(
        tmp_path, ["1.png", "2.png"], WIDE[:2]
    )
    model = load_model("small")
    scene = read_scene(files, None, 3, model.pixel_limit)
    assert scene.size == (112, 84)
    assert np.array_equal(model.infer([*map(read_image, files)])["images"], scene.images)


# ------------------------------------------------------------------------------ long scenes


@pytest.mark.expensive
def test_a_chunk_that_cannot_be_aligned_ends_the_scene_with_an_error(tmp_path):
    """The second call is confident only where the first is not."""
    drive = Drive(street.drive(5))
    model = drive.network()

    def forward(*given):
        out = drive.forward(*given)
        out["conf"][:, :, :, slice(None, 60) if drive.calls == 1 else slice(60, None)] = -9
        return out

    model.forward = forward
    words = [drive.write(tmp_path), "--out", tmp_path / "out", "--chunk", 3, "--overlap", 1]
    error = run("infer", model, *words, code=2).splitlines()[-1]
    assert "03.png" in error and "--overlap" in error
    result = Result(tmp_path / "out", Drive(drive.poses[:3]))
    assert result.arrays["names"].tolist() == ["00", "01", "02"]
    assert result.place_errors().max() < 2e-3


@pytest.mark.expensive
def test_many_views_are_refined_in_chunks(monkeypatch):
    monkeypatch.setattr(refine, "PIXELS", 384 * 216)
    monkeypatch.setattr(refine, "TRIALS", 1)
    monkeypatch.setattr(chunks, "MOST_VIEWS", 4)
    monkeypatch.setattr(chunks, "_SHARED", 2)
    drive = Drive(street.drive(6), (384, 216), noise=0.005)
    out = {name: it[0].numpy() for name, it in drive.predict([*range(6)], (168, 98)).items()}
    turns = np.random.default_rng(0).normal(0, np.radians(3), (6, 3))
    out["camera_poses"][:, :3, :3] @= Rotation.from_rotvec(turns).as_matrix()

    def worst_turn(out: dict) -> float:
        poses = np.linalg.inv(out["camera_poses"].astype(float))
        return metrics.relative_pose_errors(poses, np.linalg.inv(drive.poses))[0].max()

    shapes = [(216, 384, 3)] * 6
    found = chunks.refine_parts(iter(drive.photos()), out, [0] * 6, shapes, shapes[0])
    assert found["matched"].all() and worst_turn(found) < 0.5 < 3 < worst_turn(out)
    np.testing.assert_allclose(found["intrinsics"][-1], found["intrinsics"][0], rtol=1e-5)

    blank = np.zeros((6, 216, 384, 3), np.uint8)
    assert chunks.refine_parts(iter(blank), out, [0] * 6, shapes, shapes[0]) is out
