"""One's own data for Pi3: what is wrong with poses and depth is found out, what is right passes,
and captures of all kinds become sequences that fit.
"""

import functools
import json
import re
import struct

import cv2
import numpy as np
import pytest
import torch
from open_scenes import exr_bytes
from pi3_downloads import put
from repetitions import one_of
from runs import ROOT, call
from scipy.spatial.transform import Rotation
from test_pi3_train import NET, WIDTHS
from test_pi3_train import call as run_script

from common.files.images import write_png16
from common.images import write_image
from pi3 import agreement, train
from pi3.dataset import open_split
from pi3.infer import usable
from pi3.model import Pi3
from pi3.nets.geometry import unproject
from pi3.readers import RGBDFolder
from pi3.tools import data as tools
from synth.pi3 import sequence
from synth.scene import Camera, render

pytestmark = pytest.mark.usefixtures("run_opencv_once")

WIDTH, HEIGHT = 160, 120
CENTRED = np.array([[80, 0, 79.5], [0, 80, 59.5], [0, 0, 1]])


@functools.cache
def walk(count: int) -> list:
    """[(colour, depth, pose)] of a walk through a generated scene: f = 80, centre (79.5, 59.5)."""
    scene, cameras = sequence(0, 0, count)
    shots = []
    for camera in cameras:
        small = Camera(WIDTH, HEIGHT, 80.0, 80.0, 80.0, 60.0, camera.cam_to_world)
        shot = render(scene, small)
        depth = np.where(shot["depth"] < 60, shot["depth"], 0)
        shots.append((shot["rgb"], depth, camera.cam_to_world))
    return shots


@pytest.fixture(scope="module")
def frames():
    return walk(8)


def in_axes(pose: np.ndarray, axes: str) -> np.ndarray:
    """Writers use no function of the project for poses: a wrong one would undo its own mistake."""
    right, down, forward, place = pose.T
    columns = {
        "opencv": (right, down, forward),
        "opengl": (right, -down, -forward),
        "ned": (forward, right, down),
        "ros": (forward, -right, -down),  # REP 103
    }
    return np.column_stack([*columns[axes], place])


def write_sequence(
    folder,
    frames,
    direction="camera_to_world",
    axes="opencv",
    depth_scale=1000.0,
    pose_scale=1.0,
    half_pixel=False,
    K=CENTRED,
):
    """A plain sequence of this form."""
    for number, (image, depth, pose) in enumerate(frames):
        pose = in_axes(pose, axes)
        pose[:3, 3] *= pose_scale
        if direction == "world_to_camera":
            pose = np.linalg.inv(pose)
        write_image(folder / "color" / f"{number:03d}.png", image)
        codes = np.clip(depth * depth_scale, 0, 65535).round().astype(np.uint16)
        write_png16(folder / "depth" / f"{number:03d}.png", codes)
        (folder / "pose").mkdir(exist_ok=True)
        np.savetxt(folder / "pose" / f"{number:03d}.txt", pose)
    np.savetxt(folder / "intrinsics.txt", K + 0.5 * half_pixel * np.outer([1, 1, 0], [0, 0, 1]))
    return folder


# {what is wrong: (how the files are written, the keys that the error names)}
MISTAKES = {
    "inverted": ({"direction": "world_to_camera"}, {"poses": "world_to_camera"}),
    "opengl": ({"axes": "opengl"}, {"axes": "opengl"}),
    "ros": ({"axes": "ros"}, {"axes": "ros"}),
    "ned": ({"axes": "ned"}, {"axes": "ned"}),
    "both": (
        {"direction": "world_to_camera", "axes": "opengl"},
        {"poses": "world_to_camera", "axes": "opengl"},
    ),
    "depth in 1/5000 m": ({"depth_scale": 5000.0}, {"depth_scale": 5000}),
    "depth in cm": ({"depth_scale": 100.0}, {"depth_scale": 100}),
    "poses in mm": ({"pose_scale": 1000.0}, {"pose_scale": 1000}),
    "half a pixel": ({"half_pixel": True}, {"half_pixel": True}),
}


@pytest.mark.expensive
def test_what_is_right_passes(frames, tmp_path):
    finding = agreement.examine(RGBDFolder(write_sequence(tmp_path, frames)), 0)
    assert not finding.fault and finding.fit > 0.7


