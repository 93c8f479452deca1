"""Each kind of image file gives the pixels that a viewer shows, or is refused by name."""

import numpy as np
import pytest
import tifffile
from PIL import Image, ImageOps
from videos import difference, moving

from common.files.depth import read_depth
from common.files.images import read_alpha, read_image, read_png16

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


@pytest.mark.parametrize("orientation", range(1, 9))
@pytest.mark.parametrize("suffix", ["avif", "jpg", "png", "tif", "webp"])
def test_a_photo_is_upright(suffix, orientation, tmp_path):
    """An AVIF holds its rotation in the container."""
    exif, shown = as_shown(orientation)
    path = tmp_path / f"a.{suffix}"
    options = {} if suffix == "tif" else {"quality": 100, "subsampling": "4:4:4"}
    Image.fromarray(RGB).save(path, exif=exif, **options)
    assert difference(read_image(path), shown) < 3
    assert difference(read_image(path, oriented=False), RGB) < 3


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


@pytest.mark.parametrize("compression", [None, "zlib", "lzma"])
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "uint16", "int32"])
def test_depth_in_a_tiff_of_any_type(dtype, compression, tmp_path):
    tifffile.imwrite(tmp_path / "a.tif", GREY.astype(dtype), compression=compression)
    assert np.array_equal(read_depth(tmp_path / "a.tif"), GREY)


@pytest.mark.parametrize("dtype", ["uint8", "uint16"])
def test_a_truncated_tiff_is_refused(dtype, tmp_path):
    path = tmp_path / "a.tif"
    tifffile.imwrite(path, RGB.astype(dtype))
    path.write_bytes(path.read_bytes()[:-1000])
    with pytest.raises(ValueError, match=r"a\.tif"):
        read_image(path)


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
