"""The five agreement.py on generated data: right data stop no run, bad scenes can be excluded."""

import functools
import pickle
import re
import shutil

import cv2
import numpy as np
import pytest
from remember import remembered
from repetitions import long_only, one_of, repetition
from runs import call

import synth.lbm
import synth.moge
import synth.mvdiff
import synth.pi3
import synth.stereo
from common import config
from common.rgbd import consistency
from lbm import agreement as lbm_agreement
from lbm import eval as lbm_eval
from lbm.dataset import KubricDataset
from lbm.tools import data as lbm_tools
from moge import agreement as moge_agreement
from moge import eval as moge_eval
from moge.dataset import MoGeDataset
from moge.tools import data as moge_tools
from moge.training.validation import PUBLISHED
from mvdiff import agreement as mvdiff_agreement
from mvdiff.dataset import MultiViewDataset
from mvdiff.nets.camera import view_names
from mvdiff.readers import list_objects
from mvdiff.tools import data as mvdiff_tools
from pi3 import agreement as pi3_agreement
from pi3 import eval as pi3_eval
from pi3.dataset import open_split
from pi3.readers import RGBDFolder
from pi3.tools import data as pi3_tools
from stereo import agreement as stereo_agreement
from stereo import eval as stereo_eval
from stereo.dataset import StereoSet
from stereo.tools import data as stereo_tools
from synth import world
from synth.scene import look_at, render, turn

pytestmark = pytest.mark.usefixtures("run_opencv_once")

MOTIONS = ("still", "turning", "forward", "around")


def film(rng, size, motion, moving=0.0, count=6, open_air=0.5):
    """A random scene, the cameras and times of a film of it, and its frames."""
    path = world.random_path(rng, sweep=rng.uniform(0.3, 2))
    scene = world.make_scene(rng, path, moving=moving, open_air=open_air)
    fov = np.deg2rad(rng.uniform(25, 110))
    times = list(np.linspace(0, 1, count))
    cameras = []
    for time in times:
        pose = path.pose(time if motion == "around" else 0.0)
        if motion == "turning":
            pose[:3, :3] = pose[:3, :3] @ turn([0, 0.5 * time, 0])
        if motion == "forward":
            pose[:3, 3] += 0.8 * time * pose[:3, 2]
        cameras.append(world.make_camera(size, fov, pose))
    return scene, cameras, times, [render(scene, *at) for at in zip(cameras, times, strict=True)]


def write_pi3(root, films):
    for number, frames in enumerate(films):
        (root / f"s{number}").mkdir(parents=True)
        synth.pi3.write_own_sequence(root / f"s{number}", frames)
    return root


def write_moge(root, frames):
    names = [f"{number:03d}" for number in range(len(frames))]
    for name, frame in zip(names, frames, strict=True):
        synth.moge.write_instance(root / name, synth.moge.with_unknown(frame, 0, None))
        (root / name / "normal.png").unlink()  # these would not follow the edits of a test
    (root / ".index.txt").write_text("\n".join(names))
    return root


def write_stereo(root, pairs):
    for number, (left, right, disparity) in enumerate(pairs):
        stereo_tools.write_pair(root, f"s{number}", [left, right], [disparity])
    return root


def write_lbm(root, clips):
    for number, (video, tracks, visible) in enumerate(clips):
        lbm_tools.write_sequence(root / f"s{number}", video, tracks, visible, visible | True)
    return root


def write_mvdiff(root, objects):
    for number, views in enumerate(objects):
        (root / f"s{number}").mkdir(parents=True)
        synth.mvdiff.write_object(root / f"s{number}", views)
    return root


@functools.cache
def stereo_pair(index, size=(168, 224), near=(0.06, 0.2)):
    pair = synth.stereo.pair(7, index, size, near)
    return pair["left"]["rgb"], pair["right"]["rgb"], pair["disparity_left"]


