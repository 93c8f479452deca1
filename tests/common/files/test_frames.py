"""common/files/frames.py: the order of frames, which files are photographs, and which depth belongs
to an image: that of its own moment, or none.
"""

import random
import re
import time
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import pytest
from pictures import photo
from PIL import Image

from common.files import frames, storage
from common.files.depth import list_depths
from common.files.frames import list_photographs, pair_with
from common.files.images import write_image


def test_a_folder_lists_its_images_and_names_those_that_cannot_be_read(tmp_path):
    for name in ["2.jpg", "10.JPG", "1.png", "._1.png", "Thumbs.db", "notes.txt"]:
        (tmp_path / name).touch()
    assert [path.name for path in frames.list_frames(tmp_path)] == ["1.png", "2.jpg", "10.JPG"]
    assert frames.unread(tmp_path) == ""
    (tmp_path / "IMG_1.CR2").touch()
    assert "1 image (first: IMG_1.CR2)" in frames.unread(tmp_path)


@pytest.mark.parametrize(
    "names",
    [
        [f"scene1.{i}.jpg" for i in range(1, 13)],
        [f"take2.{i}.png" for i in (1, 6, 11, 16)],
        [f"{take}.{i}.png" for take in (1, 2) for i in (8, 9, 10, 11)],
        [f"{time}.jpg" for time in (0.25, 0.5, 0.75, 1.0, 1.25)],
        [f"{time}.jpg" for time in (17.033, 17.066, 17.1, 17.133)],
        ["1734679699.9.jpg", "1734679700.0.jpg", "1734679700.066667.jpg", "1734679700.1.jpg"],
        [f"{1403636579763555584 + i}.png" for i in range(3)],
        ["a", "a2c", "a12b", "b"],
    ],
)
def test_frames_stand_in_the_order_of_their_numbers(names):
    assert frames.in_order(names[::-1]) == frames.in_order(names[1::2] + names[::2]) == names


@pytest.mark.parametrize(
    "picture, other",
    [
        ("{}.jpg", "{}.png"),  # a mask
        ("{}.bmp", "{}.png"),
        ("{}.png", "{}.tif"),  # depth
        ("{}.png", "{}_mask.png"),
        ("{}.rgb.png", "{}.depth.png"),
        ("{}.jpg", "{}.jpg.png"),
    ],
)
def test_masks_and_maps_beside_the_pictures_are_none_of_them(tmp_path, capsys, picture, other):
    mask = np.zeros((48, 64), np.uint8)
    mask[10:20, 10:30] = 200
    for number in (1, 2, 10):
        write_image(tmp_path / picture.format(number), photo(seed=number))
        write_image(tmp_path / other.format(number), mask)
    (tmp_path / other.format(2)).unlink()
    found = [path.name for path in list_photographs(tmp_path)]
    assert found == [picture.format(number) for number in (1, 2, 10)]
    assert re.search(f"skipped 2 .* {other.format(1)}", capsys.readouterr().out)
    assert list_photographs(tmp_path, once=False) == list_photographs(tmp_path)
    write_image(tmp_path / "1.webp", photo())
    assert tmp_path / "1.webp" in list_photographs(tmp_path, once=False)


@pytest.mark.expensive
def test_many_pictures_with_masks_are_listed_in_no_time(monkeypatch):
    """0.3 s; twice as many must not take four times as long."""
    names = [f"{i:04d}{rest}" for i in range(6000) for rest in (".jpg", "_mask.png")]
    monkeypatch.setattr(storage, "list_files", lambda folder: names)
    start = time.process_time()
    assert len(list_photographs("photographs")) == 6000
    assert time.process_time() - start < 4


# ------------------------------------------------------------------------------ pairing


def clock(pattern, end=None):
    start = datetime(2024, 3, 1, 12, 59, 58)
    return lambda time: (start + timedelta(seconds=time)).strftime(pattern)[:end]


UNIX = 1709296245
# {form: the name for a time in seconds}
NAMES = {
    "date_time_microseconds": clock("%Y%m%d_%H%M%S_%f"),
    "date_time_milliseconds": clock("%Y%m%d_%H%M%S_%f", -3),
    "date_time.fraction": clock("%Y%m%d_%H%M%S.%f"),
    "digits only": clock("%Y%m%d%H%M%S%f", -3),
    "time_milliseconds": clock("%H%M%S_%f", -3),
    "dashes": clock("%Y-%m-%d-%H-%M-%S-%f"),
    "dots": clock("%H.%M.%S.%f", -3),
    "ISO": clock("%Y-%m-%dT%H-%M-%S.%fZ"),
    "time.fraction": clock("%H-%M-%S.%f", -3),
    "seconds_nanoseconds": lambda time: f"{UNIX + int(time)}_{int(time % 1 * 1e9):09}",
    "unpadded nanoseconds": lambda time: f"{UNIX + int(time)}_{int(time % 1 * 1e9)}",
    "Unix seconds": lambda time: f"{UNIX + time:.6f}",
    "Unix milliseconds": lambda time: f"{(UNIX + time) * 1e3:.0f}",
    "Unix nanoseconds": lambda time: f"{(UNIX + time) * 1e9:.0f}",
    "relative seconds": lambda time: f"frame_{time:.3f}",
    "relative milliseconds": lambda time: f"frame_{time * 1e3:06.0f}",
}


def paired(images, depths):
    files = lambda folder, names: [Path(folder, f"{name}.png") for name in names]
    return [it and it.stem for it in pair_with(files("color", images), files("depth", depths))]


