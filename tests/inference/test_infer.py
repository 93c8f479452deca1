"""The five infer.py on long jobs: threads, interruptions, memory, disk space and progress."""

import errno
import itertools
import os
import re
import shutil
import signal
import threading
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

import cv2
import forks
import numpy as np
import pytest
import torch
from PIL import Image
from repetitions import long_only, one_of
from runs import ROOT, run, script
from systems import NAMES, tiny_data
from videos import make_video, moving

from common.files.video import VideoReader
from common.images import read_image, read_video, write_image
from common.weights import read_weights
from lbm.model import LBM
from lbm.weights import load_model as load_lbm
from moge.model import MoGe
from pi3.inference import chunks
from stereo import agreement
from stereo.model import match

pytestmark = pytest.mark.usefixtures("run_opencv_once")

SMALL = ["--checkpoint", "small"]
FRAMES = moving(12, 32, 64)
STAGE = ".written/*.new"  # where a result is until it is complete


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    home = tmp_path_factory.mktemp("inputs")
    for number, frame in enumerate(FRAMES[:8]):
        write_image(home / f"left/{number}.png", frame)
        write_image(home / f"right/{number}.png", np.roll(frame, -3, 1))
    make_video(home / "clip.mp4", FRAMES)
    cv2.imwrite(str(home / "object.png"), np.dstack([FRAMES[0], np.eye(32, 64, dtype="u1") * 255]))
    smaller = {"input_size": (64, 128)}  # `small` on a sixth of its pixels
    weights = load_lbm("small", **smaller).state_dict()
    about = read_weights(ROOT / "lbm" / "small.safetensors")[1]
    torch.save({"model": weights, "config": about["config"] | smaller}, home / "lbm.pt")
    return home


def command(name: str, home: Path, out: Path) -> list:
    moge = ["--num_tokens", 16, "--fov_x", 60]
    words = {
        "lbm": [home / "clip.mp4", "--grid", 2],
        "stereo": [home / "left", home / "right", "--iters", 1, "--scale", 1],
        "moge": [home / "left", *moge],
        "moge-video": [home / "clip.mp4", *moge],
        "pi3": [home / "left", "--pixel_limit", 1200],
        "mvdiff": [home / "object.png", "--steps", 1],
    }
    weights = ["--checkpoint", home / "lbm.pt"] if name == "lbm" else SMALL
    return [f"{name.partition('-')[0]}/infer.py", *words[name], *weights, "--out", out]


def results_in(folder: Path) -> dict[str, bytes]:
    files = [path for path in folder.rglob("*.*") if path.is_file()]
    files = [path for path in files if not {".written", "tb"} & set(path.parts)]
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in files}


@pytest.fixture
def network(monkeypatch):
    """Counts the calls of moge's and stereo's networks; call `fails` gets a Ctrl-C."""
    state = Namespace(calls=0, fails=None)

    def watched(function):
        def call(*args, **options):
            state.calls += 1
            if state.calls == state.fails:
                raise KeyboardInterrupt
            return function(*args, **options)

        return call

    monkeypatch.setattr(MoGe, "infer", watched(MoGe.infer))
    monkeypatch.setattr("stereo.inference.network.match", watched(match))
    return state


# ------------------------------------------------------------------------------ threads


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(["lbm", "moge-video"], "moge-video"))
def test_an_error_in_a_thread_ends_in_one_line(name, home, tmp_path, monkeypatch):
    def fail(*_):
        assert threading.current_thread() is not threading.main_thread()
        raise OSError("the frame has failed")

    threaded = "lbm.draw.Drawing.next" if name == "lbm" else "common.files.video.Mp4Writer.write"
    monkeypatch.setattr(threaded, fail)
    output = script(*command(name, home, tmp_path), code=2)
    assert output.splitlines()[-1] == "error: the frame has failed" and "Traceback" not in output


