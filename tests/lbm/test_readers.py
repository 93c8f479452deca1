"""lbm/readers.py: pickles, the files of a sequence, and the four layouts of TAP-Vid."""

import io
import os
import pickle
import struct
import subprocess
import sys
import tracemalloc
import zlib
from collections import OrderedDict
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from lbm_clips import FRAMES, Intruder, content, save, smooth
from lbm_clips import two as two
from PIL import Image

from common.files import index, storage
from common.files.disk import write_bytes
from common.files.images import read_image
from lbm import readers
from lbm.readers import load_frames, load_npy, load_pickle, load_tracks, read_flags, tapvid
from lbm.readers import tapvid_share, within_image


def test_frames_are_sorted_by_number_and_a_macs_leftovers_ignored(two):
    (two / "0000/frames" / "._000.png").write_bytes(b"Mac OS X")
    for t in range(FRAMES):
        (two / "0000/frames" / f"{t:03d}.png").rename(two / "0000/frames" / f"{t + 5}.png")
    last = read_image(two / "0000/frames/12.png")
    assert np.array_equal(load_frames(two / "0000", 8)[-1], last)


def test_unbounded_coordinates_become_hidden(two):
    truth = content(two / "0001")
    truth["coords"][3:6, 4] = np.inf
    save(two / "0001", truth)
    coords, hidden, _ = load_tracks(two / "0001")
    assert np.isfinite(coords).all() and hidden[3:6, 4].all()


def test_cocos_flags_are_unknown_hidden_and_visible():
    visible, known = read_flags(Path("tracks.npz"), np.arange(3))
    assert visible.tolist() == [False, False, True] and known.tolist() == [False, True, True]


def test_points_outside_are_hidden_but_markers_and_those_at_the_border_unknown():
    inside = [(0, 0), (23.9, 15.9)]
    hidden = [(5, 20), (25.1, 5), (-1.1, 5)]
    unknown = [(24, 5), (24.9, 5), (5, 16.5), (-0.9, 5), (-1, -1), (99, 99)]
    points, everywhere = np.float32(inside + hidden + unknown), np.ones(11, bool)
    visible, known = within_image(points, everywhere, everywhere, (16, 24))
    assert visible.tolist() == [1] * 2 + [0] * 9 and known.tolist() == [1] * 5 + [0] * 6


# ------------------------------------------------------------------------------ TAP-Vid


def make_element(seed: int) -> dict:
    """11 frames with 6 points."""
    rng = np.random.default_rng(seed)
    occluded = rng.random((6, 11)) < 0.4
    occluded[0], occluded[1, :3], occluded[1, 3] = True, True, False
    video = np.stack([smooth(rng, 48, 64) for _ in range(11)])
    return {"video": video, "points": rng.random((6, 11, 2)), "occluded": occluded}


def jpegs(video) -> list[bytes]:
    out = []
    for frame in video:
        Image.fromarray(frame).save(buffer := io.BytesIO(), "JPEG", quality=98)
        out.append(buffer.getvalue())
    return out


@pytest.fixture
def sets(tmp_path):
    """One small file set of each layout: {dataset: (root, names in order, seeds in order)}."""
    (tmp_path / "kinetics").mkdir()
    (tmp_path / "robotap").mkdir()

    def dump(name, value):
        (tmp_path / name).write_bytes(pickle.dumps(value))

    dump("tapvid_davis.pkl", {"zebra": make_element(0), "ant": make_element(1)})
    dump("tapvid_rgb_stacking.pkl", [make_element(2), make_element(3)])
    for part, seeds in enumerate(((4, 5), (6,))):
        elements = {f"v{seed}": make_element(seed) for seed in seeds}
        dump(f"robotap/robotap_split{part}.pkl", elements)
        encoded = [element | {"video": jpegs(element["video"])} for element in elements.values()]
        dump(f"kinetics/{part:04d}_of_0010.pkl", encoded)
    stacking = [f"tapvid_rgb_stacking_{number:04d}" for number in (0, 1)]
    kinetics = ["0000_of_0010_0000", "0000_of_0010_0001", "0001_of_0010_0000"]
    return {
        "davis": (tmp_path / "tapvid_davis.pkl", ["ant", "zebra"], [1, 0]),
        "rgb_stacking": (tmp_path / "tapvid_rgb_stacking.pkl", stacking, [2, 3]),
        "kinetics": (tmp_path / "kinetics", kinetics, [4, 5, 6]),
        "robotap": (tmp_path / "robotap", ["v4", "v5", "v6"], [4, 5, 6]),
    }


