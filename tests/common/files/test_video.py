"""common/files/video.py: reading videos from files, URLs, pipes and patterns, and writing them."""

import os
import re
import resource
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socket import create_server
from threading import Thread
from time import sleep

import av
import cv2
import numpy as np
import pytest
import runs
from PIL import Image
from runs import ROOT
from videos import difference, make_video, moving

from common.files.video import Mp4Writer, VideoReader, is_video, read_video

IMAGES = moving(12)
TIMES = [0, 0.033, 0.067, 0.1, 0.233, 0.367, 0.5, 0.633]  # from 30 to 7.5 frames per second
FRONT = {"movflags": "+faststart"}
BT709 = {"colorspace": 1, "color_primaries": 1, "color_trc": 1}


def with_opencv(path) -> list[np.ndarray]:
    video = cv2.VideoCapture(str(path))
    images = []
    while video.grab():
        images.append(video.retrieve()[1][..., ::-1])
    return images


def times_of(path) -> list[float]:
    return [frame.time for frame in VideoReader(path).frames()]


def packets_of(path) -> list[av.Packet]:
    with av.open(path) as container:
        return list(container.demux())


# ------------------------------------------------------------------------------ reading


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("a.mp4", {}),
        ("a.mp4", BT709),
        ("a.mp4", {"color_range": 2}),
        ("a.mp4", {"pix_fmt": "yuv420p10le"}),
        ("a.mp4", {"matrix": (0, 1, -1, 0)}),
        ("a.mp4", {"codec": "mpeg4"}),
        ("a.mkv", {}),
        ("a.ts", {}),
        ("a.avi", {}),
        ("a.avi", {"codec": "mjpeg"}),
        ("a.h264", {}),
        ("a.mxf", {"codec": "mpeg2video"}),
        ("a.webm", {"codec": "libvpx-vp9"}),
    ],
)
def test_ordinary_files_give_the_frames_of_opencv(name, settings, tmp_path, capsys):
    """Stored labels refer to the frames that earlier versions read with OpenCV."""
    path = make_video(tmp_path / name, IMAGES, **settings)
    assert np.array_equal(list(read_video(path)), with_opencv(path))
    video = VideoReader(path)
    assert (video.count(), video.fps) == (12, 25)
    assert video.length == (12 if name == "a.mp4" else None)
    assert times_of(path) == pytest.approx(np.arange(12) / 25)
    assert not capsys.readouterr().out


@pytest.mark.slow  # FFmpeg takes seconds to compute the colour table
@pytest.mark.parametrize("transfer", [16, 18], ids=["pq", "hlg"])
def test_hdr_is_tone_mapped_as_by_opencv(transfer, tmp_path):
    tags = {"colorspace": 9, "color_primaries": 9, "color_trc": transfer}
    path = make_video(tmp_path / "a.mp4", IMAGES[:2], pix_fmt="yuv420p10le", **tags)
    found = list(read_video(path))
    assert difference(found, with_opencv(path)) < 1 and difference(found, IMAGES[:2]) > 10


@pytest.mark.parametrize(
    ("name", "size", "settings"),
    [
        ("a.mts", (48, 64), {"options": {"flags": "+ildct+ilme", "crf": "10"}}),
        ("a.dv", (576, 720), {"codec": "dvvideo"}),
        ("a.mp4", (64, 64), {"codec": "libsvtav1", "options": {"crf": "10", "preset": "12"}}),
    ],
    ids=["interlaced", "dv", "av1"],
)
def test_formats_that_some_versions_of_opencv_misread(name, size, settings, tmp_path):
    images = moving(3, *size)
    with ThreadPoolExecutor(1) as pool:  # as root, SVT-AV1 gives its thread real-time priority
        path = pool.submit(make_video, tmp_path / name, images, **settings).result()
    assert difference(list(read_video(path)), images) < 6
    assert VideoReader(path).fps == 25


