"""Fine-tuning teaches an exact network nothing.

The analytic street is stored as sensors and renderers store it, converted, and read by train.py
under own.yaml. Its losses then judge the true geometry of each training view.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import pytest
import street
import torch
import torch.nn.functional as F
from moge_runs import V2
from moge_runs import init as init
from runs import ROOT, call, log_of, metrics, run, script
from street_files import degrees, lidar

from common.images import write_image
from moge import augment, loss, train, weights
from moge import options as command_line
from moge.agreement import faults_of
from moge.dataset import open_data, open_replay
from moge.readers import read_instance, write_instance
from moge.training.loss_table import losses_for

SIZE, VIEW = (320, 240), (200, 150)  # of the photo, and of a training view
HILLS = 300.0
POSE = np.eye(4)
POSE[:3, :3] = cv2.Rodrigues(np.radians([-12.0, 0, 0]))[0]  # looks down
K = np.array([[street.FOCAL, 0, 0.5], [0, street.FOCAL * 4 / 3, 0.5], [0, 0, 1]])
OWN = ["--config", str(ROOT / "moge/configs/own.yaml")]
OWN += """data.check=false val.datasets=[] workers=0 accumulation=1 max_steps=1 log_every=1
    checkpointing=false data.fov_range_relative=[0.8,1] data.image_augmentation=[]""".split()
OWN.append("data.image_sizes=[[{},{}]]".format(*VIEW))
# The published alignments take seconds on a CPU. Patches: (level, align_resolution, num_patches)
GRID, PATCHES = 12, [(4, 6, 8), (16, 5, 32)]
SMOOTH = ["exact", "phone", "polycam"]
ROUGH = ["steps", "enlarged", "lidar", "semi_dense"]


# ------------------------------------------------------------------------------ the user's files


@cache
def scene(width: int = SIZE[0], height: int = SIZE[1]) -> street.View:
    return street.view(width, height, POSE, aspect=4 / 3, far=HILLS)


def millimetres(depth: np.ndarray, reach: float) -> np.ndarray:
    return np.rint(1000 * np.where(depth < reach, depth, 0)).astype(np.uint16)


def stored_depth(kind: str) -> np.ndarray:
    depth = scene().depth
    phone = millimetres(scene(128, 96).depth, 5)
    steps = 174 / np.rint(174 / depth.clip(max=50))  # a Kinect's, in relation to the pixels
    is_hit = np.random.default_rng(0).random(depth.shape) < 0.3
    return {
        "exact": depth,
        "phone": phone,
        "enlarged": cv2.resize(phone, SIZE, interpolation=cv2.INTER_NEAREST_EXACT),
        "steps": millimetres(steps * (street.smooth(depth.shape) < 0.6), 6),
        "lidar": lidar(depth),
        "semi_dense": millimetres(np.where(is_hit, depth, 0), 60),
    }[kind]


def write_frame(folder: Path, depth: np.ndarray) -> Path:
    write_image(folder / "color/0.png", scene().image)
    (folder / "depth").mkdir()
    if depth.dtype == np.uint16:
        cv2.imwrite(str(folder / "depth/0.png"), depth)
    else:
        np.save(folder / "depth/0.npy", depth)
    np.savetxt(folder / "intrinsics.txt", street.intrinsics(*SIZE))
    return folder


def write_polycam(folder: Path) -> Path:
    """A capture, converted by pi3 as moge asks. The phone moves sideways."""
    frames = folder / "capture/keyframes"
    for part in ("cameras", "depth"):
        (frames / part).mkdir(parents=True)
    (fx, _, cx), (_, fy, cy), _ = street.intrinsics(*SIZE)
    for number in range(2):
        pose = POSE.copy()
        pose[0, 3] = 0.1 * number
        write_image(frames / f"images/{number}.jpg", street.view(*SIZE, pose, far=HILLS).image)
        depth = millimetres(street.view(128, 96, pose).depth, 5)
        cv2.imwrite(str(frames / f"depth/{number}.png"), depth)
        camera = {f"t_{i}{j}": it for (i, j), it in np.ndenumerate(pose[:3] * [1, -1, -1, 1])}
        camera |= {"fx": fx, "fy": fy, "cx": cx, "cy": cy}
        (frames / f"cameras/{number}.json").write_text(json.dumps(camera))
    script("pi3/tools/data.py", "convert", frames.parent, folder / "scenes")
    return folder / "scenes"


def convert(source: Path, out: Path, *words) -> str:
    return script("moge/tools/data.py", "convert", source, out, *words)


@pytest.fixture(scope="module")
def converted(tmp_path_factory):
    """converted(kind): a data set of one photo with this kind of depth."""

    @cache
    def make(kind: str) -> Path:
        folder = tmp_path_factory.mktemp(kind)
        if kind == "polycam":
            convert(write_polycam(folder), folder / "set", "--stride", 2)
        else:
            words = ["--depth_scale", 1000] * (kind == "steps")
            convert(write_frame(folder / "frames", stored_depth(kind)), folder / "set", *words)
        return folder / "set"

    return make


# ------------------------------------------------------------------------------ the exact network


@dataclass
class Step:
    """A batch of one view, its true geometry, and the trainer's loss terms for an output."""

    batch: dict
    true: street.View
    losses: Callable[[dict], dict]

    def terms(self, **errors: float) -> dict[str, float]:
        torch.manual_seed(0)  # the same patches
        terms = self.losses(output(self.true, **errors))
        return {name: it.item() for name, it in terms.items() if "." not in name and name != "loss"}


