"""Resized colour images, and scenes that the user has moved."""

import cv2
import numpy as np
import pytest
import test_depth_of_other_shape as shapes
from open_scenes import write_omega
from pi3_scenes import write_folder
from runs import call

from moge.tools import data as moge_tool
from pi3.readers import find_reader
from pi3.tools.data import find_readers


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