@pytest.mark.expensive
@pytest.mark.parametrize(
    "number", one_of([signal.SIGINT, signal.SIGTERM], signal.SIGTERM), ids=lambda it: it.name
)
def test_a_signal_ends_a_long_video_and_keeps_its_frames(number, home, tmp_path):
    make_video(tmp_path / "clip.mp4", FRAMES * 100, options={"preset": "ultrafast"})
    words = command("moge-video", tmp_path, tmp_path / "out")
    process = forks.start(*words, output=tmp_path / "log")
    while not any(tmp_path.glob(f"out/{STAGE}/clip/depth/000003.npy")):
        assert process.running(wait=0.01), process.output()
    os.kill(process.pid, number)
    assert process.end(130).splitlines()[-1].startswith("interrupted")
    assert 3 < len(list(tmp_path.glob(f"out/{STAGE}/clip/depth/*.npy"))) < 600


# ------------------------------------------------------------------------------ continuing


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("name", "calls"),
    one_of([("moge", 8), ("stereo", 8), ("moge-video", 20)], ("moge-video", 20)),
)
def test_the_same_command_continues_and_then_computes_anew(name, calls, home, tmp_path, network):
    """8 of a video's calls find the colour range."""
    words = command(name, home, tmp_path)
    network.fails = calls - 2
    script(*words, code=130)
    done = [*tmp_path.glob("*/depth.npy"), *tmp_path.glob("*.pfm")]
    done += tmp_path.glob(f"{STAGE}/clip/depth/*")
    network.fails, network.calls = None, 0
    script(*words)
    assert len(done) >= 2 and network.calls == calls - len(done)
    continued = results_in(tmp_path)
    network.calls = 0
    script(*words)
    assert network.calls == calls and results_in(tmp_path) == continued


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("name", "change"),
    [
        *itertools.product(["moge"], ["option", "input", "weights"]),
        ("moge-video", "option"),
        *long_only(("moge-video", "input"), ("moge-video", "weights")),
        *long_only(*itertools.product(["stereo"], ["option", "input", "weights"])),
    ],
)
def test_another_job_does_not_continue(name, change, home, tmp_path, network):
    home = shutil.copytree(home, tmp_path / "in")
    weights = shutil.copy(f"{name.partition('-')[0]}/small.safetensors", home)
    words = [*command(name, home, tmp_path / "out"), "--checkpoint", weights]
    calls = 20 if name == "moge-video" else 8
    network.fails = calls - 2
    script(*words, code=130)
    network.fails, network.calls = None, 0
    if change == "option":
        words += ["--iters", 2] if name == "stereo" else ["--fov_x", 70]
    for file in {"input": [*home.glob("left/*"), "clip.mp4"], "weights": [weights]}.get(change, []):
        os.utime(home / file, (0, 0))
    script(*words)
    assert network.calls == calls


@pytest.mark.expensive
def test_only_added_and_changed_inputs_are_computed(home, tmp_path, network):
    home = shutil.copytree(home, tmp_path / "in")
    words = command("stereo", home, tmp_path / "out")
    script(*words)
    for side in ("left", "right"):
        shutil.copy(home / side / "0.png", home / side / "8.png")
    os.utime(home / "left/3.png", (0, 0))
    network.calls = 0
    assert "7 of 9" in script(*words) and network.calls == 2


@pytest.mark.expensive
def test_a_video_is_replaced_only_when_the_new_one_fits_and_is_finished(home, tmp_path, network):
    words = command("moge-video", home, tmp_path / "out")
    announced = 1e9 * float(re.search(r"(\S+) GB", script(*words))[1])
    before = results_in(tmp_path / "out")
    assert announced == pytest.approx(sum(map(len, before.values())), rel=0.1)
    with patch.object(shutil, "disk_usage", return_value=Namespace(free=20_000)):
        assert "--no_maps" in script(*words, "--fov_x", 70, code=2)
    network.fails, network.calls = 18, 0
    script(*words, "--fov_x", 70, code=130)
    assert results_in(tmp_path / "out") == before
    script(*words, "--fov_x", 70)
    assert network.calls < 18 + 20  # it has continued
    script(*words, "--fov_x", 70, "--out", tmp_path / "fresh")
    assert results_in(tmp_path / "out") == results_in(tmp_path / "fresh") != before


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["moge", "pi3"])
def test_main_runs_in_a_thread(name, home, tmp_path, monkeypatch):
    monkeypatch.setattr("sys.argv", list(map(str, command(name, home, tmp_path))))
    with ThreadPoolExecutor(1) as pool:
        pool.submit(import_module(f"{name}.infer").main).result()
    assert results_in(tmp_path)