@pytest.mark.parametrize("kind", ["davis", "kinetics", "robotap", "rgb_stacking"])
@pytest.mark.parametrize("mode", ["first", "strided"])
def test_every_tapvid_layout_gives_its_queries_and_tracks(sets, kind, mode):
    root, names, seeds = sets[kind]
    found = list(tapvid(root, kind, mode))
    assert [name for name, _ in found] == names
    for (_, sample), seed in zip(found, seeds, strict=True):
        element = make_element(seed)
        points, seen = element["points"].astype(np.float32) * 256, ~element["occluded"]
        queries = []  # (track, frame), by the plainest reading of the two rules
        if mode == "first":
            queries = [(n, int(np.flatnonzero(seen[n])[0])) for n in range(6) if seen[n].any()]
        else:
            queries = [(n, t) for t in range(0, 11, 5) for n in range(6) if seen[n, t]]
        ids, times = (np.array(v) for v in zip(*queries, strict=True))
        asked = np.column_stack([times, points[ids, times, ::-1]])
        assert np.array_equal(sample["queries"], asked)
        assert np.array_equal(sample["tracks"], points[ids].swapaxes(0, 1))
        assert np.array_equal(sample["visible"], seen[ids].T)
        assert sample["known"].all() and sample["known"].shape == sample["visible"].shape
        frame = Image.fromarray(element["video"][7])
        frame = np.asarray(frame.resize((256, 256), Image.Resampling.LANCZOS), int)
        assert np.abs(sample["video"][7] - frame).mean() < (8 if kind == "kinetics" else 0.01)


def test_tapvid_shards_and_limits(sets):
    root, names, _ = sets["kinetics"]
    for rank in range(2):
        first, share = tapvid_share(root, "kinetics", "first", rank, 2, None)
        assert (first, [name for name, _ in share]) == [(0, names[:1]), (1, names[1:])][rank]
    assert [name for name, _ in tapvid(root, "kinetics", limit=2)] == names[:2]
    # The folder of the file does as well
    assert [name for name, _ in tapvid(root.parent, "davis")] == ["ant", "zebra"]


def test_a_bad_tapvid_file_is_named_and_runs_no_code(tmp_path):
    with pytest.raises(FileNotFoundError, match=r"nowhere.*robotap_split"):
        next(tapvid(tmp_path / "nowhere", "robotap"))
    with pytest.raises(ValueError, match=r"'tao'.*davis"):
        next(tapvid(tmp_path, "tao"))
    with pytest.raises(ValueError, match="'last'"):
        next(tapvid(tmp_path, "davis", "last"))
    file, marker = tmp_path / "tapvid_davis.pkl", tmp_path / "marker"
    for value, text in (
        ({"cat": make_element(0) | {"video": Intruder(marker)}}, "system"),
        ({"cat": make_element(0) | {"points": np.zeros((6, 11))}}, "'cat'"),
        ({"cat": {"video": 1}}, "'cat'"),
        ({"cat": make_element(0) | {"video": [b"no picture"] * 11}}, "'cat'"),
        (7, "int"),
    ):
        file.write_bytes(pickle.dumps(value))
        with pytest.raises(ValueError, match=rf"tapvid_davis\.pkl.*{text}"):
            next(tapvid(file, "davis"))
    file.write_bytes(pickle.dumps({"cat": make_element(0)})[:-500])
    with pytest.raises(ValueError, match=r"tapvid_davis\.pkl"):
        next(tapvid(file, "davis"))
    assert not marker.exists()


@pytest.mark.parametrize("limit", [None, 0, 5, 1000])
@pytest.mark.parametrize("files", [4, 12])
def test_a_rank_reads_only_the_pickles_of_its_videos(files, limit, tmp_path, monkeypatch):
    monkeypatch.setattr(index, "SLOW", 0)  # so that the list is stored, as that of a large set is
    video = {"video": np.zeros((1, 4, 4, 3), np.uint8), "points": np.zeros((1, 1, 2))}
    video |= {"occluded": np.zeros((1, 1), bool)}
    for number in range(files):
        content = pickle.dumps([video] * (2 + number % 2))
        write_bytes(tmp_path / f"{number:04d}_of_{files:04d}.pkl", content)
    expected = [name for name, _ in readers.tapvid(tmp_path, "kinetics", limit=limit)]
    readers.list_videos(tmp_path, "kinetics")
    opened = []
    load = readers.load_pickle
    monkeypatch.setattr(readers, "load_pickle", lambda it: opened.append(it) or load(it))
    names = []
    for rank in range(8):
        opened.clear()
        first, samples = readers.tapvid_share(tmp_path, "kinetics", "first", rank, 8, limit)
        own = [name for name, _ in samples]
        assert first == len(names) and abs(len(own) - len(expected) / 8) < 1
        assert [path.stem for path in opened] == sorted({name[:-5] for name in own})
        names += own
    assert names == expected


