"""pi3/tools/captures.py and colmap.py: views with nothing symmetric about them, written as each
program documents, and read back.
"""

import json
import re
import shutil

import cv2
import numpy as np
import pi3_downloads as world
import pycolmap
import pytest
from pi3_captures import write_arkitscenes, write_polycam, write_record3d, write_tum
from pi3_downloads import put
from pi3_drone import as_class
from pi3_walks import CENTRED, in_axes, walk, write_colmap, write_sequence
from PIL import Image
from runs import call
from scipy.spatial.transform import Rotation

from common.images import read_image, write_image
from common.rgbd import folder as folders
from pi3 import colmap
from pi3.readers import RGBDFolder, open_reader
from pi3.tools import captures
from pi3.tools import data as tools

pytestmark = pytest.mark.usefixtures("run_opencv_once")
FX, FY, CX, CY = 50, 54, 33.25, 22.5
K = np.array([[FX, 0, CX], [0, FY, CY], [0, 0, 1]])
MILLIMETRES = np.arange(1000, 1000 + 48 * 64, dtype=np.uint16).reshape(48, 64)
POSES = np.tile(np.eye(4), (2, 1, 1))  # camera-to-world; x right, y down, z forward
POSES[:, :3, :3] = Rotation.from_rotvec([[0.1, 0.2, 0.3], [-0.4, 0.6, 0.5]]).as_matrix()
POSES[:, :3, 3] = [[1, 2, 3], [-2, 4, 7]]
# (image, depth, pose). With the micrometre, a writer that rounds down keeps the millimetres
FRAMES = [(world.image(n), (MILLIMETRES + 7 * n) / 1000 + 1e-6, POSES[n]) for n in range(2)]
WRITERS = {"polycam": write_polycam, "record3d": write_record3d, "tum": write_tum}
WRITERS["arkitscenes"] = write_arkitscenes


@pytest.fixture(scope="module")
def frames():
    return walk(8)


def read_back(name: str, root, **options) -> list:
    read, frames = getattr(colmap if name == "colmap" else captures, name)(root, **options)
    return [read(frame) for frame in frames.values()]


def assert_is_view(frame, number: int, K=K) -> None:
    _, depth, pose = FRAMES[number]
    assert world.number_of(frame.image) == number and np.allclose(frame.depth, depth)
    assert np.allclose(frame.intrinsics, K) and np.allclose(frame.pose, pose, atol=1e-5)


@pytest.mark.parametrize("name", WRITERS)
def test_a_capture_reads_back(name, tmp_path):
    WRITERS[name](tmp_path, FRAMES, K)
    first, second = read_back(name, tmp_path)
    assert_is_view(first, 0)
    assert_is_view(second, 1)


def test_polycams_principal_point_follows_the_crop(tmp_path):
    """Corrected images have a black border, of which Polycam's own converter cuts 5 pixels."""
    write_polycam(tmp_path, FRAMES[::-1])
    write_polycam(tmp_path, FRAMES, K, "corrected_")
    frame, _ = read_back("polycam", tmp_path)
    ((top, left),) = np.argwhere(round(1000 * frame.depth[0, 0].item()) == MILLIMETRES)
    assert min(top, left) >= 5
    assert np.allclose(frame.intrinsics[:2, 2], [CX - left, CY - top])
    assert frame.image.shape[:2] == frame.depth.shape and world.number_of(frame.image) == 0


def test_polycam_drops_depth_of_low_confidence_and_from_five_metres(tmp_path):
    write_polycam(tmp_path, FRAMES, K)
    confidence = np.uint8([0, 127, 255]).repeat(16 * 64).reshape(48, 64)  # low, medium, high
    put(tmp_path / "keyframes/confidence/0.png", confidence)
    put(tmp_path / "keyframes/depth/1.png", MILLIMETRES + 3000)
    first, second = read_back("polycam", tmp_path)
    assert np.array_equal(first.depth > 0, confidence > 0)
    assert np.array_equal(second.depth > 0, MILLIMETRES < 2000)


def test_frames_that_polycam_has_not_corrected_are_counted(frames, tmp_path, capsys):
    write_polycam(tmp_path, frames)
    write_polycam(tmp_path, frames[:3], kind="corrected_")
    assert len(captures.polycam(tmp_path)[1]) == 3
    assert "5 of 8 frames" in capsys.readouterr().out


