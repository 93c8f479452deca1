"""Videos that are not files: URLs, pipes and patterns. And forking after a video has been read."""

import os
import subprocess
import sys
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socket import create_server
from threading import Thread

import numpy as np
import pytest
import runs
from PIL import Image
from videos import make_video, moving

from common.files.video import VideoReader, read_video

IMAGES = moving(6)
FRONT = {"movflags": "+faststart"}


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
        assert VideoReader(source).count() == 6


def test_a_trimmed_video_at_a_url_is_not_damaged(url, tmp_path, capsys):
    make_video(tmp_path / "a.mp4", IMAGES, times=np.arange(-2, 4) / 25, muxer=FRONT)
    assert len(list(read_video(f"{url}/a.mp4"))) == 4
    assert not capsys.readouterr().out


def test_a_url_that_fails_is_named(url, monkeypatch):
    with pytest.raises(ValueError, match=f"{url}/a.mp4: .*404"):
        VideoReader(f"{url}/a.mp4")
    monkeypatch.setattr("common.files.video._TIMEOUT", 0.1)
    with create_server(("127.0.0.1", 0)) as silent, pytest.raises(ValueError, match="no answer"):
        VideoReader(f"http://127.0.0.1:{silent.getsockname()[1]}/a.mp4")


def test_pi3_reads_a_url(url, tmp_path):
    make_video(tmp_path / "a.mkv", IMAGES)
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
    assert len(list(read_video(name))) == 6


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
    path = make_video(tmp_path / "a.mp4", IMAGES, colorspace=9, color_primaries=9, color_trc=18)
    command = [sys.executable, "-c", FORK.format(reading), path]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True)
