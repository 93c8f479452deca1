"""Shifted lenses in moge's plain.py, resized colour images, and scenes that the user has moved."""

import json

import cv2
import hypersim_scenes as scenes
import numpy as np
import pytest
import test_depth_of_other_shape as shapes
from open_scenes import write_omega
from runs import call
from test_pi3_data import write_folder

from moge import plain
from moge.tools import data as moge_tool
from pi3.readers import find_reader
from pi3.tools.data import find_readers


@pytest.mark.parametrize("tilt", [22, 41, -41])  # cy is near the border, or beyond either one
@pytest.mark.parametrize("augment", [False, "full"])
def test_plain_sees_a_wall_through_a_tilted_lens(tilt, augment, tmp_path):
    scenes.write_scene(tmp_path / "in", M=scenes.lens(tilt=(0, tilt)), count=1)
    u, v = np.meshgrid((np.arange(64) + 0.5) / 32 - 1, 1 - (np.arange(48) + 0.5) / 24)
    rays = np.stack([u, v, np.ones_like(u)], -1) @ scenes.lens(tilt=(0, tilt)).T
    distance = 3 * np.linalg.norm(rays, axis=-1) / -rays[..., 2]
    scenes.write_array(tmp_path / "in/ai_001_001" / scenes.distance_file(0), np.float16(distance))
    moge_tool.convert(tmp_path / "in", tmp_path / "out")
    samples = plain.Samples(tmp_path / "out", augment=augment)
    sample = samples.load(0, np.random.default_rng(0), (24, 32))
    K = sample["intrinsics"]
    v, u = np.nonzero(np.isfinite(sample["depth"]))
    assert len(u) > 24 * 32 / 2 and K[0, 0] < 2.5  # over 22 degrees wide
    points = np.linalg.solve(K, [(u + 0.5) / 32, (v + 0.5) / 24, 0 * u + 1]) * sample["depth"][v, u]
    plane = np.linalg.lstsq(points.T, np.ones(len(u)), rcond=None)[0]
    assert 1 / np.linalg.norm(plane) == pytest.approx(3, rel=0.02)


def test_plain_crops_a_mild_shift_and_refuses_unconfirmed_pixels(tmp_path):
    moge_tool.convert(write_folder(tmp_path / "in"), tmp_path / "out")
    samples = plain.Samples(tmp_path / "out", (24, 32))
    meta = samples.folders[0] / "meta.json"
    meta.write_text(json.dumps({"intrinsics": [[0.9, 0, 0.5], [0, -1.2, 0.75], [0, 0, 1]]}))
    assert samples[0]["intrinsics"][1] == pytest.approx([0, 2.4, 0.5])
    assert samples[0]["depth"] == pytest.approx(2, rel=1e-3)  # not turned
    pixels = [[60, 0, 32], [0, 60, 24], [0, 0, 1]]
    meta.write_text(json.dumps({"intrinsics": pixels, "confirmed": ["unit"]}))
    with pytest.raises(ValueError, match=r'no normalised intrinsics.*"confirmed": \["intrinsics"'):
        samples[0]


@pytest.mark.parametrize("read", [shapes.scannet, shapes.dtu])
def test_resized_colour_images_get_their_shape_back(read, tmp_path, monkeypatch):
    """test_depth_of_other_shape.py has the opposite case, in which the depth was resized."""
    squeezed = cv2.resize(shapes.disc(), (256, 256))
    monkeypatch.setattr(shapes, "disc", lambda: squeezed)
    frame = read(tmp_path, shapes.plane(shapes.SIZE))
    rows, columns = np.nonzero(frame.image[..., 0] > 127)
    assert columns.std() == pytest.approx(rows.std(), rel=0.01)
    assert frame.intrinsics == pytest.approx(shapes.K)


@pytest.mark.expensive
@pytest.mark.parametrize("count", [0, 1, 3])
def test_reserved_frames_follow_their_scene_only_if_all_of_it_was_moved(count, tmp_path):
    for name in "abc":
        write_folder(tmp_path / "in" / name)
    words = "convert", tmp_path / "in", tmp_path / "out", "--val", 3
    for stride in (1, 2):  # the second conversion reserves every other frame of c
        assert call(moge_tool.main, *words, "--stride", stride) == 0
    files = tmp_path / "out/.train.txt", tmp_path / "out/.val.txt"
    trained, held = (file.read_text().split() for file in files)
    moved = held[:count]
    instead = [name for name in trained if count == 3 and name.startswith("a/")]
    files[0].write_text("\n".join(sorted({*trained, *moved} - {*instead})))
    files[1].write_text("\n".join(held[count:] + instead))
    assert call(moge_tool.main, *words) == 0
    expected = {f"{'a' if instead else 'c'}/{number:03d}" for number in range(6)}
    assert set(files[1].read_text().split()) == expected - set(moved)


def test_pi3_says_nothing_of_hypersim_in_another_layout(tmp_path, capsys):
    view = {"rgb": shapes.disc(), "depth": shapes.plane(shapes.SIZE), "K": shapes.K}
    write_omega(tmp_path / "ai_001_001", [view | {"cam_to_world": np.eye(4)}] * 2)
    assert type(find_reader(tmp_path)).__name__ == "VGGTOmega"
    assert list(find_readers(tmp_path, {})) == ["vggt_omega train"]
    assert "Hypersim" not in capsys.readouterr().out