def test_record3d_has_a_pose_and_a_camera_for_each_number(tmp_path):
    """A principal point that is far from the middle is not believed."""
    write_record3d(tmp_path, FRAMES, K)
    (tmp_path / "rgb/0.jpg").unlink()
    about = json.loads((tmp_path / "metadata.json").read_text())
    about["perFrameIntrinsicCoeffs"] = [[FX, FY, CX, CY], [60, 62, 40, CY]]
    put(tmp_path / "metadata.json", json.dumps(about))
    (frame,) = read_back("record3d", tmp_path)
    assert_is_view(frame, 1, [[60, 0, 31.5], [0, 62, 23.5], [0, 0, 1]])


def test_arkitscenes_has_a_camera_for_each_time(tmp_path):
    write_arkitscenes(tmp_path, FRAMES, K)
    put(tmp_path / "lowres_wide_intrinsics/4100_0.000.pincam", "64 48 60 62 30 20")
    first, second = read_back("arkitscenes", tmp_path)
    assert_is_view(first, 0, [[60, 0, 30], [0, 62, 20], [0, 0, 1]])
    assert_is_view(second, 1)


@pytest.mark.parametrize(
    "name, file, delays",
    [
        ("tum", "groundtruth.txt", [0.017, 0.015]),
        ("arkitscenes", "lowres_wide.traj", [0.01, 0.008]),
    ],
)
def test_a_pose_of_another_time_is_not_used(name, file, delays, tmp_path):
    """The poses end up a millisecond outside and inside the limit: 20 ms, and 10 ms."""
    WRITERS[name](tmp_path, FRAMES, K)
    rows = np.loadtxt(tmp_path / file)
    rows[:, 0] += delays
    np.savetxt(tmp_path / file, rows)
    (frame,) = read_back(name, tmp_path)
    assert_is_view(frame, 1)


def stored_at(pixels, K, distortion) -> np.ndarray:
    """Where a lens of OpenCV's model shows what an ideal one has at these pixels (n, 2)."""
    rays = np.c_[pixels, np.ones(len(pixels))] @ np.linalg.inv(K).T
    return cv2.projectPoints(rays, np.zeros(3), np.zeros(3), K, np.array(distortion))[0][:, 0]


FREIBURG = {  # as published
    1: (517.3, 516.5, 318.6, 255.3, 0.2624, -0.9531, -0.0054, 0.0026, 1.1633),
    2: (520.9, 521.0, 325.1, 249.7, 0.2312, -0.7849, -0.0033, -0.0001, 0.9172),
    3: (535.4, 539.2, 320.1, 247.6, 0, 0, 0, 0, 0.0),
}


@pytest.mark.parametrize("number", FREIBURG)
def test_a_published_tum_sequence_is_undistorted(number, tmp_path):
    """The stored depth tells the pixel's place."""
    root = tmp_path / f"rgbd_dataset_freiburg{number}_desk"
    y, x = np.indices((480, 640))
    depth = 1 + (x % 50 * 50 + y % 50) / 1000
    write_tum(root, [(world.image(0, depth.shape), depth + 1e-6, POSES[0])])
    (root / "intrinsics.txt").unlink()
    (frame,) = read_back("tum", root)
    fx, fy, cx, cy, *distortion = FREIBURG[number]
    assert frame.intrinsics.tolist() == [[fx, 0, cx], [0, fy, cy], [0, 0, 1]]
    ideal = np.mgrid[30:610:20, 30:450:20].reshape(2, -1)
    columns, rows = np.rint(stored_at(ideal.T, frame.intrinsics, distortion)).astype(int).T
    assert np.isclose(frame.depth[ideal[1], ideal[0]], depth[rows, columns]).mean() > 0.99


EUROC = (
    "#timestamp [ns], p_RS_R_x [m], p_RS_R_y [m], p_RS_R_z [m], q_RS_w [], q_RS_x [], q_RS_y [], "
)
ORDER = [0, 1, 2, 3, 7, 4, 5, 6]  # w first
TRAJECTORIES = {
    "w first": lambda rows: "#timestamp p_x p_y p_z q_w q_x q_y q_z\n" + lines(rows[:, ORDER]),
    "EuRoC": lambda rows: EUROC + "q_RS_z []\n" + lines(rows[:, ORDER], ","),
    "German": lambda rows: "time;x;y;z;qx;qy;qz;qw\n" + lines(rows, ";").replace(".", ","),
    "pandas": lambda rows: ",time,tx,ty,tz,qx,qy,qz,qw\n" + lines(
        np.column_stack([np.arange(len(rows)), rows]), ","
    ),
    "nanoseconds": lambda rows: lines(rows * ([1e9] + [1] * 7)),
}  # fmt: skip