@pytest.mark.expensive
@pytest.mark.parametrize("kind", one_of(MISTAKES, "both", "depth in cm", "half a pixel"))
def test_every_mistake_is_named_with_its_remedy(frames, tmp_path, kind):
    written, keys = MISTAKES[kind]
    folder = write_sequence(tmp_path, frames, **written)
    words = " ".join(f"data.folder.{name}={value}" for name, value in keys.items())
    if kind == "half a pixel":  # the labels fit well either way
        assert agreement.check([RGBDFolder(folder)])[0].endswith(
            f"the labels agree better with {words}"
        )
    else:
        with pytest.raises(ValueError, match=f"set {words} "):
            agreement.check([RGBDFolder(folder)])
    right = agreement.examine(RGBDFolder(folder, **keys), 0)
    assert not right.fault and right.fit > 0.7


@pytest.mark.expensive
def test_depth_that_was_stretched_in_every_map_gets_a_warning(frames, tmp_path):
    """No factor helps, and without one some points seem to fit."""
    folder = write_sequence(tmp_path, frames)
    for number, (_, depth, _) in enumerate(frames):
        share = (depth - depth.min()) / np.ptp(depth)
        write_png16(folder / "depth" / f"{number:03d}.png", np.uint16(share * 65535))
    (line,) = agreement.check([RGBDFolder(folder)])
    assert line.startswith("WARNING") and "every depth map spans the full range" in line


@pytest.mark.expensive
def test_check_finds_the_inverted_sequence_among_others(frames, tmp_path, capsys):
    write_sequence(tmp_path / "set/a", frames)
    write_sequence(tmp_path / "set/b", frames, direction="world_to_camera")
    assert call(tools.main, "check", tmp_path / "set", "--out", tmp_path / "check.png") == 1
    output = capsys.readouterr().out
    assert (
        "sequence b: the poses are world-to-camera; the labels agree better with data.folder"
        in output
    )
    assert "the sequences mix conventions" in output and "2 problems" in output
    mixed = [(*shot[:2], other[2]) for shot, other in zip(frames, frames[::-1], strict=True)]
    write_sequence(tmp_path / "mixed/c", mixed)  # with the poses of other frames
    assert call(tools.main, "check", tmp_path / "mixed", "--out", tmp_path / "check.png") == 1
    assert "c: the poses are in reverse order" in capsys.readouterr().out


@pytest.mark.expensive
def test_the_end_of_a_single_capture_is_held_out(frames, tmp_path):
    source = write_sequence(tmp_path / "walk", frames)
    call(tools.main, "convert", source, tmp_path / "out", "--val", 1)
    reader = open_split("folder", {"root": tmp_path / "out"}, "train")
    held_out = open_split("folder", {"root": tmp_path / "out"}, "test")
    assert [len(reader.numbers(0)), len(held_out.numbers(0))] == [6, 2]
    last = held_out.read(0, 1)
    assert np.allclose(last.pose, frames[-1][2], atol=1e-4)


TRAIN = [
    *("--config", ROOT / "pi3/configs/own.yaml", *NET, "load_vggt=false", "workers=0"),
    *("max_steps=1", "batch_size=2", "data.image_num_range=[2,2]", "data.resolution=[56,42]"),
    *("val.samples.folder=0", "vis_every=0"),
]


@pytest.mark.expensive
def test_the_third_stage_trains_without_a_sky_network(frames, tmp_path, monkeypatch, capsys):
    folder = write_sequence(tmp_path / "data", frames)
    torch.save(Pi3(**WIDTHS).state_dict(), tmp_path / "model.pt")
    words = [f"data.folder.root={folder}", f"workspace={tmp_path / 'run'}", "sky.ckpt=null"]
    words += [f"init={tmp_path / 'model.pt'}", "model.train_conf=true"]
    run_script(monkeypatch, train, *TRAIN, *words)
    output = capsys.readouterr().out
    assert "reprojection inliers" in output and "the confidence head is newly initialised" in output
    assert (tmp_path / "run" / "checkpoint" / "00000001.pt").exists()


def test_all_that_is_missing_is_named_at_once(tmp_path, monkeypatch):
    words = ["data.weights.scannet=1", "data.weights.co3d=1", "sky.ckpt=ckpts/sky.pth"]
    words += ["init=ckpts/Pi3/model.safetensors"]
    with pytest.raises(ValueError) as caught:
        run_script(monkeypatch, train, *TRAIN, *words, f"workspace={tmp_path}")
    for text in (
        "ckpts/Pi3/model.safetensors: no such file",
        "init=yyfz233/Pi3",
        "download SegFormer from",
        "not set: data.scannet.root, data.co3d.root, data.folder.root",
    ):
        assert text in str(caught.value), text


