"""infer.py around an exact network on the street. Only `forward` is replaced, so every error is one
of the code around it.
"""

import numpy as np
import pycolmap
import pytest
import street
import torch
from pi3_drive import GRID, Drive, Result, run_with
from pi3_drive import infer as infer
from pi3_drive import quick_refinement as quick_refinement
from street_files import PALETTE, assert_board_shows, assert_colours_show, degrees, files_in
from street_files import is_copy, lidar, read_cloud, record_sheets, relative, warnings_in

from common.files.video import Mp4Writer
from common.images import read_image
from pi3.inference import results

pytestmark = pytest.mark.usefixtures("run_opencv_once")


@pytest.mark.expensive
def test_every_file_of_a_drive(infer, monkeypatch):
    drive, sheets = Drive(street.drive(3), lorry=0.9), record_sheets(monkeypatch, results)
    result = infer(drive)
    folder, keep, names = result.folder, result.keep, ["00", "01", "02"]
    previews = [f"depth/{name}.png" for name in names]
    files = {"cameras.npz", "points.ply", "cameras.png", "overview.jpg", *previews}
    assert files_in(folder) == files and not warnings_in(result.output)
    assert result.arrays["names"].tolist() == names and tuple(result.size) == GRID
    result.assert_exact()
    assert result.arrays["misfit"].max() < 1e-3
    assert set(drive.stack("ids")[keep]) >= set(range(street.ROAD, street.LORRY))

    _, colours, normals = read_cloud(folder / "points.ply")
    assert np.abs(np.int16(colours) - drive.stack("image")[keep]).mean() < 12
    true = np.einsum("nij,nhwj->nhwi", drive.poses[:, :3, :3], drive.stack("normal"))[keep]
    assert np.quantile(degrees(normals @ result.to_street[:3, :3].T, true), 0.95) < 0.5
    assert_board_shows(folder / "tb", result.true_points())

    shown = np.stack([read_image(folder / name) for name in previews])
    assert not shown[~keep].any()
    assert_colours_show(shown[keep], -np.log(result.true[keep]))
    ((panels, scale, picture),) = sheets
    assert is_copy(read_image(folder / "overview.jpg"), picture)
    assert np.array_equal([*panels.values()][3:], shown)
    limits = result.unit * np.float32([scale[0], scale[-1]])
    assert np.allclose(limits, np.percentile(result.true[keep], (2, 98)), rtol=0.02)


def cameras_apart(path) -> float:
    """How far the last camera is above the first in a map, as a share of its height."""
    image = read_image(path)
    first, last = (np.nonzero((image == colour).all(-1))[0] for colour in PALETTE[[0, -1]])
    return (first.max() - last.max()) / len(image) if len(first) and len(last) else 0.0


@pytest.mark.expensive
def test_confident_hills_do_not_reduce_the_map_of_the_cameras_to_a_spot(infer):
    """The drive is 12 m long, and nine tenths of the points lie within 80 m."""
    assert cameras_apart(infer(Drive(street.drive(3, 6.0))).folder / "cameras.png") > 0.05


@pytest.mark.expensive
@pytest.mark.parametrize("edge", ["none", "depth"])
def test_edge_filters_and_another_size(edge, infer):
    drive = Drive(street.drive(2), (280, 210))  # the network's pixels are not square
    result = infer(drive, "--edge", edge, "--pixel_limit", 48_000)
    assert tuple(result.size) == (252, 182)
    result.assert_exact()
    assert np.array_equal(result.keep, np.isfinite(result.true)) == (edge == "none")


@pytest.mark.expensive
def test_a_video_and_fewer_points(tmp_path):
    drive = Drive(street.drive(5))
    with Mp4Writer(tmp_path / "drive.mp4", drive.size[::-1], 10) as writer:
        for number, image in enumerate(drive.photos()):
            writer.write(image, number / 10)
    words = ["--out", tmp_path / "out", "--interval", 2, "--max_points", 500]
    run_with("infer", drive.network(), tmp_path / "drive.mp4", *words)
    result = Result(tmp_path / "out", Drive(drive.poses[::2]))
    assert result.arrays["names"].tolist() == ["000000", "000002", "000004"]
    assert np.allclose(result.arrays["times"], [0, 0.2, 0.4])
    assert result.depth_errors().max() < 1e-3 and result.place_errors().max() < 2e-3
    points = result.in_street(read_cloud(tmp_path / "out/points.ply")[0])
    true = result.true_points()
    assert relative(points, true[np.linspace(0, len(true) - 1, 500).astype(int)]).max() < 2e-3