@pytest.mark.expensive
def test_a_frame_that_a_kill_has_cut_short_is_computed_again(home, tmp_path, network):
    words = command("moge-video", home, tmp_path / "first")
    save = np.save

    def save_and_copy(path, *args):
        save(path, *args)
        if path.name == "000005.npy":  # the state that a kill would leave
            shutil.copytree(tmp_path / "first", tmp_path / "killed")

    with patch.object(np, "save", save_and_copy):
        script(*words)
    (last,) = tmp_path.glob(f"killed/{STAGE}/clip/depth/000005.npy")
    os.truncate(last, 200)
    network.calls = 0
    script(*words, "--out", tmp_path / "killed")
    assert network.calls == 8 + 7
    assert results_in(tmp_path / "killed") == results_in(tmp_path / "first")


@pytest.mark.expensive
def test_lbm_saves_what_it_has_tracked(home, tmp_path, monkeypatch):
    words = command("lbm", home, tmp_path)
    script(*words)
    whole = dict(np.load(tmp_path / "tracks.npz"))
    assert whole["visible"][1:].any()
    finished = results_in(tmp_path)
    follow = LBM.follow

    def interrupted(*args):
        yield from itertools.islice(follow(*args), 5)
        raise KeyboardInterrupt

    monkeypatch.setattr(LBM, "follow", interrupted)
    assert "5 of 12" in script(*words, code=130)
    script(*words, "--out", tmp_path / "new", code=130)
    for part in map(np.load, [tmp_path / "tracks_unfinished.npz", tmp_path / "new/tracks.npz"]):
        assert part["unfinished"] and "unfinished" not in whole
        for key in ("tracks", "visible", "uncertainty", "times"):
            assert np.array_equal(part[key], whole[key][:5])
    assert list(results_in(tmp_path / "new")) == ["tracks.npz"]
    assert finished.items() < results_in(tmp_path).items()
    monkeypatch.undo()
    script(*words)
    assert not (tmp_path / "tracks_unfinished.npz").exists()


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["stereo", "lbm", *long_only("moge")])
def test_two_ranks_write_what_one_does(name, home, tmp_path):
    run(*command(name, home, tmp_path / "one"))
    run(*command(name, home, tmp_path / "two"), ranks=2)
    one, two = results_in(tmp_path / "one"), results_in(tmp_path / "two")
    assert one.keys() == two.keys()
    assert all(one[file] == two[file] for file in one if not file.endswith(".npz"))


# ------------------------------------------------------------------------------ refusals

SYSTEMS = ["lbm", "stereo", "moge", "moge-video", "pi3", "mvdiff"]


@pytest.mark.parametrize("name", SYSTEMS)
def test_a_folder_that_cannot_be_made_is_refused_before_the_network_loads(name, home, tmp_path):
    (tmp_path / "file").touch()
    output = script(*command(name, home, tmp_path / "file/out"), code=2)
    assert str(tmp_path / "file") in output and len(output.splitlines()) == 1


@pytest.mark.parametrize("name", SYSTEMS[:-2])
def test_results_that_do_not_fit_on_the_disk(name, home, tmp_path, monkeypatch):
    """They are refused before the work. The size of pi3's and mvdiff's depends on compression."""
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Namespace(free=500))
    words = command(name, home, tmp_path) + ["--csv"] * (name == "lbm")
    output = script(*words, code=2)
    assert (
        " GB" in output.splitlines()[-1] and "weights:" not in output and not results_in(tmp_path)
    )


@pytest.mark.parametrize("name", one_of(["moge", "stereo", "pi3", "mvdiff"], "moge"))
def test_a_full_disk_ends_the_job_at_once(name, home, tmp_path, monkeypatch, network):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("common.files.images.write_bytes", full)
    last = script(*command(name, home, tmp_path), code=2).splitlines()[-1]
    assert last.startswith(f"error: {tmp_path} ") and "space" in last
    assert network.calls <= 4