def clip_of(rng, scene, cameras, times, frames, points=64):
    clip = synth.lbm.with_tracks(frames, scene, cameras, times, points, rng, 0.7)
    return clip["video"], clip["coords"].swapaxes(0, 1), ~clip["occluded"].T


def moge_line(root, **options):
    return MoGeDataset(root, **options).sources[0].check()


@pytest.mark.expensive
@pytest.mark.parametrize("seed", [0, *long_only(*range(1, 13))])
def test_random_right_data_in_one_set_pass(tmp_path, seed):
    """Sizes, shapes, fields of view and motions are mixed. Nothing stops, fails or is blamed."""
    rng = np.random.default_rng(seed)
    sizes = [tuple(rng.integers(40, 180, 2).tolist()) for _ in MOTIONS]
    films = [film(rng, *how, rng.choice([0, 0.6])) for how in zip(sizes, MOTIONS, strict=True)]
    frames = [frames for *_, frames in films]
    near = lambda: tuple(rng.uniform(0.01, 0.3) * np.array([1, 1.3]))
    pairs = [stereo_pair(100 * seed + i, size, near()) for i, size in enumerate(sizes)]
    clips = [clip_of(rng, *it, points=int(rng.choice([4, 16, 64]))) for it in films]
    objects = [
        synth.mvdiff.views(seed, i, int(rng.integers(24, 64)), None, i > 0, i % 2 == 0)
        for i in range(3)
    ]
    lines = [
        *pi3_agreement.check([RGBDFolder(write_pi3(tmp_path / "pi3", frames))]),
        moge_line(write_moge(tmp_path / "moge", [frame for it in frames for frame in it[:5]])),
        StereoSet(str(write_stereo(tmp_path / "stereo", pairs))).check(),
        KubricDataset(write_lbm(tmp_path / "lbm", clips)).check(),
        MultiViewDataset(str(write_mvdiff(tmp_path / "mvdiff", objects)), resolution=48).check(),
    ]
    assert [line for line in lines if "may be wrong" in line or "could not check" in line] == []


# ------------------------------------------------------------------------------ hard kinds


@functools.cache
def walk():
    """Frames of a walk in the open, with flat ground up to the horizon."""
    rng = world.rng_of(7, 0, 30)
    path = world.random_path(rng, sweep=0.8)
    scene = world.make_scene(rng, path, count=(10, 18), moving=0.0, open_air=1.0)
    poses = [path.pose(time) for time in np.linspace(0, 1, 6)]
    return [render(scene, world.make_camera((144, 192), np.deg2rad(65), pose)) for pose in poses]


def person(frame, time):
    """A richly textured figure walks through, with its own depth."""
    cloth = np.random.default_rng(0).integers(0, 256, (40, 60, 3), np.uint8)
    cloth = np.roll(cv2.resize(cloth, (192, 144), interpolation=cv2.INTER_CUBIC), 18 * time, 1)
    v, u = np.indices((144, 192))
    radius = ((u - 50 - 18 * time) / 34) ** 2 + ((v - 80) / 64) ** 2
    depth = 1.2 - 0.1 * np.sqrt((1 - radius).clip(0))
    rgb = np.where(radius[..., None] < 1, cloth, frame["rgb"])
    return {"rgb": rgb, "depth": np.where(radius < 1, depth, frame["depth"])}


def lidar(frame, _):
    depth = np.full_like(frame["depth"], np.nan)
    depth[50::5, ::2] = frame["depth"][50::5, ::2]
    return {"depth": depth}


def plain(frame, _):
    colours = np.random.default_rng(0).integers(100, 240, (200, 3), np.uint8)
    return {"rgb": colours[frame["ids"] % 200]}


KINDS = {
    "horizon": lambda frame, _: {},
    "person": person,
    "lidar": lidar,
    "plain": plain,
    "one object": lambda frame, _: {"depth": np.where(frame["ids"] == 3, frame["depth"], np.nan)},
}


