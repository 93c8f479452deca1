"""common/files/depth.py: depth maps of every kind that programs write, and point clouds."""

import struct
import sys
import tracemalloc
import zipfile
from io import BytesIO

import cv2
import h5py
import numpy as np
import OpenEXR
import pytest
import tifffile
import torch
from open_scenes import EXR_KINDS, exr_bytes
from PIL import Image
from stereo_trees import SPRING, put

from common.files import storage
from common.files.depth import decode_floats, encode_fsd, fit_depth, list_depths, read_depth
from common.files.depth import read_exr, write_depth, write_ply
from common.files.images import read_png16, write_png16

METRES = np.float32([[0, 1.5, 2.25], [3, 0, 60]])
UNKNOWN = METRES == 0


def encoded(suffix: str, values: np.ndarray) -> bytes:
    return cv2.imencode(suffix, values)[1].tobytes()


FORMATS = {
    "nan.npy": np.where(UNKNOWN, np.nan, METRES),
    "blender.npy": np.where(UNKNOWN, 1e10, METRES),  # its empty background
    "half.npy": np.where(UNKNOWN, 65504, METRES).astype(np.float16),
    "infinite.tif": encoded(".tif", np.float32(np.where(UNKNOWN, np.inf, METRES))),
    "negative.TIFF": encoded(".tiff", np.float32(np.where(UNKNOWN, -1, METRES))),
    "plain.pfm": encoded(".pfm", METRES),
    "scaled.PFM": b"Pf\n3 2\n-0.003922\n" + METRES[::-1].astype("<f4").tobytes(),  # only its sign
}


@pytest.mark.parametrize("name", FORMATS)
def test_depth_in_floats_is_0_where_it_is_unknown(name, tmp_path):
    put(tmp_path / name, FORMATS[name])
    np.testing.assert_array_equal(read_depth(tmp_path / name), METRES, strict=True)


def test_depth_in_whole_numbers_is_0_where_it_has_the_largest(tmp_path):
    put(tmp_path / "a.PNG", encoded(".png", np.uint16(np.where(UNKNOWN, 65535, METRES * 1000))))
    found = read_depth(tmp_path / "a.PNG")
    np.testing.assert_array_equal(found, np.uint16(METRES * 1000), strict=True)


def test_an_archive_has_depth_by_name_or_alone_and_may_be_compressed(tmp_path):
    np.savez(tmp_path / "a.npz", depth=METRES[None], other=1)
    np.testing.assert_array_equal(read_depth(tmp_path / "a.npz"), METRES)
    np.savez_compressed(tmp_path / "b.npz", np.ones((500, 600), np.float32))
    assert (tmp_path / "b.npz").stat().st_size < 10_000
    assert np.array_equal(read_depth(tmp_path / "b.npz"), np.ones((500, 600)))


@pytest.mark.parametrize("compression", [None, "zlib", "lzma"])
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "uint16", "int32"])
def test_depth_in_a_tiff_of_any_type(dtype, compression, tmp_path):
    values = np.arange(256).reshape(8, 32)
    tifffile.imwrite(tmp_path / "a.tif", values.astype(dtype), compression=compression)
    assert np.array_equal(read_depth(tmp_path / "a.tif"), values)


@pytest.mark.parametrize("orientation", range(1, 9))
def test_depth_in_a_tiff_stays_as_it_is_stored(tmp_path, orientation):
    """OpenCV and Pillow turn it."""
    Image.fromarray(METRES).save(tmp_path / "a.tif", tiffinfo={0x112: orientation})
    assert np.array_equal(read_depth(tmp_path / "a.tif"), METRES)


def test_big_endian_hdf5(tmp_path):
    wanted = np.random.default_rng(0).random((6, 8))
    with h5py.File(tmp_path / "a.dsp5", "w") as file:
        file.create_dataset("disparity", data=wanted.astype(">f4"), compression="lzf")
    got = decode_floats((tmp_path / "a.dsp5").read_bytes(), "disparity")
    assert got.dtype == np.float32 and np.array_equal(got, wanted.astype(np.float32))


def test_hdf5_files_are_checked_before_memory_is_taken(tmp_path):
    data = SPRING.read_bytes()
    with pytest.raises(ValueError, match=r"'depth'.*disparity"):
        decode_floats(data, "depth")
    with pytest.raises(OSError, match="truncated"):
        decode_floats(data[:-1], "disparity")
    with h5py.File(tmp_path / "empty.dsp5", "w") as file:
        file.create_dataset("disparity", (2**20, 2**20), "f4", chunks=(64, 64))
    with pytest.raises(ValueError, match="claims more"):
        decode_floats((tmp_path / "empty.dsp5").read_bytes(), "disparity")


def test_hdf5_names_its_package(monkeypatch):
    monkeypatch.setitem(sys.modules, "h5py", None)
    with pytest.raises(ValueError, match="pip install h5py"):
        decode_floats(b"", "disparity")