def test_point_clouds_of_a_rough_network_are_not_empty():
    """Edges leave out what flies between surfaces; where all is rough they tell nothing."""
    g = torch.Generator().manual_seed(0)
    K = torch.tensor([[50.0, 0, 27.5], [0, 50, 20.5], [0, 0, 1]])

    def kept(depth, is_asked=False) -> float:
        points = unproject(depth, K)[None].numpy()
        keep = usable({"points": points, "local_points": points}, 0.1, "depth_normal", is_asked)
        return keep.mean()

    step = torch.full((42, 56), 2.0)
    step[:, 28:] = 4
    assert 0.9 < kept(step) < 1
    rough = 2 + torch.rand(42, 56, generator=g)
    assert kept(rough) == 1 and kept(rough, is_asked=True) < 0.3


def colmap_model(frames) -> tuple[list, list]:
    """([(quaternion, translation, [(x, y, point)])] of the images, [(x, y, z)] of some pixels)."""
    points = []
    for _, depth, pose in frames:
        v, u = np.nonzero(depth)
        v, u = v[::97], u[::97]
        rays = np.stack([(u - 79.5) / 80, (v - 59.5) / 80, np.ones(len(u))]) * depth[v, u]
        points.append((pose[:3, :3] @ rays + pose[:3, 3:]).T)
    points = np.concatenate(points)
    images = []
    for _, depth, pose in frames:
        inverse = np.linalg.inv(pose)
        x, y, z = inverse[:3, :3] @ points.T + inverse[:3, 3:]
        x, y = 80 * x / z + 80, 80 * y / z + 60
        inside = (z > 0) & (x >= 0) & (y >= 0) & (x < WIDTH) & (y < HEIGHT)
        there = depth[np.where(inside, y, 0).astype(int), np.where(inside, x, 0).astype(int)]
        seen = np.flatnonzero(inside & (np.abs(there - z) < 0.02 * np.abs(z)))
        quaternion = np.roll(Rotation.from_matrix(inverse[:3, :3]).as_quat(), 1)
        keys = [(x[i], y[i], i) for i in seen] + [(1.0, 1.0, -1)]
        images.append((quaternion, inverse[:3, 3], keys))
    return images, points


def write_colmap(project, frames, form: str, dense: str = "dense/0"):
    """A project with a model of this form, txt or bin; the camera is SIMPLE_RADIAL. dense: with
    depth maps, in the folder where COLMAP leaves them. Returns the project's folder.
    """
    images, points = colmap_model(frames)
    folder = project
    if form == "dense":
        folder = project / dense
        maps = folder / "stereo" / "depth_maps"
        maps.mkdir(parents=True)
        for number, (_, depth, _) in enumerate(frames):
            data = b"160&120&1&" + depth.astype("<f4").tobytes()
            (maps / f"photo {number}.png.geometric.bin").write_bytes(data)
            unchecked = b"160&120&1&" + (2 * depth).astype("<f4").tobytes()
            (maps / f"photo {number}.png.photometric.bin").write_bytes(unchecked)
    model = folder / "sparse" if form == "dense" else folder / "sparse" / "0"
    model.mkdir(parents=True)
    for number, (image, *_) in enumerate(frames):
        write_image(folder / "images" / f"photo {number}.png", image)
    if form == "txt":
        (model / "cameras.txt").write_text("# a camera\n7 SIMPLE_RADIAL 160 120 80 80 60 0\n")
        text = "# images\n"
        for i, (q, t, keys) in enumerate(images):
            numbers = " ".join(str(value) for value in (*q, *t))
            seen = " ".join(f"{x} {y} {point}" for x, y, point in keys)
            text += f"{i + 1} {numbers} 7 photo {i}.png\n{seen}\n"
        (model / "images.txt").write_text(text)
        text = "".join(f"{i} {x} {y} {z} 1 2 3 0.5 1 0 2 0\n" for i, (x, y, z) in enumerate(points))
        (model / "points3D.txt").write_text(text)
        return project
    camera = struct.pack("<QIiQQ4d", 1, 7, 2, 160, 120, 80, 80, 60, 0)
    (model / "cameras.bin").write_bytes(camera)
    data = struct.pack("<Q", len(images))
    for i, (q, t, keys) in enumerate(images):
        data += struct.pack("<I7dI", i + 1, *q, *t, 7) + f"photo {i}.png".encode() + b"\0"
        data += struct.pack("<Q", len(keys)) + b"".join(struct.pack("<ddq", *key) for key in keys)
    (model / "images.bin").write_bytes(data)
    data = struct.pack("<Q", len(points))
    for i, point in enumerate(points):
        data += struct.pack("<Q3d3BdQ4I", i, *point, 1, 2, 3, 0.5, 2, 1, 0, 2, 0)
    (model / "points3D.bin").write_bytes(data)
    return project