def output(true: street.View, bend=0.0, zoom=0.0, tilt=0.0, scale=0.0, sky=0.0) -> dict:
    """What an exact network returns, or one with errors. bend: in the exponent of depth. zoom,
    scale: relative. tilt: of the normals, in degrees towards the camera. sky: in its mask's logit.
    """
    rays = torch.from_numpy(true.rays)
    is_sky = torch.from_numpy(true.sky)
    depth = torch.from_numpy(true.depth).clamp(max=HILLS) ** (1 + bend)
    normal = torch.from_numpy(true.normal).where(~is_sky[..., None], torch.tensor([0, 0, -1.0]))
    towards = F.normalize((rays * normal).sum(-1, keepdim=True) * normal - rays, dim=-1)
    logit = torch.where(is_sky, sky - 6.0, 6.0)
    out = {
        "points": rays * depth[..., None] * torch.tensor([1 + zoom, 1 + zoom, 1]) / 4,
        "metric_scale": torch.tensor(4 * (1 + scale)),
        "normal": F.normalize(normal + np.tan(np.radians(tilt)) * towards, dim=-1),
        "mask_logit": logit,
        "mask": logit.sigmoid(),
    }
    return {name: value[None] for name, value in out.items()}


def likeness(image: np.ndarray, other: np.ndarray) -> float:
    return np.corrcoef(image[2:-2, 2:-2].ravel(), other[2:-2, 2:-2].ravel())[0, 1]


def shown_by(batch: dict, rotations: list[np.ndarray]) -> street.View:
    """The view that looks most like the batch's image, among these rotations and their mirrors."""
    image = batch["image"][0].numpy()
    v, u = (np.indices(image.shape[:2]) + 0.5) / np.reshape(image.shape[:2], (2, 1, 1))
    rays = np.dstack([u, v, np.ones_like(u)]) @ np.linalg.inv(batch["intrinsics"][0].numpy()).T
    views = []
    for rotation in rotations:
        for side in (1, -1):
            pose = POSE.copy()
            pose[:3, :3] = POSE[:3, :3] @ rotation.T * [side, 1, 1]
            views.append(street.cast(rays, pose, far=HILLS))
    return max(views, key=lambda view: likeness(view.image, image))


class Reached(BaseException):
    """Ends a run at its first step, with the arguments of `train_step`."""


def first_step(*words) -> tuple:
    def stop(*arguments):
        raise Reached(*arguments)

    with mock.patch.object(train, "train_step", stop), pytest.raises(Reached) as reached:
        call(train.main, *words)
    return reached.value.args


def step_of_train(data: Path, init: Path, out: Path, listed: list | None) -> Step:
    rotations, draw_view = [], augment.draw_view

    def recorded(*arguments):
        camera, rotation = draw_view(*arguments)
        rotations.append(rotation)
        return camera, rotation

    words = [*OWN, "--init", init, "--data", data, "--workspace", out, "batch_size=1"]
    words += [f"preserve={json.dumps(listed)}"] * (listed is not None)
    with mock.patch.object(augment, "draw_view", recorded):
        _, (batch,), *_, cfg, _, _, teacher = first_step(*words)
    cfg.loss.sfm["global"].params.align_resolution = GRID
    for level, grid, count in PATCHES:
        cfg.loss.sfm[f"patch_{level}"].params.update(align_resolution=grid, num_patches=count)
    true = shown_by(batch, rotations)
    loss_of = loss.total_loss
    if teacher:
        teacher.network = teacher.network and (lambda *_: output(true))
        teacher.student = None  # a function has no encoder to share
        loss_of = teacher.added_to(loss_of, batch, batch["image"], 12, {})
    return Step(batch, true, lambda out: loss_of(out, batch, cfg.loss))


@pytest.fixture
def step_of(converted, init, tmp_path):
    def make(kind: str, listed: list | None = None) -> Step:
        return step_of_train(converted(kind), init, tmp_path / "run", listed)

    return make


