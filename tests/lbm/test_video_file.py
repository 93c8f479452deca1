"""lbm/video_file.py: TAP-Vid files are written and read without a whole video in memory."""

import io
import pickle
import tracemalloc

import numpy as np
import pytest
from lbm_clips import write_video
from repetitions import one_of

from common.files.disk import image_id
from common.files.images import write_image
from common.tools import commands
from lbm import agreement, readers, video_file
from lbm.tools import _clips
from lbm.tools import data as tools
from lbm.training import validation

SIZE = (96, 128)
FRAME = SIZE[0] * SIZE[1] * 3  # bytes


def peak_of(function, *arguments):
    tracemalloc.start()
    try:
        function(*arguments)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.expensive
@pytest.mark.parametrize("val", one_of([0, 1], 1))
def test_the_memory_of_convert_does_not_grow_with_the_length(val, tmp_path, monkeypatch):
    monkeypatch.setattr(agreement, "LENGTH", 6)
    peaks = []
    for count in (6, 66):
        write_video(tmp_path / str(count), count, SIZE)
        out = tmp_path / f"out{count}"
        peaks.append(peak_of(tools.convert, tmp_path / str(count), out, 4, 3, val))
    assert peaks[1] - peaks[0] < 15 * FRAME


def test_every_reader_gets_the_frames_of_the_source(tmp_path):
    video = write_video(tmp_path / "a", 7)
    tools.convert(tmp_path / "a", tmp_path / "out", 2, 3)  # some frames are in no clip
    path = tmp_path / "out/tapvid_davis.pkl"
    standard = pickle.loads(path.read_bytes())
    for videos in (standard, readers.load_pickle(path)):
        assert list(videos["a"]) == ["video", "points", "occluded", "known"]
        assert videos["a"]["video"].dtype == np.uint8
        assert np.array_equal(videos["a"]["video"], video)
    commands.pack(tmp_path / "out", tmp_path / "packed")
    for root in (path, tmp_path / "packed"):
        [(_, sample)] = readers.tapvid(root, "davis")
        for key, expected in readers.make_sample(standard["a"]).items():
            assert np.array_equal(sample[key], expected), key


def test_the_file_names_nothing_that_a_pickled_array_does_not(tmp_path):
    class Noting(pickle.Unpickler):
        def find_class(self, module, name):
            names[-1].add((module, name))
            return super().find_class(module, name)

    video, names = write_video(tmp_path / "a", 2), []
    tools.convert(tmp_path / "a", tmp_path / "out", 2)
    for content in (tmp_path / "out/tapvid_davis.pkl").read_bytes(), pickle.dumps(video, 4):
        names.append(set())
        Noting(io.BytesIO(content)).load()
    assert names[0] == names[1]


@pytest.mark.expensive
def test_scoring_holds_no_video_at_its_full_resolution(tmp_path):
    frames = (np.zeros((1024, 1024, 3), np.uint8) for _ in range(10))
    labels = {"points": np.full((1, 10, 2), 0.5), "occluded": np.zeros((1, 10), bool)}
    parts = video_file.encoded("a", (10, 1024, 1024, 3), frames, labels, [])
    video_file.write(tmp_path / "davis.pkl", parts)
    assert peak_of(lambda: next(readers.tapvid(tmp_path, "davis"))) < 12 * 2**20


def write_raw(path, count):
    """A file as version 0.12 wrote it, with videos of 1 MB."""
    video = {"video": np.zeros((1, 512, 683, 3), np.uint8), "points": np.full((1, 1, 2), 0.5)}
    video |= {"occluded": np.zeros((1, 1), bool), "known": np.ones((1, 1), bool)}
    video_file.write(path, video_file.pickled((f"{it:02d}", video) for it in range(count)))


@pytest.mark.expensive
@pytest.mark.parametrize(
    "read",
    [
        lambda path: sum(1 for _ in readers.tapvid(path, "davis")),
        lambda path: readers.list_videos(path, "davis"),
        lambda path: validation.check(str(path), "davis", ""),
    ],
    ids=["score", "list", "check"],
)
def test_videos_are_read_one_at_a_time(read, tmp_path):
    write_raw(tmp_path / "tapvid_davis.pkl", 20)
    assert peak_of(read, tmp_path / "tapvid_davis.pkl") < 8 * 2**20


def test_a_video_is_added_to_raw_ones_while_these_are_read(tmp_path):
    path = tmp_path / "out/tapvid_davis.pkl"
    write_raw(path, 2)
    before = path.read_bytes()
    video = write_video(tmp_path / "a", 3)
    reading = readers.tapvid(path, "davis")
    assert next(reading)[0] == "00"
    tools.convert(tmp_path / "a", tmp_path / "out", 2, val=1, overwrite=True)
    assert [name for name, _ in reading] == ["01"]
    assert path.read_bytes().startswith(before[:-1])
    assert np.array_equal(pickle.loads(path.read_bytes())["a_end"]["video"], video[2:])
    assert [name for name, _ in readers.tapvid(path, "davis")] == ["00", "01", "a_end"]
    assert list(readers.frame_ids(path)) == ["a_end"]


@pytest.mark.parametrize("length", [10, 1000, -1])
def test_a_truncated_file_is_named(length, tmp_path):
    path = tmp_path / "tapvid_davis.pkl"
    write_raw(path, 1)
    path.write_bytes(path.read_bytes()[:length])
    with pytest.raises(ValueError, match=r"tapvid_davis\.pkl"):
        list(readers.tapvid(path, "davis"))


def test_frame_ids_are_those_of_the_files_of_clips(tmp_path):
    write_video(tmp_path / "a", 6)
    tools.convert(tmp_path / "a", tmp_path / "trained", 6)
    tools.convert(tmp_path / "a", tmp_path / "split", 2, val=1)
    files = sorted((tmp_path / "trained/kubric/a_0000/frames").iterdir())
    expected = [image_id(file) for file in files]
    assert readers.frame_ids(tmp_path / "split/tapvid_davis.pkl") == {"a_end": expected[4:]}
    write_image(tmp_path / "expected.png", next(iter(tools.open_source(tmp_path / "a")[0])))
    assert files[0].read_bytes() == (tmp_path / "expected.png").read_bytes()


def test_earlier_videos_are_copied_one_at_a_time(tmp_path):
    """A set of many gigabytes takes another clip."""
    videos = {str(number): {"video": np.full(2**20, number, np.uint8)} for number in range(20)}
    header = pickle.PROTO + b"\4" + pickle.EMPTY_DICT
    parts = [header, *video_file.pickled(videos.items()), pickle.STOP]
    (tmp_path / "videos.pkl").write_bytes(b"".join(parts))
    tracemalloc.start()
    size = sum(map(len, _clips.stored(tmp_path / "videos.pkl", videos.keys() - {"7"})))
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert size > 19 * 2**20 and most < 6 * 2**20