@pytest.mark.expensive
def test_wrong_rays_in_the_sky_leave_the_intrinsics_alone(infer):
    result = infer(Drive(street.drive(2), sky_rays=0.7))
    assert result.lens_error() < 1e-3 and result.arrays["misfit"].max() < 1e-3
    assert "--refine" not in "".join(warnings_in(result.output))
    result.assert_exact()


@pytest.mark.expensive
@pytest.mark.parametrize("confidence", ["none", "low everywhere"])
def test_without_confident_pixels_all_are_used(confidence, tmp_path):
    """For the intrinsics and for the join of chunks. The garbage in the sky is the same in all."""
    drive = Drive(street.drive(5), has_confidence=confidence != "none")
    for number in range(5):
        view = drive.view(number, GRID)
        view.depth[view.sky], view.ids[view.sky] = 3000, street.HILLS
    model = drive.network()
    if drive.has_confidence:
        lower = lambda out: out | {"conf": out["conf"] - 12}
        model.forward = lambda *given: lower(drive.forward(*given))
    words = ["--out", tmp_path / "out", "--chunk", 3, "--overlap", 1, "--conf", 0]
    run_with("infer", model, drive.write(tmp_path), *words)
    Result(tmp_path / "out", drive).assert_exact()


@pytest.mark.parametrize("point", [(0.0, 0.0, 1.0), (0.3, -0.2, 1.0)])
@pytest.mark.parametrize("option", ["--no-refine", "--refine"])
def test_constant_output_is_reported(point, option, tmp_path):
    drive = Drive(street.drive(2))
    model = drive.network()
    points = torch.tensor(point).repeat(1, 2, *GRID[::-1], 1)
    out = {"local_points": points, "points": points, "conf": points[..., 2:]}
    model.forward = lambda *_: out | {"camera_poses": torch.eye(4).repeat(1, 2, 1, 1)}
    output = run_with(
        "infer", model, drive.write(tmp_path), option, "--out", tmp_path / "out", code=2
    )
    assert "weights" in output.splitlines()[-1] and not (tmp_path / "out/cameras.npz").exists()


def assert_project(result: Result, share: float) -> None:
    """The project has the photos, their camera, the result's poses, and the street's points within
    this share of their distance.
    """
    drive, folder = result.drive, result.folder / "colmap"
    names = [f"{number:02d}.png" for number in range(len(drive.poses))]
    model = {f"sparse/0/{name}.bin" for name in ("cameras", "images", "points3D")}
    assert files_in(folder) == model | {f"images/{name}" for name in names}
    assert np.array_equal([read_image(folder / "images" / name) for name in names], drive.photos())
    project = pycolmap.Reconstruction(folder / "sparse/0")
    (width, height), focal = drive.size, street.FOCAL * drive.size[0]
    for image in project.images.values():
        camera, number = project.cameras[image.camera_id], names.index(image.name)
        assert (camera.width, camera.height) == drive.size
        assert np.allclose(camera.params, [focal, focal, width / 2, height / 2], rtol=share)
        to_camera = np.linalg.inv(result.poses[number])[:3]
        assert np.allclose(image.cam_from_world().matrix(), to_camera, atol=1e-4)
        seen = image.points2D[::7]
        points = np.array([project.points3D[it.point3D_id].xyz for it in seen])
        places = np.array([it.xy for it in seen]) - (width / 2, height / 2)
        rays = np.c_[places / focal, np.ones(len(seen))]
        true = street.cast(rays[None], drive.poses[number], drive.view(number, GRID).lorry)
        local = result.unit * (points @ to_camera[:, :3].T + to_camera[:, 3])
        assert np.quantile(relative(local[~true.sky[0]], true.points[~true.sky]), 0.9) < 2 * share
        assert (true.sky | true.moving).mean() < 0.02