@pytest.mark.expensive
@pytest.mark.parametrize("kind", SMOOTH + ROUGH)
def test_an_exact_network_has_nothing_to_learn(kind, step_of):
    step = step_of(kind)
    true, image, depth = step.true, step.batch["image"][0].numpy(), step.batch["depth"][0].numpy()

    # The labels fit the image
    moved = [np.roll(true.image, by, axis) for by in (-1, 1) for axis in (0, 1)]
    assert likeness(true.image, image) > max(0.9, *(likeness(it, image) for it in moved))
    known = np.isfinite(depth)
    assert known.mean() > 0.03 and not known[street.inner(true.sky, 2)].any()
    assert not np.isinf(depth[street.inner(~true.sky)]).any()
    errors = depth[known] / true.depth[known] - 1
    assert abs(np.median(errors)) < 0.003
    assert np.median(np.abs(errors)) < (0.002 if kind in SMOOTH else 0.01)
    assert street.floating(depth, true.depth, reach=2)[known & (depth < 15)].mean() < 0.002

    # A pixel on an outline shows two surfaces: the network may as well choose the labelled one
    inside = np.any([street.inner(true.ids == it, 2) for it in np.unique(true.ids)], 0)
    true.depth = np.where(~inside & (np.abs(depth / true.depth - 1) > 0.05), depth, true.depth)

    # An error of either sign costs more than none, so each minimum is within half of it
    exact = step.terms()
    # The published patch loss prefers slightly flatter patches if labels are noisy or moved to the
    # nearest pixel. There, the global loss must outweigh this.
    groups = [["global"], ["global", "patch_4", "patch_16", "normal"]]
    if kind in SMOOTH:
        groups += [["patch_4"], ["patch_16"], ["normal"]]
    of_normals = lambda terms: terms["normal_map"] + terms["preserve_normal"]
    assert exact["metric_scale"] < 0.1 * 0.01**2
    for sign in (-1, 1):
        bent = step.terms(bend=0.04 * sign, tilt=3 * sign, sky=3 * sign)
        zoomed = step.terms(zoom=0.04 * sign, scale=0.1 * sign)
        assert zoomed["metric_scale"] > exact["metric_scale"]
        assert of_normals(bent) > of_normals(exact)
        for names in groups:
            least, *others = (sum(it[name] for name in names) for it in (exact, bent, zoomed))
            assert least < min(others), names
        assert bent["preserve_mask"] > exact["preserve_mask"] == 0
    out = output(true)
    logit = out["mask_logit"].requires_grad_()
    (push,) = torch.autograd.grad(step.losses(out)["loss"], logit)
    assert not push[0][street.inner(true.sky, 2)].any() and (push <= 0).all()

    # Smooth depth still teaches surfaces. Otherwise the initial weights do.
    assert (bent["normal_map"] > 0) == (bent["normal"] > 0) == (kind in SMOOTH)
    assert (bent["preserve_normal"] > 0) == (kind in ROUGH)


# ------------------------------------------------------------------------------ normals


def sample_of(depth: np.ndarray, folder: Path, *words: str) -> dict:
    """The whole frame under own.yaml."""
    write_instance(folder / "0", cv2.imencode(".jpg", scene().image)[1].tobytes(), depth, K)
    (folder / ".train.txt").write_text("0\n")
    cfg = options("--data", str(folder), "data.fov_range_relative=[1,1]", *words)
    return open_data(cfg).read((0, *SIZE))


def options(*words: str):
    cfg = command_line.parse([*OWN, *words])
    cfg.loss = losses_for(weights.build(V2), cfg)
    return cfg


def test_accurate_depth_keeps_the_normals_of_fine_ripples(tmp_path):
    rays = street.pinhole(*SIZE)
    phase = 2 * np.pi * rays[..., 1] / 0.07  # a period of 16 pixels
    depth, slope = 2 + 0.015 * np.cos(phase), -0.015 * np.sin(phase) * 2 * np.pi / 0.07
    true = np.dstack([0 * depth, slope, -depth - rays[..., 1] * slope])
    true /= np.linalg.norm(true, axis=-1, keepdims=True)
    found = sample_of(depth, tmp_path, "data.center_augmentation=0")["normal"]
    assert degrees(np.float32(found), true)[2:-2, 2:-2].mean() < 2


def test_the_published_recipe_takes_normals_from_stepped_depth(converted):
    cfg = command_line.parse(["--config", str(ROOT / "moge/configs/v2.json")])
    cfg.data.datasets = options("--data", str(converted("steps"))).data.datasets
    sample = open_data(cfg).read((0, *VIEW))
    assert "is_rough" not in sample and np.isfinite(sample["normal"]).any()


@pytest.mark.expensive
def test_without_a_teacher_stepped_depth_trains_the_normals(step_of):
    terms = step_of("steps", listed=[]).terms()
    assert terms["normal_map"] > 0 and not any(name.startswith("preserve") for name in terms)