@pytest.mark.expensive
@pytest.mark.parametrize("kind", one_of(KINDS, "horizon"))
def test_hard_films_get_no_warning(tmp_path, kind):
    frames = [frame | KINDS[kind](frame, time) for time, frame in enumerate(walk())]
    (line,) = pi3_agreement.check([RGBDFolder(write_pi3(tmp_path / "pi3", [frames]))])
    assert "WARNING" not in line
    assert "WARNING" not in moge_line(write_moge(tmp_path / "moge", frames))


@pytest.mark.expensive
def test_things_that_move_may_fill_the_images(tmp_path):
    """Two spinning balls hold nine in ten of the matched points."""
    rng = np.random.default_rng(11)
    sizes = [tuple(rng.integers(40, 180, 2).tolist()) for _ in MOTIONS]
    films = [film(rng, *how, rng.choice([0, 0.6])) for how in zip(sizes, MOTIONS[:3], strict=False)]
    finding = pi3_agreement.examine(RGBDFolder(write_pi3(tmp_path, [films[2][-1]])), 0)
    assert finding.fit < pi3_agreement.FIT and not finding.fault


def test_depth_with_a_grid_of_holes_is_not_taken_for_a_laser_scan():
    """A depth camera leaves such a grid when its map is moved into a larger colour image."""
    frame = walk()[0]
    v, u = np.indices(frame["depth"].shape)
    grid = np.where((v % 3 > 0) & (u % 4 > 0) & (u % 24 != 1), frame["depth"], np.nan)
    view = lambda depth: consistency.small(frame["rgb"], depth, frame["K"], np.eye(4))
    assert not view(grid).is_scattered
    assert view(lidar(frame, 0)["depth"]).is_scattered


def test_a_wall_that_faces_the_camera_is_no_mark_for_unknown_depth():
    rng = world.rng_of(7, 0, 30)
    scene = world.make_scene(rng, world.random_path(rng), moving=0, open_air=0)
    pose = look_at(np.array([-2.9, 0, 1.3]), np.array([0, 0, 1.3]))
    depth = render(scene, world.make_camera((120, 160), np.deg2rad(80), pose))["depth"]
    assert (depth > 0.999 * depth.max()).mean() > 0.05
    assert moge_agreement.faults_of(depth) == []


def test_holes_with_the_largest_depth_are_named_beside_a_surface_that_is_nearly_as_far():
    depth = np.linspace(0.3, 0.95, 480)[:, None].repeat(640, 1)
    assert moge_agreement.faults_of(depth) == []
    depth[:, np.arange(640) % 40 < 8] = 1.0
    (fault,) = moge_agreement.faults_of(depth)
    assert "mark unknown pixels" in fault


@pytest.mark.expensive
def test_hard_pairs_get_no_warning():
    left, right, truth = stereo_pair(0)
    rng = np.random.default_rng(0)
    pane = truth.copy()
    pane[34:134, 45:179] = truth.max()
    sparse = np.where(rng.random(truth.shape) < 0.01, truth, 0)
    for values in (truth + 0.55, truth * rng.normal(1, 0.04, truth.shape), pane, sparse):
        assert not stereo_agreement.check(left, right, np.float32(values), "value").fault
    dark = [np.uint8((0.1 * it + rng.normal(0, 3, it.shape)).clip(0)) for it in (left, right)]
    assert not stereo_agreement.check(*dark, truth, "value").fault
    assert not stereo_agreement.check(left, cv2.blur(right, (4, 4)), truth, "value").fault
    assert stereo_agreement.check(left, right, np.uint16(256 * (truth + 0.6))).codec == "div:256"


@pytest.mark.expensive
def test_things_that_move_before_a_fixed_camera_get_no_warning():
    rng = np.random.default_rng(1)
    clip = clip_of(rng, *film(rng, (96, 128), "still", moving=0.6, count=12), points=256)
    finding = lbm_agreement.check(*clip)
    assert finding.fit > 0.4 and not finding.fault


