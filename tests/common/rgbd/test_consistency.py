"""common/rgbd/consistency.py: mistakes in depth, cameras and poses are named by what the images
show.
"""

import cv2
import numpy as np
import pytest
from pi3_walks import HEIGHT, WIDTH, walk
from repetitions import one_of

from common.files.images import read_image
from common.rgbd import consistency as fit
from common.rgbd.consistency import View
from moge import agreement as moge
from pi3 import agreement as pi3
from pi3.readers import RGBDFolder

pytestmark = pytest.mark.usefixtures("run_opencv_once")

K = np.array([[80, 0, 79.5], [0, 80, 59.5], [0, 0, 1.0]])
RAYS = np.stack([*np.indices((HEIGHT, WIDTH))[::-1], np.ones((HEIGHT, WIDTH))], -1)
LENGTHS = np.linalg.norm(RAYS @ np.linalg.inv(K).T, axis=-1)


@pytest.fixture(scope="module")
def scene() -> tuple[list[View], list[fit.Match]]:
    """The frames of a walk, and what they have in common."""
    views = [fit.small(image, depth, K, pose) for image, depth, pose in walk(10)]
    return views, fit.find_matches(views.__getitem__, len(views))


def along(views: list[View]) -> list[View]:
    return [view._replace(depth=view.depth * LENGTHS) for view in views]


def later(part: str, by: int):
    """A part of each frame is that of a later one."""
    last = lambda views: [*views[by:], *views[-1:] * by]
    return lambda views: [
        view._replace(**{part: getattr(other, part)})
        for view, other in zip(views, last(views), strict=True)
    ]


def each(**changes):
    """Parts of each frame are changed by functions."""
    return lambda views: [
        view._replace(**{part: change(getattr(view, part)) for part, change in changes.items()})
        for view in views
    ]


SIGHT = {  # what is wrong with depth and cameras, and how it is named
    "the maps contain distances from the camera": along,
    "the maps contain disparities or inverse depth": each(depth=fit.inverse),
    "depth is mirrored": each(depth=np.fliplr),
    "the focal length is about 1.3x the true value": each(
        intrinsics=lambda K: K * [[1.3, 1, 1], [1, 1.3, 1], [1, 1, 1]]
    ),
    "cx and cy are swapped": each(intrinsics=lambda K: K[[1, 0, 2]][:, [1, 0, 2]]),
}
POSES = {
    "the poses are world-to-camera": each(pose=np.linalg.inv),
    "the poses are from 2 frames later": later("pose", 2),
}


def named(views, matches, poses=()) -> list[str]:
    readings, *_ = fit.find_faults(views.__getitem__, len(views), matches, poses)
    return [reading.fault for reading in readings]


@pytest.mark.expensive
@pytest.mark.parametrize("fault", one_of(SIGHT | POSES, "cx and cy are swapped", *POSES))
def test_the_cause_is_named(scene, fault):
    views, matches = scene
    reader = RGBDFolder.__new__(RGBDFolder)
    reader.poses, reader.axes = "camera_to_world", "opencv"
    poses = [*pi3.forms(reader), *pi3.LAGGING]
    wrong = (SIGHT | POSES)[fault](views)
    assert named(wrong, matches, poses)[0].startswith(fault)
    if fault in SIGHT:  # without poses, too
        assert named(wrong, matches)[0].startswith(fault)


@pytest.mark.expensive
def test_the_cause_is_named_where_poses_are_a_little_off(scene):
    """That another scale of the poses fits a little better hides nothing."""
    views, matches = scene
    nearer = fit.nearer(along(views).__getitem__, 1.08)
    readings, *_ = fit.find_faults(nearer, len(views), matches, [fit.Reading(""), *pi3.LAGGING])
    assert [reading.fault for reading in readings] == [fit.DISTANCES]


@pytest.mark.expensive
def test_without_poses_a_reading_is_named_that_lets_clearly_more_points_agree(scene, monkeypatch):
    """Of real sequences only two thirds of the points agree, even in the right reading."""
    views, matches = scene
    monkeypatch.setattr(fit, "SURE", 1.01)
    monkeypatch.setattr(fit, "edge_ranks", lambda *_: np.full((41, 41), np.nan))  # sparse depth
    mirrored = [view._replace(depth=view.depth[:, ::-1].copy()) for view in views]
    found, _, _ = fit.find_faults(mirrored.__getitem__, len(views), matches)
    assert [reading.fault for reading in found] == [fit.MIRRORED]
    assert fit.find_faults(views.__getitem__, len(views), matches)[0] == []


@pytest.mark.expensive
def test_right_frames_are_not_blamed(scene):
    views, matches = scene
    assert len(matches) == 9 and named(views, matches) == []
    assert named(views[:1], []) == []


@pytest.mark.expensive
@pytest.mark.filterwarnings("error")
def test_a_frame_without_depth_gives_no_warning(scene):
    views, matches = scene
    empty = views[0]._replace(depth=np.zeros_like(views[0].depth))
    assert named([empty, *views[1:]], matches) == []
    assert named([empty], []) == []


def test_a_single_photograph_is_blamed_only_for_clear_faults(root):
    """The edges of 00 fit its depth a little better when that is a tenth smaller."""
    shelf = root / "demo" / "shelf"
    camera = np.loadtxt(shelf / "intrinsics.txt")
    for name in ("00", "07"):
        image = read_image(shelf / "color" / f"{name}.jpg")
        depth = cv2.imread(str(shelf / "depth" / f"{name}.png"), cv2.IMREAD_UNCHANGED) / 1000
        assert named([fit.small(image, depth, camera, np.eye(4))], []) == []
    assert named([fit.small(image, depth[::-1], camera, np.eye(4))], []) == ["depth is upside down"]


def instances(depth) -> list[dict]:
    """Images as moge reads them, whose depth is changed."""
    camera = (K + fit.HALF) / [[WIDTH], [HEIGHT], [1]]
    frames = walk(10)
    return [{"image": it[0], "depth": depth(it[1]), "intrinsics": camera} for it in frames]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "depth, fault",
    [
        (lambda depth: depth, ""),
        (lambda depth: np.floor(depth / 0.3) * 0.3, "depth is quantised to 8 bits"),
        (lambda depth: np.where(RAYS[..., 0] % 16 < 3, 60, depth), "the largest depth seems to m"),
    ],
)
def test_what_the_maps_alone_show(depth, fault):
    found = moge.check(instances(depth))
    assert found.fault.startswith(fault) and bool(found.fault) == bool(fault)
    assert fault or "neighbouring pairs compared" in found.figures


def test_depth_resized_with_interpolation():
    depth = np.where(RAYS[..., 0] // 20 % 2, 2, 4).astype(np.float32)
    small = cv2.resize(depth, None, fx=1 / 8, fy=1 / 8, interpolation=cv2.INTER_AREA)
    assert not fit.is_resized([depth])
    assert fit.is_resized([cv2.resize(small, (WIDTH, HEIGHT), interpolation=cv2.INTER_LINEAR)])