@pytest.mark.expensive
def test_rough_and_smooth_depth_train_on_a_gpu(converted, init, tmp_path):
    words = [*OWN, "--init", init, "--data", converted("steps"), "--workspace", tmp_path / "run"]
    words += ["data.image_sizes=[[56,42]]", "preserve=mask", "data.replay=0.5", "batch_size=4"]
    for term in ("global", "patch_4", "patch_16"):
        words.append(f"loss.sfm.{term}.params.align_resolution=4")
    words.append(f"data.replay_from={converted('exact')}")
    assert "cuda:0" in run("moge/train.py", *words, gpu="h100")
    row = metrics(tmp_path / "run")[1]
    assert row["loss/normal_map"] > 0 and np.isfinite(row["loss/preserve_normal"])


# ------------------------------------------------------------------------------ options


@pytest.mark.expensive
@pytest.mark.parametrize("listed", ["mask", "normal", "metric_scale"])
def test_preserving_one_output_protects_the_others(listed, step_of):
    terms = step_of("lidar", listed=[listed]).terms(tilt=5, scale=0.1, sky=3)
    assert all(terms.get(f"preserve_{name}", 0) > 0 for name in ("mask", "normal", listed))
    assert listed == "metric_scale" or terms["metric_scale"] > 0


@pytest.mark.expensive
def test_preserving_the_mask_leaves_the_others_their_labels(step_of):
    terms = step_of("exact", listed=["mask"]).terms(tilt=5, scale=0.1, sky=3)
    assert terms["normal_map"] > 0 and terms["metric_scale"] > 0 and terms["mask"] == 0
    assert not terms.get("preserve_normal") and not terms.get("preserve_metric_scale")


@pytest.mark.expensive
def test_a_mask_alone_needs_no_teacher_and_the_log_says_so(converted, tmp_path):
    words = ["--init", "small", "--data", converted("exact"), "--workspace", tmp_path]
    teacher = first_step(*OWN, *words, "data.replay=0", "preserve=mask")[-1]
    assert teacher.network is None
    assert "not training mask" in log_of(tmp_path) and "distilling" not in log_of(tmp_path)


@pytest.mark.parametrize(
    "words, label",
    [
        ("data.replay_from={}", "sfm"),
        ("data.replay_from={} data.replay_label_type=lidar", "lidar"),
        ("data.replay_from={} data.replay_label_type=synthetic", "synthetic"),
        ("data.replay_from=generated", "synthetic"),
    ],
)
def test_a_replayed_folder_counts_as_measured(words, label, converted):
    folder = converted("lidar")
    cfg = options("--data", str(converted("exact")), *(it.format(folder) for it in words.split()))
    own = open_data(cfg)
    sample = open_replay(own, cfg, folder).read((0, *VIEW))
    assert sample["label_type"] == label and sample.keys() == own.read((0, *VIEW)).keys()
    assert sample["depth_mask_fin"][np.isnan(sample["depth"])].any() == (label == "synthetic")


# ------------------------------------------------------------------------------ convert and check


@pytest.mark.parametrize(("wall", "slant"), [(5, 0), (12, 0), (40, 0.02)])
def test_a_wall_across_the_street_is_no_far_plane(wall, slant):
    """A distant wall needs a slant of a degree: at one constant depth, it equals a far plane."""
    depth = scene().depth
    assert faults_of(depth.clip(max=wall * np.linspace(1, 1 + slant, depth.shape[1]))) == []


@pytest.mark.parametrize("size", [(128, 96), (107, 80)])
def test_depth_of_another_size_is_converted(size, tmp_path):
    convert(write_frame(tmp_path / "frames", scene(*size).depth), tmp_path / "set")
    assert read_instance(tmp_path / "set/frames/0")["depth"].shape == size[::-1]


def test_tartanair_has_sky_at_the_largest_float16(tmp_path):
    folder = tmp_path / "source/env/env/Easy/P000"
    depth = np.float32([65504, 10000, 100, 0]).repeat(120)[:, None].repeat(640, 1)
    (folder / "depth_left").mkdir(parents=True)
    np.save(folder / "depth_left/000000_left_depth.npy", depth)
    write_image(folder / "image_left/000000_left.png", np.zeros((480, 640, 3), np.uint8))
    np.savetxt(folder / "pose_left.txt", [[0, 0, 0, 0, 0, 0, 1.0]])
    convert(tmp_path / "source", tmp_path / "set")
    (path,) = (tmp_path / "set").rglob("depth.png")
    found = read_instance(path.parent)["depth"][::120, 0]
    np.testing.assert_allclose(found, [np.inf, np.inf, 100, np.nan], rtol=1e-3)
