"""`pi3/eval.py --benchmark` (protocol.py) on the sets of `pi3_downloads`, and tools/benchmark.py.

In place of the network, a function tells the frames by their colour and answers from the made-up
world, not from the readers.
"""

import csv
import json
import shutil
import statistics
from types import SimpleNamespace

import numpy as np
import pi3_downloads as world
import pytest
import torch
from runs import call, once, run
from scipy.spatial.transform import Rotation
from torch import nn

from common.images import write_image
from common.tools.results import Benchmark, read_protocols
from pi3 import eval as evaluation
from pi3 import metrics, protocol
from pi3.readers import open_reader
from pi3.tools import benchmark

PROTOCOLS = read_protocols(evaluation.BENCHMARKS)
SMALL = ("--width", 56)  # 56 x 42, 7 / 8 of the files' size


@pytest.fixture
def download(tmp_path_factory):
    return lambda name: once(tmp_path_factory, f"benchmark {name}", world.WRITERS[name])


@pytest.fixture
def evaluate(download, tmp_path, monkeypatch, capsys):
    def evaluate(name, data=None, words=SMALL, code=0) -> SimpleNamespace:
        """The results and the screen of a benchmark, with a perfect prediction."""
        passes = []

        def predict_scene(model, images, dtype, given):
            numbers = [world.number_of(image) for image in images]
            passes.append(numbers)
            period = world.LONG_CIRCLE if name in ("co3d", "re10k") else 18
            poses = np.stack([world.pose(n, period) for n in numbers])
            height, width = images.shape[1:3]
            x, y = np.meshgrid(np.arange(width), np.arange(height))
            pixels = np.stack([(x + 0.5) * 8 / 7 - 0.5, (y + 0.5) * 8 / 7 - 0.5, 0 * x + 1], -1)
            rays = pixels @ np.linalg.inv(world.camera(name if name in world.FOCAL else "dtu")).T
            local = np.stack([world.distance(n) * rays for n in numbers])
            local /= 2  # a prediction has its own scale and axes
            poses[:, :3, 3] /= 2
            poses = world.pose(5) @ poses
            points = np.einsum("nij,nhwj->nhwi", poses[:, :3, :3], local)
            points += poses[:, None, None, :3, 3]
            return {"camera_poses": poses, "local_points": local, "points": points}

        monkeypatch.setattr(evaluation, "predict_scene", predict_scene)
        monkeypatch.setattr(evaluation, "load_model", lambda *arguments: nn.Identity())
        monkeypatch.setattr(evaluation.agreement, "check", None)  # never called
        out = tmp_path / "scores.json"
        words = ["--benchmark", name, "--data", data or download(name), "--out", out, *words]
        assert call(evaluation.main, *words, "--checkpoint", "small") == code
        content = json.loads(out.read_text())
        compared = content["benchmark"]
        assert content["refined"] is False  # though the default weights are `base`
        published = compared["published"]["official"]["scores"]
        assert compared["scores"]["this run"].keys() == published.keys()
        screen = capsys.readouterr().out
        return SimpleNamespace(**content, passes=passes, screen=screen, scores=content["all"])

    return evaluate


def draws(*counts) -> list[list[int]]:
    """The official draw for sequences of so many frames."""
    rng = np.random.RandomState(42)
    return [rng.choice(count, 10, replace=False).tolist() for count in counts]


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["co3d", "re10k"])
def test_views_are_drawn_for_missing_sequences_too(name, evaluate):
    """The second sequence is missing, but takes its turn in the draw. Balls come after bananas."""
    first, _, *others = draws(50, 51, 53, 52) if name == "co3d" else draws(12, 13, 14)
    perfect = evaluate(name)
    assert perfect.passes == [first, *others]
    assert [perfect.scores[key] for key in ("rra@5", "rta@5", "auc@30")] == [100, 100, 100]
    missing = "3 of 2506" if name == "co3d" else "2 of 1719"
    assert perfect.benchmark["deviations"][1:] == [f"incomplete download: {missing} sequences"]


def test_co3d_without_the_published_lists(evaluate, tmp_path, capsys):
    world.co3d_raw(tmp_path / "raw")
    result = evaluate("co3d", data=tmp_path / "raw")
    assert list(result.sequences) == ["apple/good"] and result.scores["auc@30"] == 100
    assert result.passes == [[5 + n for n in draws(55)[0]]]
    args = SimpleNamespace(kind="co3d", data=tmp_path / "raw", split="test", no_check=True)
    assert len(evaluation.open_checked(args)) == 2
    assert "CATEGORY_test.jgz" in capsys.readouterr().out