def lines(rows: np.ndarray, separator: str = " ") -> str:
    return "".join(separator.join(f"{number:.6f}" for number in row) + "\n" for row in rows)


@pytest.mark.parametrize("kind", TRAJECTORIES)
def test_trajectories_of_other_programs(frames, tmp_path, kind):
    write_tum(tmp_path, frames[:3])
    rows = np.loadtxt(tmp_path / "groundtruth.txt")
    (tmp_path / "groundtruth.txt").write_text(TRAJECTORIES[kind](rows))
    for path in list((tmp_path / "rgb").iterdir()):  # as from a rosbag, in nanoseconds
        write_image(path.with_name(f"{round(float(path.stem) * 1e9)}.jpg"), read_image(path))
        path.unlink()
    shots = read_back("tum", tmp_path, depth_scale=1000)
    assert len(shots) == 3
    for shot, (_, depth, pose) in zip(shots, frames, strict=False):
        assert np.allclose(shot.pose, pose, atol=1e-4)
        assert np.allclose(shot.depth, np.where(depth < 13, depth, 0) * 5, atol=1e-3)


FORM = {"depth_scale": 5000.0, "pose_scale": 100.0, "half_pixel": True}


@pytest.mark.parametrize("axes", ["opencv", "opengl", "ned", "ros"])
@pytest.mark.parametrize("poses", ["camera_to_world", "world_to_camera"])
def test_a_folder_reads_back_in_any_form(poses, axes, tmp_path):
    write_sequence(tmp_path, FRAMES, poses, axes, K=K, **FORM)
    assert_is_view(read_back("plain_folder", tmp_path, poses=poses, axes=axes, **FORM)[1], 1)


@pytest.mark.parametrize("mask", ["mask", "valid_mask"])
def test_a_class_reads_back_in_another_form(mask, tmp_path):
    poses = [np.linalg.inv(in_axes(pose, "ros"))[:3] * [1, 1, 1, 100] for pose in POSES]
    values = {"image": world.image(0), "depth": 5 * MILLIMETRES, mask: MILLIMETRES < 2000}
    name = as_class(tmp_path, poses, intrinsics=[FX, FY, CX + 0.5, CY + 0.5], **values)
    reader = open_reader("folder", name, poses="world_to_camera", axes="ros", **FORM)
    frame = reader.read(0, 1)
    assert np.allclose(frame.intrinsics, K) and np.allclose(frame.pose, POSES[1])
    assert np.allclose(reader.depth(frame.depth), MILLIMETRES / 1000 * values[mask])


def test_convert_shrinks_the_camera_with_the_images(tmp_path):
    write_sequence(tmp_path / "in", FRAMES, K=K)
    call(tools.main, "convert", tmp_path / "in", tmp_path / "out", "--side", 32)
    frame = RGBDFolder(tmp_path / "out").read(0, 1)
    assert np.allclose(frame.intrinsics, [[25, 0, 16.375], [0, 27, 11], [0, 0, 1]])
    means = (MILLIMETRES + 7).reshape(24, 2, 32, 2).mean((1, 3)) / 1000
    assert np.allclose(frame.depth, means, atol=0.033) and np.allclose(frame.pose, POSES[1])


