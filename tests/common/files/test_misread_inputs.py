"""Files that would be read wrongly are refused, and ordinary ones of the same kinds are not."""

import av
import cv2
import numpy as np
import pytest
import tifffile

from common.files.cameras import Camera
from common.files.images import decode, image_size
from common.files.video import read_video
from common.items import Item
from common.rgbd.folder import check_unit

NOISE = np.random.default_rng(0).integers(0, 256, (60, 48, 64, 3), np.uint8)

# ------------------------------------------------------------------------------ videos

FORMS = [("ts", "libx264"), ("m2ts", "mpeg2video"), ("mkv", "mjpeg"), ("webm", "libvpx")]


def write_video(path, codec: str, numbers) -> bytes:
    with av.open(str(path), "w") as file:
        stream = file.add_stream(codec, 25, width=64, height=48, bit_rate=1_000_000)
        stream.gop_size = 5
        stream.pix_fmt = "yuvj420p" if codec == "mjpeg" else "yuv420p"
        for number in numbers:
            frame = av.VideoFrame.from_ndarray(NOISE[number], "rgb24")
            frame.pts = number
            file.mux(stream.encode(frame))
        file.mux(stream.encode())
    return path.read_bytes()


@pytest.mark.parametrize("suffix, codec", FORMS)
def test_a_video_with_a_hole_is_refused_and_one_with_a_pause_is_not(suffix, codec, tmp_path):
    path = tmp_path / f"video.{suffix}"
    write_video(path, codec, [*range(20), *range(35, 60)])
    assert len(list(read_video(path))) == 45
    data = write_video(path, codec, range(60))
    size = len(data) // 8
    for start in range(2 * size, 5 * size, size // 2):
        path.write_bytes(data[:start] + bytes(size) + data[start + size :])
        with pytest.raises(ValueError, match="damaged near frame"):
            list(read_video(path))


# ------------------------------------------------------------------------------ TIFF


def test_a_stack_is_refused_and_a_thumbnail_is_not(tmp_path):
    path = tmp_path / "image.tif"
    tifffile.imwrite(path, NOISE[:6, ..., 0], imagej=True, metadata={"axes": "TYX"})
    for read in (decode, lambda path: list(read_video(path))):
        with pytest.raises(ValueError, match="stack of pages"):
            read(path)
    cv2.imwritemulti(str(path), list(NOISE[:3]))  # which marks each as a page
    with pytest.raises(ValueError, match="stack of pages"):
        decode(path)
    tifffile.imwrite(path, NOISE[0])
    tifffile.imwrite(path, NOISE[0, ::2, ::2], append=True)
    assert (decode(path) == NOISE[0]).all()


@pytest.mark.parametrize("dtype, channels", [(np.float16, 1), (np.uint16, 2)])
def test_what_opencv_misreads_goes_to_tifffile(dtype, channels, tmp_path, monkeypatch):
    """The file only claims LZW, whose decoder in tifffile is optional."""
    values = (13 * NOISE[0, ..., :channels].astype(dtype)).squeeze()
    path = tmp_path / "image.tif"
    tifffile.imwrite(path, values, photometric="minisblack", planarconfig="contig")
    monkeypatch.setattr("common.files.images._LZW", 1)
    assert np.array_equal(decode(path, as_stored=True), np.atleast_3d(values)[..., 0])


def test_the_size_of_a_turned_tiff_is_the_stored_one(tmp_path):
    tifffile.imwrite(tmp_path / "a.tif", NOISE[0], extratags=[(274, "H", 1, 6, True)])
    assert image_size(tmp_path / "a.tif") == decode(tmp_path / "a.tif").shape[1::-1] == (64, 48)


# ------------------------------------------------------------------------------ the unit of depth


def check(folder, depth, in_file=None, typed=None) -> str:
    np.save(folder / "0.npy", depth)
    camera = Camera(np.eye(3), np.zeros(5), None)._replace(depth_scale=in_file)
    try:
        check_unit(folder, [folder / "0.npy"], camera, typed)
    except ValueError as error:
        return str(error)
    return ""


def test_floats_of_over_100_need_a_unit(tmp_path):
    depth = 400 + NOISE[0, ..., 0] / np.float32(2)
    assert "--depth_scale" in check(tmp_path, depth)
    assert not check(tmp_path, depth / 5)
    assert not check(tmp_path, depth, typed=1) and not check(tmp_path, depth, in_file=1)


@pytest.mark.parametrize("scale, offers", [(1, ("1", "1000")), (0.1, ("10", "10000"))])
def test_a_camera_files_unit_of_a_metre_or_more_names_both_readings(scale, offers, tmp_path):
    depth = 400 + NOISE[0, ..., 0].astype(np.uint16)
    line = check(tmp_path, depth, in_file=scale)
    assert f"--depth_scale {offers[0]} " in line and f"or {offers[1]} " in line
    assert not check(tmp_path, depth, in_file=scale, typed=1)


# ------------------------------------------------------------------------------ a class's masks


@pytest.mark.parametrize("key", ["valid_mask", "valid", "valid_depth", "depth_valid", "depth_mask"])
def test_the_usual_names_of_a_mask_of_valid_labels(key):
    mask = NOISE[0, ..., 0] > 99
    item = Item({key: mask.astype(np.float32), "mask": ~mask, "part_valid": ~mask}, "Set[0]")
    assert (item.valid("depth", ("H", "W")) == mask).all()
    maps, _ = item.further(reserved=["depth_mask"], follow=[("H", "W")])
    assert maps.keys() == {key, "mask", "part_valid"} - {"depth_mask"}