def test_re10k_without_its_list(evaluate, download, tmp_path):
    data = shutil.copytree(download("re10k"), tmp_path / "data")
    (data / "re10k_test_1719.txt").unlink()
    result = evaluate("re10k", data=data)
    assert list(result.sequences) == ["a", "c", "d"]
    assert "re10k_test_1719.txt" in result.benchmark["deviations"][1]


@pytest.mark.expensive
def test_points_of_eth3d(evaluate, monkeypatch):
    """The official scores check this benchmark only to 3 %."""
    monkeypatch.setattr(metrics, "SAMPLED", 100)
    perfect = evaluate("eth3d")
    assert "sampled_points" not in perfect.scores
    assert perfect.passes == [[0, 5]]
    assert max(perfect.scores["acc"], perfect.scores["comp"]) < 1e-5
    assert perfect.scores["nc"] > 0.999


@pytest.mark.parametrize("name", PROTOCOLS)
def test_image_sizes(name, download):
    """Images of 4 : 3 become 518 x 392 for points, otherwise 512 x 378 and then 504 x 378."""
    rules = PROTOCOLS[name]
    name = name.removesuffix("-dense")
    reader = open_reader(rules.options.kind, download(name), "test", **rules.reader)
    args = SimpleNamespace(**rules.options, pictures=None)
    scene, _ = protocol.read_views(reader, 0, [0, 1], args)
    points = name in ("7scenes", "nrgbd", "dtu", "eth3d")
    assert scene["images"].shape == ((2, 392, 518, 3) if points else (2, 378, 504, 3))
    assert rules.options.amp == "bf16"
    assert rules.options.max_distance == (100 if name == "dtu" else 0.1)
    if points:  # the larger factor for both axes
        assert np.diag(scene["intrinsics"][0])[:2] == pytest.approx(world.FOCAL[name] * 392 / 48)


def test_frames_of_unequal_shapes_without_a_benchmark(tmp_path):
    world.re10k(tmp_path)
    world.put(tmp_path / "a/images/0001.png", world.image(1, (48, 96)))
    scene = evaluation.read_views(open_reader("re10k", tmp_path, "test"), 0, [0, 1], 56)
    assert scene["images"].shape == (2, 42, 56, 3)


@pytest.mark.expensive
def test_missing_and_damaged_files_are_reported(evaluate, download, tmp_path):
    data = shutil.copytree(download("dtu"), tmp_path / "data")
    for scan in ("scan4", "scan9"):
        shutil.copytree(data / "scan1", data / scan)
    (data / "scan4/depths/00000005.npy").unlink()
    (data / "scan9/cams/00000005_cam.txt").write_text("extrinsic 1 0")
    result = evaluate("dtu", data=data, code=1)
    incomplete, failed = result.benchmark["deviations"][1:]
    assert "2 of 22 sequences" in incomplete and "1 of 2 sequences" in failed
    assert "scan4/depths/00000005.npy" in result.screen and "00000005_cam.txt" in result.screen
    assert "DTU: 1 of 22 sequences" in result.screen and "(second hand)" in result.screen
    shutil.copy(data / "scan1/depths/00000005.npy", data / "scan4/depths")  # the download goes on
    assert "DTU: 2 of 22 sequences" in evaluate("dtu", data=data, code=1).screen


def test_all_sequences_but_too_few_frames(evaluate, download, tmp_path):
    for number in range(13):
        shutil.copytree(download("eth3d") / "pipes", tmp_path / f"data/scene{number}")
    result = evaluate("eth3d", data=tmp_path / "data", words=(*SMALL, "--limit", 1))
    assert result.benchmark["deviations"][2:] == ["incomplete download: 26 of 97 frames"]


@pytest.mark.parametrize(
    "name, data, words, message",
    [
        ("bonn", "bonn", "--metrics pose", "--metrics depth"),
        ("bonn", "bonn", "--pictures here", "--pictures"),
        ("tum", "tum", "--kind scannet", "--kind"),
        ("tum", "tum", "--depth_scale 5000", "--depth_scale"),
        ("nrgbd", "dtu", "", "images/img0.png"),
        ("co3d", "co3d", "--min_frames 60", "no complete sequence of co3d"),
    ],
)
def test_mistakes_get_one_line(name, data, words, message, download):
    words += " --checkpoint small"
    with pytest.raises((ValueError, FileNotFoundError), match=message):
        call(evaluation.main, "--benchmark", name, "--data", download(data), *words.split())


