"""pi3/agreement.py and `tools/data.py check`: wrong poses and depth are found, right ones pass."""

import os
import re
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest
from pi3_captures import write_arkitscenes, write_small
from pi3_downloads import put
from pi3_scenes import write_folder, write_scannet
from pi3_walks import walk, write_sequence
from repetitions import long_only, one_of
from runs import call, script

from common.files.images import write_png16
from common.images import write_image
from pi3 import agreement
from pi3.readers import RGBDFolder
from pi3.tools import data as tools

pytestmark = pytest.mark.usefixtures("run_opencv_once")


@pytest.fixture(scope="module")
def frames():
    return walk(8)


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
@pytest.mark.parametrize("kind", one_of(MISTAKES, "both", "depth in cm", "half a pixel"))
def test_every_mistake_is_named_with_its_remedy(frames, tmp_path, kind):
    written, keys = MISTAKES[kind]
    folder = write_sequence(tmp_path, frames, **written)
    words = " ".join(f"data.folder.{name}={value}" for name, value in keys.items())
    if kind == "half a pixel":  # the labels fit well either way
        assert agreement.check([RGBDFolder(folder)])[0].endswith(words)
    else:
        with pytest.raises(ValueError, match=f"set {words} "):
            agreement.check([RGBDFolder(folder)])
    right = agreement.examine(RGBDFolder(folder, **keys), 0)
    assert not right.fault and right.fit > 0.7


@pytest.mark.expensive
def test_the_check_names_the_correction_that_gives_metres(tmp_path):
    """Unlike those of MISTAKES, this factor could also be one of the depth."""
    reader = RGBDFolder(write_sequence(tmp_path, walk(8), pose_scale=10))
    with pytest.raises(ValueError, match=r"pose_scale=10\b"):
        agreement.check([reader])


@pytest.mark.expensive
@pytest.mark.parametrize("zoom", [0.5, 1.25, *long_only(2.0)])
def test_intrinsics_for_images_of_another_size(zoom, frames, tmp_path):
    camera = [[80 * zoom, 0, 80 * zoom - 0.5], [0, 80 * zoom, 60 * zoom - 0.5], [0, 0, 1]]
    folder = write_sequence(tmp_path, frames, K=camera)
    with pytest.raises(ValueError, match=f" {zoom:.3g} times"):
        agreement.check([RGBDFolder(folder)])


@pytest.mark.expensive
def test_depth_arrays_in_millimetres(frames, tmp_path):
    folder = write_sequence(tmp_path, frames)
    for number, (_, depth, _) in enumerate(frames):
        (folder / f"depth/{number:03d}.png").unlink()
        np.save(folder / f"depth/{number:03d}.npy", np.float32(1000 * depth))
    assert agreement.examine(RGBDFolder(folder), 0).setting == "data.folder.depth_scale=1000"


@pytest.mark.expensive
def test_depth_that_was_stretched_in_every_map_gets_a_warning(frames, tmp_path):
    """No factor helps, and without one some points seem to fit."""
    folder = write_sequence(tmp_path, frames)
    for number, (_, depth, _) in enumerate(frames):
        share = (depth - depth.min()) / np.ptp(depth)
        write_png16(folder / "depth" / f"{number:03d}.png", np.uint16(share * 65535))
    (line,) = agreement.check([RGBDFolder(folder)])
    assert line.startswith("WARNING") and "full range" in line


@pytest.mark.expensive
def test_the_check_judges_the_depth_of_a_lidar(tmp_path):
    def line(name, known, **form):
        frames = [(image, depth * known, pose) for image, depth, pose in walk(8)]
        return agreement.check([RGBDFolder(write_sequence(tmp_path / name, frames, **form))])[0]

    rng = np.random.default_rng(0)
    known = rng.random((120, 160)) < 0.007
    assert int(re.search(r"reprojection inliers: (\d+)%", line("right", known))[1]) > 80
    with pytest.raises(ValueError, match="poses=world_to_camera"):
        line("bad", known, direction="world_to_camera")
    assert "too few" in line("few", rng.random((120, 160)) < 2e-4)


def write_drive(root: Path, step: float, gain: float, lane: float, unit: float = 1) -> Path:
    """Writes exact poses and lidar depth of a drive behind a van, on a plain road.

    step, gain: metres per frame of the camera, and of the van relative to it. unit: of the poses.
    """
    rng = np.random.default_rng(0)
    noise = [rng.uniform(0, 255, (side, side)).astype("f4") for side in (40, 22)]
    clouds, van = (cv2.resize(it, (512, 512), interpolation=cv2.INTER_CUBIC) for it in noise)

    def look(texture, *places):
        maps = np.float32(places) * 512
        return cv2.remap(texture, *maps, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT)

    v, u = np.mgrid[:320, :480]
    rays = np.stack([(u - 239.5) / 500, (v - 159.5) / 500, np.ones(u.shape)], -1)
    put(root / "intrinsics.txt", b"500 500 239.5 159.5")
    (root / "pose").mkdir()
    for i in range(6):
        pose = np.eye(4)
        pose[:3, :3], pose[2, 3] = cv2.Rodrigues(np.array([0, 0.012 * i, 0]))[0], unit * step * i
        world = rays @ pose[:3, :3].T
        x, y = world[..., 0] / world[..., 2], world[..., 1] / world[..., 2]
        far = 11 + gain * i
        a, b = (x * far - lane) / 2.4 + 0.5, (y * far + 0.9) / 2.6
        on_van = (a > 0) & (a < 1) & (b > 0) & (b < 1)
        colours = [look(van, a, b), look(clouds, 0.8 * x + 0.45, y + 0.5)]
        image = np.select([on_van, y < 0], colours, 90).clip(0, 255).astype("u1")
        depth = np.select([on_van, y > 0.025], [far, 1.7 / y.clip(0.01)]) / world[..., 2]
        write_image(root / f"color/{i}.png", np.dstack([image] * 3))
        put(root / f"depth/{i}.npy", np.float32(depth * (v % 5 == 0) * (u % 3 == 0)))
        np.savetxt(root / f"pose/{i}.txt", pose)
    return root


