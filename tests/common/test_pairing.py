"""An image gets the depth of its own moment, or none; a tie between files is refused."""

import random
from datetime import datetime, timedelta
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from common.files.depth import list_depths
from common.files.frames import pair_with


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


@pytest.mark.parametrize("other", ["00_disparity", "00_conf", "00_depth_vis", "00_depth_raw"])
def test_the_exact_name_wins(other):
    assert paired(["00"], ["00", other]) == paired(["00"], [other, "00"]) == ["00"]


def test_a_tie_names_both_files():
    with pytest.raises(ValueError, match=r"aligned_depth_00.*raw_depth_00"):
        paired(["00"], ["aligned_depth_00", "raw_depth_00"])


def test_names_without_numbers_do_not_match_each_other():
    assert paired(["cat"], ["bird", "dog"]) == [None]


@pytest.mark.parametrize(("preview", "depth"), [("00", "00_depth"), ("00_depth", "00")])
def test_depth_wins_over_its_preview(preview, depth, tmp_path):
    folder = tmp_path / "depth"
    folder.mkdir()
    Image.new("RGB", (8, 6), "orange").save(folder / f"{preview}.png")
    np.save(folder / f"{depth}.npy", np.full((6, 8), 1.5, np.float32))
    maps = list(list_depths(folder).values())
    assert pair_with([Path("00.jpg")], maps) == [folder / f"{depth}.npy"]


@pytest.mark.parametrize("names", [["frame_00", "depth_conf_00"], ["00", "00_depth_mask"]])
def test_a_map_that_describes_the_depth_is_not_the_depth(names):
    assert paired(["00"], names) == names[:1]


def test_milliseconds_after_the_start_time_of_each_stream():
    images = [f"20240301_123045_{100000 + 33 * i}" for i in range(90)]
    depths = [f"20240301_123046_{100004 + 33 * i}" for i in range(90)]
    assert paired(images, depths) == depths
