"""An exact Pi3 for the views of `street`, and infer.py's results beside the truth."""

from dataclasses import dataclass
from functools import cache
from unittest import mock

import numpy as np
import pytest
import street
import torch
from runs import script
from scipy.spatial.transform import Rotation
from street_files import read_cloud, recognise, relative, thumbnail

from common.images import write_image
from pi3 import weights
from pi3.inference import refine
from pi3.model import Pi3, Pi3X
from pi3.nets.geometry import transform

GRID = (126, 70)  # of the network, unless a test needs more
TINY = {"point_out": 32, "camera_dim": 32, "train_conf": True, "pos_img_size": 28}
for part in ("enc", "dec", "head"):
    TINY |= {f"{part}_dim": 32, f"{part}_depth": 2, f"{part}_heads": 2}


@dataclass(eq=False)
class Drive:
    """Views of the street, and a network that knows them. Each of its calls has its own frame and
    scale. On the sky and the lorry its confidence is low, and its depth is garbage.
    """

    poses: np.ndarray
    size: tuple[int, int] = (144, 80)  # of the photos
    lorry: float | None = None  # it drives ahead, at this share of the camera's speed
    sky_rays: float = 1.0  # a factor of x and y in the sky
    bend: float = 0.0  # calls are off by turns up and down, by this for each decade beyond 10 m
    noise: float = 0.0  # of the depth, as a share, and of the cameras' places, in metres
    scales: tuple[float, ...] = (0.03, 0.05, 0.02)  # of the lengths of consecutive calls
    is_metric: bool = False  # Pi3X
    has_confidence: bool = True
    reach: float = np.inf  # beyond this depth it is not confident either
    flaw: str = ""  # see `street.predicted`

    def __post_init__(self):
        self.view = cache(self.view)
        self.calls = 0

    def view(self, number: int, size: tuple[int, int]) -> street.View:
        pose = self.poses[number]
        lorry = self.lorry and 7 + self.lorry * pose[2, 3]
        return street.view(*size, pose, aspect=self.size[0] / self.size[1], lorry=lorry)

    def photos(self) -> list[np.ndarray]:
        return [self.view(number, self.size).image for number in range(len(self.poses))]

    def stack(self, name: str, size=GRID) -> np.ndarray:
        """An attribute of all views."""
        size = tuple(map(int, size))
        return np.stack([getattr(self.view(i, size), name) for i in range(len(self.poses))])

    def write(self, folder, poses=(), depth=(), labels=None, camera=False):
        """A sequence with the poses and the depth of the views of these numbers. labels: what a
        sensor makes of the depth. Returns the folder of its images.
        """
        for number, image in enumerate(self.photos()):
            write_image(folder / f"color/{number:02d}.png", image)
        for part in ["pose"] * bool(poses) + ["depth"] * bool(depth):
            (folder / part).mkdir()
        for number in poses:
            np.savetxt(folder / f"pose/{number:02d}.txt", self.poses[number])
        for number in depth:
            view = self.view(number, self.size)
            known = np.where(view.sky | view.moving, np.float32(0), view.depth)
            np.save(folder / f"depth/{number:02d}.npy", labels(known) if labels else known)
        if camera:
            np.savetxt(folder / "intrinsics.txt", street.intrinsics(*self.size))
        return folder / "color"

    def network(self, grid: tuple[int, int] = GRID) -> Pi3:
        sizes = TINY | {"train_conf": self.has_confidence}
        model = Pi3X(32, 2, (32, 32, 32), **sizes) if self.is_metric else Pi3(**sizes)
        model.forward, model.resolution = self.forward, grid
        self.thumbnails = [thumbnail(image) for image in self.photos()]
        return model.eval()

    def forward(self, images, given=None) -> dict[str, torch.Tensor]:
        numbers = [recognise(image, self.thumbnails) for image in images[0]]
        return self.predict(numbers, (images.shape[-1], images.shape[-2]))

    def predict(self, numbers: list[int], size: tuple[int, int]) -> dict[str, torch.Tensor]:
        call, self.calls = self.calls, self.calls + 1
        rng, scale = np.random.default_rng(call), self.scales[call % len(self.scales)]
        points, confidence = [], []
        for view in (self.view(number, size) for number in numbers):
            unsure = view.sky | view.moving | (view.depth > self.reach)
            depth = street.predicted(view, 60.0, rng, self.flaw)
            error = self.noise * street.smooth(depth.shape, rng)
            error += (-1) ** call * self.bend * np.log10(depth / 10).clip(0)
            rays = np.where(view.sky[..., None], (self.sky_rays, self.sky_rays, 1), 1) * view.rays
            points.append(rays * (scale * depth * np.exp(error))[..., None])
            confidence.append(np.where(unsure, -6, 3)[..., None])
        poses, frame = self.poses[numbers], np.eye(4)
        poses[:, :3, 3] = scale * (poses[:, :3, 3] + rng.normal(0, self.noise, (len(poses), 3)))
        frame[:3, :3] = Rotation.from_rotvec(rng.normal(0, 1, 3)).as_matrix()
        frame[:3, 3] = scale * rng.normal(0, 3, 3)
        out = {"local_points": points, "camera_poses": frame @ poses}
        out |= {"conf": confidence} if self.has_confidence else {}
        out = {name: torch.from_numpy(np.float32(value))[None] for name, value in out.items()}
        out["points"] = transform(out["camera_poses"], out["local_points"])
        if self.is_metric:
            rays = torch.nn.functional.normalize(out["local_points"], dim=-1)
            out |= {"metric": torch.ones(1), "rays": rays}
        return out


