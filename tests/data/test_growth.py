"""Nothing is parsed, decoded or searched again for each sample."""

import json
import os
import tracemalloc
from unittest import mock

import cv2
import numpy as np
import pi3_downloads
import pytest
import runs

from common.files import cameras, images, storage
from common.files import cameras as parser
from common.images import read_image
from moge import eval as moge_eval
from mvdiff.inference import masks
from pi3.layouts import eth3d, tum
from pi3.readers import open_reader
from stereo import calibration


def spy(monkeypatch, owner, name: str) -> mock.Mock:
    watched = mock.Mock(wraps=getattr(owner, name))
    monkeypatch.setattr(owner, name, watched)
    return watched


def write_entries(path, count: int) -> None:
    entries = {f"pair{n}": {"fx": 100 + n, "baseline": 0.1} for n in range(count)}
    path.write_text(json.dumps(entries))


def test_a_calibration_with_an_entry_for_each_pair_is_parsed_once(tmp_path, monkeypatch):
    write_entries(tmp_path / "calib.json", 100)
    parses = spy(monkeypatch, parser, "_cameras_of")
    for n in range(100):
        assert calibration.read_camera(tmp_path / "calib.json", f"pair{n}")["fx"] == 100 + n
    assert parses.call_count <= 2  # once more when the file is no longer new


def test_a_calibration_for_other_pairs_is_searched_once(tmp_path, monkeypatch):
    write_entries(tmp_path / "calib.json", 5)
    choices = spy(monkeypatch, calibration, "_left_cameras")
    for n in range(20):
        with pytest.raises(ValueError, match=r"calib\.json: 5 cameras match"):
            calibration.read_camera(tmp_path / "calib.json", f"other{n}")
    assert choices.call_count <= 2


def test_the_size_of_a_calibration_may_be_a_list(tmp_path):
    """As --intrinsics_size gives it."""
    rig = {f"mode{w}": {"fx": w, "baseline": 0.1, "width": w, "height": 50} for w in (100, 200)}
    (tmp_path / "calib.json").write_text(json.dumps(rig))
    assert calibration.read_camera(tmp_path / "calib.json", made_for=[200, 50])["fx"] == 200


@pytest.mark.parametrize("is_old", [False, True])
def test_a_camera_file_is_parsed_again_only_when_it_changes(is_old, tmp_path, monkeypatch):
    path = tmp_path / "camera.json"
    parses = spy(monkeypatch, parser, "_cameras_of")
    for focal in (100, 200):
        path.write_text(json.dumps({"fx": focal, "cx": 30, "cy": 20}))
        if is_old:
            os.utime(path, (focal, focal))
        for _ in range(10):
            K = cameras.read_camera(path).K
            assert K[0].tolist() == [focal, 0, 30]
            K[:] = 0  # callers shift the principal point in place
    assert parses.call_count <= 4


@pytest.mark.expensive
def test_the_range_of_many_16_bit_series_is_measured_once(tmp_path, monkeypatch):
    paths = [tmp_path / f"scene{n}" / "0.png" for n in range(300)]
    for path in paths:
        path.parent.mkdir()
        cv2.imwrite(str(path), np.arange(4, dtype=np.uint16).reshape(2, 2) * 1000)
        read_image(path)
    samples = spy(monkeypatch, images, "samples_of")
    for path in paths:
        read_image(path)
    assert samples.call_count == 0


@pytest.mark.parametrize("mask", ["{:02d}_mask.png", "masks/{:02d}.png"])
def test_a_folder_is_listed_once_to_find_its_masks(mask, tmp_path, monkeypatch):
    folder = tmp_path / "photos"
    (folder / "masks").mkdir(parents=True)
    pairs = [(folder / f"{n:02d}.jpg", folder / mask.format(n)) for n in range(30)]
    for image, its_mask in pairs:
        image.touch()
        its_mask.touch()
    listings = spy(monkeypatch, storage, "list_kinds")
    assert [masks.find_mask(image) for image, _ in pairs] == [it for _, it in pairs]
    assert listings.call_count <= 8
    pairs[0][1].unlink()
    assert masks.find_mask(pairs[0][0]) is None


def test_an_image_without_a_mask_does_not_take_that_of_another(tmp_path):
    (tmp_path / "masks").mkdir()
    for name in ("cup", "mug", "left_1", "right_1", "masks/cup", "masks/left_1_mask"):
        (tmp_path / f"{name}.png").touch()
    found = [masks.find_mask(tmp_path / f"{it}.png") for it in ("cup", "mug", "left_1", "right_1")]
    assert found == [tmp_path / "masks/cup.png", None, tmp_path / "masks/left_1_mask.png", None]


@pytest.mark.parametrize("kind", ["nrgbd", "re10k", "eth3d"])
def test_the_cameras_of_a_sequence_are_read_once(kind, tmp_path, monkeypatch):
    pi3_downloads.WRITERS[kind](tmp_path)
    reader = open_reader(kind, tmp_path, "test")
    reads = spy(
        monkeypatch, *((eth3d, "read_images") if kind == "eth3d" else (storage, "read_text"))
    )
    for number in 3 * reader.numbers(0)[:2]:
        reader.read(0, number)
    assert reads.call_count <= 2


def test_time_stamps_are_matched_without_a_table_of_all_pairs():
    times = np.arange(2000) / 10
    tracemalloc.start()
    pairs = tum.associate(times, times[::-1] + 0.01)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert pairs == {n: 1999 - n for n in range(2000)}
    assert peak < 2e6  # the table alone has 32 MB


def test_moge_rewrites_its_scores_at_most_20_times(tmp_path, monkeypatch):
    (tmp_path / ".index.txt").write_text("".join(f"{n}\n" for n in range(4000)))
    row = {"set": "set", "image": "0", "method": "small", "depth.rel": 0.5}
    monkeypatch.setattr(moge_eval, "score", lambda *_: [row])
    saves = spy(monkeypatch, moge_eval, "save")
    assert runs.call(moge_eval.main, "--data", tmp_path, "--checkpoint", "small", "--no_check") == 0
    assert saves.call_count == 20
