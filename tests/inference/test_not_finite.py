"""infer.py of all five with a network that returns NaN or infinity: that input fails like an
unreadable one, and nothing else does.
"""

import math
from importlib import import_module
from pathlib import Path

import av
import cv2
import invariances
import numpy as np
import pytest
import runs
from failing_networks import SYSTEMS, Networks, lines_with
from repetitions import one_of
from videos import make_video

from stereo.inference.network import predictor
from stereo.weights import load_model as load_stereo

ROOM = invariances.Change(size=(96, 64), focal=(80.0, 80.0))
NAMES = ("attic", "boiler", "cellar")
SMALL = {
    "lbm": ("--grid", 3),
    "stereo": ("--iters", 1, "--scale", 1),
    "moge": (),
    "pi3": ("--pixel_limit", 2400),
    "mvdiff": ("--steps", 1, "--guidance", 1, "--resolution", 32),
}
POINTS = {"outputs": ("local_points",)}


def frames(count: int) -> list[np.ndarray]:
    return [view.image for view in invariances.views(ROOM, count)]


def cut_out(image: np.ndarray) -> np.ndarray:
    return np.dstack([image, np.pad(np.full((40, 40), 255, np.uint8), ((12, 12), (28, 28)))])


def put(path: Path, image: np.ndarray) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    assert cv2.imwrite(str(path), image)
    return path


def video_with_a_dark_frame(folder: Path, networks: Networks) -> Path:
    """Six frames. The network fails on the fourth."""
    images = frames(6)
    images[3] = images[3] // 8
    networks.fail(is_chosen=lambda image: image.mean() < 0.2)
    return make_video(folder / f"{NAMES[1]}.mp4", images)


def files_in(folder: Path, name: str = "") -> dict[str, bytes]:
    """The results that have this name in their path, without records and TensorBoard's files."""
    paths = {path.relative_to(folder).as_posix(): path for path in folder.rglob("[!.]*.*")}
    kept = [key for key in paths if name in key and not key.startswith((".", "tb/"))]
    return {key: paths[key].read_bytes() for key in kept if paths[key].is_file()}


@pytest.fixture
def networks(monkeypatch):
    return Networks(monkeypatch)


@pytest.fixture
def infer(tmp_path):
    """Runs an infer.py and returns its output. The default inputs are three images with NAMES; for
    lbm and pi3 one folder of six frames, which has the second name.
    """

    def run(system, *options, inputs=None, out="out", fails=False):
        if inputs is None:
            inputs = written(system, tmp_path / "in")
        words = ["--checkpoint", "small", "--out", tmp_path / out, *SMALL[system], *options]
        said = runs.script(f"{system}/infer.py", *inputs, *words, code=2 if fails else 0)
        assert fails or "not finite" not in said
        return said.replace(str(tmp_path), "")

    return run


def written(system: str, folder: Path) -> list[Path]:
    inputs = [folder / NAMES[1]] if system in ("lbm", "pi3") else [folder / "left"]
    inputs += [folder / "right"] * (system == "stereo")
    if folder.exists():
        return inputs
    if system in ("lbm", "pi3"):
        for number, image in enumerate(frames(6)):
            put(inputs[0] / f"{number}.png", image)
        return inputs
    for name, time in zip(NAMES, (0.0, 0.4, 1.0), strict=True):
        for side, view in zip(inputs, invariances.pair(ROOM, time), strict=False):
            put(side / f"{name}.png", cut_out(view.image) if system == "mvdiff" else view.image)
    return inputs


def check_message(said: str, name: str = NAMES[1]) -> None:
    assert lines_with(said, name, "not finite", "--amp off"), said
    assert "--overlap" not in said  # which would not help
    for other in set(NAMES) - {name}:
        assert not lines_with(said, other, "not finite"), said


def case(system, *options, **how):
    words = [system, *options, *(f"{key}={value}" for key, value in how.items())]
    return pytest.param(system, options, how, id=" ".join(map(str, words)))


# ------------------------------------------------------------------------------ failures


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("system", "options", "how"),
    [
        case("stereo", "--no-refine", part="specks", value=math.inf),
        case("stereo", "--refine", part="half", value=-math.inf),
        case("moge"),
        case("moge", "--fov_x", 60, part="specks", outputs=("points",), value=math.inf),
        case("moge", outputs=("mask",)),
        case("mvdiff"),
        case("mvdiff", "--batch", 1, part="specks"),
    ],
)
def test_one_input_fails_and_the_others_are_written(
    system, options, how, infer, networks, tmp_path
):
    networks.fail(1, **how)
    check_message(infer(system, *options, fails=True))
    first, failed, last = (files_in(tmp_path / "out", name) for name in NAMES)
    assert not failed and len(first) == len(last) > 1


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("system", "options", "how"),
    [
        case("lbm", "--no-refine"),
        case("lbm", "--refine", "--no_video", part="specks", value=math.inf),
        case("lbm", "--no-refine", "--no_video", outputs=("visibility", "uncertainty")),
        case("pi3", "--no-refine"),
        case("pi3", "--chunk", 4, "--overlap", 2),
        case("pi3", "--refine", part="half", **POINTS),
        case("pi3", "--refine", outputs=("camera_poses",)),
        case("pi3", "--no-refine", "--colmap", part="specks", value=math.inf, **POINTS),
    ],
)
def test_a_scene_or_video_fails(system, options, how, infer, networks):
    networks.fail(0, **how)
    check_message(infer(system, *options, fails=True))


