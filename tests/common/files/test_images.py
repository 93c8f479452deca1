"""common/files/images.py: each kind of image file gives the pixels that a viewer shows, or is
refused by name.
"""

import itertools
import os
import struct
import time
import zlib
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import pytest
import tifffile
from large_sets import age
from pictures import PHONE_JPEGS, UPRIGHT, photo
from PIL import Image, ImageOps, PngImagePlugin
from runs import ROOT, script
from videos import difference, moving

from common.files import images, storage
from common.files.frames import list_photographs
from common.files.images import image_size, read_alpha, read_image, read_png16, read_rgba
from common.files.images import read_visible, write_image, write_png16
from common.files.video import read_video
from common.rgbd.folder import camera_of, read_rgbd

RNG = np.random.default_rng(0)
PICTURE = cv2.GaussianBlur(RNG.integers(0, 256, (40, 56, 3), dtype=np.uint8), (0, 0), 2)


RGB = moving(1)[0]
GREY = RGB[..., 0]
DEEP = {"uint16": 257, "float32": 1 / 255, "float64": 1 / 255}  # and the value of one grey level


def deep(image: np.ndarray, dtype: str) -> np.ndarray:
    return (image * float(DEEP[dtype])).astype(dtype)


def as_shown(orientation: int) -> tuple[bytes, np.ndarray]:
    """EXIF data with this orientation, and RGB as a viewer then shows it."""
    exif = Image.Exif()
    exif[274] = orientation
    picture = Image.fromarray(RGB)
    picture.info["exif"] = exif.tobytes()
    return exif.tobytes(), np.asarray(ImageOps.exif_transpose(picture))


def test_image_round_trip_and_kinds(tmp_path):
    write_image(tmp_path / "new" / "a.png", PICTURE)
    got = read_image(tmp_path / "new" / "a.png")
    assert (got == PICTURE).all() and got.dtype == np.uint8
    write_image(tmp_path / "a.jpg", PICTURE)
    assert np.abs(read_image(tmp_path / "a.jpg").astype(int) - PICTURE).mean() < 4
    write_image(tmp_path / "grey.png", PICTURE[..., 0])
    assert (read_image(tmp_path / "grey.png") == PICTURE[..., :1]).all()
    Image.fromarray(np.dstack([PICTURE, PICTURE[..., :1]])).save(tmp_path / "alpha.png")
    assert (read_image(tmp_path / "alpha.png") == PICTURE).all()
    Image.fromarray(PICTURE).save(tmp_path / "a.TGA", exif=as_shown(6)[0])  # read by Pillow alone
    assert (read_image(tmp_path / "a.TGA") == PICTURE).all()
    assert (read_image(tmp_path / "a.TGA", oriented=False) == PICTURE).all()
    write_png16(tmp_path / "deep.png", PICTURE.astype(np.uint16) * 257)
    assert (read_image(tmp_path / "deep.png") == PICTURE).all()


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16])
@pytest.mark.parametrize("shape", [(7, 5), (7, 5, 3)])
def test_png16_round_trip_with_text(tmp_path, dtype, shape):
    values = RNG.integers(0, np.iinfo(dtype).max, shape, dtype=dtype, endpoint=True)
    values.flat[0], values.flat[1] = 0, np.iinfo(dtype).max
    text = {"far": "1.1000000238418579", "labels": '{"chair":1}', "long": "x=é" * 400}
    write_png16(tmp_path / "a.png", values, text)
    got, got_text = read_png16(tmp_path / "a.png")
    assert got.dtype == dtype and (got == values).all() and got_text == text
    with Image.open(tmp_path / "a.png") as image:  # as others read it
        assert image.text == text
        assert len(shape) == 3 or (np.asarray(image) == values).all()