def write_tum(folder, frames, K=CENTRED):
    """As on the benchmark's page of file formats."""
    lines = []
    for number, (image, depth, pose) in enumerate(frames):
        time = 1300000000 + number / 10
        lines.append([time + 0.004, *pose[:3, 3], *Rotation.from_matrix(pose[:3, :3]).as_quat()])
        write_image(folder / "rgb" / f"{time:.6f}.png", image)
        codes = np.uint16(np.where(depth < 13, depth, 0) * 5000)
        write_png16(folder / "depth" / f"{time + 0.01:.6f}.png", codes)
    np.savetxt(folder / "groundtruth.txt", lines, "%.6f", header="timestamp tx ty tz qx qy qz qw")
    np.savetxt(folder / "intrinsics.txt", K)


def write_polycam(folder, frames, K=CENTRED, kind=""):
    """As in the README of Polycam's polyform."""
    root = folder / "keyframes"
    for number, (image, depth, pose) in enumerate(frames):
        camera = {"fx": K[0, 0], "fy": K[1, 1], "cx": K[0, 2], "cy": K[1, 2]}
        camera |= {f"t_{i}{j}": it for (i, j), it in np.ndenumerate(in_axes(pose, "opengl")[:3])}
        put(root / f"{kind}cameras/{number}.json", json.dumps(camera))
        put(root / f"{kind}images/{number}.jpg", image)
        put(root / f"depth/{number}.png", np.uint16(np.minimum(depth, 60) * 1000))


def write_record3d(folder, frames, K=CENTRED):
    poses = []
    for number, (image, depth, pose) in enumerate(frames):
        pose = in_axes(pose, "opengl")
        poses.append([*Rotation.from_matrix(pose[:3, :3]).as_quat(), *pose[:3, 3]])
        put(folder / f"rgb/{number}.jpg", image)
        put(folder / f"depth/{number}.exr", exr_bytes({"R": np.float32(depth)}, compression=0))
    put(folder / "metadata.json", json.dumps({"poses": poses, "K": K.T.ravel().tolist()}))


def write_arkitscenes(folder, frames, K=CENTRED):
    lines = []
    for number, (image, depth, pose) in enumerate(frames):
        inverse = np.linalg.inv(pose)
        vector = cv2.Rodrigues(inverse[:3, :3])[0][:, 0]
        lines.append([number / 10 + 0.001, *vector, *inverse[:3, 3]])
        name = f"4100_{number / 10:.3f}"
        write_image(folder / "lowres_wide" / f"{name}.png", image)
        codes = np.uint16(np.minimum(depth, 60) * 1000)
        write_png16(folder / "lowres_depth" / f"{name}.png", codes)
        camera = f"{image.shape[1]} {image.shape[0]} {K[0, 0]} {K[1, 1]} {K[0, 2]} {K[1, 2]}"
        put(folder / f"lowres_wide_intrinsics/{name}.pincam", camera)
    np.savetxt(folder / "lowres_wide.traj", lines)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "write, form",
    [
        (write_colmap, "txt"),
        (write_colmap, "bin"),
        (write_colmap, "dense"),
        (write_polycam, ""),
        (write_record3d, ""),
        (write_arkitscenes, ""),
        (write_tum, ""),
    ],
)
def test_captures_become_sequences_that_fit(frames, tmp_path, capsys, write, form):
    write(tmp_path / "in", frames, form or CENTRED)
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
        assert ratio == pytest.approx(1, rel=0.02 if form else 1e-3)
        assert np.allclose(frame.pose[:3, :3], pose[:3, :3], atol=1e-5)
        assert np.allclose(frame.pose[:3, 3], pose[:3, 3], atol=0.02)
    assert reader.in_metres(0) == (write is not write_colmap)
