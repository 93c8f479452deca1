"""Videos and photos of cameras and phones through each infer.py."""

import csv
import json
import math
import re
import shutil
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
from pictures import PHONE_JPEGS, photo
from PIL import Image
from repetitions import one_of
from runs import script
from systems import NAMES
from videos import make_video, moving

from common.files.video import VideoReader
from common.images import read_image, read_video, write_image
from lbm import infer as lbm_infer
from moge.inference.video import write_video

SMALL = ["--checkpoint", "small"]
TIMES = [0, 0.033, 0.067, 0.2, 0.333]


@pytest.fixture
def clip(tmp_path) -> Path:
    """64 x 48 pixels that a player shows as 128 x 48, at a variable rate, with an odd suffix."""
    path = make_video(tmp_path / "a.mp4", moving(5), times=TIMES, sample_aspect_ratio=Fraction(2))
    return path.rename(tmp_path / "12:30.lrv")


def check_drawn(path: Path, width: int) -> None:
    frames = list(VideoReader(path).frames())
    assert [frame.time for frame in frames] == pytest.approx(TIMES)
    assert frames[0].image.shape[1] == width


@pytest.mark.expensive
def test_lbm_keeps_stored_coordinates_and_draws_as_a_player_shows(clip, tmp_path):
    (tmp_path / "points.csv").write_text("0, 50.5, 20.5\n3, 10, 10")
    words = ["lbm/infer.py", clip, *SMALL, "--csv", "--backward", "--points"]
    output = script(*words, tmp_path / "points.csv", "--out", tmp_path)
    assert output.count("stored 64 x 48") == 1
    stored = np.load(tmp_path / "tracks.npz")
    assert stored["times"] == pytest.approx(TIMES) and stored["pixel_aspect"] == 2
    assert stored["tracks"][0, 0].tolist() == [50.5, 20.5]
    header, *rows = csv.reader((tmp_path / "tracks.csv").read_text().splitlines())
    assert header == ["frame", "point", "x", "y", "visible", "time"]
    assert [float(row[-1]) for row in rows[::2]] == pytest.approx(TIMES)
    points = lbm_infer.read_points(tmp_path / "tracks.csv", lbm_infer.Video(clip))
    assert points[:, 0].tolist() == np.repeat(range(5), 2).tolist()

    check_drawn(tmp_path / "tracks.mp4", 128)
    plain = next(VideoReader(clip, square_pixels=True).frames()).image
    change = np.abs(np.float32(next(read_video(tmp_path / "tracks.mp4"))) - plain).sum(-1)
    assert change[18:23, 99:104].max() > 100 > change[18:23, 48:53].max()  # the dot at (101, 20.5)


def test_lbm_finds_the_last_frame_with_and_without_an_index(tmp_path):
    for name in ("a.mp4", "a.mkv"):
        path = make_video(tmp_path / name, moving(5))
        for video, length in ((lbm_infer.Video(path), 5), (lbm_infer.Video(path, 3), 3)):
            assert video.has_frame(length - 1) and not video.has_frame(length)


@pytest.mark.expensive
def test_moge_finds_the_field_of_view_that_a_player_shows(clip, tmp_path):
    output = script("moge/infer.py", clip, *SMALL, "--fov_x", 90, "--out", tmp_path / "out")
    assert "64 x 48 to 128 x 48" in output
    (folder,) = (tmp_path / "out").glob("12*")
    fov = json.loads((folder / "fov.json").read_text())
    assert fov["fov_y"] == pytest.approx(2 * math.degrees(math.atan(48 / 128)), abs=0.3)
    assert np.load(folder / "times.npy") == pytest.approx(TIMES)
    check_drawn(folder / "depth_vis.mp4", np.load(folder / "depth/000004.npy").shape[1])


