"""Fine-tuning teaches an exact network nothing, however the street's depth is stored."""

import functools
import re
from pathlib import Path

import cv2
import numpy as np
import pytest
import street
import torch
from pi3_captures import write_frames
from pi3_runs import own
from repetitions import long_only
from runs import once, script
from scipy.ndimage import maximum_filter, minimum_filter
from scipy.spatial.transform import Rotation
from street_files import lidar

from common import data
from pi3.dataset import prepare
from pi3.readers import RGBDFolder
from pi3.training.pi3x_conditions import with_conditions
from pi3.training.pi3x_loss import total_loss

pytestmark = pytest.mark.usefixtures("run_opencv_once")
STORED = (448, 252)
VIEW = (224, 126)
POSES = street.drive(3, 0.6)
EMPTY = (1,)
# {storage: the relative error of its depth}
KINDS = {"exact": 0.002, "sensor": 0.05, "phone": 0.05, "lidar": 0.002}
KINDS |= {"far_plane": 0.002, "empty_frames": 0.002}
CASES = [(kind, "pi3") for kind in KINDS]
CASES += [("exact", "pi3x"), ("lidar", "pi3x")]  # it reads as pi3 does
CASES += long_only(*((kind, "pi3x") for kind in KINDS if kind not in ("exact", "lidar")))


@functools.cache
def shot(number: int) -> street.View:
    return street.view(*STORED, POSES[number])


def stored_depth(kind: str, number: int) -> np.ndarray:
    depth = shot(number).depth
    millimetres = lambda it: np.uint16(np.where(it < 12, 1000 * it, 0).round())
    if kind == "sensor":  # whole steps of disparity
        holes = street.smooth(depth.shape, number) > 1
        return millimetres(np.where(holes, 0, 120 / (120 / depth).round().clip(1)))
    if kind == "phone":
        return millimetres(street.view(112, 63, POSES[number]).depth)
    if kind == "lidar":
        return lidar(depth)
    if kind == "far_plane":
        return depth.clip(max=1000)
    return np.where(shot(number).sky | (kind == "empty_frames" and number in EMPTY), 0, depth)


def write_street(folder: Path, depth_of, poses=POSES) -> Path:
    frames = [(shot(number).image, depth_of(number), pose) for number, pose in enumerate(poses)]
    return write_frames(folder, frames, street.intrinsics(*STORED))


def converted(kind: str, tmp_path_factory) -> Path:
    """The converted street. What convert printed is in output.txt beside it."""

    def make(folder: Path) -> None:
        write_street(folder / "street", functools.partial(stored_depth, kind))
        output = script("pi3/tools/data.py", "convert", folder / "street", folder / "out")
        (folder / "output.txt").write_text(output, encoding="utf-8")

    return once(tmp_path_factory, f"pi3_labels_{kind}", make) / "out"


class Step:
    """A trainer's batch of the street, with the truth and the losses of given predictions."""

    def __init__(self, root: Path, trainer: str, views: int, augment=True):
        self.trainer = trainer
        # As in the official code, train.py's depth lies half a pixel up and to the left
        self.offset = -0.5
        given = "conditions.plain=0", "conditions.poses=0.7", "conditions.depths=1"
        given += (f"data.augment={augment}",)
        self.cfg, samples, _ = own(root, f"model.network={trainer}", *given)
        read = with_conditions(samples.read, self.cfg) if trainer == "pi3x" else samples.read
        self.batch = data.stack([read((0, views, *VIEW))])
        self.prepared = prepare(self.batch, self.cfg)
        places = self.batch["poses"][0, :, 2, 3].numpy()
        self.frames = np.abs(places[:, None] - POSES[:, 2, 3]).argmin(1)
        self.depth = self.batch["depth"][0].numpy()
        self.true_depth = np.stack([view.depth for view in self.views(self.offset)])
        # Either side of an outline is right: there the exact network agrees with the label
        least, most = (it(self.true_depth, (1, 5, 5)) for it in (minimum_filter, maximum_filter))
        is_outline = (most > 1.3 * least) & (np.abs(self.depth / self.true_depth - 1) > 0.1)
        self.exact = np.where(is_outline & (self.depth > 0), self.depth, self.true_depth)

    def rays(self, offset: float = 0) -> np.ndarray:
        rows, columns = np.indices(self.depth.shape[1:]) + offset
        pixels = np.stack([columns, rows, np.ones_like(rows)], -1)
        return np.stack([pixels @ np.linalg.inv(K).T for K in self.batch["intrinsics"][0].numpy()])

    def views(self, offset: float = 0) -> list[street.View]:
        return list(map(street.cast, self.rays(offset), POSES[self.frames]))

    def losses(self, focal=0, relief=0, tilt=0, baseline=0, turn=0, metres=0) -> dict[str, float]:
        """The terms for a prediction with these relative errors."""
        depth = 5 * (self.exact.clip(max=street.FAR) / 5) ** (1 + relief)
        lens = np.array([1, 1, 1 + focal]) / (1 + focal)
        points = self.rays() * lens * depth[..., None] * (1 + metres)
        points = points @ Rotation.from_rotvec((tilt, 0, 0)).as_matrix()
        poses = POSES[self.frames]
        poses[:, :3, 3] *= (1 + baseline) * (1 + metres)
        turns = Rotation.from_rotvec(np.outer(self.frames, (0, turn, 0))).as_matrix()
        poses[:, :3, :3] = poses[:, :3, :3] @ turns
        out = {"local_points": points, "camera_poses": poses}
        out["conf"] = np.where(np.isfinite(self.true_depth), 5, -5)[..., None]
        if self.trainer == "pi3x":  # the official rays pass through the pixels' corners
            out |= {"rays": self.rays(0.5) * lens, "metric": 7 * (1 + metres)}
        out = {name: torch.tensor(value).float()[None] for name, value in out.items()}
        terms = total_loss(out, self.prepared, self.cfg.loss, self.cfg.conf_target)
        return {name: term.item() for name, term in terms.items()}


