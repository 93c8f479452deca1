"""`python -m synth pi3`: its files against the ray-caster's truth, its cameras and photographs."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.spatial.transform import Rotation
from synth_runs import synth

from common.images import read_image
from common.rgbd.tartanair import TartanAir
from pi3.readers import RGBDFolder
from synth import output, pi3, texture
from synth.scene import Camera, render


@pytest.mark.expensive
def test_pi3_layout(tmp_path):
    out = tmp_path / "p"
    synth("pi3", out, "--scenes", 1, "--val_scenes", 0, "--frames", 2)
    folder = out / "scene000" / "scene000" / "Easy" / "P000"
    scene, cameras = pi3.sequence(0, 0, 2)
    poses = np.loadtxt(folder / "pose_left.txt")
    assert poses.shape == (2, 7)
    frames, world = [], []
    for i, (tx, ty, tz, qx, qy, qz, qw) in enumerate(poses):
        depth = np.load(folder / "depth_left" / f"{i:06d}_left_depth.npy")
        rgb = read_image(folder / "image_left" / f"{i:06d}_left.png")
        assert depth.shape == (480, 640) and rgb.shape == (480, 640, 3)
        assert depth.dtype == np.float32 and np.isfinite(depth).all()
        # read as TartanAir is read: axes permuted, pixel centres at whole numbers, fx = fy = 320,
        # centre (320, 240)
        pose = np.eye(4)
        pose[:3, :3], pose[:3, 3] = Rotation.from_quat([qy, qz, qx, qw]).as_matrix(), (ty, tz, tx)
        v, u = np.mgrid[:480, :640]
        points = np.stack([(u - 320) * depth / 320, (v - 240) * depth / 320, depth], -1)
        world.append(points @ pose[:3, :3].T + pose[:3, 3])
        frames.append((rgb, depth, pose))
    truth = render(scene, cameras[0])
    assert (truth["rgb"] == frames[0][0]).all()
    hit = truth["ids"] > 0
    assert (frames[0][1][~hit] == pi3.SKY).all()
    # the reader's world is ours but for one rotation: the second frame's points agree through the
    # same rotation
    turn = pi3.NED_FROM_CAMERA.T @ pi3.NED_FROM_WORLD
    np.testing.assert_allclose(world[0][hit], truth["points"][hit] @ turn.T, atol=2e-4, rtol=1e-5)
    # projecting frame 0's points into frame 1 finds the depth that is stored there
    some = hit & (np.random.default_rng(0).random(hit.shape) < 0.05)
    rgb, depth, pose = frames[1]
    camera = Camera(640, 480, 320.0, 320.0, 320.5, 240.5, pose)
    uv, z = camera.project(world[0][some])
    inside = (z > 0) & (uv >= 0).all(1) & (uv < [640, 480]).all(1)
    x, y = np.floor(uv[inside]).astype(int).T
    assert inside.mean() > 0.3 and (np.abs(depth[y, x] / z[inside] - 1) < 0.02).mean() > 0.7


def test_small_pi3_images_keep_the_field_of_view(tmp_path):
    synth("pi3", tmp_path, "--scenes", 1, "--val_scenes", 0, "--frames", 1, "--size", "48x64")
    frame = TartanAir(tmp_path).frame(0, 0)
    _, cameras = pi3.sequence(0, 0, 1, size=(48, 64))
    assert frame.image.shape == (48, 64, 3) and cameras[0].fx == 32
    found = frame.intrinsics[[0, 1, 0, 1], [0, 1, 2, 2]]  # pixel centres at whole numbers
    np.testing.assert_allclose(found, [32, 32, cameras[0].cx - 0.5, cameras[0].cy - 0.5])


@pytest.mark.expensive
def test_pi3_sequences_with_photographs_and_other_cameras(tmp_path):
    picture = np.random.default_rng(0).integers(0, 256, (30, 40, 3), np.uint8)
    output.write_image(tmp_path / "photos" / "a.png", picture)
    size = ("--size", "48x60", "--frames", 3, "--scenes", 2, "--val_scenes", 1)
    words = (tmp_path / "own", *size, "--fov", 50, 70, "--photos", tmp_path / "photos")
    synth("pi3", *words)
    sequences = RGBDFolder(tmp_path / "own")
    assert len(sequences) == 2 and len(RGBDFolder(tmp_path / "own" / "val")) == 1
    widths = set()
    for item in range(2):
        frames = [sequences.read(item, number) for number in range(3)]
        first, other = frames[:2]
        angle = 2 * np.degrees(np.arctan(30 / first.intrinsics[0, 0]))
        widths.add(round(angle, 3))
        assert 50 <= angle <= 70 and first.image.shape == (48, 60, 3)
        # Points of the first frame are where the second one's depth says
        depth = sequences.depth(np.asarray(first.depth))
        v, u = np.nonzero(depth)
        rays = np.stack([u, v, np.ones_like(u)]) * depth[v, u]
        points = first.pose[:3, :3] @ np.linalg.inv(first.intrinsics) @ rays
        points = points + first.pose[:3, 3:] - other.pose[:3, 3:]
        x, y, z = other.intrinsics @ other.pose[:3, :3].T @ points
        x, y = np.rint([x / z, y / z])
        seen = (z > 0) & (x >= 0) & (x < 60) & (y >= 0) & (y < 48)
        found = sequences.depth(np.asarray(other.depth))[y[seen].astype(int), x[seen].astype(int)]
        near = np.abs(found / z[seen] - 1)[found > 0] < 0.05
        assert seen.mean() > 0.5 and near.mean() > 0.75, near.mean()
    assert len(widths) == 2
    with pytest.raises(SystemExit, match="other settings"):
        synth("pi3", *words[:-2])


@pytest.mark.expensive
def test_cameras_held_askew():
    angles = []
    for index in range(30):
        options = {"frames": 3, "size": (48, 64), "fov": (50.0, 70.0)}
        upright, askew = (pi3.sequence(0, index, **options, roll=roll)[1] for roll in (0, 20))
        for one, other in zip(upright, askew, strict=True):
            np.testing.assert_allclose(one.cam_to_world[:, 2:], other.cam_to_world[:, 2:])
            turn = Rotation.from_matrix(one.cam_to_world[:3, :3].T @ other.cam_to_world[:3, :3])
            angles.append(turn.as_euler("xyz", degrees=True)[2])
    assert 15 < np.std(angles) < 30 and abs(np.mean(angles)) < 10


def test_a_photograph_lies_on_a_surface_as_it_is(tmp_path):
    picture = np.random.default_rng(0).integers(0, 256, (30, 40, 3), np.uint8)
    output.write_image(tmp_path / "a.png", picture)
    plain = texture.random_material(np.random.default_rng(0), 1.0)
    changes = {"size": 2.0, "rotation": np.eye(3, dtype=np.float32), "shift": np.zeros(3)}
    material = replace(plain, **changes, photo=tmp_path / "a.png")
    rows, columns = np.mgrid[:30, :40]
    places = np.stack([columns + 0.5, rows + 0.5, 0 * rows], -1).reshape(-1, 3) / 20  # metres
    near = np.full(len(places), 0.01, np.float32)
    colours = texture.albedo(material, places.astype(np.float32), near)
    np.testing.assert_allclose(255 * colours, picture.reshape(-1, 3), atol=0.1)
    beside = texture.albedo(material, (places * [-1, 1, 1]).astype(np.float32), near)
    np.testing.assert_allclose(beside, colours, atol=1e-3)  # mirrored at its edge
    far = texture.albedo(material, places.astype(np.float32), 40 * near)
    assert far.std() < 0.6 * colours.std()
