"""stereo/codec.py: what the numbers in a disparity file mean, and how its codec is found."""

from zipfile import ZipFile

import cv2
import numpy as np
import pytest
from runs import call
from stereo_pairs import failing_disk, open_set, put_own, rendered

from common.files.depth import encode_fsd
from common.files.images import write_image
from stereo import agreement, readers
from stereo.codec import decode, encode_kitti, encode_pfm, read_disparity
from stereo.readers import codec_of, list_pairs, read_files, read_truth, read_views
from stereo.tools import data as tools

pytestmark = pytest.mark.usefixtures("run_opencv_once")


@pytest.mark.parametrize(
    "codec, stored, meant",
    [
        ("pfm", [-3, 2, np.nan, -np.inf], [3, 2, 0, 0]),  # only SceneFlow's negative ones count
        ("value", [-3, 2, np.nan, -np.inf], [0, 2, 0, 0]),
        ("div:2", [-3, 2, np.nan, -np.inf], [0, 1, 0, 0]),
        ("value", [999, 9999, 1199, 1200], [0, 0, 1199, 0]),  # the image is 1200 wide
        ("div:256+200", [9999, -999, -9999, -32768, 256, -256, -512], [0, 0, 0, 0, 201, 199, 198]),
        ("value+5", [-1, -1, 0, 2], [0, 0, 0, 7]),
        ("value+5", [-1, -2, 0, 2], [4, 3, 0, 7]),
        ("value+5", [-3e38, -1, 2], [0, 0, 7]),
        ("over:400*2-31", [10, 0, 40], [49, 0, 0]),
    ],
)
def test_what_stored_numbers_mean(codec, stored, meant, tmp_path):
    values = np.pad(np.float32(stored), (0, 1200 - len(stored)))[None]
    np.savez(tmp_path / "a.npz", confidence=values + 1, disparity=values)
    assert read_disparity(tmp_path / "a.npz", codec)[0, : len(meant)].tolist() == meant


def test_red_and_green_may_be_exchanged():
    d = np.random.default_rng(0).uniform(0.001, 16581, (40, 50))
    coded = encode_fsd(d)
    assert decode(np.uint8([[[1, 2, 3]]]), "fsd") == pytest.approx(65.538)
    assert np.abs(decode(coded, "fsd") - d).max() < 0.002  # float32 has 1e-3 there
    assert np.array_equal(decode(coded[..., [1, 0, 2]], "fsd:GRB"), decode(coded, "fsd"))


@pytest.mark.expensive
@pytest.mark.parametrize("mark", [-1, 999, np.nan, np.inf])
def test_marks_for_no_disparity_are_no_disparities(mark, tmp_path):
    """A laser's truth: three of four pixels have none."""
    left, right, truth, _ = rendered((160, 240))
    known = (np.random.default_rng(0).random(truth.shape) < 0.25) & (truth > 0)
    put_own(tmp_path, left, right, encode_pfm(np.where(known, truth, mark)), "pfm")
    (pair,) = list_pairs(tmp_path)
    assert np.array_equal(read_truth(pair), np.where(known, truth, 0))
    found = agreement.check(*read_files(pair), codec_of(pair))
    assert found.share > 0.8 and not found.fault


@pytest.mark.expensive
def test_truth_in_tiff_files(tmp_path):
    left, right, truth, _ = rendered((160, 240))
    write_image(tmp_path / "left/rgb/0.TIF", left)
    write_image(tmp_path / "right/rgb/0.TIF", right)
    (tmp_path / "left/disparity").mkdir()
    cv2.imwrite(str(tmp_path / "left/disparity/0.tiff"), truth)
    (pair,) = list_pairs(tmp_path)
    assert np.array_equal(read_truth(pair), truth) and np.array_equal(read_views(pair)[1], right)


def test_an_npz_file_must_hold_what_its_header_claims(tmp_path):
    values = np.full((4, 8), 2, np.float32)
    np.savez_compressed(tmp_path / "whole.npz", mask=values > 0, disparity=values)
    assert np.array_equal(read_disparity(tmp_path / "whole.npz", "value"), values)
    header = {"descr": "<f4", "fortran_order": False, "shape": (2**20, 2**20)}
    with ZipFile(tmp_path / "cut.npz", "w") as archive, archive.open("disp.npy", "w") as file:
        np.lib.format.write_array_header_1_0(file, header)
    with pytest.raises(ValueError, match=r"cut.npz: .*claims more"):
        read_disparity(tmp_path / "cut.npz", "value")


