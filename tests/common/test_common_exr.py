"""EXR depth maps of every kind that programs write, and damaged ones."""

import struct
import tracemalloc

import numpy as np
import OpenEXR
import pytest
from open_scenes import EXR_KINDS, exr_bytes

from common.files.depth import read_exr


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
    with pytest.raises(ValueError, match=r"a\.exr: .*channels A, R, expected only one, or Y"):
        read_exr(path)


def test_depth_of_blender_in_all_its_forms(tmp_path):
    """One value as a colour image, layers, and layers as parts of the file."""
    path = tmp_path / "a.exr"
    z = np.arange(600, dtype=np.float32).reshape(40, 15)
    colours = {"R": z, "G": 2 * z, "B": z}
    layers = {f"ViewLayer.Combined.{name}": values for name, values in colours.items()}
    others = layers | {"ViewLayer.Mist.Z": 0 * z, "ViewLayer.Denoising Depth.Z": 0 * z}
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
        (colours, "channels B, G, R, expected only one"),
        (layers, "channels ViewLayer.Combined.B, .*, expected only one"),
        ({"Depth.left.Z": z, "Depth.right.Z": z}, "several depth layers, Depth.left, Depth.right"),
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
    "huge": (
        SOUND.replace(WINDOW, struct.pack("<4i", 0, 0, 99999, 99999)),
        "the limit is 100 million",
    ),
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
