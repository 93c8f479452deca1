"""mvdiff's targets, from a user's meshes to the loss: an exact denoiser has nothing to learn."""

from types import SimpleNamespace

import cv2
import numpy as np
import pytest
import street
import torch
import trimesh
from PIL import Image
from runs import ROOT, script
from street_files import degrees, warnings_in

from common import data
from mvdiff import train
from mvdiff.augment import compose
from mvdiff.dataset import open_objects, read_pictures
from mvdiff.loss import total_loss
from mvdiff.nets.camera import AZIMUTHS
from mvdiff.nets.diffusion import Diffusion

SIZE = 64
EXTENTS = np.array([6, 3, 2]) / 7  # of a box with y up and a diagonal of 1
RED, WHITE = (0.5, 0.1, 0.1), (1, 1, 1)  # its front, at +z, and its other faces
STEP = np.degrees(3**0.5 * 2 / 255)  # the largest error of normals truncated to 8 bits
CLIP = SimpleNamespace(image_size=32)
OWN = ["--config", str(ROOT / "mvdiff/configs/own.yaml"), f"--data.resolution={SIZE}"]


def render(folder, *words, names=("box",), size=SIZE) -> str:
    """Render boxes of these names into folder/out."""
    box = trimesh.creation.box(5 * EXTENTS)
    lines = []
    for corners, normal in zip(box.triangles + 2, box.face_normals, strict=True):
        colour = RED if normal[2] > 0.5 else WHITE
        lines += [" ".join(map(str, ["v", *corner, *colour])) for corner in corners]
    lines += [f"f {i} {i + 1} {i + 2}" for i in range(1, 37, 3)]
    files = [folder / f"{name}.obj" for name in names]
    for file in files:
        file.write_text("\n".join(lines))
    words = "--size", f"{size}x{size}", "--workers", 1, *words, "--mesh", *files
    return script("-m", "synth", "mvdiff", folder / "out", *words)


def axes_of(folder) -> np.ndarray:
    """From the axes of the mesh file to those of the front camera."""
    return np.loadtxt(folder / "000_front_RT.txt")[:, :3] @ [[1, 0, 0], [0, 0, -1], [0, 1, 0]]


def azimuth_of(folder) -> float:
    x, _, z = axes_of(folder)[2]
    return np.degrees(np.arctan2(x, z))


def exact_normals(axes: np.ndarray, azimuth: float) -> np.ndarray:
    """The box's normals (R, R, 3) in the front camera's axes, 0 beside it."""
    to_box = cv2.Rodrigues(np.radians([0.0, azimuth, 0]))[0].T @ axes
    steps = ((np.arange(SIZE) + 0.5) / SIZE - 0.5) * 1.35
    origins = np.dstack(np.meshgrid(steps, -steps)) @ to_box[:2]
    back = to_box[2] + 1e-9
    near, far = ((side * np.sign(back) * EXTENTS / 2 - origins) / back for side in (1, -1))
    is_hit = near.min(-1) > far.max(-1)
    return (np.sign(back) * np.eye(3)[near.argmin(-1)] * is_hit[..., None]) @ axes.T


def encode(targets, condition, clip) -> dict:
    """Encoders whose latents are the pixels."""
    inputs = {"condition_mean": condition, "condition_std": 0 * condition}
    return {"mean": targets, "std": 0 * targets, "embedding": clip.mean((2, 3)), **inputs}