@pytest.mark.parametrize("is_transposed", [False, True])
@pytest.mark.parametrize("x_sign", [1, -1])
@pytest.mark.parametrize("y_sign", [1, -1])
def test_the_display_matrix_rotates_and_mirrors(is_transposed, x_sign, y_sign, tmp_path):
    matrix = (0, y_sign, x_sign, 0) if is_transposed else (x_sign, 0, 0, y_sign)
    path = make_video(tmp_path / "a.mp4", IMAGES[:1], matrix=matrix)
    y, x = np.mgrid[:48, :64]
    a, b, c, d = matrix
    column, row = a * x + c * y, b * x + d * y
    expected = np.zeros((np.ptp(row) + 1, np.ptp(column) + 1, 3))
    expected[row - row.min(), column - column.min()] = IMAGES[0]
    assert difference(next(read_video(path)), expected) < 6
    assert VideoReader(path).size == expected.shape[:2]


@pytest.mark.parametrize(
    ("aspect", "matrix", "stored", "shown"),
    [
        (Fraction(3, 2), (1, 0, 0, 1), (48, 64), (48, 96)),
        (Fraction(8, 9), (1, 0, 0, 1), (48, 64), (54, 64)),
        (Fraction(3, 2), (0, 1, -1, 0), (64, 48), (96, 48)),
    ],
)
def test_pixels_that_are_not_square(aspect, matrix, stored, shown, tmp_path, capsys):
    path = make_video(tmp_path / "a.mp4", IMAGES[:1], sample_aspect_ratio=aspect, matrix=matrix)
    image = next(read_video(path))
    assert image.shape[:2] == stored and "not square: coordinates" in capsys.readouterr().out
    video = VideoReader(path, square_pixels=True)
    assert "not square: frames are stretched" in capsys.readouterr().out
    assert video.size == video.display_size == shown
    upright = np.rot90(IMAGES[0], -1) if matrix[1] else IMAGES[0]
    assert difference(next(video.frames()).image, cv2.resize(upright, shown[::-1])) < 6


@pytest.mark.parametrize("name", ["a.mp4", "a.mkv", "a.ts"])
def test_times_and_seeking_with_a_variable_rate(name, tmp_path):
    path = make_video(tmp_path / name, IMAGES[:8], 30, times=TIMES, gop_size=3)
    video = VideoReader(path)
    frames = list(video.frames())
    assert [frame.time for frame in frames] == pytest.approx(TIMES, abs=1e-3)
    for frame in frames:
        assert np.array_equal(next(video.seek(frame.time)), frame.image), frame.number
    chosen = list(video.frames(range(1, 100, 3)))
    assert [frame[:2] for frame in chosen] == [frame[:2] for frame in frames[1::3]]
    assert np.array_equal(chosen[1].image, frames[4].image)


def test_joined_recordings_keep_one_clock_and_one_size(tmp_path):
    first = make_video(tmp_path / "a.ts", IMAGES)
    larger = [cv2.resize(image, (128, 96)) for image in IMAGES]
    second = make_video(tmp_path / "b.ts", larger, pix_fmt="yuv444p")
    (tmp_path / "c.ts").write_bytes(first.read_bytes() + second.read_bytes())
    assert times_of(tmp_path / "c.ts") == pytest.approx(np.arange(24) / 25)
    assert difference(list(read_video(tmp_path / "c.ts")), IMAGES + IMAGES) < 6


def test_the_length_of_a_trimmed_video_needs_no_decoding(tmp_path, capsys):
    """An edit list hides the frames before time 0."""
    path = make_video(tmp_path / "a.mp4", IMAGES, times=np.arange(-4, 8) / 25)
    assert VideoReader(path).length == 8
    assert np.array_equal(list(read_video(path)), with_opencv(path)) and len(times_of(path)) == 8
    assert not capsys.readouterr().out


@pytest.mark.parametrize("name", ["a.mp4", "a.mkv", "a.avi"])
def test_a_file_that_is_cut_short_gives_its_whole_frames(name, tmp_path, capsys):
    muxer = FRONT if name == "a.mp4" else None
    path = make_video(tmp_path / name, moving(40), codec="mjpeg", muxer=muxer)
    whole = list(read_video(path))
    assert not capsys.readouterr().out
    packet = packets_of(path)[25]
    path.write_bytes(path.read_bytes()[: packet.pos + packet.size // 2])
    assert np.array_equal(list(read_video(path)), whole[:25])
    if name != "a.mkv":  # whose reader drops the rest of a frame without an error
        assert f"WARNING: {path}" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "number", "before"),
    [("a.mp4", 0, 0), ("a.mp4", 5, 0), ("a.avi", 0, 0), ("a.avi", 5, 0), ("a.avi", 5, 8)],
)
def test_no_frame_gets_the_number_of_a_damaged_one(name, before, number, tmp_path):
    """before: how many bytes of the container's header for that frame are lost too."""
    path = make_video(tmp_path / name, IMAGES, codec="mjpeg")
    whole = list(read_video(path))
    packet = packets_of(path)[number]
    content = bytearray(path.read_bytes())
    content[packet.pos - before : packet.pos + packet.size] = bytes(before + packet.size)
    path.write_bytes(content)
    found = []
    with pytest.raises(ValueError, match=name):
        found.extend(read_video(path))
    assert np.array_equal(found, whole[:number])