@pytest.mark.expensive
def test_a_real_network_on_two_ranks(download, tmp_path):
    words = ["--benchmark", "re10k", "--data", download("re10k"), "--checkpoint", "small", *SMALL]
    screen = run("pi3/eval.py", *words, "--out", tmp_path / "scores.csv", ranks=2)
    assert screen.count("WARNING: incomplete download") == screen.count("RealEstate10K: 2 of") == 1
    rows = list(csv.DictReader((tmp_path / "scores.csv").read_text().splitlines()))
    assert [(row["sequence"], row["refined"]) for row in rows] == [("a", "False"), ("c", "False")]


def test_results_say_that_they_were_refined(download, tmp_path, monkeypatch):
    monkeypatch.setattr(evaluation, "refine_parts", lambda images, out, *_: out)
    words = ["--benchmark", "dtu", "--data", download("dtu"), "--checkpoint", "small", "--refine"]
    words += ["--width", 28, "--pictures", tmp_path, "--out", tmp_path / "scores.json"]
    assert call(evaluation.main, *words) == 0
    content = json.loads((tmp_path / "scores.json").read_text())
    assert content["refined"] is content["sequences"]["scan1"]["refined"] is True
    assert (tmp_path / "scan1_map.png").exists()


# ------------------------------------------------------------------------------ ScanNet


def write_scene(folder, frames, lost=()):
    for n in frames:
        pose = np.full((4, 4), -np.inf) if n in lost else world.pose(n)
        world.put(folder / f"color/{n}.jpg", world.image(0))
        world.put(folder / f"pose/{n}.txt", world.words(pose))


@pytest.fixture
def scene(tmp_path):
    """The place of the second scene of ScanNet. The first has just the frames that are scored."""
    write_scene(tmp_path / "data/scene0707_00", range(0, 270, 3))
    return tmp_path / "data/scene0708_00"


@pytest.fixture
def choose(scene, monkeypatch):
    """A function that returns the frames, deviations and notes, as if ScanNet had two scenes."""
    words = ["--benchmark", "scannet", "--data", str(scene.parent), "--checkpoint", "small"]
    monkeypatch.setattr("sys.argv", ["eval.py", *words])

    def choose() -> SimpleNamespace:
        rules = Benchmark(evaluation.BENCHMARKS, evaluation.parse_arguments())
        monkeypatch.setitem(rules.protocol, "count", 2)
        frames = [*protocol.choose_frames(rules, protocol.open_benchmark(rules)).values()]
        return SimpleNamespace(
            frames=frames, deviations=rules.deviations, notes=" ".join(rules.notes)
        )

    return choose


@pytest.mark.parametrize("lost, scored", [([], 2), ([1], 2), ([3], 1), (range(270), 1)])
def test_a_complete_scannet_is_comparable_despite_lost_poses(lost, scored, scene, choose):
    write_scene(scene, range(270), lost)
    result = choose()
    assert result.frames == scored * [list(range(0, 270, 3))] and not result.deviations
    assert ("(official rule): scene0708_00" in result.notes) == (scored == 1)
    assert "export is complete" not in result.notes


@pytest.mark.parametrize("lacking", ["nine in ten", "pose/3.txt", "color/3.jpg", "pose", "color"])
def test_a_partial_scannet_is_not_comparable(lacking, scene, choose):
    write_scene(scene, range(0, 270, 10 if lacking == "nine in ten" else 1))
    for path in [*scene.glob(lacking), *scene.glob(f"{lacking}/*")]:
        if path.is_file():
            path.unlink()
    result = choose()
    assert result.deviations == ["incomplete download: 1 of 2 sequences"]
    assert len(result.frames) == 1 and "official rule" not in result.notes


def test_a_scene_that_ends_early_is_named(scene, choose):
    write_scene(scene, range(100))
    assert "scene0708_00, have under 90 frames" in choose().notes


# ------------------------------------------------------------------------------ VGGT-Omega


class Oracle(nn.Module):
    """Knows three cameras in a row, but for 2.5 degrees of the last, and depth up to a scale."""

    def __init__(self):
        super().__init__()
        self.device = torch.device("cpu")

    def forward(self, images):
        height, width = images.shape[-2:]
        depth = 0.5 * sloping_depth(height, width)
        points = torch.from_numpy(np.stack([depth] * 3, -1)).expand(1, 3, -1, -1, -1)
        poses = np.stack([np.eye(4)] * 3)
        poses[:, 0, 3] = [0, 7, 14]
        poses[2, :3, :3] = Rotation.from_euler("z", 2.5, degrees=True).as_matrix()
        return {"camera_poses": torch.from_numpy(poses)[None], "local_points": points}


