"""Which views a fine-tuning trains on, and which outputs it protects."""

from pathlib import Path

import numpy as np
import pytest
import street
import torch
from pi3_scenes import small_scenes
from pi3_walks import walk, write_sequence
from repetitions import long_only
from runs import ROOT, metrics, run, same_end, script
from scipy.sparse.csgraph import connected_components
from scipy.spatial.transform import Rotation
from test_pi3_labels import own, write_frames
from test_pi3_settings import X_WIDTHS, save_x

from common import data
from pi3 import agreement
from pi3.dataset import Mixture, prepare
from pi3.model import Pi3X
from pi3.readers import RGBDFolder
from pi3.training import preserve
from pi3.training.pi3x_conditions import with_conditions
from pi3.training.pi3x_loss import total_loss

pytestmark = pytest.mark.usefixtures("run_opencv_once")

SIZE = (56, 42)
IMAGE = np.random.default_rng(0).integers(256, size=(42, 56, 3), dtype=np.uint8)
GROUND = np.full(SIZE[::-1], 56, np.float32)  # at this height a pixel covers a metre
K = street.intrinsics(*SIZE, focal=1)
CLASS = """
from pathlib import Path

import numpy as np


def frames():
    with np.load(Path(__file__).with_name("frames.npz")) as file:
        return [[dict(zip(file, values)) for values in zip(*file.values())]]
"""


def poses_at(x, y=0) -> np.ndarray:
    poses = np.tile(np.eye(4), (len(x), 1, 1))
    poses[:, 0, 3], poses[:, 1, 3] = x, y
    return poses


def flight(lines: int, photos: int) -> np.ndarray:
    """A drone's poses, back and forth, with an overlap of 80 % along and 60 % across its lines."""
    line, photo = np.divmod(np.arange(lines * photos), photos)
    photo = np.where(line % 2, photos - 1 - photo, photo)
    return poses_at(0.2 * SIZE[0] * photo, 0.4 * SIZE[1] * line)


def as_folder(folder: Path, poses, depth=GROUND, empty=()) -> Path:
    frames = [(IMAGE, 0 * depth if at in empty else depth, pose) for at, pose in enumerate(poses)]
    return write_frames(folder, frames, K)


def as_class(folder: Path, poses, **more) -> str:
    frame = {"image": IMAGE, "depth": GROUND, "intrinsics": K} | more
    arrays = {name: [value] * len(poses) for name, value in frame.items()}
    np.savez(folder / "frames.npz", pose=poses, **arrays)
    (folder / "mine.py").write_text(CLASS)
    return f"{folder}/mine.py:frames"


def drawn(samples: Mixture, views: int = 4, count: int = 12) -> list[dict]:
    return [samples.read((position, views, *SIZE)) for position in range(count)]


def frames_of(samples: Mixture) -> list[list[int]]:
    return [list(sample["frames"]) for sample in drawn(samples)]


def is_connected(poses) -> bool:
    """Whether the drone's views cover one piece of ground."""
    places = np.asarray(poses)[:, :2, 3]
    return connected_components((np.abs(places[:, None] - places) < SIZE).all(-1))[0] == 1


# ------------------------------------------------------------------------------ views


@pytest.mark.expensive
@pytest.mark.parametrize(
    "source, lines, photos",
    [
        ("folder", 1, 100),
        ("folder", 4, 30),
        *long_only(("class", 1, 100), ("class", 4, 30)),
    ],
)
def test_the_views_of_a_drone_are_connected(tmp_path, source, lines, photos):
    root = (as_class if source == "class" else as_folder)(tmp_path, flight(lines, photos))
    for views in (2, 8):
        found = [sample["poses"] for sample in drawn(own(root)[1], views, 8)]
        assert all(map(is_connected, found))
        assert all(len(np.unique(poses, axis=0)) == views for poses in found)


@pytest.mark.expensive
def test_a_drone_with_empty_frames_has_connected_views(tmp_path):
    samples = own(as_folder(tmp_path, flight(1, 100), empty=range(0, 100, 8)))[1]
    assert all(is_connected(sample["poses"]) for sample in drawn(samples, count=30))