def test_an_avi_with_dropped_frames_is_not_damaged(tmp_path, capsys):
    """It has an empty chunk for each."""
    path = make_video(tmp_path / "a.avi", IMAGES[:4], codec="mjpeg", times=[0, 0.04, 0.2, 0.24])
    assert difference(list(read_video(path)), IMAGES[:4]) < 6
    assert not capsys.readouterr().out


def test_a_recording_may_begin_between_two_key_frames(tmp_path):
    path = make_video(tmp_path / "a.ts", IMAGES, options={"g": "6", "bf": "0", "sc_threshold": "0"})
    content = path.read_bytes()
    packets = packets_of(path)
    path.write_bytes(content[: packets[0].pos] + content[packets[2].pos :])
    assert difference(list(read_video(path)), IMAGES[6:]) < 6


def test_a_video_that_turns_midway_is_refused(tmp_path):
    first = make_video(tmp_path / "a.ts", IMAGES)
    second = make_video(tmp_path / "b.ts", [np.rot90(image) for image in IMAGES])
    (tmp_path / "c.ts").write_bytes(first.read_bytes() + second.read_bytes())
    with pytest.raises(ValueError, match=r"c\.ts.* 12"):
        list(read_video(tmp_path / "c.ts"))


def test_files_that_are_no_videos_are_named(tmp_path):
    whole = make_video(tmp_path / "a.mp4", IMAGES).read_bytes()
    (tmp_path / "cut.mp4").write_bytes(whole[:-900])
    (tmp_path / "empty.mp4").touch()
    (tmp_path / "notes.txt").write_text("a line of text\n" * 500)
    for name, reason in (
        ("cut.mp4", "damaged"),
        ("empty.mp4", "damaged or truncated"),
        ("notes.txt", "no video stream"),
        ("missing.mp4", "No such file"),
    ):
        with pytest.raises(ValueError, match=f"{name}: .*{reason}"):
            next(read_video(tmp_path / name))


def test_an_unknown_suffix_is_told_apart_by_content(tmp_path):
    make_video(tmp_path / "a.mp4", IMAGES).rename(tmp_path / "a.lrv")
    Image.fromarray(IMAGES[0]).save(tmp_path / "a.tga")
    names = ["a.lrv", "a.MXF", "a.h264", "a.tga", "a.gif", "a.png"]
    assert [name for name in names if is_video(tmp_path / name)] == names[:3]


@pytest.mark.expensive
def test_pyav_is_imported_late_and_its_absence_has_a_remedy(tmp_path, monkeypatch):
    code = "import sys, common.files.video; assert {'cv2', 'av'} & set(sys.modules) == {'cv2'}"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
    monkeypatch.setitem(sys.modules, "av", None)
    with pytest.raises(ValueError, match=r"PyAV.*pip install"):
        VideoReader(tmp_path / "a.mp4")


FORK = """
import gc, os, signal, sys
from common.files.video import VideoReader, read_video
gc.disable()
path = sys.argv[1]
{}
if os.fork() == 0:
    signal.alarm(30)
    gc.collect()
    os._exit(0)
sys.exit(os.wait()[1] != 0)
"""


@pytest.mark.expensive
@pytest.mark.parametrize(
    "reading",
    [
        "next(read_video(path))",
        pytest.param("list(read_video(path))", marks=pytest.mark.slow),
        pytest.param("next(VideoReader(path).seek(0))", marks=pytest.mark.slow),
    ],
)
def test_a_forked_process_can_collect_garbage_after_hdr(reading, tmp_path):
    path = make_video(tmp_path / "a.mp4", IMAGES[:6], colorspace=9, color_primaries=9, color_trc=18)
    command = [sys.executable, "-c", FORK.format(reading), path]
    subprocess.run(command, cwd=ROOT, check=True)