def npy_of_terabytes() -> bytes:
    file = BytesIO()
    header = {"descr": "<f4", "fortran_order": False, "shape": (10**6, 10**6)}
    np.lib.format.write_array_header_1_0(file, header)
    return file.getvalue() + METRES.tobytes()


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("a.npy", read_depth),
        ("a.npy", storage.load_array),
        ("a.npz", read_depth),
        ("a.pfm", read_depth),
    ],
)
def test_a_header_that_claims_more_than_its_file_holds_is_called_that(name, read, tmp_path):
    (tmp_path / "a.npy").write_bytes(npy_of_terabytes())
    (tmp_path / "a.pfm").write_bytes(b"Pf\n1000000 1000000\n-1\n" + METRES.tobytes())
    with zipfile.ZipFile(tmp_path / "a.npz", "w") as archive:
        archive.writestr("depth.npy", npy_of_terabytes())
    with pytest.raises(ValueError, match=f"{name}.*header claims more"):
        read(tmp_path / name)


def test_of_two_depth_maps_the_one_that_holds_depth_is_taken(tmp_path, capsys):
    """A PNG, but not a picture of the depth that lies beside it."""
    for number in "12":
        np.save(tmp_path / f"{number}.npy", METRES)
        write_png16(tmp_path / f"{number}.png", np.uint16(METRES * 1000))
    assert list_depths(tmp_path)["2"].name == "2.png"
    assert ".png" in capsys.readouterr().out
    for number in "12":
        write_png16(tmp_path / f"{number}.png", np.uint8(METRES))
    assert list_depths(tmp_path)["2"].name == "2.npy"


def test_what_is_no_depth_is_named(tmp_path):
    put(tmp_path / "a.png", np.ones((4, 5), np.uint8))
    with pytest.raises(ValueError, match=r"a\.png: uint8.*16 bits"):
        read_depth(tmp_path / "a.png")
    (tmp_path / "a.png").write_bytes(b"nothing")
    with pytest.raises(ValueError, match=r"a\.png"):
        read_depth(tmp_path / "a.png")


# ------------------------------------------------------------------------------ EXR


@pytest.mark.parametrize("kind", EXR_KINDS)
@pytest.mark.parametrize("compression", ["NO", "RLE", "ZIPS", "ZIP", "PIZ", "PXR24"])
def test_exr_images_are_read(tmp_path, kind, compression):
    """Several blocks, of which the last is short."""
    values = np.random.default_rng(0).integers(1, 2000, (37, 21)).astype(kind)
    values[:20] = 7
    path = tmp_path / "a.exr"
    header = {"compression": getattr(OpenEXR, f"{compression}_COMPRESSION")}
    OpenEXR.File(header | {"type": OpenEXR.scanlineimage}, {"Z": values}).write(str(path))
    got = read_exr(path)
    assert got.dtype == np.float32 and np.array_equal(got, values)


def test_the_channel_is_chosen_by_its_name(tmp_path):
    values = np.arange(600, dtype=np.float32).reshape(40, 15)
    path = tmp_path / "a.exr"
    path.write_bytes(exr_bytes({"R": values, "A": 0 * values}))
    assert np.array_equal(read_exr(path, channels=("R",)), values)
    with pytest.raises(ValueError, match=r"a\.exr: .*A, R"):
        read_exr(path)


def test_depth_of_blender_in_all_its_forms(tmp_path):
    """One value as a colour image, layers, and layers as parts of the file."""
    path = tmp_path / "a.exr"
    z = np.arange(600, dtype=np.float32).reshape(40, 15)
    colours = {"R": z, "G": 2 * z, "B": z}
    layers = {f"ViewLayer.Combined.{name}": values for name, values in colours.items()}
    others = layers | {"ViewLayer.Mist.Z": 0 * z, "ViewLayer.Denoising Depth.Z": 0 * z}
    holes = np.where(z % 7, z, np.nan)
    path.write_bytes(exr_bytes(dict.fromkeys("RGB", holes)))
    np.testing.assert_array_equal(read_exr(path), holes)
    for channels in (
        dict.fromkeys("RGBA", z),
        others | {"ViewLayer.Depth.Z": z},
        others | {f"ViewLayer.Depth.{name}": z for name in "RGB"},
    ):
        path.write_bytes(exr_bytes(channels))
        assert np.array_equal(read_exr(path), z), list(channels)
    header = {"compression": OpenEXR.ZIP_COMPRESSION, "type": OpenEXR.scanlineimage}
    parts = {"ViewLayer.Combined": colours, "ViewLayer.Depth": {"Z": z}}
    named = [OpenEXR.Part(header | {"name": name}, dict(parts[name])) for name in parts]
    OpenEXR.File(named).write(str(path))
    assert np.array_equal(read_exr(path), z)
    for channels, message in (
        (colours, "B, G, R"),
        ({"R": holes, "G": holes, "B": holes + 1}, "B, G, R"),
        (layers, "ViewLayer.Combined.B"),
        ({"Depth.left.Z": z, "Depth.right.Z": z}, "Depth.left, Depth.right"),
    ):
        path.write_bytes(exr_bytes(channels))
        with pytest.raises(ValueError, match=message):
            read_exr(path)