@pytest.mark.parametrize(
    ("name", "free", "options", "words"),
    [
        ("lbm", 1e8, "--grid 1000", "--grid"),
        ("lbm", 1e9, "--grid 1000", "--memory_size"),
        ("pi3", 1e5, "", "results of 8 images"),
        ("pi3", 3e5, "", "7: lower --pixel_limit"),
    ],
)
def test_a_job_that_does_not_fit_into_memory_is_refused(
    name, free, options, words, home, tmp_path, monkeypatch
):
    module = "lbm.inference.network" if name == "lbm" else "common.memory"
    monkeypatch.setattr(f"{module}.free_memory", lambda *_: free)
    assert words in script(*command(name, home, tmp_path), *SMALL, *options.split(), code=2)
    assert not results_in(tmp_path)


# ------------------------------------------------------------------------------ memory


@pytest.mark.expensive
def test_pi3_splits_a_job_that_does_not_fit(home, tmp_path, monkeypatch):
    words = [*command("pi3", home, tmp_path), "--overlap", 2]
    script(*words, "--chunk", 5)
    expected = np.load(tmp_path / "cameras.npz")["camera_to_world"]
    monkeypatch.setattr("common.memory.free_memory", lambda *_: 5.5e9)
    monkeypatch.setattr(chunks, "memory_of", lambda *_: 1e9)
    assert "--chunk" in script(*words)
    assert np.array_equal(np.load(tmp_path / "cameras.npz")["camera_to_world"], expected)
    script(*words, "--chunk", 7)
    assert not np.array_equal(np.load(tmp_path / "cameras.npz")["camera_to_world"], expected)


# ------------------------------------------------------------------------------ less work


@pytest.mark.expensive
def test_no_video_gives_the_same_tracks(home, tmp_path, monkeypatch):
    words = command("lbm", home, tmp_path)
    script(*words)
    tracks = np.load(tmp_path / "tracks.npz")["tracks"]
    assert len(list(read_video(tmp_path / "tracks.mp4"))) == 12
    sheet = read_image(tmp_path / "tracks.png")
    decoded, frames = [], VideoReader.frames
    counted = lambda *args: (decoded.append(frame) or frame for frame in frames(*args))
    monkeypatch.setattr(VideoReader, "frames", counted)
    (tmp_path / "tracks.mp4").unlink()
    script(*words, "--no_video")
    assert len(decoded) == 2 * 12  # to track, and to draw
    assert sorted(results_in(tmp_path)) == ["tracks.npz", "tracks.png"]
    assert np.array_equal(np.load(tmp_path / "tracks.npz")["tracks"], tracks)
    assert read_image(tmp_path / "tracks.png").shape == sheet.shape


@pytest.mark.expensive
@pytest.mark.parametrize("options", [slice(0), slice(5, 7)], ids=["scale", "no_scale"])
def test_sift_runs_in_a_thread_and_once_on_each_pair(options, home, tmp_path, monkeypatch):
    threads, find = [], agreement.find_points
    watched = lambda *views: threads.append(threading.current_thread()) or find(*views)
    for module in ("inference.network", "inference.checks", "nets.matches"):
        monkeypatch.setattr(f"stereo.{module}.find_points", watched)
    words = command("stereo", home, tmp_path)
    del words[options]  # --scale
    script(*words)
    assert len(threads) == 8 and threading.main_thread() not in threads


# ------------------------------------------------------------------------------ progress


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("name", "options", "lines"),
    [
        ("lbm", "--refine --csv", ["track", "refine", "tracks.csv", "draw"]),
        ("moge-video", "", ["clip.mp4"]),
        ("moge", "", ["infer"]),
        ("pi3", "--chunk 5 --overlap 2", ["read", "predict", "write"]),
    ],
)
def test_a_log_shows_done_total_and_time_left(name, options, lines, home, tmp_path, monkeypatch):
    monkeypatch.setattr("common.bars._LOG_EVERY", 1e-9)
    output = script(*command(name, home, tmp_path), *options.split())
    for title in lines:
        total = 12 if name in ("lbm", "moge-video") else 8
        total = {"predict": 2, "write": 12}.get(title, total)  # pi3's chunks, and its files
        found = [line for line in output.splitlines() if line.startswith(f"{title}: ")]
        assert len(found) == total and found[1].startswith(f"{title}: 2 of {total} ")
        assert found[-1].endswith(", 00:00 left")


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["moge-video", "pi3"])
def test_on_a_gpu(name, home, tmp_path):
    run(*command(name, home, tmp_path), gpu="h100")
    assert len(results_in(tmp_path)) >= 3