@pytest.mark.expensive
@pytest.mark.parametrize("system", SYSTEMS)
def test_earlier_results_are_kept(system, infer, networks, tmp_path):
    is_one = system in ("lbm", "pi3")
    infer(system)
    results = lambda: files_in(tmp_path / "out", "" if is_one else NAMES[1])
    before = results()
    networks.fail(0 if is_one else 1)
    check_message(infer(system, fails=True))
    after = results()
    assert before and [name for name in before if after.get(name) != before[name]] == []


@pytest.mark.expensive
def test_lbm_notices_a_failure_on_the_way_back(infer, networks, tmp_path):
    np.save(tmp_path / "points.npy", [[4.0, 40, 30]])
    networks.fail(is_chosen=lambda queries: queries[0, 0, 0] == 0)
    check_message(infer("lbm", "--points", tmp_path / "points.npy", "--backward", fails=True))


@pytest.mark.expensive
def test_mvdiff_samples_later_images_alike_in_any_batch(infer, networks, tmp_path):
    views = []
    for batch in (1, 3):
        networks.fail(1)
        infer("mvdiff", "--batch", batch, out=str(batch), fails=True)
        views.append(cv2.imread(str(tmp_path / f"{batch}/{NAMES[2]}/rgb_000_back.png")))
    assert cv2.absdiff(*views).max() <= 1


@pytest.mark.expensive
def test_stereo_takes_no_labels_from_a_failed_mirrored_pair(infer, networks, tmp_path):
    networks.fail(3)  # each pair is followed by its mirror image
    check_message(infer("stereo", "--labels", tmp_path / "labels", fails=True))
    assert [bool(files_in(tmp_path / "labels", name)) for name in NAMES] == [True, False, True]


def test_the_refinement_of_stereo_does_not_hide_a_partly_failed_network(networks):
    """`baselines.refine` alone would fill the holes."""
    networks.fail(0, part="specks")
    run = predictor(load_stereo("small"), iters=1, refined=True)
    assert np.isnan(run(*frames(6)[:2])).all()


@pytest.mark.expensive
def test_moge_names_a_panorama_of_which_one_view_fails(infer, networks, tmp_path):
    image = put(tmp_path / f"{NAMES[1]}.png", cv2.resize(frames(6)[0], (64, 32)))
    networks.fail(5)
    check_message(infer("moge", "--panorama", inputs=[image], fails=True))
    assert not files_in(tmp_path / "out")


# ------------------------------------------------------------------------------ long videos


@pytest.mark.expensive
@pytest.mark.parametrize("options", [("--no-refine",), ("--refine", "--no_video")], ids=str)
def test_lbm_keeps_the_frames_before_the_failure(options, infer, networks, tmp_path):
    infer("lbm", *options, out="healthy")
    networks.fail(0, frames=(4, 5))
    check_message(infer("lbm", *options, fails=True))
    found, healthy = (np.load(tmp_path / out / "tracks.npz") for out in ("out", "healthy"))
    assert np.isfinite(found["tracks"][:4]).all()
    assert np.array_equal(found["visible"][:4], healthy["visible"][:4])
    if "--no-refine" in options:
        assert np.array_equal(found["tracks"][:4], healthy["tracks"][:4])
    assert not np.isfinite(found["tracks"][4:]).any() and not found["visible"][4:].any()


@pytest.mark.expensive
@pytest.mark.parametrize("options", [(), ("--fov_x", 60)], ids=str)
def test_moge_keeps_the_other_frames_of_a_video(options, infer, networks, tmp_path):
    video = video_with_a_dark_frame(tmp_path, networks)
    photo = put(tmp_path / f"{NAMES[0]}.png", frames(6)[0])
    check_message(infer("moge", *options, inputs=[video, photo], fails=True))
    assert files_in(tmp_path / "out", NAMES[0])
    depths = {int(it.stem): np.load(it) for it in (tmp_path / "out").glob(f"{NAMES[1]}/*/*.npy")}
    known = [number for number in sorted(depths) if np.isfinite(depths[number]).any()]
    assert known == [0, 1, 2, 4, 5]
    for path in (tmp_path / "out").glob(f"{NAMES[1]}/*.mp4"):
        with av.open(str(path)) as preview:
            assert len(list(preview.decode(video=0))) >= 5