# ------------------------------------------------------------------------------ finding the codec


# {codec: how it stores disparities}
CODES = {
    "value": lambda d: np.uint8(np.rint(d)),
    "value+0.5": lambda d: np.uint8(d),
    "div:2": lambda d: np.uint8(np.rint(2 * d)),
    "div:3": lambda d: np.uint8(np.rint(3 * d)),
    "div:4": lambda d: np.uint8(np.rint(4 * d)),
    "div:100": lambda d: np.uint16(np.rint(100 * d)),
    "div:256": encode_kitti,
    "fsd": encode_fsd,
    "fsd:BGR": lambda d: encode_fsd(d)[..., ::-1],
    "fsd*0.5": lambda d: encode_fsd(2 * d),
    "over:": lambda d: np.uint16(np.rint(90_000 / np.maximum(d, 2))),  # millimetres
}


@pytest.mark.parametrize("codec", CODES)
def test_the_codec_of_a_file_is_found_by_matching(tmp_path, codec):
    """In folders of one's own without being asked; elsewhere the check says what to set."""
    left, right, truth, _ = rendered()
    values = CODES[codec](truth)
    values[truth == 0] = 0
    put_own(tmp_path, left, right, values)
    (pair,) = list_pairs(tmp_path)
    assert pair.codec.startswith(codec)
    error = np.abs(read_truth(pair) - truth)[truth > 2]
    assert np.median(error) < (0.3 if "value" in codec else 0.15)

    found = agreement.check(*read_files(pair), pair.codec)
    assert found.share > 0.8 and not found.fault
    found = agreement.check(*read_files(pair), "div:8")
    assert found.share < 0.5 and found.proven and found.codec == pair.codec


def test_a_codec_that_matching_cannot_find_must_be_set(tmp_path):
    plain = np.full((100, 120, 3), 128, np.uint8)
    put_own(tmp_path, plain, plain, np.full((100, 120), 9, np.uint8))
    with pytest.raises(ValueError, match=r"disp_left.png: .*`codec`"):
        list_pairs(tmp_path)
    assert list_pairs(tmp_path, codec="div:3")[0].codec == "div:3"


@pytest.mark.expensive
def test_each_pair_of_a_folder_may_have_its_own_codec(tmp_path):
    left, right, truth, _ = rendered()
    for codec in ("div:2", "div:4"):
        put_own(tmp_path / codec[-1], left, right, CODES[codec](truth))
    assert [pair.codec for pair in list_pairs(tmp_path)] == ["div:2", "div:4"]
    (source,) = open_set(tmp_path)
    assert str(source).endswith("div:2 or div:4")
    told = source.check()
    assert "matches agree" in told and "WARNING" not in told


def test_index_finds_the_codec_of_a_replaced_file(tmp_path, capsys):
    left, right, truth, _ = rendered()
    for codec in ("div:2", "div:4"):
        put_own(tmp_path, left, right, CODES[codec](truth))
        assert call(tools.main, "index", tmp_path) == 0
        assert "1 pair\n" in capsys.readouterr().out
        assert list_pairs(tmp_path)[0].codec == codec


def test_an_io_error_decides_no_codec(tmp_path, monkeypatch):
    left, right, truth, _ = rendered((160, 240))
    for name in "ab":
        put_own(tmp_path / name, left, right, np.rint(64 * truth).astype(np.uint16))
    flaky = lambda pair: failing_disk() if pair.name == "b" else read_files(pair)
    with monkeypatch.context() as patch, pytest.raises(OSError, match="Input/output"):
        patch.setattr(readers, "read_files", flaky)
        list_pairs(tmp_path)
    (tmp_path / "b/disp_left.png").write_bytes(b"damaged")  # which is reported when it is read
    assert [pair.codec for pair in list_pairs(tmp_path)] == ["div:64"] * 2