DRIVES = {
    "closing in": (15, -0.4, -1.5),
    "falling behind": (1, 0.4, 3),
    "closing in slowly": (18, -0.2, -1.5),
    "at the same speed": (1, 0, 0),
    "oncoming": (0.4, -0.8, -3),
}


@pytest.mark.expensive
@pytest.mark.parametrize("drive", DRIVES)
def test_a_correct_drive_is_not_stopped_and_gets_no_setting(drive, tmp_path):
    found = agreement.examine(RGBDFolder(write_drive(tmp_path, *DRIVES[drive])), 0)
    assert (found.proven, found.setting) == (False, "")


@pytest.mark.expensive
def test_poses_in_millimetres_are_proven_by_a_parked_van(tmp_path):
    root = write_drive(tmp_path, 0.4, -0.4, -1.5, unit=1000)
    found = agreement.examine(RGBDFolder(root), 0)
    assert found.proven and "pose_scale=1000" in found.setting


@pytest.mark.expensive
def test_a_warning_that_blames_traffic_also_names_the_option_for_the_poses(tmp_path):
    root = write_drive(tmp_path, 0.4, -0.4, -1.5, unit=3.7)  # the van is parked
    for file in root.glob("pose/*.txt"):
        np.savetxt(file, np.linalg.inv(np.loadtxt(file)))
    (warning,) = agreement.check([RGBDFolder(root)])
    assert "vehicles" in warning
    assert "data.folder.poses=world_to_camera" in warning


# ------------------------------------------------------------------------------ the command


def check(root, tmp_path) -> str:
    """The output of a check that finds problems."""
    picture = tmp_path / f"{root.name}.png"
    return script("pi3/tools/data.py", "check", root, "--out", picture, "--views", 2, code=1)


@pytest.mark.expensive
def test_check_finds_the_inverted_sequence_among_others(frames, tmp_path):
    write_sequence(tmp_path / "set/a", frames)
    write_sequence(tmp_path / "set/b", frames, direction="world_to_camera")
    output = check(tmp_path / "set", tmp_path)
    assert re.search(r"sequence b: .*data\.folder\.poses=world_to_camera", output)
    assert "mix conventions" in output and "2 problems" in output
    mixed = [(*shot[:2], other[2]) for shot, other in zip(frames, frames[::-1], strict=True)]
    write_sequence(tmp_path / "mixed/c", mixed)  # with the poses of other frames
    assert re.search("c: .*reverse order", check(tmp_path / "mixed", tmp_path))


@pytest.mark.expensive
def test_check_covers_every_split_and_goes_on_after_a_bad_scene(tmp_path: Path):

    rooms = write_scannet(tmp_path / "rooms")
    (rooms / "scene0700_00/depth/3.png").write_bytes(b"cut")
    shutil.copytree(rooms / "scene0001_00", rooms / "scene0002_00")
    shutil.rmtree(rooms / "scene0001_00/color")
    output = check(rooms, tmp_path)
    assert "scene0700_00/depth/3.png" in output and "scene0001_00: " in output
    assert "scannet train: 2 sequences, scannet test: 1 sequence; 2 problems" in output
    own = tmp_path / "own"
    for name in ("a", "b"):
        write_folder(own / name)
    os.remove(own / "a/intrinsics.txt")
    (own / "b/color/001.jpg").write_bytes(b"cut")
    output = check(own, tmp_path)
    assert "a/intrinsics.txt" in output and "b/color/001.jpg" in output
    assert "folder train: 2 sequences; 2 problems" in output


@pytest.mark.expensive
def test_frames_that_cannot_be_used_are_counted(tmp_path, capsys):
    write_small(tmp_path, range(8))
    for name in (2, 3):
        (tmp_path / f"pose/{name}.txt").unlink()
    (tmp_path / "depth/4.png").unlink()
    reader = RGBDFolder(tmp_path)
    assert "3 of 8 frames" in reader.left_out
    assert "pose/2.txt" in reader.left_out and reader.left_out in agreement.check([reader])[0]
    call(tools.main, "check", tmp_path, "--out", tmp_path / "check.png")
    output = capsys.readouterr().out
    assert reader.left_out in output and "1 to 1.19 m" in output


def test_check_names_convert_for_a_raw_capture(frames, tmp_path):
    write_arkitscenes(tmp_path / "my videos/41", frames[:1])
    with pytest.raises(FileNotFoundError, match=r"41 .*convert '.*my videos' OUT"):
        call(tools.main, "check", tmp_path / "my videos")
    with pytest.raises(FileNotFoundError, match="color/"):
        call(tools.main, "check", tmp_path / "my videos/41/lowres_wide")