# ---------------------------------------------------------------------------- pickles and npy files


PLAIN = {
    "video": np.arange(24, dtype=np.uint8).reshape(2, 3, 4),
    "points": np.ones((2, 2), np.float32)[:, ::-1],
    "fortran": np.asfortranarray(np.arange(6.0).reshape(2, 3)),
    "swapped": np.arange(24).reshape(2, 3, 4).swapaxes(0, 1),  # neither C nor Fortran order
    "empty": np.zeros((0, 4)),
    "text": np.array(["ab", "c"]),
    "objects": np.array([[1, "a", b"jpeg", None, {}]], object),
    "plain": (1, 2.5, None, True, 1j, ["a", b"c", "é"], {3, 4}),
    "scalars": [np.float64(2), np.bool_(True), np.str_("ab"), np.uint8(3)],
    "ordered": OrderedDict(a=1),
}


def equal(a, b) -> bool:
    if isinstance(a, dict):
        return type(a) is type(b) and a.keys() == b.keys() and all(equal(a[k], b[k]) for k in a)
    if isinstance(a, np.ndarray):
        return a.dtype == b.dtype and np.array_equal(a, b)
    return type(a) is type(b) and a == b


@pytest.mark.parametrize("protocol", range(6))
def test_pickles_of_arrays_and_plain_types_are_read(tmp_path, protocol):
    (tmp_path / "a.pkl").write_bytes(pickle.dumps(PLAIN, protocol))
    assert equal(load_pickle(tmp_path / "a.pkl"), PLAIN)


class Call:
    """Pickles as a call, with a state if one is given, as numpy's own objects do."""

    def __init__(self, function, *args, state=None):
        self.parts = function, args, state

    def __reduce__(self):
        return self.parts


def attacks(marker) -> dict:
    touch = f"open({str(marker)!r}, 'w')"
    return {
        "posix.system": Call(os.system, f"touch {marker}"),
        "builtins.eval": Call(eval, touch),
        "builtins.exec": Call(exec, touch),
        "builtins.getattr": Call(getattr, {}, "keys"),
        "subprocess.Popen": Call(subprocess.Popen, ["touch", str(marker)]),
        "pathlib.Path": Call(Path, "x"),
        "builtins.open": Call(open, str(marker), "w"),
    }


@pytest.mark.parametrize("protocol", [0, 2, 4])
def test_foreign_classes_are_refused_and_nothing_is_executed(tmp_path, protocol):
    marker = tmp_path / "marker"
    for name, attack in attacks(marker).items():
        for value in (attack, {"video": np.zeros(3), "x": [attack]}):
            (tmp_path / "bad.pkl").write_bytes(pickle.dumps(value, protocol))
            with pytest.raises(ValueError, match=rf"bad\.pkl.*refused.*{name.split('.')[1]}"):
                load_pickle(tmp_path / "bad.pkl")
            np.save(tmp_path / "bad.npy", np.array(value, object), allow_pickle=True)
            with pytest.raises(ValueError, match=rf"bad\.npy.*refused.*{name.split('.')[1]}"):
                load_npy(tmp_path / "bad.npy")
            with pytest.raises(ValueError, match=r"bad\.npy.*refused"):
                storage.load_npy(tmp_path / "bad.npy")
    dotted = b"\x80\x04\x8c\x08builtins\x8c\x0ddict.fromkeys\x93."  # an allowed class's attribute
    (tmp_path / "dotted.pkl").write_bytes(dotted)
    with pytest.raises(ValueError, match=r"refused.*dict\.fromkeys"):
        load_pickle(tmp_path / "dotted.pkl")
    assert not marker.exists()
    pickle.loads(pickle.dumps(attacks(marker)["posix.system"]))  # the attack is a real one
    assert marker.exists()


def test_forged_dtypes_do_not_reach_numpy(tmp_path):
    """The flags in a dtype's state decide whether numpy follows raw bytes as pointers; fields can
    hide objects.
    """
    make = np.zeros(0).__reduce__()[0]

    def stored(code, state):
        kind = Call(np.dtype, code, False, True, state=state)
        content = 1, (2,), kind, False, b"A" * 16
        return pickle.dumps(Call(make, np.ndarray, (0,), b"b", state=content))

    (tmp_path / "flags.pkl").write_bytes(stored("U2", (3, "<", None, None, None, 8, 4, 63)))
    array = load_pickle(tmp_path / "flags.pkl")
    assert array.dtype == np.dtype("<U2") and array.dtype.flags == np.dtype("<U2").flags
    fields = {"a": (np.dtype("O"), 0)}
    (tmp_path / "fields.pkl").write_bytes(stored("V8", (3, "|", None, ("a",), fields, 8, 1, 0)))
    with pytest.raises(ValueError, match=r"fields\.pkl.*refused"):
        load_pickle(tmp_path / "fields.pkl")