@pytest.mark.parametrize("pose", ["fixed", "random"])
def test_an_exact_denoiser_has_nothing_to_learn(pose, tmp_path):
    render(tmp_path, "--scenes", 1, *["--fixed_pose"] * (pose == "fixed"))
    folder, diffusion = tmp_path / "out/box/box_pose000", Diffusion()
    cfg = train.parse([*OWN, "--data.background=white"])
    batch = data.stack([open_objects(cfg, 32, str(tmp_path / "out"), [folder.name]).read(0)])
    pictures = compose(batch, cfg.data.clean_normals, cfg.data.clip_resize)
    targets, condition = pictures["targets"], pictures["condition"]
    batch |= encode(**pictures)
    torch.testing.assert_close(condition, targets[:, 1, 0])

    axes = np.eye(3) if pose == "fixed" else axes_of(folder)
    assert abs(azimuth_of(folder)) <= 60
    truth = targets.clone()  # pixels on edges, and the shading, are the renderer's
    for view, azimuth in enumerate(AZIMUTHS.values()):
        normals, colours = truth[0, :, view].movedim(1, -1).numpy()
        exact = exact_normals(axes, azimuth)
        is_flat = ~cv2.morphologyEx(exact, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).any(-1)
        inside, beside = is_flat & exact.any(-1), street.inner(~exact.any(-1), 2)
        assert degrees(normals[inside], exact[inside]).max() < STEP
        assert normals[beside].min() == colours[beside].min() == 1
        red, green, _ = 127.5 * (colours[inside].T + 1)
        assert np.array_equal(red > 2 * green, (exact[inside] @ axes)[:, 2] > 0.5)
        assert green.max() < 245  # white faces differ from the background
        normals[inside] = exact[inside]

    def loss_of(clean):
        def denoise(noisy, t, *_):
            signal, noise = diffusion.scales(t, noisy)
            return {"prediction": diffusion.target(clean, (noisy - signal * clean) / noise, t)}

        generator = torch.manual_seed(0)
        draws = train.draw_step([generator], targets, diffusion.steps, cfg.noise)
        noisy = train.add_noise(batch, draws, diffusion, cfg.noise)
        out = denoise(noisy["noisy"], noisy["t"])
        return total_loss(out, noisy, diffusion.prediction_type, **cfg.loss)["loss"]

    least = loss_of(truth)
    assert least < 1e-5
    for shift in 0.01 * torch.eye(6).reshape(6, 2, 1, 3, 1, 1):  # each channel of each domain
        assert min(loss_of(truth + shift), loss_of(truth - shift)) > least


def test_each_mesh_has_poses_of_its_own_around_its_front(tmp_path):
    assert not warnings_in(render(tmp_path, "--scenes", 4, names=("ant", "bee", "cat"), size=16))
    azimuths = np.array([azimuth_of(folder) for folder in tmp_path.glob("out/*/*_pose*")])
    assert len(set(azimuths.round(3))) == 12
    assert -60 <= azimuths.min() < -15 and 15 < azimuths.max() <= 60

    (tmp_path / "alone").mkdir()
    render(tmp_path / "alone", "--scenes", 1, names=("cat",), size=16)
    first = "out/cat/cat_pose000"
    assert azimuth_of(tmp_path / "alone" / first) == azimuth_of(tmp_path / first)


def test_only_highlights_are_compressed(tmp_path):
    render(tmp_path, "--scenes", 1, "--fixed_pose", size=16)
    with Image.open(tmp_path / "out/box/box_pose000/rgb_000_front.png") as image:
        assert image.getpixel((8, 8)) == pytest.approx((127, 25, 25, 255), abs=1)  # as in 0.16


@pytest.mark.parametrize(("stored", "side"), [((), 48), (({"crop_size": 0.5},), 32)])
def test_validation_pictures_are_framed_as_in_inference(stored, side, tmp_path):
    photo = np.zeros((90, 120, 4), np.uint8)
    photo[10:30, 5:25, 3] = 255
    Image.fromarray(photo).save(tmp_path / "corner.png")
    cfg = train.parse([*OWN, f"--val.pictures={tmp_path}"])
    (picture,) = read_pictures(cfg, SimpleNamespace(image_encoder=CLIP), *stored).values()
    wanted = np.pad(np.ones((side, side), bool), (SIZE - side) // 2)
    assert np.array_equal(picture["condition"][0, 0] < 0, wanted)