# ------------------------------------------------------------------------------ other sources


@pytest.fixture
def url(tmp_path, monkeypatch):
    """The address of a local server for tmp_path."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("name", ["a.mp4", "a.mkv", "a.ts"])
def test_a_url_gives_the_frames_of_the_file(name, url, tmp_path):
    path = make_video(tmp_path / name, IMAGES, muxer=FRONT if name == "a.mp4" else None)
    for source in (f"{url}/{name}?key=a//b", Path(f"{url}/{name}"), path.as_uri()):
        assert np.array_equal(list(read_video(source)), list(read_video(path)))
        assert VideoReader(source).count() == 12


def test_a_trimmed_video_at_a_url_is_not_damaged(url, tmp_path, capsys):
    make_video(tmp_path / "a.mp4", IMAGES, times=np.arange(-2, 10) / 25, muxer=FRONT)
    assert len(list(read_video(f"{url}/a.mp4"))) == 10
    assert not capsys.readouterr().out


def test_a_url_that_fails_is_named(url, monkeypatch):
    with pytest.raises(ValueError, match=f"{url}/a.mp4: .*404"):
        VideoReader(f"{url}/a.mp4")
    monkeypatch.setattr("common.files.video._TIMEOUT", 0.1)
    with create_server(("127.0.0.1", 0)) as silent, pytest.raises(ValueError, match="no answer"):
        VideoReader(f"http://127.0.0.1:{silent.getsockname()[1]}/a.mp4")


def test_pi3_reads_a_url(url, tmp_path):
    make_video(tmp_path / "a.mkv", IMAGES[:6])
    options = ["--checkpoint", "small", "--interval", "3", "--out", str(tmp_path / "out")]
    runs.script("pi3/infer.py", f"{url}/a.mkv", *options)
    assert np.load(tmp_path / "out/cameras.npz")["names"].tolist() == ["000000", "000003"]


def test_a_pipe_is_opened_once(tmp_path):
    path = make_video(tmp_path / "a.mkv", IMAGES[:2])
    reading, writing = os.pipe()
    os.write(writing, path.read_bytes())
    os.close(writing)
    assert np.array_equal(list(read_video(f"pipe:{reading}")), list(read_video(path)))
    os.close(reading)


@pytest.mark.parametrize(("pattern", "start"), [("%06d.png", 0), ("frame%u.bmp", 1)])
def test_a_pattern_gives_its_images(pattern, start, tmp_path):
    for number, image in enumerate(IMAGES, start):
        Image.fromarray(image).save(tmp_path / (pattern % number))
    assert np.array_equal(list(read_video(tmp_path / pattern)), IMAGES)
    with pytest.raises(ValueError, match=r"other%d.png: .*No such file"):
        VideoReader(tmp_path / "other%d.png")
    Image.fromarray(IMAGES[3]).save(tmp_path / pattern)  # a file of that name comes first
    assert np.array_equal(list(read_video(tmp_path / pattern)), IMAGES[3:4])


@pytest.mark.parametrize("name", ["take:1.mp4", "file:a.mp4", "%06d.mp4"])
def test_an_existing_file_comes_first(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="No such file"):
        VideoReader(name)
    make_video(tmp_path / "b.mp4", IMAGES).rename(name)
    assert len(list(read_video(name))) == 12


# ------------------------------------------------------------------------------ writing


def write(path, images, fps=25.0, times=None):
    with Mp4Writer(path, images[0].shape[:2], fps) as writer:
        for image, time in zip(images, times or [None] * len(images), strict=True):
            writer.write(image, time)
    return path


@pytest.mark.parametrize("fps", [30000 / 1001, 12.5, 0.2, 90_000])
def test_a_written_video_is_h264_with_its_index_at_the_front(fps, tmp_path):
    path = write(tmp_path / "a.mp4", IMAGES, fps)
    with av.open(path) as container:
        stream = container.streams.video[0]
        assert (stream.codec_context.name, stream.codec_context.pix_fmt) == ("h264", "yuv420p")
    content = path.read_bytes()
    assert content.index(b"moov") < content.index(b"mdat")
    assert VideoReader(path).fps == pytest.approx(fps)
    assert difference(with_opencv(path), IMAGES) < 6


def test_colours_and_times_are_written_as_given(tmp_path):
    colours = [(255, 0, 0), (0, 255, 0), (0, 0, 255), (0, 0, 0), (255, 255, 255), (200, 90, 20)]
    images = [np.full((720, 1280, 3), colour, np.uint8) for colour in colours]
    path = write(tmp_path / "a.mp4", images, 30, TIMES[:6])
    assert np.abs(np.subtract([image[9, 9] for image in read_video(path)], colours)).max() <= 3
    assert times_of(path) == pytest.approx(TIMES[:6])


@pytest.mark.parametrize(
    ("size", "written"),
    [((47, 63), (48, 64)), ((1, 1), (2, 2)), ((48, 8200), (48, 8200)), ((32, 32768), (16, 16384))],
)
def test_any_size_is_made_one_that_h264_allows(size, written, tmp_path, capsys):
    image = moving(1, *size)[0]
    found = next(read_video(write(tmp_path / "a.mp4", [image])))
    assert found.shape[:2] == written
    if size[1] > 16384:
        assert "16384 x 16" in capsys.readouterr().out
    else:
        assert difference(found[: size[0], : size[1]], image) < 6


@pytest.mark.parametrize("name", ["12:30.mp4", "concat:a.mp4", "100%d ü 照.mp4", "-a.mp4"])
@pytest.mark.filterwarnings("error")
def test_a_name_is_only_ever_a_file(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(name, IMAGES)
    assert [path.name for path in tmp_path.iterdir()] == [name]
    assert len(list(read_video(name))) == VideoReader(name).count() == 12


@pytest.mark.parametrize("count", [3, 300], ids=["when closing", "when writing"])
@pytest.mark.parametrize("missing", [1, 1000, 6000])
def test_a_full_disk_is_an_error_and_leaves_no_file(count, missing, tmp_path):
    images = list(np.random.default_rng(0).integers(0, 256, (count, 48, 64, 3), np.uint8))
    path = write(tmp_path / "a.mp4", images)
    room = (path.stat().st_size - missing) // (3 if missing == 6000 else 1)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (room, limits[1]))
    try:
        with pytest.raises(OSError, match=re.escape(f"{path}: cannot write this video: File too")):
            write(path, images)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert not path.exists()


def test_an_interrupted_video_plays_up_to_there(tmp_path):
    with pytest.raises(KeyboardInterrupt), Mp4Writer(tmp_path / "a.mp4", (48, 64), 25) as writer:
        writer.write(IMAGES[0])
        raise KeyboardInterrupt
    assert len(with_opencv(tmp_path / "a.mp4")) == 1


def test_reading_and_writing_in_worker_threads(tmp_path):
    frames = VideoReader(make_video(tmp_path / "a.mp4", IMAGES)).frames()
    with Mp4Writer(tmp_path / "b.mp4", (48, 64), 25) as writer:
        with ThreadPoolExecutor(1) as reading, ThreadPoolExecutor(1) as writing:
            pending = [reading.submit(next, frames) for _ in IMAGES]
            written = [writing.submit(writer.write, job.result().image) for job in pending]
        assert not any(job.exception() for job in written)
    assert difference(list(read_video(tmp_path / "b.mp4")), IMAGES) < 8


def test_a_video_is_not_finished_while_a_thread_encodes(tmp_path, monkeypatch):
    """As after a second Ctrl-C, which ends the wait for that thread. FFmpeg would crash."""
    encode, order, entered = Mp4Writer._encode, [], threading.Event()

    def slowly(writer, frame):
        entered.set()
        sleep(0.2 if frame else 0)
        order.append("frame" if frame else "end")
        encode(writer, frame)

    monkeypatch.setattr(Mp4Writer, "_encode", slowly)
    with ThreadPoolExecutor(1) as pool, Mp4Writer(tmp_path / "a.mp4", (48, 64), 25) as writer:
        pool.submit(writer.write, IMAGES[0])
        entered.wait()
    assert order == ["frame", "end"]
    with pytest.raises(ValueError, match="closed"):
        writer.write(IMAGES[0])
