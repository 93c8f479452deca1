"""agreement.py and tools/check.py: what the data check finds, and the right data that it passes."""

import shutil

import numpy as np
import pytest
from moge_files import HEIGHT, METRES, PICTURE, WIDTH, put_meta
from moge_files import scenes as scenes
from runs import call

from common.images import read_image, write_image
from moge import agreement, readers
from moge.agreement import faults_of
from moge.draw import unproject
from moge.tools import data as tools
from moge.tools.check import check_instance


@pytest.mark.expensive
def test_depth_of_another_kind_is_detected(scenes):
    """Distances from the camera, inverse depth, millimetres, normals in other axes."""
    instances = []
    for name in readers.read_index(scenes) + readers.read_index(scenes, ".val.txt"):
        normal = readers.read_normal(scenes / name / "normal.png")
        instances.append(readers.read_instance(scenes / name) | {"normal": normal})
    found = agreement.check(instances)
    assert not found.fault and " 0 degrees apart" in found.figures

    def fault(**change) -> str:
        changed = [it | {key: make(it) for key, make in change.items()} for it in instances]
        return agreement.check(changed).fault

    def distance(it):
        return np.linalg.norm(unproject(it["depth"], it["intrinsics"]), axis=-1)

    assert "distances" in fault(depth=distance)
    assert "inverse depth" in fault(depth=lambda it: 1 / it["depth"])
    assert "depth_unit" in fault(depth=lambda it: 1000 * it["depth"])
    assert "other axes" in fault(normal=lambda it: it["normal"] * [1, -1, -1])


def test_a_camera_that_looks_straight_down_is_no_mistake():
    """Over a table: planes are flat in any reading as inverse depth, but not as distances."""
    x, y = np.meshgrid((np.arange(160) - 79.5) / 100, (np.arange(120) - 59.5) / 100)
    box = (np.abs(x - 0.2) < 0.1) & (np.abs(y) < 0.2)
    slope = 1.4 / (1 + 0.1 * x)  # of another thing on the table
    depth = np.where(box, 1.2, np.where(x < -0.4, slope, 1.5)).astype(np.float32)
    K = np.float32([[100 / 160, 0, 0.5], [0, 100 / 120, 0.5], [0, 0, 1]])
    distance = depth * np.sqrt(1 + x**2 + y**2).astype(np.float32)
    for values, fault in ((depth, ""), (distance, "distances")):
        found = agreement.check([{"depth": values, "intrinsics": K}] * 4).fault
        assert fault in found and bool(found) == bool(fault)


@pytest.mark.parametrize("centre, named", [(0.25, "0.5 times"), (0, "principal point")])
def test_a_principal_point_far_from_the_centre_is_detected(centre, named):
    wrong = np.float32([[1.5, 0, centre], [0, 2, centre], [0, 0, 1]])
    found = [{"depth": np.full((HEIGHT, WIDTH), 2.0), "intrinsics": wrong}] * 2
    assert named in agreement.check(found).fault


def test_pixels_need_not_be_square(tmp_path):
    """A film that was squeezed; but not a row that was divided by the wrong side."""
    squeezed = np.float32([[0.8, 0, 0.5], [0, 0.8, 0.5], [0, 0, 1]])
    instance = {"image": PICTURE, "depth": METRES, "intrinsics": squeezed}
    check_instance(instance, "a")
    instance["intrinsics"] = np.float32([[0.8, 0, 0.5], [0, 0.8, 0.375], [0, 0, 1]])
    with pytest.raises(ValueError, match="second row"):
        check_instance(instance, "a")


def test_the_advice_for_a_near_sky_suits_public_sets_too():
    depth = np.linspace(9, 2, 96 * 128, dtype=np.float32).reshape(96, 128)
    assert not faults_of(depth)
    depth[:30] = 200
    assert "leave out these scenes" in faults_of(depth)[0]


@pytest.mark.expensive
def test_check_lists_faults_and_draws_the_others(scenes, tmp_path, capsys):
    target = tmp_path / "set"
    for number in range(4):
        shutil.copytree(scenes / "train" / f"{number:04d}", target / str(number))
    (target / ".index.txt").write_text("0\n1\n2\n3\n4\n")
    write_image(target / "1" / "image.jpg", np.zeros((96, 96, 3), np.uint8))
    K = readers.read_meta(target / "2" / "meta.json")["intrinsics"]
    K[1] *= 0.75  # by the width instead of the height
    put_meta(target / "2", [*K[:2].tolist(), [0, 0, 1]])
    assert call(tools.main, "check", target, "--out", tmp_path / "sheet.png") == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("median depth ") and "0 degrees apart" in lines[0]
    assert lines[1].startswith("1: ") and "aspect ratios" in lines[1]
    assert lines[2].startswith("2: the second row") and readers.CONFIRM_CAMERA in lines[2]
    assert "4/image.jpg" in lines[3]
    assert lines[4] == "5 instances, 3 problems"
    # A legend of two lines, a gap, and one row under its names and captions
    assert read_image(tmp_path / "sheet.png").shape[0] == 2 * 22 + 12 + 2 * 22 + 240