SOUND = exr_bytes({"Y": np.arange(600, dtype=np.float32).reshape(40, 15)})
WINDOW = struct.pack("<4i", 0, 0, 14, 39)
TABLE = SOUND.index(b"lineOrder\0lineOrder\0") + 26  # where that of the blocks begins
BROKEN = {
    "no EXR": (b"\x89PNG" + SOUND, ""),
    "empty": (b"", ""),
    "a header without an end": (SOUND[: TABLE - 9], ""),
    "cut": (SOUND[:-9], ""),
    "pixels": (SOUND[:-300] + bytes(40) + SOUND[-260:], ""),
    "huge": (SOUND.replace(WINDOW, struct.pack("<4i", 0, 0, 99999, 99999)), "100 million"),
    "large": (SOUND.replace(WINDOW, struct.pack("<4i", 0, 0, 9999, 9999)), "header claims more"),
    "a part": (SOUND.replace(WINDOW, struct.pack("<4i", 0, 1, 14, 40), 1), "a part of an image"),
}


@pytest.mark.parametrize("kind", BROKEN)
def test_broken_exr_images_are_refused_without_taking_memory(tmp_path, kind):
    data, message = BROKEN[kind]
    path = tmp_path / "a.exr"
    path.write_bytes(data)
    tracemalloc.start()
    with pytest.raises(ValueError, match=rf"a\.exr: .*{message}"):
        read_exr(path)
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert most < 1_000_000


# ------------------------------------------------------------------------------ resizing, writing


FORMS = {
    "array": np.asarray,
    "rotated": np.rot90,
    "mask": np.isnan,
    "channels": lambda depth: np.dstack([depth, -depth]),
    "tensor": torch.from_numpy,
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("shape", [(9, 14), (80, 61)])
def test_fit_depth_takes_the_pixel_under_each_centre(form, shape):
    values = np.random.default_rng(0).uniform(0.5, 6, (37, 53)).astype(np.float32)
    depth = FORMS[form](np.where(values < 2, np.nan, values))
    rows = (np.arange(shape[0]) + 0.5) * depth.shape[0] / shape[0]
    columns = (np.arange(shape[1]) + 0.5) * depth.shape[1] / shape[1]
    expected = np.asarray(depth)[np.ix_(rows.astype(int), columns.astype(int))]
    found = fit_depth(depth, shape)
    assert type(found) is type(depth)
    np.testing.assert_array_equal(np.asarray(found), expected, strict=True)


def test_fit_depth_keeps_the_gradient_and_type_of_a_tensor():
    depth = torch.ones(2, 3, dtype=torch.bfloat16, requires_grad=True)
    fit_depth(depth, (4, 6)).sum().backward()
    assert depth.grad.tolist() == 2 * [3 * [4.0]]


def test_ply_reads_back(tmp_path):
    rng = np.random.default_rng(0)
    points, normals = rng.normal(size=(2, 11, 3)).astype(np.float32)
    colors = rng.integers(0, 256, (11, 3), dtype=np.uint8)
    kinds = {"float": "<f4", "uchar": "u1"}
    for name, extra in {
        "all": {"colors": colors, "normals": normals},
        "bare": {},
        "colors": {"colors": colors},
    }.items():
        write_ply(tmp_path / f"{name}.ply", points, **extra)
        header, body = (tmp_path / f"{name}.ply").read_bytes().split(b"end_header\n", 1)
        head = header.decode().splitlines()
        assert head[:3] == ["ply", "format binary_little_endian 1.0", "element vertex 11"]
        columns = [line.split()[1:] for line in head if line.startswith("property")]
        table = np.frombuffer(body, [(column, kinds[kind]) for kind, column in columns])
        read = lambda *names: np.stack([table[n] for n in names], 1)  # noqa: B023
        assert len(table) == 11 and (read("x", "y", "z") == points).all()
        assert ("nx" in table.dtype.names) == ("normals" in extra)
        assert ("red" in table.dtype.names) == ("colors" in extra)
        assert "colors" not in extra or (read("red", "green", "blue") == colors).all()
        assert "normals" not in extra or (read("nx", "ny", "nz") == normals).all()
    write_ply(tmp_path / "none.ply", np.zeros((0, 3)), np.zeros((0, 3), np.uint8))
    assert b"element vertex 0" in (tmp_path / "none.ply").read_bytes()


def test_fsd_rounds_and_clips_disparities():
    d = [0.0, 0.0004, 0.0005, 1.0, 65.025, 123.4567, 16581.374, 99999.0, np.inf, np.nan, -3.0]
    code = encode_fsd(np.array([d])).astype(np.int64)
    value = (code[..., 0] * 65025 + code[..., 1] * 255 + code[..., 2]) / 1000
    expected = [0, 0, 0.001, 1.0, 65.025, 123.457, 16581.374, 16581.374, 0, 0, 0]
    np.testing.assert_allclose(value, [expected])
    assert code.max() <= 254


def test_a_png_without_finite_depth_has_a_range(tmp_path):
    write_depth(tmp_path / "depth.png", np.array([[np.nan, np.inf]], np.float32))
    code, text = read_png16(tmp_path / "depth.png")
    assert code.tolist() == [[0, 65535]] and (text["near"], text["far"]) == ("1.0", "1.1")
