"""readers.py: instances against the ray caster's exact truth, their codes, and indices."""

import invariances
import numpy as np
import pytest
from moge_files import METRES, NORMALISED, PICTURE, exact_depth
from moge_files import scenes as scenes
from moge_files import truth as truth
from runs import script

from common.files.images import read_png16, write_png16
from moge import readers
from moge.draw import unproject
from moge.readers import read_instance, write_instance


def test_files_hold_the_exact_scene(scenes, truth):
    names = readers.read_index(scenes)
    assert names == [f"train/{i:04d}" for i in range(4)] and len(truth) == 4
    for name, v in zip(names, truth, strict=True):
        got = readers.read_instance(scenes / name, segmentation=True)
        known = np.isfinite(got["depth"])
        np.testing.assert_array_equal(known, np.isfinite(v["depth_known"]))
        np.testing.assert_allclose(got["depth"][known], v["depth"][known], rtol=2e-4)
        points = unproject(got["depth"], got["intrinsics"])[known].astype(np.float64)
        error = np.abs(points[:, 2] / exact_depth(v, points) - 1)
        assert (error < 5e-4).mean() > 0.999  # silhouettes apart, where rounding decides
        surface = v["ids"] > 0
        normal = readers.read_normal(scenes / name / "normal.png")
        assert np.abs((normal - v["normals_cam"])[surface]).max() < 1e-4
        assert np.array_equal(got["segmentation"], v["ids"]) and got["labels"]["sky"] == 0


def test_written_instances_read_back(tmp_path):
    rng = np.random.default_rng(0)
    depth = np.exp(rng.uniform(np.log(0.02), np.log(1500), (40, 50))).astype(np.float32)
    depth[:3], depth[3:6], depth[6, :4] = np.nan, np.inf, -1
    K = np.array([[0.8, 0, 0.45], [0, 1.1, 0.52], [0, 0, 1]])
    image = np.full((80, 100, 3), 120, np.uint8)
    readers.write_instance(tmp_path / "a", image, depth, K, scene="x")
    got = readers.read_instance(tmp_path / "a")
    assert np.isnan(got["depth"][:3]).all() and np.isinf(got["depth"][3:6]).all()
    assert np.isnan(got["depth"][6, :4]).all()  # negative: unknown
    np.testing.assert_allclose(got["depth"][7:], depth[7:], rtol=1e-4)
    np.testing.assert_allclose(got["intrinsics"], K, rtol=1e-6)
    assert readers.read_meta(tmp_path / "a" / "meta.json")["scene"] == "x"
    readers.write_depth(tmp_path / "a" / "completed.png", np.full((4, 5), 2, np.float32))
    for name in ("completed", "completed.png"):
        assert readers.read_instance(tmp_path / "a", name)["depth"].shape == (4, 5)


def test_the_codes_of_depth_are_logarithmic_between_near_and_far(tmp_path):
    codes = np.uint16([[0, 1, 32768, 65534, 65535]])
    write_png16(tmp_path / "depth.png", codes, {"near": "2", "far": "8", "unit": "0.5"})
    depth = readers.read_depth(tmp_path / "depth.png")
    np.testing.assert_allclose(depth, [[np.nan, 1, 2 ** (65534 / 65533), 4, np.inf]], rtol=1e-6)


def test_normals_get_the_codes_of_the_official_writer(tmp_path):
    normal = np.random.default_rng(0).standard_normal((100, 100, 3)).astype(np.float32)
    normal /= np.linalg.norm(normal, axis=-1, keepdims=True)
    readers.write_normal(tmp_path / "normal.png", normal)
    official = (normal * [0.5, -0.5, -0.5] + 0.5).clip(0, 1) * 65535  # in float64
    assert np.array_equal(read_png16(tmp_path / "normal.png")[0], official.astype(np.uint16))


def test_the_unit_of_a_data_set_overrides_that_of_an_instance():
    assert [readers.unit_of({"metric": True}, unit) for unit in (None, 0, 0.1)] == [1, None, 0.1]


def test_indices(tmp_path):
    (tmp_path / ".mine.txt").write_bytes(b"\xef\xbb\xbf\n\r\na\r\n./a\nb..c\n\n")
    assert readers.read_index(tmp_path, ".mine.txt") == ["a", "./a", "b..c"]
    with pytest.raises(FileNotFoundError, match=r"\.index\.txt"):
        readers.read_index(tmp_path)
    (tmp_path / ".index.txt").write_text("\n \n")
    with pytest.raises(ValueError, match="empty"):
        readers.read_index(tmp_path)
    for name in ("a ", " b", "c"):  # spaces stay only where a folder has them
        (tmp_path / name).mkdir()
    (tmp_path / ".index.txt").write_text("a \n b\n c  \n \n")
    assert readers.read_index(tmp_path) == ["a ", " b", "c"]


def test_the_depth_that_infer_writes_trains(tmp_path):
    readers.write_instance(tmp_path, PICTURE, METRES, NORMALISED)
    np.save(tmp_path / "depth.npy", np.where(METRES, METRES, np.inf))
    (tmp_path / "depth.png").unlink()
    with pytest.raises(FileNotFoundError, match=r"depth\.png.*`depth`.*depth\.npy"):
        readers.read_instance(tmp_path)
    depth = readers.read_instance(tmp_path, "depth.npy")["depth"]
    np.testing.assert_array_equal(depth, np.where(METRES, METRES, np.nan))


@pytest.mark.parametrize("value", [True, None, 3, "no intrinsics yet"])
def test_a_key_of_the_user_in_meta_json_confirms_nothing(value, tmp_path):
    view = invariances.view(invariances.Change(size=(128, 96), focal=(110.0, 110.0)), 0)
    K = np.array([[0.86, 0, 0.5], [0, 1.15, 0.5], [0, 0, 1]])
    write_instance(tmp_path / "a", view.image, view.depth, K, confirmed=value)
    assert "confirmed" not in read_instance(tmp_path / "a")
    (tmp_path / ".index.txt").write_text("a\n")
    output = script("moge/tools/data.py", "check", tmp_path, "--out", tmp_path / "check.png")
    assert "0 problems" in output