@pytest.mark.expensive
def test_a_class_with_lost_poses_has_connected_views(tmp_path):
    poses = flight(1, 100)
    poses[4::8] = np.nan
    samples = own(as_class(tmp_path, poses))[1]
    assert all(is_connected(sample["poses"]) for sample in drawn(samples, count=30))


@pytest.mark.expensive
def test_an_orbit_keeps_its_wide_baselines(tmp_path):
    poses = poses_at(np.zeros(72))
    poses[:, :3, :3] = Rotation.from_rotvec(np.outer(range(72), (0, np.pi / 36, 0))).as_matrix()
    poses[:, :3, 3] = -4 * poses[:, :3, 2]
    square = np.square(street.pinhole(*SIZE, focal=1)).sum(-1)
    root = 16 - 15 * square
    ball = np.where(root > 0, (4 - np.sqrt(root.clip(0))) / square, 0)  # of radius 1
    _, samples, _ = own(as_folder(tmp_path, poses, ball))
    assert frames_of(samples) == frames_of(Mixture(samples.readers, [1.0], samples.seed))


@pytest.mark.expensive
def test_validation_keeps_its_samples(tmp_path):
    _, _, held_out = own(as_folder(tmp_path, flight(1, 60), empty=range(20, 26)))
    assert frames_of(held_out) == frames_of(Mixture(held_out.readers, [1.0], augment=False))
    assert not all(is_connected(sample["poses"]) for sample in drawn(held_out))


@pytest.mark.expensive
def test_a_gap_in_the_depth_ends_neither_training_nor_validation(tmp_path):
    _, *both = own(as_folder(tmp_path, poses_at(range(40)), empty=range(16, 24)))
    for samples in both:
        (sample,) = drawn(samples, 24, 1)
        assert 12 < sample["depth"].any((1, 2)).sum() < 24


def test_a_sequence_of_empty_frames_is_still_refused(tmp_path):
    _, samples, _ = own(as_folder(tmp_path, poses_at(range(4)), empty=range(4)))
    with pytest.raises(ValueError, match="no depth in the view"):
        drawn(samples)


@pytest.mark.expensive
def test_empty_views_give_pi3x_finite_gradients(tmp_path):
    as_folder(tmp_path, poses_at(range(3)), empty=[1])
    cfg, samples, _ = own(tmp_path, "model.network=pi3x", "conditions.plain=0")
    read = with_conditions(samples.read, cfg)
    parts = [read((position, 3, *SIZE)) for position in range(4)]
    parts[0]["uses"]["depths"] = [not depth.any() for depth in parts[0]["depth"]]
    parts[1]["uses"]["depths"] = [True] * 3
    batch = prepare(data.stack(parts), cfg)
    assert not batch["mask"].flatten(2).any(2).all(1).any()
    torch.manual_seed(0)
    model = Pi3X(**X_WIDTHS)
    loss = total_loss(model(batch["images"], batch["conditions"]), batch, cfg.loss)["loss"]
    loss.backward()
    assert loss.isfinite()
    assert all(it.grad.isfinite().all() for it in model.parameters() if it.grad is not None)


@pytest.mark.expensive
@pytest.mark.parametrize("unit", [1, 0.001])
def test_without_depth_only_a_waiting_car_trains_no_translation(tmp_path, unit):
    jitter = np.random.default_rng(0).normal(0, 0.002, 100)
    poses = poses_at(unit * (np.arange(100).clip(max=50) + jitter))
    samples = drawn(own(as_folder(tmp_path, poses, None))[1], 2, 20)
    waits = [min(sample["frames"]) >= 50 for sample in samples]
    assert any(waits) and not all(waits)
    assert [not np.ptp(sample["poses"], axis=0).any() for sample in samples] == waits


def test_the_sky_of_a_class_has_no_depth(tmp_path):
    view = street.view(*SIZE)
    root = as_class(tmp_path, poses_at(range(2)), depth=view.depth.clip(max=3000), sky=view.sky)
    (sample,) = drawn(own(root)[1], 2, 1)
    assert sample["sky"].any() and np.array_equal(sample["depth"] == 0, sample["sky"])


def test_a_class_may_have_a_scale_in_its_poses(tmp_path):
    poses = street.drive(2)
    (sample,) = drawn(own(as_class(tmp_path, poses * (2, 2, 2, 1)))[1], 2, 1)
    assert np.allclose(sample["poses"], poses[sample["frames"]], atol=1e-6)