def test_png16_written_by_others(tmp_path):
    info = PngImagePlugin.PngInfo()
    info.add_text("near", "0.5")
    info.add_text("far", "9", zip=True)
    values = RNG.integers(0, 65536, (6, 4), dtype=np.uint16)
    Image.fromarray(values).save(tmp_path / "a.png", pnginfo=info)
    got, text = read_png16(tmp_path / "a.png")
    assert (got == values).all() and got.dtype == np.uint16 and text == {"near": "0.5", "far": "9"}


@pytest.mark.parametrize("orientation", range(1, 9))
@pytest.mark.parametrize("suffix", ["avif", "jpg", "png", "tif", "webp"])
def test_a_photo_is_upright(suffix, orientation, tmp_path):
    """An AVIF holds its rotation in the container."""
    exif, shown = as_shown(orientation)
    path = tmp_path / f"a.{suffix}"
    is_lossy = suffix in ("avif", "jpg")
    options = {"quality": 100, "subsampling": "4:4:4"} if is_lossy else {"lossless": True}
    Image.fromarray(RGB).save(path, exif=exif, **options)
    for found, expected in ((read_image(path), shown), (read_image(path, oriented=False), RGB)):
        assert difference(found, expected) < 3 if is_lossy else np.array_equal(found, expected)


@pytest.mark.parametrize("kind", PHONE_JPEGS)
def test_a_jpeg_of_a_phone_is_upright_and_whole(kind, tmp_path):
    (tmp_path / "a.jpg").write_bytes(PHONE_JPEGS[kind])
    image = read_image(tmp_path / "a.jpg")
    assert image.shape == (96, 64, 3)
    assert np.abs(image.astype(int) - np.asarray(UPRIGHT)).mean() < 4


def test_heic_is_read_and_a_damaged_one_is_not_taken_for_a_video(tmp_path):
    path = tmp_path / "IMG_1.HEIC"
    Image.fromarray(photo()).save(path, "HEIF", quality=95, chroma=444)
    assert np.abs(read_image(path).astype(int) - photo()).mean() < 6
    assert list_photographs(tmp_path) == [path]
    path.write_bytes(path.read_bytes()[:300])
    with pytest.raises(ValueError, match=r"IMG_1\.HEIC.*JPEG"):
        read_image(path)
    with pytest.raises(ValueError, match=r"IMG_1\.HEIC.*JPEG"):
        next(read_video(path))


# ------------------------------------------------------------------------------ TIFF


@pytest.mark.parametrize("orientation", range(1, 9))
@pytest.mark.parametrize("compression", [None, "lzma"])
def test_a_deep_tiff_is_upright(compression, orientation, tmp_path):
    path = tmp_path / "a.tif"
    tags = [(274, "H", 1, orientation)]
    tifffile.imwrite(path, deep(RGB, "uint16"), compression=compression, extratags=tags)
    assert np.array_equal(read_image(path), as_shown(orientation)[1])
    assert np.array_equal(read_png16(path)[0], deep(RGB, "uint16"))


@pytest.mark.parametrize("compression", [None, "zlib", "lzma"])
@pytest.mark.parametrize("layout", ["grey", "interleaved", "planes"])
@pytest.mark.parametrize("dtype", DEEP)
def test_a_deep_tiff_in_any_layout(dtype, layout, compression, tmp_path):
    pixels = {"grey": GREY, "interleaved": RGB, "planes": RGB.transpose(2, 0, 1)}[layout]
    options = {"photometric": "minisblack" if layout == "grey" else "rgb"}
    options["planarconfig"] = "separate" if layout == "planes" else None
    tifffile.imwrite(tmp_path / "a.tif", deep(pixels, dtype), compression=compression, **options)
    expected = RGB[..., [0, 0, 0]] if layout == "grey" else RGB
    assert np.array_equal(read_image(tmp_path / "a.tif"), expected)


def test_a_deep_tiff_with_lzw_needs_no_further_package(tmp_path):
    Image.fromarray(deep(GREY, "uint16")).save(tmp_path / "a.tif", compression="tiff_lzw")
    assert np.array_equal(read_image(tmp_path / "a.tif")[..., 0], GREY)