def test_moge_uses_a_video_that_is_damaged_after_its_first_frame(tmp_path, capsys):
    path = make_video(tmp_path / "a.mp4", moving(40), codec="mjpeg")
    content = bytearray(path.read_bytes())
    start = content.index(b"\xff\xd9") + 2  # the end of the first JPEG
    stop = content.rindex(b"moov") - 4
    content[start:stop] = bytes(stop - start)
    path.write_bytes(content)

    def infer(image, fov_x):
        return {"depth": np.ones(image.shape[:2], np.float32)}

    assert write_video(tmp_path, path, infer, lambda image: image, 60, False).startswith("1 frame ")
    assert re.search(r"WARNING: .*a\.mp4.* 1 ", capsys.readouterr().out)


@pytest.mark.expensive
def test_pi3_exports_square_pixels_and_times(clip, tmp_path):
    options = ["--interval", 2, "--pixel_limit", 3000, "--colmap", "--out", tmp_path]
    assert "not square" in script("pi3/infer.py", clip, *SMALL, *options)
    stored = np.load(tmp_path / "cameras.npz")
    assert stored["names"].tolist() == ["000000", "000002", "000004"]
    assert stored["times"] == pytest.approx(TIMES[::2])
    assert read_image(tmp_path / "colmap/images/000002.png").shape == (48, 128, 3)


# ------------------------------------------------------------------------------ photos


INPUTS = {
    "lbm": "{0}/left --grid 2 --no_video",
    "stereo": "{0}/left {0}/right --iters 1 --scale 1 --format npz",
    "moge": "{0}/left --num_tokens 16 --fov_x 60",
    "pi3": "{0}/left --pixel_limit 1200",
    "mvdiff": "{0}/left --steps 1 --assume_foreground",
}


@pytest.mark.expensive
@pytest.mark.parametrize("system", one_of(["lbm", "stereo", "moge"], "moge"))
def test_labels_of_other_images_with_the_same_names_are_refused(tmp_path, system):
    def label(name: str, code: int = 0) -> str:
        words = [*INPUTS[system].format(tmp_path / name).split(), "--checkpoint", "small"]
        words += ["--out", tmp_path / "out", "--labels", tmp_path / "labels"]
        return script(f"{system}/infer.py", *words, code=code)

    def labels() -> dict[Path, bytes]:
        return {it: it.read_bytes() for it in (tmp_path / "labels").rglob("*") if it.is_file()}

    for seed, name in enumerate(["week1", "week2"]):
        for file in ("left/0.png", "left/1.png", "right/0.png", "right/1.png"):
            write_image(tmp_path / name / file, photo(64, 32, seed))
    label("week1")
    shutil.copytree(tmp_path / "week1", tmp_path / "copy")
    label("copy")
    shutil.rmtree(tmp_path / "copy")
    before = labels()
    error = label("week2", code=2).splitlines()[-1]
    assert str(tmp_path / "week2") in error and "--labels" in error
    assert labels() == before


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_a_phones_jpeg_gives_the_results_of_its_upright_pixels(name, tmp_path):
    results = []
    for ending in ("jpg", "png"):
        folder, out = tmp_path / ending / "left", tmp_path / ending / "out"
        folder.mkdir(parents=True)
        for kind, content in PHONE_JPEGS.items():
            (tmp_path / "a.jpg").write_bytes(content)
            if ending == "jpg":
                shutil.copy(tmp_path / "a.jpg", folder / f"{kind}.jpg")
            else:
                Image.fromarray(read_image(tmp_path / "a.jpg")).save(folder / f"{kind}.png")
        shutil.copytree(folder, folder.with_name("right"))
        words = INPUTS[name].format(folder.parent).split()
        script(f"{name}/infer.py", *words, "--checkpoint", "small", "--out", out)
        # mvdiff's results are its images. Those of the others have the inputs' names in captions
        files = sorted(out.rglob("rgb_*.png" if name == "mvdiff" else "*.np[yz]"))
        results.append([content_of(path) for path in files])
    assert results[0]
    np.testing.assert_equal(*results)


def content_of(path):
    if path.suffix == ".png":
        return np.asarray(Image.open(path))
    if path.suffix == ".npy":
        return np.load(path)
    return {key: value for key, value in np.load(path).items() if value.dtype.kind in "bfiu"}