def sloping_depth(height: int, width: int) -> np.ndarray:
    """Depth that grows from 2 to 4 from the left to the right."""
    return np.tile(np.float32(2 + 2 * (np.arange(width) + 0.5) / width), (height, 1))


def test_benchmark_with_fixed_frames(tmp_path, monkeypatch, capsys):
    folder = tmp_path / "set" / "row"
    (folder / "depths").mkdir(parents=True)
    (folder / "frames.txt").write_text("a.png\nb.png\nc.png\nd.png\n")
    cameras = np.stack([np.eye(4)[:3]] * 4)
    cameras[:, 0, 3] = [-3, 99, -1, -2]  # c, d and a are in a row
    np.savez(folder / "cameras.npz", extrinsics=cameras, intrinsics=np.zeros((4, 3, 3)))
    for name in "acd":
        write_image(folder / f"images/{name}.png", np.zeros((60, 80, 3), np.uint8))
        np.savez(folder / f"depths/{name}.npz", depth=sloping_depth(60, 80))
    frames = tmp_path / "frames.json"
    frames.write_text('{"row": [2, 3, 0]}')
    monkeypatch.setattr(benchmark, "load_model", lambda *_: Oracle())
    words = ["--checkpoint", "x", "--data", tmp_path / "set", "--frames", frames]
    assert call(benchmark.main, *words, "--out", tmp_path / "out.json") == 0
    scores = json.loads((tmp_path / "out.json").read_text())["all"]
    # Errors of the pairs: 0, 2.5 and 2.5 degrees. Shares below 1, 2 and 3: 1/3, 1/3, 1.
    assert scores["AUC@3"] == pytest.approx(100 * (1 / 3 + 1 / 3 + 1) / 3)
    assert scores["AUC@30"] == pytest.approx(100 * (2 / 3 + 28) / 30)
    assert scores["delta"] == 100 and scores["AbsRel"] < 3e-3
    frames.write_text('{"row": [2, 3, 0], "lost": [1, 2]}')
    assert call(benchmark.main, *words) == 1
    assert "not comparable\nskipped: lost: " in capsys.readouterr().out


def test_benchmark_sizes():
    assert benchmark.input_size((480, 640), 518) == (518, 392)
    assert benchmark.input_size((640, 480), 518) == (392, 518)
    wide = np.arange(20).reshape(2, 10)
    assert np.array_equal(benchmark.crop(wide), wide[:, 3:7])
    assert np.array_equal(benchmark.crop(wide.T), wide.T[3:7])
    assert benchmark.crop(np.zeros((100, 30, 3))).shape == (60, 30, 3)
    assert benchmark.true_depth(np.ones((96, 128))).shape == (392, 518)
    assert benchmark.true_depth(np.ones((10, 100))).shape == (56, 112)


def test_benchmark_formulas_step_by_step():
    rng = np.random.default_rng(0)
    truth = rng.uniform(0.05, 120, (7, 9)).astype(np.float32)
    pred = (0.3 * truth + 1 + rng.uniform(0, 3, truth.shape)).astype(np.float32)
    counted = [
        (t, min(max(p, 0.1), 100))
        for t, p in zip(truth.ravel().tolist(), pred.ravel().tolist(), strict=True)
        if 0.1 < t < 100
    ]
    middle_t = statistics.median(t for t, _ in counted)
    middle_p = statistics.median(p for _, p in counted)
    scale = statistics.median((t - middle_t + 1e-8) / (p - middle_p + 1e-8) for t, p in counted)
    shift = statistics.median(t - scale * p for t, p in counted)
    right, error = 0, 0.0
    for t, p in counted:
        q = max(scale * p + shift, 1e-6)
        right += max(q / t, t / q) < 1.25
        error += abs(q - t) / t
    delta, abs_rel = benchmark.depth_errors(pred, truth)
    assert delta == pytest.approx(right / len(counted))
    assert abs_rel == pytest.approx(error / len(counted), rel=1e-6)
    assert benchmark.depth_errors(pred, 0 * truth) is None
    # A direction counts without its sign, and none at all is wrong.
    poses = np.stack([np.eye(4)] * 3)
    poses[:, 0, 3] = [0, 1, 1]
    _, translation = metrics.relative_pose_errors(-poses + 2 * np.eye(4), poses)
    assert np.allclose(translation, [0, 0, 90], atol=1e-4)