def test_npy_round_trip(tmp_path):
    for array in (
        *(PLAIN[key] for key in ("video", "points", "text", "fortran")),
        np.arange(3, dtype=">i4"),
        np.float32(3),
        np.zeros((0, 3)),
        np.array([(1, 2.0)], "i4,f8"),
    ):
        np.save(tmp_path / "a.npy", array)
        got = load_npy(tmp_path / "a.npy")
        assert got.dtype == array.dtype and got.shape == array.shape and np.array_equal(got, array)
    np.save(tmp_path / "a.npy", PLAIN, allow_pickle=True)
    assert equal(load_npy(tmp_path / "a.npy"), PLAIN)


def npy_bytes(header: str, body: bytes = b"") -> bytes:
    header = header.encode() + b"\n"
    return b"\x93NUMPY\x01\x00" + struct.pack("<H", len(header)) + header + body


@pytest.mark.parametrize(
    "data",
    [
        npy_bytes(
            "{'descr': '<f4', 'fortran_order': False, 'shape': (100000, 100000, 100000), }",
            b"\0" * 64,
        ),
        npy_bytes("{'descr': '<f4', 'fortran_order': False, 'shape': (3,), }", b"\0" * 11),
        npy_bytes("{'descr': '<f4', 'fortran_order': False, 'shape': (3,), }", b"\0" * 13),
        npy_bytes("{'descr': '<f4', 'fortran_order': False, 'shape': (-1,), }", b"\0" * 8),
        npy_bytes("{'descr': '<f4', 'fortran_order': False, 'shape': (-2, -2), }", b"\0" * 16),
        npy_bytes("{'descr': '|O', 'fortran_order': False, 'shape': (3,), }", b"\0" * 24),
        npy_bytes("{'descr': 'nonsense', 'fortran_order': False, 'shape': (3,), }"),
        npy_bytes("__import__('os').system('true')"),
        b"\x93NUMPY\x09\x00" + b"\0" * 50,
        b"\x93NUMPY\x01\x00\xff\xff{",
        b"",
        b"\x93NUMPY",
        b"PK\x03\x04",
    ],
    ids=lambda data: f"{zlib.crc32(data):08x}",
)
def test_npy_headers_that_lie_are_refused(tmp_path, data):
    (tmp_path / "bad.npy").write_bytes(data)
    with pytest.raises(ValueError, match=r"bad\.npy"):
        load_npy(tmp_path / "bad.npy")


@pytest.mark.parametrize("protocol", [3, 4, 5])
def test_a_pickle_takes_its_size_in_memory_once(protocol, tmp_path):
    videos = [np.full(10**6, number, np.uint8) for number in range(10)]
    (tmp_path / "a.pkl").write_bytes(pickle.dumps(videos, protocol))
    tracemalloc.start()
    loaded = load_pickle(tmp_path / "a.pkl")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert np.array_equal(loaded, videos) and peak < 1.2e7


@pytest.mark.parametrize("protocol", [3, 4, 5])
def test_robotap_has_arrays_of_mediapy(protocol, tmp_path, monkeypatch):
    kind = type("_VideoArray", (np.ndarray,), {"__module__": "mediapy"})
    video = np.arange(24, dtype=np.uint8).reshape(2, 2, 2, 3)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "mediapy", SimpleNamespace(_VideoArray=kind))
        (tmp_path / "split.pkl").write_bytes(pickle.dumps({"video": video.view(kind)}, protocol))
    assert np.array_equal(load_pickle(tmp_path / "split.pkl")["video"], video)


@pytest.mark.parametrize("dtype", ["O8", np.dtype("O")])
@pytest.mark.parametrize("way", ["_frombuffer", "ndarray"])
def test_pickles_cannot_make_pointers_of_bytes(tmp_path, way, dtype):
    given = (np.ndarray, (1,), dtype, b"A" * 8)
    if way == "_frombuffer":
        given = (np.zeros(1).__reduce_ex__(5)[0], b"A" * 8, dtype, (1,), "C")
    (tmp_path / "forged.pkl").write_bytes(pickle.dumps(Call(*given)))
    with pytest.raises(ValueError, match=r"forged\.pkl"):
        load_pickle(tmp_path / "forged.pkl")