@pytest.mark.parametrize("factor", [np.uint8(1), np.uint16(257)], ids=["8 bits", "16 bits"])
def test_a_tiff_whose_zero_is_white(factor, tmp_path):
    tifffile.imwrite(tmp_path / "a.tif", ~GREY * factor, photometric="miniswhite")
    assert np.array_equal(read_image(tmp_path / "a.tif")[..., 0], GREY)


@pytest.mark.parametrize("planes", [False, True])
def test_alpha_does_not_darken_the_colours_of_a_tiff(planes, tmp_path):
    rgba = np.dstack([RGB, GREY])
    options = {"photometric": "rgb", "extrasamples": ["unassalpha"]}
    options["planarconfig"] = "separate" if planes else "contig"
    tifffile.imwrite(tmp_path / "a.tif", rgba.transpose(2, 0, 1) if planes else rgba, **options)
    assert np.array_equal(read_image(tmp_path / "a.tif"), RGB)
    assert np.array_equal(read_alpha(tmp_path / "a.tif"), GREY)


@pytest.mark.parametrize("name", ["IMG_1.DNG", "a.nef", "a.cr2", "a.arw"])
def test_the_preview_in_a_raw_photo_is_not_taken_for_it(name, tmp_path):
    """Such a file is a TIFF whose first image is a small preview."""
    with tifffile.TiffWriter(tmp_path / name) as file:
        file.write(RGB[::4, ::4], subfiletype=1, subifds=1)
        file.write(deep(GREY, "uint16"), photometric="cfa")
    with pytest.raises(ValueError, match=name):
        read_image(tmp_path / name)


def test_a_tiff_may_have_a_preview_after_its_image(tmp_path):
    with tifffile.TiffWriter(tmp_path / "a.tif") as file:
        file.write(RGB)
        file.write(RGB[::4, ::4], subfiletype=1)
    assert np.array_equal(read_image(tmp_path / "a.tif"), RGB)


# ------------------------------------------------------------------------------ more than 8 bits