def assert_images_fit(step: Step) -> None:
    """The labelled cameras render the images, better than if they were a pixel off."""
    for image, view in zip(step.batch["images"][0].numpy(), step.views(), strict=True):
        found, true = (np.float32(it).mean(-1) for it in (image, view.image))
        scores = cv2.matchTemplate(found, true[1:-1, 1:-1], cv2.TM_CCOEFF_NORMED)
        assert scores[1, 1] == scores.max() > 0.8
    assert np.allclose(step.batch["poses"][0], POSES[step.frames], atol=1e-5)


def assert_depth_fits(step: Step, precision: float) -> None:
    """Labels lie within the true depths of the pixels next to them."""
    least, most = (it(step.true_depth, (1, 3, 3)) for it in (minimum_filter, maximum_filter))
    fits = (step.depth > least * (1 - precision)) & (step.depth < most * (1 + precision))
    inner = np.s_[:, 1:-1, 1:-1]  # these have all their neighbours
    assert fits[inner][step.depth[inner] > 0].mean() > 0.99


# {an error of the prediction: the terms that judge it}
JUDGES = {
    "focal": ("points", "rays"),
    "relief": ("points", "depth", "given_depth"),
    "tilt": ("normals",),
    "baseline": ("translation", "given_translation"),
    "turn": ("rotation", "given_rotation"),
    "metres": ("metric",),
}


@pytest.mark.expensive
@pytest.mark.parametrize("kind", KINDS)
def test_convert_names_a_far_plane_and_no_other_storage(tmp_path_factory, kind):
    output = converted(kind, tmp_path_factory).with_name("output.txt").read_text(encoding="utf-8")
    assert ("far plane" in output) == (kind == "far_plane")


@pytest.mark.expensive
@pytest.mark.parametrize("kind, trainer", CASES)
def test_an_exact_network_has_nothing_to_learn(tmp_path_factory, kind, trainer):
    root = converted(kind, tmp_path_factory)
    step_of = functools.partial(Step, root, trainer, 3)
    step = step_of()
    assert_images_fit(step)
    assert_depth_fits(step, KINDS[kind])
    assert step.depth.any((1, 2)).all() == (kind != "empty_frames")
    idle = {"normals"} if kind in ("sensor", "phone", "lidar") else set()
    if not idle:  # the official nearest neighbour gives true slopes only at a whole factor
        step = step_of(augment=False)
    exact = step.losses()
    assert all(exact[name] == 0 for name in idle)
    lower = []
    for error, names in JUDGES.items():
        names = (exact.keys() & names) - idle
        for size in (-0.05, 0.05) if names else ():
            wrong = step.losses(**{error: size})
            lower += [(name, error, size) for name in names if not wrong[name] > exact[name]]
    assert not lower


@pytest.mark.parametrize("kind", ["exact", "sensor", "phone"])
def test_without_convert_only_smooth_depth_trains_normals(tmp_path, kind):
    write_street(tmp_path, functools.partial(stored_depth, kind), POSES[:2])
    assert (Step(tmp_path, "pi3", 2).losses()["normals"] > 0) == (kind == "exact")


def shrunk(folder: Path, depth_of) -> tuple[str, np.ndarray]:
    """What convert prints, and the first depth map that it writes at half the size."""
    source = write_street(folder / "street", depth_of, POSES[:2])
    output = script("pi3/tools/data.py", "convert", source, folder / "out", "--side", VIEW[0])
    reader = RGBDFolder(folder / "out")
    return output, reader.depth(reader.read(0, 0).depth)


@pytest.mark.expensive
def test_convert_keeps_lidar_points_and_reports_those_that_collide(tmp_path):
    is_hit = np.random.default_rng(0).random(STORED[::-1]) < 0.1
    points = lambda number: np.where(is_hit & (shot(number).depth < 60), shot(number).depth, 0)
    output, depth = shrunk(tmp_path, points)
    blocks = np.where(points(0) > 0, points(0), np.inf).reshape(VIEW[1], 2, VIEW[0], 2)
    assert np.allclose(depth, np.nan_to_num(blocks.min((1, 3)), posinf=0), rtol=1e-3)
    lost = 100 - 100 * np.count_nonzero(depth) / np.count_nonzero(points(0))
    assert float(re.search(r"([\d.]+)% of the labels", output)[1]) == pytest.approx(lost, abs=1)
    assert not own(tmp_path / "out")[1].read((0, 2, *VIEW))["has_normals"]


@pytest.mark.expensive
def test_convert_does_not_thicken_thin_objects(tmp_path):
    poles = lambda number: np.where(shot(number).ids == street.POLE, shot(number).depth, 0)
    _, depth = shrunk(tmp_path, poles)
    assert np.array_equal(depth > 0, poles(0)[1::2, 1::2] > 0)


@pytest.mark.filterwarnings("ignore:.*removed a scale")
def test_a_scale_in_the_poses_does_not_hide_rotation_errors(tmp_path):
    scaled = POSES[:2] * (1.05, 1.05, 1.05, 1)
    step = Step(write_street(tmp_path, functools.partial(stored_depth, "exact"), scaled), "pi3", 2)
    assert_images_fit(step)
    assert step.losses(turn=0.1)["rotation"] == pytest.approx(0.1 * step.cfg.loss.rotation, 0.01)