@pytest.mark.expensive
@pytest.mark.parametrize(("sky_rays", "words"), [(1.0, ["--focal_per_view"]), (0.7, [])])
def test_a_colmap_project(sky_rays, words, infer):
    drive = Drive(street.drive(3), (160, 90), lorry=0.9, sky_rays=sky_rays)
    assert_project(infer(drive, "--colmap", "--max_points", 3000, *words), 1e-3)


@pytest.mark.expensive
@pytest.mark.parametrize("scene", [{"lorry": 0.9}, {"sky_rays": 0.7}], ids=["lorry", "sky"])
def test_refinement_keeps_a_good_result(scene, infer, quick_refinement):
    """The network is 0.5 % and 5 mm off. The drive is 4.5 m long."""
    drive = Drive(street.drive(4), (384, 216), noise=0.005, **scene)
    result = infer(drive, "--refine", "--colmap", "--max_points", 3000, grid=(168, 98))
    assert "--refine" not in "".join(warnings_in(result.output))  # as of unrefined cameras
    errors = [result.place_errors().max(), result.depth_errors().mean(), result.lens_error()]
    assert np.less(errors, [0.1, 0.02, 0.01]).all(), errors
    assert result.turn_errors().max() < 0.1
    assert_project(result, 0.02)


# ------------------------------------------------------------------------------ conditions

ALL = range(5)
METRES = {"is_metric": True, "scales": (1.15, 0.9, 1.05)}  # Pi3X's own metres are a little off
CHUNKS = ["--chunk", 3, "--overlap", 1]


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("known", "words"),
    [
        pytest.param({"poses": ALL}, [], id="poses in one pass"),
        pytest.param({"depth": [4]}, [], id="depth in one pass"),
        pytest.param({"poses": [0, 4]}, CHUNKS, id="first and last pose"),
        pytest.param({"depth": [3, 4]}, CHUNKS, id="later depth"),
        pytest.param({"depth": ALL, "labels": lidar, "camera": True}, CHUNKS, id="lidar"),
    ],
)
def test_a_given_unit_holds_for_the_whole_result(known, words, infer):
    result = infer(Drive(street.drive(5), GRID, lorry=0.9, **METRES), *words, **known)
    assert result.unit == pytest.approx(1, abs=1e-3)
    result.assert_exact()


@pytest.mark.expensive
@pytest.mark.parametrize("jitter", [0.0, 0.01])
def test_a_given_unit_holds_if_the_car_stands_at_first(jitter, tmp_path):
    """jitter: of the given poses, in metres."""
    drive = Drive(street.drive(3, 3.0)[[0, 0, 0, 1, 2]], noise=0.002, **METRES)
    images = drive.write(tmp_path, poses=ALL)
    for number, pose in enumerate(drive.poses.copy()):
        pose[:3, 3] += np.random.default_rng(number).normal(0, jitter, 3)
        np.savetxt(tmp_path / f"pose/{number:02d}.txt", pose)
    words = ["--out", tmp_path / "out", "--conditions", tmp_path, *CHUNKS]
    run_with("infer", drive.network(), images, *words)
    result = Result(tmp_path / "out", drive)
    assert result.unit == pytest.approx(1, abs=0.02) and result.place_errors().max() < 0.1


@pytest.mark.expensive
def test_no_given_unit_keeps_the_metres_of_the_network(infer):
    result = infer(Drive(street.drive(5), **METRES), "--no-given_unit", *CHUNKS, poses=ALL)
    assert result.unit == pytest.approx(1 / 1.15, rel=1e-3)
    result.assert_exact()


@pytest.mark.expensive
def test_refinement_keeps_a_given_unit_and_camera(infer, quick_refinement):
    drive = Drive(street.drive(4), (384, 216), lorry=0.9, noise=0.005, **METRES)
    result = infer(drive, "--refine", grid=(168, 98), poses=range(4), camera=True)
    assert result.unit == pytest.approx(1, abs=0.02) and result.lens_error() < 1e-3
    assert result.place_errors().max() < 0.1 and result.depth_errors().mean() < 0.02