@pytest.mark.parametrize("width, centre", [(640, (320, 240)), (64, (31.55, 23.55))])
def test_tartanair_reads_back(width, centre, tmp_path):
    """Its poses are north-east-down, and its depth counts below 80 m."""
    flight, rows = tmp_path / "env/Easy/P000", []
    for n, pose in enumerate(POSES):
        pose = in_axes(pose, "ned")
        rows.append([*pose[:3, 3], *Rotation.from_matrix(pose[:3, :3]).as_quat()])
        depth = np.full((width * 3 // 4, width), 80, np.float32)
        depth[1, 2] = 78 + n
        put(flight / f"image_left/{n:06d}_left.png", world.image(n, depth.shape))
        put(flight / f"depth_left/{n:06d}_left_depth.npy", depth)
    np.savetxt(flight / "pose_left.txt", rows)
    reader = open_reader("tartanair", tmp_path)
    first, second = reader.read(0, 0), reader.read(0, 1)
    assert np.allclose(np.linalg.solve(first.pose, second.pose), np.linalg.solve(*POSES))
    assert np.allclose(second.intrinsics[:2], np.c_[np.eye(2) * width / 2, centre])
    depth = reader.depth(second.depth)
    assert world.number_of(second.image) == 1 and depth[1, 2] == depth.sum() == 79
    assert reader.in_metres(0) and reader.with_normals(0)


@pytest.mark.expensive
@pytest.mark.parametrize("name", [*WRITERS, "txt", "bin", "dense"])
def test_captures_become_sequences_that_fit(frames, tmp_path, capsys, name):
    is_colmap = name not in WRITERS
    WRITERS.get(name, write_colmap)(tmp_path / "in", frames, name if is_colmap else CENTRED)
    call(tools.main, "convert", tmp_path / "in", tmp_path / "out")
    output = capsys.readouterr().out
    fit = re.search(r"8 frames, depth on \d+% of the pixels, .*; \w+ inliers: (\d+)%", output)
    assert int(fit[1]) > 60 and "WARNING" not in output
    reader = RGBDFolder(tmp_path / "out")
    for number, (_, depth, pose) in enumerate(frames):
        frame = reader.read(0, number)
        assert np.allclose(frame.intrinsics, CENTRED)
        known = (frame.depth > 0) & (depth > 0)
        ratio = np.median(frame.depth[known] / depth[known])
        assert ratio == pytest.approx(1, rel=0.02 if is_colmap else 1e-3)
        assert np.allclose(frame.pose[:3, :3], pose[:3, :3], atol=1e-5)
        assert np.allclose(frame.pose[:3, 3], pose[:3, 3], atol=0.02)
    assert reader.in_metres(0) != is_colmap


@pytest.mark.expensive
def test_only_the_chosen_frames_are_decoded(frames, tmp_path, monkeypatch):
    read = []
    note = lambda path, *_, **__: read.append(path) or read_image(path)
    for module in (captures, folders):
        monkeypatch.setattr(module, "read_image", note)
    write_polycam(tmp_path / "polycam", frames)
    write_arkitscenes(tmp_path / "arkit", frames)
    write_colmap(tmp_path / "colmap", frames, "txt")
    for name in ("polycam", "arkit", "colmap"):
        call(tools.main, "convert", tmp_path / name, tmp_path / f"{name}_out", "--stride", 3)
        assert sum(path.is_relative_to(tmp_path / name) for path in read) == 3, name
        read.clear()


# ------------------------------------------------------------------------------ COLMAP


def test_camera_models_are_those_of_colmap():
    for number, name in enumerate(colmap.CAMERAS):
        camera = pycolmap.Camera.create_from_model_id(1, pycolmap.CameraModelId(number), 50, 64, 48)
        assert (camera.model.name, len(camera.params)) == (name, colmap.PARAMETERS[number])
        if name not in colmap.UNDISTORTED:
            continue
        camera.params = camera.params + 0.01 * np.arange(len(camera.params))
        found = colmap.opencv_camera(name, 64, 48, camera.params.tolist())
        ray = np.array([0.5, -0.3, 1])
        pixels = stored_at([found.K[:2] @ ray], found.K, found.distortion)
        assert np.allclose(pixels + 0.5, camera.img_from_cam(ray[None])), name


def test_colmaps_reliable_points_become_depth_in_the_unit_of_the_model(tmp_path):
    """Of two on one ray, the nearer one covers 3 x 3 pixels."""
    points = [(10, 20, 4, "2.5 1 0 2 0"), (10, 20, 8, "0.5 1 0 2 0")]  # x, y, depth, error, track
    points += [(30, 20, 5, "2.6 1 0 2 0"), (40, 20, 5, "0.5 1 0")]
    lines = []
    for number, (x, y, z, rest) in enumerate(points):
        lines.append(f"{number} {(x - CX) / FX * z} {(y - CY) / FY * z} {z} 0 0 0 {rest}")
    put(tmp_path / "sparse/points3D.txt", "\n".join(lines))
    cameras = f"1 PINHOLE 64 48 20 20 32 24\n2 PINHOLE 64 48 {FX} {FY} {CX + 0.5} {CY + 0.5}"
    put(tmp_path / "sparse/cameras.txt", cameras)
    put(tmp_path / "sparse/images.txt", "1 1 0 0 0 0 0 0 2 a.png\n9 9 0 9 9 1 9 9 2 9 9 3")
    put(tmp_path / "images/a.png", world.image(0))
    (frame,) = read_back("colmap", tmp_path)
    expected = np.zeros((48, 64))
    expected[19:22, 9:12] = 4
    assert np.allclose(frame.intrinsics, K) and np.array_equal(frame.depth, expected)


def test_dense_maps_and_the_largest_model_of_colmap(frames, tmp_path, capsys):
    """In dense/, as COLMAP's tutorial has them, and in dense/N, where N is not the best."""
    sparse = write_colmap(tmp_path / "one", frames[:3], "txt")
    before = read_back("colmap", sparse)[0]
    assert (before.depth > 0).mean() < 0.5 and "no dense" in capsys.readouterr().out
    write_colmap(tmp_path / "one", frames[:3], "dense", "dense")
    after = read_back("colmap", sparse)[0]
    assert (after.depth > 0).mean() > 0.8 and "dense/stereo/depth_maps" in capsys.readouterr().out
    shutil.rmtree(tmp_path / "one/dense/stereo")  # undistorted images alone
    assert np.array_equal(read_back("colmap", sparse)[0].depth, before.depth)
    output = capsys.readouterr().out
    assert "no dense" in output and "separate models" not in output
    write_colmap(tmp_path / "two", frames[:2], "dense", "dense/0")
    write_colmap(tmp_path / "two", frames[2:5], "dense", "dense/1")
    assert np.array_equal(read_back("colmap", tmp_path / "two")[0].image, frames[2][0])
    assert "2 separate models" in capsys.readouterr().out


def test_photographs_beside_the_model(frames, tmp_path):
    """As nerfstudio has them; else the option that names them is."""
    source = write_colmap(tmp_path / "colmap", frames[:3], "txt")
    (source / "images").rename(tmp_path / "images")
    assert np.array_equal(read_back("colmap", source)[0].image, frames[0][0])
    (tmp_path / "images").rename(tmp_path / "photos")
    with pytest.raises(ValueError, match="--images"):
        read_back("colmap", source)[0]
    assert np.array_equal(
        read_back("colmap", source, images=tmp_path / "photos")[0].image, frames[0][0]
    )


def test_photographs_that_telephones_store_lying(frames, tmp_path):
    """COLMAP saw them upright; and others as they were before they were cut."""
    source = write_colmap(tmp_path, frames[:4], "txt")
    before = [shot.image for shot in read_back("colmap", source)]
    exif = Image.Exif()
    exif[0x112] = 6
    for number in range(4):
        path = source / "images" / f"photo {number}.png"
        lying = np.ascontiguousarray(read_image(path).swapaxes(0, 1)[::-1])
        Image.fromarray(lying).save(path, exif=exif)
    Image.fromarray(before[1][:100]).save(source / "images" / "photo 1.png")
    read, images = colmap.colmap(source)
    with pytest.raises(ValueError, match=r"photo 1\.png.*160x100.*160x120"):
        read(images.pop("photo 1"))
    for shot, wanted in zip(map(read, images.values()), (before[0], *before[2:]), strict=True):
        assert np.array_equal(shot.image, wanted)
        assert np.allclose(shot.intrinsics, [[80, 0, 79.5], [0, 80, 59.5], [0, 0, 1]])


def test_blank_lines_in_colmaps_text(frames, tmp_path):
    folder = write_colmap(tmp_path, frames[:3], "txt")
    for file in (folder / "sparse/0").iterdir():
        file.write_text("\ufeff" + file.read_text() + "\n\n\n", encoding="utf-8")
    assert len(read_back("colmap", folder)) == 3


@pytest.mark.expensive
def test_a_colmap_model_without_points_has_poses_alone(tmp_path, monkeypatch):
    write_colmap(tmp_path / "capture", walk(3), "bin")
    monkeypatch.setattr(colmap, "depths_of", lambda *_: np.zeros((0, 3)))
    shots = read_back("colmap", tmp_path / "capture")
    assert len(shots) == 3 and not any(shot.depth.any() for shot in shots)