def test_moge_does_not_resume_a_video_with_a_failed_frame_as_done(infer, networks, tmp_path):
    video = video_with_a_dark_frame(tmp_path, networks)
    photo = tmp_path / f"{NAMES[0]}.png"
    photo.write_text("not an image yet")
    assert "earlier run" not in infer("moge", inputs=[video, photo], fails=True)
    put(photo, frames(6)[0])
    check_message(infer("moge", inputs=[video, photo], fails=True))
    assert len(list((tmp_path / "out" / NAMES[1] / "depth").glob("*.npy"))) == 5


def test_lbm_keeps_the_good_frames_of_an_earlier_failure(infer, networks, tmp_path):
    networks.fail(0, frames=(5,))
    infer("lbm", "--no-refine", "--no_video", fails=True)
    networks.fail(0)
    infer("lbm", "--no-refine", "--no_video", fails=True)
    assert np.isfinite(np.load(tmp_path / "out/tracks.npz")["tracks"][:5]).all()


def test_pi3_warns_when_it_joins_across_a_failed_chunk(infer, networks):
    networks.fail(1)
    said = infer("pi3", "--chunk", 3, "--overlap", 2, "--no-refine", fails=True)
    assert lines_with(said, "WARNING", "3 to 3", "misplaced")


@pytest.mark.expensive
def test_pi3_keeps_the_chunks_before_the_failure(infer, networks, tmp_path):
    video = make_video(tmp_path / f"{NAMES[1]}.mp4", frames(6))
    options = ("--interval", 1, "--chunk", 4, "--overlap", 2, "--no-refine")
    networks.fail(1)
    check_message(infer("pi3", *options, inputs=[video], fails=True))
    cameras = np.load(tmp_path / "out/cameras.npz")
    assert np.isfinite(cameras["camera_to_world"]).all((1, 2)).sum() == 4


# ------------------------------------------------------------------------------ no failures


@pytest.mark.expensive
def test_lbm_has_no_failure_before_a_query(infer, networks, tmp_path):
    np.save(tmp_path / "points.npy", [[3.0, 40, 30], [4, 20, 20]])
    networks.fail(0, frames=(0, 1, 2))
    infer("lbm", "--points", tmp_path / "points.npy")
    tracks = np.load(tmp_path / "out/tracks.npz")["tracks"]
    assert np.array_equal(np.isfinite(tracks).all(-1), np.arange(6)[:, None] >= [3, 4])


@pytest.mark.parametrize("rows", [20, 64])
@pytest.mark.parametrize("suffix", ["png", "mp4"])
def test_moge_has_no_failure_under_its_mask(rows, suffix, infer, networks, tmp_path):
    def sky(out):
        out["mask"][:] = 1
        out["mask"][:, :rows] = 0
        out["points"][:, :rows] = math.inf
        return out

    path = tmp_path / f"street.{suffix}"
    put(path, frames(6)[0]) if suffix == "png" else make_video(path, frames(6)[:2])
    networks.fail(is_chosen=lambda _: True, change=sky)
    infer("moge", "--fov_x", 60, inputs=[path])
    name = "depth.npy" if suffix == "png" else "depth/000001.npy"
    depth = np.load(tmp_path / "out/street" / name)
    assert np.isposinf(depth[:rows]).all() and np.isfinite(depth[rows:]).all()


@pytest.mark.parametrize("system", ["moge", "pi3"])
def test_transparent_pixels_are_no_failure(system, infer, tmp_path):
    images = [put(tmp_path / f"{n}.png", cut_out(it)) for n, it in enumerate(frames(6)[:2])]
    infer(system, inputs=images)


@pytest.mark.expensive
def test_stereo_has_no_failure_at_infinite_distance(infer, networks, tmp_path):
    (tmp_path / "K.txt").write_text("80 80 47.5 31.5\n0.2\n")
    networks.fail(1, value=0.0, part="half")
    infer("stereo", "--no-refine", "--intrinsics", tmp_path / "K.txt")
    assert not np.load(tmp_path / f"out/{NAMES[1]}_depth.npy")[:, 48:].any()


@pytest.mark.parametrize("value", one_of([math.nan, math.inf], math.nan))
@pytest.mark.parametrize("system", SYSTEMS)
def test_model_infer_raises_nothing(system, value, networks):
    model, images = import_module(f"{system}.weights").load_model("small"), frames(6)[:2]
    networks.fail(0, value=value)
    found = {
        "lbm": lambda: model.infer(images, 2)["tracks"][1],
        "stereo": lambda: model.infer(*images, iters=1),
        "moge": lambda: model.infer(images[0])["depth"],
        "pi3": lambda: model.infer(images)["points"],
        "mvdiff": lambda: model.infer(cut_out(images[0]), 1)["color"],
    }[system]()
    assert found.dtype == np.uint8 or not np.isfinite(found).any()