def test_images_of_10_to_16_bits_keep_their_brightness(tmp_path):
    """12 bits of a camera are not nearly black; a dark frame among others stays dark. Disparities
    beside them do not count.
    """
    for bits in (10, 12, 14, 16):
        folder = tmp_path / str(bits)
        deep = PICTURE.astype(np.uint16) << (bits - 8)
        write_png16(folder / "1.png", deep)
        write_png16(folder / "2.png", deep[..., 0])
        write_png16(folder / "3.png", deep // 32)
        write_png16(folder / "1_disparity.png", np.full((40, 56), 60000, np.uint16))
        assert (read_image(folder / "1.png") == PICTURE).all()
        assert (read_image(folder / "2.png") == PICTURE[..., :1]).all()
        assert (read_image(folder / "3.png") == PICTURE // 32).all()


def test_a_film_and_a_pair_have_one_brightness(tmp_path):
    """12 bits of a camera in the dark: a lamp in one frame, or in one view, does not change it."""
    dark = cv2.normalize(PICTURE, None, 0, 1000, cv2.NORM_MINMAX, cv2.CV_16U)
    lamp = dark.copy()
    lamp[:3, :3] = 1500
    for number in range(16):
        write_png16(tmp_path / f"film/{number:02d}.png", lamp if number == 5 else dark)
    write_png16(tmp_path / "left/0.png", dark)
    write_png16(tmp_path / "right/0.png", lamp)
    for one, other in (("film/04.png", "film/05.png"), ("left/0.png", "right/0.png")):
        first = read_image(tmp_path / one, beside=tmp_path / other)
        second = read_image(tmp_path / other, beside=tmp_path / one)
        assert first.max() > 60 and (first[3:] == second[3:]).all()


RAMP = np.linspace(0, 1, 200)[None].repeat(20, 0)  # whose percentiles are its first and last column


@pytest.mark.parametrize(
    ("kind", "low", "high"),
    [(np.uint16, 6740, 7140), (np.float32, 15, 28), (np.float32, -20, 5), (np.int16, -300, 900)],
)
def test_a_sequence_is_stretched_by_one_range(kind, low, high, tmp_path, capsys):
    """The first frame has the lower half of the values, the second the upper one."""
    for i in (0, 1):
        values = low + (high - low) * (RAMP + i) / 2
        cv2.imwrite(str(tmp_path / f"{i}.tif"), values.astype(kind))
    for i in (0, 1):
        expected = 255 * (RAMP[..., None] + i) / 2
        assert np.abs(read_image(tmp_path / f"{i}.tif") - expected).max() < 2.5
    output = capsys.readouterr()
    assert output.out.count("0..255") == 1 and "#.tif" in output.out


def test_a_thermal_pair_has_one_range(tmp_path):
    write_png16(tmp_path / "left" / "0.png", np.uint16(7000 + 200 * RAMP))
    write_png16(tmp_path / "right" / "0.png", np.uint16(7100 + 200 * RAMP))
    left = read_image(tmp_path / "left/0.png", beside=tmp_path / "right/0.png")
    right = read_image(tmp_path / "right/0.png", beside=tmp_path / "left/0.png")
    assert left[0, 0, 0] == 0 and right[0, -1, 0] == 255
    assert abs(int(left[0, -1, 0]) - 170) <= 1 and abs(int(right[0, 0, 0]) - 85) <= 1


@pytest.mark.parametrize("white", [1, 255])
@pytest.mark.parametrize("colour", [False, True])
def test_floats_that_fill_a_usual_range_keep_their_brightness(white, colour, tmp_path, capfd):
    image = photo() if colour else photo()[..., :1].repeat(3, 2)
    values = np.float32(image[..., ::-1] if colour else image[..., 0]) * (white / 255)
    options = [cv2.IMWRITE_TIFF_COMPRESSION, 1]  # OpenCV's default for these is lossy
    cv2.imwrite(str(tmp_path / "a.tif"), values, options)
    assert (read_image(tmp_path / "a.tif") == image).all()
    output = capfd.readouterr()
    assert f"values from 0 to {white} " in output.out and output.err == ""


def write_ramp(path: Path, low: int, high: int) -> Path:
    write_png16(path, np.linspace(low, high, 32 * 32).reshape(32, 32).astype(np.uint16))
    return path


@pytest.mark.parametrize(
    "first, second",
    [((0, 65535), (0, 4095)), ((0, 1023), (0, 4095)), ((29000, 30000), (31000, 32000))],
    ids=["fewer bits", "more bits", "warmer"],
)
def test_a_replaced_image_has_its_own_brightness(first, second, tmp_path):
    for limits in (first, second):
        image = read_image(write_ramp(tmp_path / "upload.png", *limits))
        assert image.mean() == pytest.approx(127.5, abs=1)


def test_a_series_shares_one_range_which_follows_new_frames(tmp_path):
    dark = write_ramp(tmp_path / "frame_0.png", 0, 1023)
    assert read_image(dark).max() == 255
    bright = write_ramp(tmp_path / "frame_1.png", 0, 4095)
    other = write_ramp(tmp_path / "other.png", 0, 1023)
    assert [read_image(it).max() for it in (bright, dark, other, dark)] == [255, 63, 255, 63]


def test_a_series_is_measured_once(tmp_path):
    paths = [write_ramp(tmp_path / f"{n}.png", 0, 4095 if n == 0 else 1023) for n in range(12)]
    age(tmp_path)
    assert read_image(paths[0]).max() == 255
    with (
        mock.patch.object(storage, "list_files") as listing,
        mock.patch.object(cv2, "imdecode", wraps=cv2.imdecode) as decode,
    ):
        assert {read_image(path).max() for path in paths[1:]} == {63}
    assert (listing.call_count, decode.call_count) == (0, 11)


@pytest.mark.expensive
def test_reads_from_many_series_measure_none_of_them_again(tmp_path):
    paths = [write_ramp(tmp_path / str(n) / "0.png", 0, 4095) for n in range(300)]
    for path in paths:
        for old in (path, path.parent):  # a new file is measured again once it has settled
            os.utime(old, (0, 0))
        read_image(path)
    with (
        mock.patch.object(storage, "list_files", wraps=storage.list_files) as listing,
        mock.patch.object(images, "samples_of", wraps=images.samples_of) as samples,
    ):
        assert {read_image(path).max() for path in paths} == {255}
    assert listing.call_count == samples.call_count == 0


# ------------------------------------------------------------------------------ alpha


def test_alpha_of_every_kind(tmp_path):
    alpha = PICTURE[..., 1]
    for name, picture in {
        "rgba.png": Image.fromarray(np.dstack([PICTURE, alpha])),
        "grey.png": Image.fromarray(np.dstack([PICTURE[..., 0], alpha])),
    }.items():
        picture.save(tmp_path / name)
        assert (read_rgba(tmp_path / name)[..., 3] == alpha).all()
    write_png16(tmp_path / "deep.png", PICTURE[..., 0].astype(np.uint16) * 257)
    got = read_rgba(tmp_path / "deep.png")
    assert (got[..., :3] == PICTURE[..., :1]).all() and (got[..., 3] == 255).all()


@pytest.mark.parametrize("opacities", [(0, 90, 200, 255), (255, 0, 255, 255), (255,) * 4, None])
def test_the_alpha_of_a_palette_is_found(opacities, tmp_path):
    """PNG optimisers write soft edges so. Pillow 13.1 moves them from `info` into the palette."""
    index = np.uint8([[0, 1, 2], [3, 3, 1]])
    picture = Image.frombytes("P", (3, 2), index.tobytes())
    picture.putpalette(range(10, 130, 10))
    picture.save(tmp_path / "a.png", **({"transparency": bytes(opacities)} if opacities else {}))
    alpha = read_alpha(tmp_path / "a.png")
    if opacities and min(opacities) < 255:
        assert np.array_equal(alpha, np.uint8(opacities)[index])
    else:
        assert alpha is None


DISC = cv2.circle(np.zeros((96, 128), np.uint8), (64, 48), 30, 255, -1)


def cut_out(path, seed):
    """The same disc in front of a hidden background."""
    image = np.where(DISC[..., None], photo(128, 96), photo(128, 96, seed))
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.dstack([image, DISC])).save(path)
    return path


@pytest.mark.expensive
def test_what_is_transparent_does_not_come_back(tmp_path):
    first, visible = read_visible(cut_out(tmp_path / "a" / "0.png", 1))
    second, _ = read_visible(cut_out(tmp_path / "a" / "1.png", 2))
    assert (first == second).all() and (first[0, 0] == 255).all() and (visible == (DISC > 0)).all()

    options = ["--checkpoint", "small", "--out", tmp_path / "out"]
    script("moge/infer.py", tmp_path / "a" / "0.png", "--num_tokens", 50, *options)
    known = np.isfinite(np.load(tmp_path / "out" / "0" / "depth.npy"))
    assert known.any() and not known[DISC == 0].any()
    script("pi3/infer.py", tmp_path / "a", "--pixel_limit", 5000, "--conf", 0, *options)
    keep = np.load(tmp_path / "out" / "cameras.npz")["keep"]
    assert 0.05 < keep.mean() < 1.05 * (DISC > 0).mean()

    write_png16(tmp_path / "depth.png", np.full((48, 64), 1000, np.uint16))
    (tmp_path / "intrinsics.txt").write_text("100 100 63.5 47.5")
    camera = camera_of(tmp_path, "0")
    depth = read_rgbd(tmp_path / "a" / "0.png", tmp_path / "depth.png", camera)[1]
    assert (depth == np.where(DISC[1::2, 1::2], 1, 0)).all()


# ------------------------------------------------------------------------------ damage


@pytest.mark.parametrize("name", ["a.png", "a.jpg", "uint8.tif", "uint16.tif"])
def test_damaged_images_are_named(name, tmp_path):
    path = tmp_path / name
    with pytest.raises(FileNotFoundError, match=name):
        read_image(path)
    if path.suffix == ".tif":
        tifffile.imwrite(path, PICTURE.astype(path.stem))
    else:
        write_image(path, PICTURE)
    good = path.read_bytes()
    middle = len(good) // 2
    damaged = [b"", good[:middle], good[:20], good[:-30], b"hello", RNG.bytes(500)]
    if path.suffix == ".png":  # it has checksums
        damaged.append(good[:middle] + bytes([good[middle] ^ 1]) + good[middle + 1 :])
    for content in damaged:
        path.write_bytes(content)
        with pytest.raises(ValueError, match=name):
            read_image(path)


def test_a_photograph_may_have_bytes_after_its_end_but_lack_none(tmp_path):
    content = (ROOT / "demo" / "cup.jpg").read_bytes()
    (tmp_path / "half.jpg").write_bytes(content[: len(content) // 2])
    with pytest.raises(ValueError, match=r"half\.jpg"):
        read_image(tmp_path / "half.jpg")
    (tmp_path / "more.jpg").write_bytes(content + b"a phone's video \xff\xda")
    assert np.array_equal(read_image(tmp_path / "more.jpg"), read_image(ROOT / "demo" / "cup.jpg"))


def chunk(kind: bytes, body: bytes) -> bytes:
    return struct.pack(">I", len(body)) + kind + body + struct.pack(">I", zlib.crc32(kind + body))


def png(width: int, height: int, *chunks: bytes, data: bytes = b"\0" * 100) -> bytes:
    header = struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0)
    chunks = [chunk(b"IHDR", header), *chunks, chunk(b"IDAT", zlib.compress(data))]
    return b"\x89PNG\r\n\x1a\n" + b"".join(chunks) + chunk(b"IEND", b"")


@pytest.mark.parametrize("size", [(40_000, 25_000), (1_000_000_000, 1), (20_000, 10_001)])
def test_image_of_too_many_pixels_is_refused_by_its_header(tmp_path, size):
    (tmp_path / "bomb.png").write_bytes(png(*size))
    start = time.process_time()
    for read in (read_image, read_png16):
        with pytest.raises(ValueError, match=r"bomb\.png.*pixels"):
            read(tmp_path / "bomb.png")
    assert time.process_time() - start < 0.5


@pytest.mark.expensive
def test_text_that_unpacks_to_gigabytes_is_refused(tmp_path):
    bomb = chunk(b"zTXt", b"near\0\0" + zlib.compress(bytes(50_000_000)))
    (tmp_path / "bomb.png").write_bytes(png(2, 2, bomb, data=b"\0" * 14))
    with pytest.raises(ValueError, match=r"bomb\.png"):
        read_png16(tmp_path / "bomb.png")


@pytest.mark.filterwarnings("ignore::PIL.Image.DecompressionBombWarning")
def test_a_phone_image_opens_unless_the_program_has_a_lower_limit(tmp_path, monkeypatch):
    (tmp_path / "phone.png").write_bytes(png(16320, 12240))
    for limit in (89_478_485, None):
        monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", limit)
        assert image_size(tmp_path / "phone.png") == (16320, 12240)
        assert limit == Image.MAX_IMAGE_PIXELS
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 1000)
    with pytest.raises(ValueError, match="limit of 2000 pixels"):
        read_image(ROOT / "demo" / "room.jpg")


def test_a_folder_of_16_bit_images_is_listed_once(tmp_path, monkeypatch):
    names = ["".join(letters) for letters in itertools.permutations("abcd")]
    for name in names:
        cv2.imwrite(str(tmp_path / f"{name}.png"), moving(1)[0].astype(np.uint16) * 16)
    listed, list_files = [], storage.list_files
    monkeypatch.setattr(storage, "list_files", lambda *it: listed.append(it) or list_files(*it))
    assert all(read_image(tmp_path / f"{name}.png").max() > 128 for name in names)
    assert len(listed) == 1