# ------------------------------------------------------------------------------ metres


@pytest.mark.expensive
def test_the_check_names_the_correction_that_gives_metres(tmp_path):
    """test_pi3_own.py has the factors that only one unit explains."""
    reader = RGBDFolder(write_sequence(tmp_path, walk(8), pose_scale=10))
    with pytest.raises(ValueError, match=r"pose_scale=10\b"):
        agreement.check([reader])


@pytest.mark.parametrize("factor", [0.8, 1, 1.25])
def test_the_teachers_far_points_do_not_decide_the_scale(factor):
    view = street.view(*SIZE)
    points = lambda far: torch.tensor(view.rays * view.depth.clip(max=far)[..., None])[None, None]
    mask = torch.tensor(~view.sky)[None, None]
    initial = {"local_points": points(500), "conf": torch.ones(*mask.shape, 1)}
    teacher = preserve.Teacher(None, only_unlabelled=True)
    out = {"metric": torch.tensor([3.0]), "local_points": factor * points(street.FAR)}
    for in_metres, expected in ((False, np.log(factor) ** 2), (True, 0)):
        batch = {"images": mask, "mask": mask, "in_metres": torch.tensor([in_metres])}
        assert teacher.loss(out, initial, batch) == pytest.approx(expected, abs=1e-6)


@pytest.fixture(scope="module")
def command(tmp_path_factory) -> list:
    """Fine-tunes a tiny Pi3X on a drone's photos, whose lengths are not metres."""
    folder = tmp_path_factory.mktemp("drone")
    as_folder(folder / "data", flight(1, 30), empty=[7])
    words = ["pi3/train.py", "--config", ROOT / "pi3/configs/own.yaml", "--steps", 2]
    words += [
        f"data.folder.root={folder}/data",
        f"init={save_x(folder)}",
        "data.folder.metres=false",
    ]
    words += ["data.resolution=[56,42]", "data.image_num_range=[3,3]", "batch_size=3", "lr=0.001"]
    words += ["workers=0", "log_every=1", "val.samples.folder=0", "data.check=false", "amp=off"]
    return [*words, "clip_loss=null", "checkpointing=false"]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "options",
    [
        "data.replay=0.1",
        "preserve=[]",
        "data.replay=0.1 data.replay_from={scenes}",
        *long_only("data.weights.tartanair=0.1 data.tartanair.root={scenes}"),
    ],
)
def test_only_an_empty_list_ends_the_scales_distillation(
    command, tmp_path, tmp_path_factory, monkeypatch, options
):
    scenes = small_scenes(tmp_path_factory)
    monkeypatch.setattr("common.replay._find", lambda *_, **__: scenes)
    script(*command, f"workspace={tmp_path}", *(it.format(scenes=scenes) for it in options.split()))
    assert (metrics(tmp_path)[2].get("loss/preserved_scale", 0) > 0) == (options != "preserve=[]")


@pytest.mark.expensive
def test_the_check_examines_the_replay_data(command, tmp_path):
    right = write_sequence(tmp_path / "right", walk(8))
    wrong = write_sequence(tmp_path / "wrong", walk(8), direction="world_to_camera")
    words = [f"workspace={tmp_path / 'run'}", f"data.folder.root={right}", "data.check=true"]
    output = script(*command, *words, "data.replay=0.1", f"data.replay_from={wrong}", "max_steps=1")
    assert "world-to-camera" in output and str(wrong) in output


@pytest.mark.expensive
def test_moved_views_and_an_added_protection_resume_exactly(command, tmp_path):
    for name, more in (("a", []), ("b", ["max_steps=1"]), ("b", [])):
        script(*command, "preserve=[confidence]", f"workspace={tmp_path / name}", *more)
    same_end(tmp_path / "a", tmp_path / "b", 2)
    assert metrics(tmp_path / "a")[2]["loss/preserved_scale"] > 0


@pytest.mark.slow
def test_the_scale_is_distilled_on_the_pretended_gpu(command, tmp_path):
    run(*command, f"workspace={tmp_path}", "amp=bf16", "deterministic=true", gpu="h100")
    assert 0 < metrics(tmp_path)[2]["loss/preserved_scale"] < np.inf