@pytest.mark.parametrize("delay", [0, 0.004])
@pytest.mark.parametrize("form", NAMES)
def test_with_dropped_frames_a_pair_is_right_or_missing(form, delay):
    name = NAMES[form]
    for seed in range(8):
        rng = random.Random(seed)
        start, rate = rng.random(), rng.choice([10, 15, 30, 60])
        times = [start + frame / rate + rng.uniform(0, 0.001) for frame in range(150)]
        truth = {name(time): name(time + delay) for time in times if rng.random() > 0.1}
        depths = [name(time + delay) for time in times if rng.random() > 0.1]
        found = dict(zip(truth, paired(truth, depths), strict=True))
        assert not {it: depth for it, depth in found.items() if depth not in (None, truth[it])}
        if rate <= 30 and form != "digits only":  # a float cannot hold 17 digits
            assert sum(map(bool, found.values())) >= 0.85 * len({*truth.values()} & {*depths})


@pytest.mark.parametrize("form", ["date_time_microseconds", "seconds_nanoseconds", "ISO"])
def test_a_burst_gets_no_depth_of_a_later_minute(form):
    images, depths = ([NAMES[form](at + i / 30) for i in range(20)] for at in (0, 60.004))
    assert not any(paired(images, depths))


# {form: the name for a frame number, its time, and whether it is depth}
SERIES = {
    "across a minute": lambda i, time, _: NAMES["time.fraction"](time),
    "two takes": lambda i, time, _: f"{'kitchen' if i < 45 else 'hall'}_{time:.3f}",
    "takes that start again": lambda i, time, _: f"take{i // 45}_{time % 1.5:.3f}",
    "own counters": lambda i, time, is_depth: f"{i + 3 * is_depth:04}_{time:.3f}",
    "marked images": lambda i, time, is_depth: f"{'' if is_depth or i % 5 else 'key_'}{time:.3f}",
}


@pytest.mark.parametrize("form", SERIES)
def test_late_depth_is_paired_completely(form):
    images = [SERIES[form](i, i / 30, False) for i in range(90)]
    depths = [SERIES[form](i, i / 30 + 0.004, True) for i in range(90)]
    assert paired(images, depths) == depths


@pytest.mark.parametrize("digits", [3, 6])
@pytest.mark.parametrize("rate, depth_rate, fewest", [(30, 29.9, 280), (5, 4.9, 50), (30, 10, 90)])
def test_clock_names_are_paired_within_20_ms(rate, depth_rate, fewest, digits):
    def files(folder: str, times: np.ndarray) -> dict[Path, float]:
        clock = lambda it: f"{datetime(2024, 3, 1) + timedelta(seconds=it):%Y%m%d_%H%M%S_%f}"
        return {Path(folder, f"{clock(it)[: 16 + digits]}.png"): it for it in times}

    images = files("color", 0.01 + np.arange(300) / rate)
    depths = files("depth", 0.002 + np.arange(300) / depth_rate)
    found = zip(images.values(), pair_with(list(images), list(depths)), strict=True)
    gaps = [abs(depths[path] - time) for time, path in found if path]
    assert len(gaps) >= fewest and max(gaps) <= max(0.02, 0.25 / rate) + 0.001


NANOSECONDS = [[str(14 * 10**17 + i * 10**8 + late) for i in (1, 2)] for late in (0, 9000)]
TAKE = [[f"20240301_12304{5 + k}_{100000 + 4 * k + 33 * i}" for i in range(90)] for k in (0, 1)]
# {case: (images, depth maps, the map of each image)}
PAIRS = {
    "no numbers": (["cat"], ["bird", "dog"], [None]),
    "other counters": (["0", "2", "4"], ["1", "3", "5"], [None] * 3),
    "too late": (
        ["1700000000.00", "1700000000.10", "1700000000.20"],
        ["1700000000.00", "1700000000.15", "1700000000.21"],
        ["1700000000.00", None, "1700000000.21"],
    ),
    "nanoseconds": (*NANOSECONDS, NANOSECONDS[1]),
    "milliseconds after each stream's start": (*TAKE, TAKE[1]),
    "a confidence": (["00"], ["frame_00", "depth_conf_00"], ["frame_00"]),
    **{
        f"the exact name and {other}": (["00"], ["00", f"00_{other}"], ["00"])
        for other in ("disparity", "conf", "depth_vis", "depth_raw", "depth_mask")
    },
}


@pytest.mark.parametrize("case", PAIRS)
def test_nothing_is_paired_by_guessing(case):
    images, depths, expected = PAIRS[case]
    assert paired(images, depths) == paired(images, depths[::-1]) == expected


def test_a_tie_names_both_files():
    with pytest.raises(ValueError, match=r"aligned_depth_00.*raw_depth_00"):
        paired(["00"], ["aligned_depth_00", "raw_depth_00"])


@pytest.mark.parametrize(("preview", "depth"), [("00", "00_depth"), ("00_depth", "00")])
def test_depth_wins_over_its_preview(preview, depth, tmp_path):
    folder = tmp_path / "depth"
    folder.mkdir()
    Image.new("RGB", (8, 6), "orange").save(folder / f"{preview}.png")
    np.save(folder / f"{depth}.npy", np.full((6, 8), 1.5, np.float32))
    maps = list(list_depths(folder).values())
    assert pair_with([Path("00.jpg")], maps) == [folder / f"{depth}.npy"]