DEMOS = {
    "lbm": "demo/clip --grid 2 --no_video",
    "stereo": "demo/left.jpg demo/right.jpg --scale 0.25",
    "moge": "demo/cup.jpg --resize 64",
    "pi3": "demo/shelf/color --interval 8",
    "mvdiff": "demo/object.png --steps 1",
}


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "lbm", "mvdiff"))
def test_infer_names_the_weights_once_and_explains_its_numbers(name, tmp_path):
    words = [f"{name}/infer.py", *DEMOS[name].split(), "--checkpoint", "small", "--out", tmp_path]
    output = script(*words)
    assert output.count("weights: ") == 1 and output.count("(from the weights)") <= 1
    if name == "lbm":
        visible = np.load(tmp_path / "tracks.npz")["visible"]
        assert f"{visible.mean():.0%} visible" in output
    if name == "mvdiff":
        (crop,) = re.findall(r"crop_size ([\d.]+)", output)
        assert f"crop_size {crop} (option)" in script(*words, "--crop_size", crop)


# ------------------------------------------------------------------------------ sizes and ranks


@pytest.mark.expensive
@pytest.mark.parametrize(
    "words",
    [
        "lbm/infer.py demo/clip --memory_size 1000000000000",
        "lbm/export.py --memory_size 1000000000000",
        "moge/infer.py demo/cup.jpg --num_tokens 100000000000000",
        "stereo/infer.py demo/left.jpg demo/right.jpg --max_disp 3200000000000",
        "stereo/infer.py demo/left.jpg demo/right.jpg --scale 1 --max_disp 3200000000000",
    ],
)
def test_a_size_beyond_any_memory_is_refused_by_its_option(words, tmp_path):
    output = script(*words.split(), "--checkpoint", "small", "--out", tmp_path / "a.onnx", code=2)
    error = output.splitlines()[-1]
    assert error.startswith("error: ") and f"lower {words.split()[-2]}" in error


def test_moges_evaluation_names_a_size_beyond_any_memory(tmp_path_factory):
    words = "--data", tiny_data(tmp_path_factory, "moge"), "--num_tokens", 10**14
    error = script("moge/eval.py", *words, "--checkpoint", "small", code=2).splitlines()[-1]
    assert error.startswith("error: ") and "lower --num_tokens" in error


LATE_INFER = """
import time
from common import dist
from {system} import infer
predict = infer._predict
infer._predict = lambda *args: time.sleep(dist.rank() == {late}) or predict(*args)
dist.run(lambda: infer.main() or dist.gather(None))  # as a program of the user may
"""


@pytest.mark.expensive
@pytest.mark.parametrize(("system", "bad"), [("moge", "ab"), ("stereo", "a"), ("moge", "")])
def test_infer_finishes_the_good_input_and_names_each_bad_one(system, bad, tmp_path):
    """Each of three ranks has one input, or none. The good input takes a second longer."""
    images, program = tmp_path / "images", tmp_path / "late.py"
    images.mkdir()
    Image.open(ROOT / "demo" / "cup.jpg").resize((96, 64)).save(images / "good.jpg")
    for name in bad:
        (images / f"{name}.jpg").write_bytes((images / "good.jpg").read_bytes()[:900])
    program.write_text(LATE_INFER.format(system=system, late=len(bad)))
    rights = shutil.copytree(images, tmp_path / "rights")
    words = [rights, "--iters", 1] if system == "stereo" else ["--num_tokens", 64]
    words += ["--checkpoint", "small", "--out", tmp_path / "out"]
    code = 1 if bad else 0
    output = run(program, images, *words, ranks=3, code=code, PYTHONPATH=str(ROOT))
    assert (tmp_path / "out" / ("good.pfm" if system == "stereo" else "good/depth.npy")).exists()
    errors = "\n".join(line for line in output.splitlines() if "waits for the others" in line)
    assert all(f"{name}.jpg" in errors for name in bad)