def test_glass_wires_and_bowls_get_no_warning():
    views = view_names(6)
    v, u = (np.indices((64, 64)) - 31.5) / 24
    ball = np.dstack([u, -v, np.sqrt((1 - u**2 - v**2).clip(0))])
    inside = u**2 + v**2 < 1

    def judge(mask, alpha=255):
        normal = np.uint8(np.dstack([(ball + 1) * 127.5, 255 * mask]).clip(0, 255))
        color = np.uint8(np.dstack([normal[..., :3], alpha * mask]))
        pictures = {"color": np.stack([color] * 6), "normal": np.stack([normal] * 6)}
        return mvdiff_agreement.judge(mvdiff_agreement.measure(pictures, views), views, 8)

    assert judge(inside, alpha=100)[1:3] == (1.0, "")
    assert judge(inside & (v > 0.6))[1:3] == (1.0, "")
    wire = judge(inside & (np.abs(u - 0.3) < 0.03))
    assert np.isnan(wire.fit) and not wire.fault


# ------------------------------------------------------------------------------ bad scenes


def inverted(frames):
    """World-to-camera poses, in a world whose origin lies elsewhere: half the points of an orbit
    around the origin fit the inverse poses too, which is no proof.
    """
    moved = np.array([[0, 0, 1, 5], [1, 0, 0, -3], [0, 1, 0, 2], [0, 0, 0, 1.0]])
    return [it | {"cam_to_world": np.linalg.inv(moved @ it["cam_to_world"])} for it in frames]


def listed(tools, root, *words):
    """The file in which `check` lists the bad scenes of a set."""
    file = root.parent / "bad.txt"
    words = ("--out", root.parent / "check.png", "--exclude", file, "--workers", 2, *words)
    assert call(tools.main, "check", root, *words) == 1
    return str(file)


@repetition  # of test_moge_names_and_excludes_a_bad_image, with another system
def test_pi3_names_and_excludes_a_bad_sequence_and_stops_for_a_bad_set(tmp_path):
    root = write_pi3(tmp_path / "set", [walk(), inverted(walk())])
    (line,) = pi3_agreement.check([RGBDFolder(root)])
    assert re.search("1 of 2 .* s1: .*world-to", line)
    section = {"root": root, "exclude": listed(pi3_tools, root, "--samples", 1)}
    assert open_split("folder", section, "train").sequences == [root / "s0"]
    with pytest.raises(ValueError, match=r"poses=world_to_camera .* --no_check"):
        call(pi3_eval.main, "--data", root / "s1")


@pytest.mark.expensive
def test_transposed_rotations_stop_a_run(tmp_path):
    frames = [frame | {"cam_to_world": frame["cam_to_world"].copy()} for frame in walk()]
    for frame in frames:
        frame["cam_to_world"][:3, :3] = frame["cam_to_world"][:3, :3].T.copy()
    root = write_pi3(tmp_path / "set", [frames])
    with pytest.raises(ValueError, match="the poses do not match"):
        pi3_agreement.check([RGBDFolder(root)])


@pytest.mark.expensive
def test_moge_names_and_excludes_a_bad_image(tmp_path):
    frames = [synth.moge.view(0, index, (120, 160)) for index in range(6)]
    frames[2] = frames[2] | {"depth": frames[2]["depth"][::-1]}
    root = write_moge(tmp_path / "set", frames)
    assert re.search(f"1 of 6 .*{re.escape(str(root))}/002: .*upside down", moge_line(root))
    line = moge_line(root, exclude=listed(moge_tools, root))
    assert "5 images" in line and "WARNING" not in line


def test_moge_checks_its_own_sets_but_not_published_ones(tmp_path, capsys):
    root = write_moge(tmp_path / "set", walk()[:2])

    def is_checked(**entry) -> bool:
        moge_eval.open_set({"path": root, "depth_unit": 1000} | entry, "--no_check")
        return "depth_unit may be wrong" in capsys.readouterr().out

    assert is_checked(name="mine") and is_checked(name="KITTI")
    for name, entry in config.read(PUBLISHED).items():
        assert not is_checked(name=name, width=entry["width"], height=entry["height"])