def run_with(name: str, model: Pi3, *words, code: int = 0) -> str:
    """Run a script of pi3 with this network, and return its output."""
    with mock.patch.object(weights, "load_model", return_value=model):
        words += ("--checkpoint", "small", "--device", "cpu")
        return script(f"pi3/{name}.py", *words, code=code)


class Result:
    """cameras.npz beside the truth. unit: metres in one of its lengths, by the first view."""

    def __init__(self, folder, drive: Drive):
        with np.load(folder / "cameras.npz") as file:
            self.arrays = dict(file)
        self.folder, self.drive = folder, drive
        self.keep, self.depth, self.size = (self.arrays[it] for it in ("keep", "depth", "size"))
        self.poses = self.arrays["camera_to_world"].astype(float)
        self.true = drive.stack("depth", self.size)
        near = self.keep[0] & (self.true[0] < 10)
        self.unit = float(np.median(self.true[0][near] / self.depth[0][near]))
        self.to_street = drive.poses[0] @ np.linalg.inv(self.poses[0])

    def in_street(self, points: np.ndarray) -> np.ndarray:
        """Points (n, 3) of the result's world in the street's, in metres."""
        local = (points - self.poses[0, :3, 3]) @ self.to_street[:3, :3].T
        return self.unit * local + self.drive.poses[0, :3, 3]

    def place_errors(self) -> np.ndarray:
        """(N,), in metres."""
        places = self.in_street(self.poses[:, :3, 3])
        return np.linalg.norm(places - self.drive.poses[:, :3, 3], axis=1)

    def turn_errors(self) -> np.ndarray:
        """(N,), in degrees."""
        turns = np.linalg.inv(self.drive.poses) @ self.to_street @ self.poses
        return np.degrees(Rotation.from_matrix(turns[:, :3, :3]).magnitude())

    def depth_errors(self) -> np.ndarray:
        """Of the kept pixels, as shares."""
        return np.abs(self.unit * self.depth[self.keep] / self.true[self.keep] - 1)

    def lens_error(self) -> float:
        """The largest one of the intrinsics, as a share of the focal length."""
        (width, height), (columns, rows) = self.drive.size, self.size
        K = street.intrinsics(columns, rows)
        K[1, 1] = street.FOCAL * width * rows / height
        return float(np.abs(self.arrays["intrinsics"] - K).max() / K[0, 0])

    def true_points(self) -> np.ndarray:
        """Of the kept pixels, (n, 3) in the street."""
        parts = zip(self.drive.stack("points", self.size), self.keep, self.drive.poses, strict=True)
        return np.concatenate([it[keep] @ P[:3, :3].T + P[:3, 3] for it, keep, P in parts])

    def assert_exact(self) -> None:
        """cameras.npz and the points of points.ply."""
        unsure = self.drive.stack("sky", self.size) | self.drive.stack("moving", self.size)
        assert not self.keep[unsure].any() and self.keep[~unsure].mean() > 0.4
        assert self.depth_errors().max() < 1e-3 and self.lens_error() < 1e-3
        assert self.place_errors().max() < 2e-3 and self.turn_errors().max() < 0.01
        points = self.in_street(read_cloud(self.folder / "points.ply")[0])
        assert relative(points, self.true_points()).max() < 2e-3


@pytest.fixture
def infer(tmp_path):
    """Runs infer.py on a drive. known: arguments of `Drive.write`, for --conditions."""

    def infer(drive: Drive, *words, grid=GRID, **known) -> Result:
        images, out = drive.write(tmp_path / "my drive", **known), tmp_path / "my out"
        words += ("--conditions", images.parent) * bool(known)
        output = run_with("infer", drive.network(grid), images, "--out", out, *words)
        result = Result(out, drive)
        result.output = output
        return result

    return infer


@pytest.fixture
def quick_refinement(monkeypatch):
    """SIFT looks at the photos in their own size, and one view is tried as the first."""
    monkeypatch.setattr(refine, "PIXELS", 384 * 216)
    monkeypatch.setattr(refine, "TRIALS", 1)


def predict_roughly(drive: Drive, degrees: float) -> dict[str, np.ndarray]:
    """The output for all views, with noise of this size in the rotations."""
    views = [*range(len(drive.poses))]
    out = {name: it[0].numpy() for name, it in drive.predict(views, (168, 98)).items()}
    turns = np.random.default_rng(0).normal(0, np.radians(degrees), (len(views), 3))
    out["camera_poses"][:, :3, :3] @= Rotation.from_rotvec(turns).as_matrix()
    return out