@repetition  # of test_moge_names_and_excludes_a_bad_image, with another system
def test_stereo_names_and_excludes_a_bad_pair_and_stops_for_a_bad_set(tmp_path):
    left, right, truth = stereo_pair(0)
    root = write_stereo(tmp_path / "set", [(left, right, truth), (right, left, truth)])
    assert re.search("s1.png: .*swapped", StereoSet(str(root)).check())
    source = StereoSet(str(root), exclude=listed(stereo_tools, root))
    assert [pair.name for pair in source.pairs] == ["s0"]
    pairs = [(left, right, 2 * truth) for left, right, truth in map(stereo_pair, range(3))]
    with pytest.raises(ValueError, match=r"set codec: fsd\*0.5 .*found in 3 of 3"):
        StereoSet(str(write_stereo(tmp_path / "doubled", pairs))).check()


@pytest.mark.expensive
def test_stereo_never_refuses_a_named_benchmark(tmp_path, capsys):
    left, right, truth = stereo_pair(0)
    files = {"image_2": right, "image_3": left, "disp_occ_0": np.uint16(256 * truth)}
    for folder, content in files.items():
        (tmp_path / folder).mkdir()
        cv2.imwrite(str(tmp_path / folder / "000000_10.png"), content)
    words = ("--data", tmp_path, "--checkpoint", "small", "--iters", 1)
    with pytest.raises(ValueError, match=r"swapped \(.*--no_check"):
        call(stereo_eval.main, *words)
    assert call(stereo_eval.main, *words, "--dataset", "kitti15") == 0
    assert "WARNING: 1 of 1 " in capsys.readouterr().out


@repetition  # of test_moge_names_and_excludes_a_bad_image, with another system
def test_lbm_names_and_excludes_a_bad_clip_and_never_refuses_a_published_set(tmp_path, monkeypatch):
    monkeypatch.setattr(lbm_agreement, "check", remembered(lbm_agreement.check))
    rng = np.random.default_rng(2)
    video, tracks, visible = clip_of(rng, *film(rng, (96, 128), "turning", count=8))
    clips = [(video, tracks, visible), (video, tracks[..., ::-1], visible)]
    root = write_lbm(tmp_path / "set", clips)
    assert re.search("s1: .*x and y", KubricDataset(root).check())
    assert KubricDataset(root, exclude=listed(lbm_tools, root, "data.frames=8")).names == ["s0"]
    with pytest.raises(ValueError, match="x and y"):
        KubricDataset(write_lbm(tmp_path / "exchanged", clips[1:] * 3)).check()

    points = np.float32(tracks[..., ::-1] / (128, 96)).swapaxes(0, 1).copy()
    videos = {"pan": {"video": video, "points": points, "occluded": ~visible.T}}
    (tmp_path / "tapvid_davis.pkl").write_bytes(pickle.dumps(videos))
    assert "WARNING" in lbm_eval.check(tmp_path, "davis", "--no_check")


@pytest.mark.expensive
def test_mvdiff_names_and_excludes_a_bad_object_and_stops_for_a_bad_set(tmp_path):
    views = synth.mvdiff.views(7, 0, 48, chair=True)
    exchanged = views | {"left": views["right"], "right": views["left"]}
    root = write_mvdiff(tmp_path / "set", [views, exchanged, views])
    line = MultiViewDataset(str(root), resolution=48).check()
    assert re.search("1 of 3 .*s1: .*swapped", line)
    invalid = listed(mvdiff_tools, root, "--resolution", 48)
    assert list(list_objects(root, None, invalid)) == ["s0", "s2"]
    shutil.copytree(root / "s1", root / "s3")
    with pytest.raises(ValueError, match=r"views are swapped.*found in 2 of 2"):
        MultiViewDataset(str(root), ["s1", "s3"], resolution=48).check()
