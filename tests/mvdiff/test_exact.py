"""mvdiff around exact networks: every file of infer.py, and the scores of eval.py, are the truth.

Only the UNet and the autoencoder are replaced. The object is a stool with a back, off the centre of
its seat, and with legs that are one or two pixels wide.
"""

import json
from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest
import runs
import torch
import torch.nn.functional as F
import trimesh
from PIL import Image

from common.draw import HEIGHT, TITLE
from mvdiff.inference.mesh import _fit
from mvdiff.model import UNet
from mvdiff.nets.camera import AZIMUTHS, VIEWS, camera_angles, camera_vectors
from mvdiff.nets.vae import AutoencoderKL
from mvdiff.weights import load_model

SIZE = 64
PIXEL = 1.35 / SIZE
# Opposite corners, in the front camera's axes: x right, y up, z towards the viewer
BODY = [[(-0.3, 0.0, -0.25), (0.3, 0.15, 0.25)], [(-0.3, 0.15, -0.25), (0.05, 0.4, -0.05)]]
LEGS = [
    [(x - 0.015, -0.4, z - 0.015), (x + 0.015, 0.0, z + 0.015)]
    for x in (-0.25, 0.25)
    for z in (-0.17, 0.17)
]
BOXES = np.array(BODY + LEGS)
PAINTS = {"blue": (0.1, 0.25, 0.8), "red": (0.8, 0.2, 0.1)}
FILES = {"normal": "normals", "color": "rgb"}
GAIN = 100  # of the latents: the noise that the sampler leaves in them does not show
LOAD_ONCE = cache(load_model)


def axes_of(view: str) -> np.ndarray:
    """Rows: the camera's x, y and z in the front camera's axes."""
    sin, cos = np.sin(np.radians(AZIMUTHS[view])), np.cos(np.radians(AZIMUTHS[view]))
    return np.array([[cos, 0, -sin], [0, 1, 0], [sin, 0, cos]])


@cache
def cast(view: str) -> tuple[np.ndarray, np.ndarray]:
    """The number (R, R) of the box that each pixel sees, or -1, and normals in the front's axes."""
    steps = (np.arange(SIZE) + 0.5 - SIZE / 2) * PIXEL
    right, up, back = axes_of(view)
    origins = steps[:, None] * right - steps[:, None, None] * up
    direction = 1e-9 - back
    planes = (BOXES[:, :, None, None] - origins) / direction
    enter, leave = planes.min(1), planes.max(1)
    depth = np.where(enter.max(-1) < leave.min(-1), enter.max(-1), np.inf)
    box = depth.argmin(0)
    face = np.take_along_axis(enter.argmax(-1), box[None], 0)[0]
    return np.where(np.isfinite(depth.min(0)), box, -1), -np.sign(direction) * np.eye(3)[face]


def picture(domain, view, paint="red", axes="front", background=1.0) -> np.ndarray:
    """(R, R, 4) in 0..1, with alpha. axes: the view in whose camera the normals are."""
    box, normals = cast(view)
    values = normals @ axes_of(axes).T / 2 + 0.5
    if domain == "color":
        values = PAINTS[paint] * (0.8 + 0.2 * normals @ [0.6, 0, 0.8])[..., None]
    return np.dstack([np.where(box[..., None] >= 0, values, background), box >= 0])


def save(path, image):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.uint8(np.rint(255 * image))).save(path)


@pytest.fixture(scope="module")
def diffusion():
    return load_model("small").frozen.diffusion


@pytest.fixture(autouse=True)
def network(monkeypatch, diffusion):
    """The autoencoder only rearranges pixels, and adds `noise`. The UNet takes the paint and the
    background from its input image, which is the view `shown`, and the rest from its cameras.
    `inputs` gets the images (R, R, 3) that were encoded.
    """
    state = SimpleNamespace(shown="front", noise=0.005, inputs=[], stride=None)

    def encode(self, images):
        state.inputs += list(images.movedim(1, -1).numpy() / 2 + 0.5)
        state.stride = self.stride
        latents = GAIN * F.pixel_unshuffle(images, self.stride)
        return latents, torch.zeros_like(latents)

    def decode(self, latents):
        images = F.pixel_shuffle(latents / GAIN, self.stride)
        noise = torch.randn(images.shape, generator=torch.Generator().manual_seed(0))
        return images + 2 * state.noise * noise

    def denoise(self, noisy, t, latent, tokens, camera):
        if not latent[0].any():  # guidance: the first half has no image, and is as exact
            latent = latent[len(latent) // 2 :].repeat(2, 1, 1, 1, 1, 1)
        images = F.pixel_shuffle(latent[:, 0, 0] / GAIN, state.stride) / 2 + 0.5
        known = camera_vectors(camera_angles(state.shown), tuple(FILES))
        clean = torch.empty_like(noisy)
        for row in np.ndindex(noisy.shape[:3]):
            distances = np.abs(known - camera[row].numpy()).max(-1)
            assert distances.min() < 0.02
            domain, view = np.unravel_index(distances.argmin(), distances.shape)
            image = images[row[0]]
            paint = "red" if image[0].mean() > image[2].mean() else "blue"
            seen = list(FILES)[domain], VIEWS[view], paint, state.shown, image[0, 0, 0].item()
            pixels = torch.tensor(picture(*seen)[..., :3]).movedim(-1, 0)
            clean[row] = GAIN * F.pixel_unshuffle(2 * pixels - 1, state.stride)
        signal, sigma = diffusion.scales(t, noisy)
        return {"prediction": diffusion.target(clean, (noisy - signal * clean) / sigma, t)}

    monkeypatch.setattr(AutoencoderKL, "encode", encode)
    monkeypatch.setattr(AutoencoderKL, "decode", decode)
    monkeypatch.setattr(UNet, "forward", denoise)
    monkeypatch.setattr("mvdiff.inference.network.load_model", LOAD_ONCE)
    return state


@pytest.fixture
def infer(tmp_path, network):
    """Runs infer.py on tmp_path/in, to which it adds stools of these paints; returns its output."""

    def run(*options, paints=("red",)):
        for paint in paints:
            save(tmp_path / f"in/{paint}.png", picture("color", network.shown, paint))
        words = ["--checkpoint", "small", "--resolution", SIZE, "--steps", 2]
        words += ["--out", tmp_path / "out"]
        return runs.script("mvdiff/infer.py", tmp_path / "in", *words, *options)

    return run


def check_view(path, domain, view, **scene):
    """The colours of a file are right, and its alpha but for the legs."""
    found, true = np.array(Image.open(path)) / 255, picture(domain, view, **scene)
    assert np.abs(found[..., :3] - true[..., :3]).max() < 0.04
    if found.shape[-1] == 4:
        box, _ = cast(view)
        assert (found[(box >= 0) & (box < len(BODY)), 3] == 1).all()
        assert (found[box < 0, 3] == 0).all()


def names_in(folder):
    return {path.relative_to(folder).as_posix() for path in folder.rglob("[!.]*.*")}


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("options", "domains", "scene"),
    [
        (("--guidance", 1, "--eta", 0), FILES, {}),
        (("--guidance", 3, "--eta", 1, "--bg_color", "gray"), FILES, {"background": 0.5}),
        (("--condition_view", "front_right"), FILES, {"axes": "front_right"}),
        (("--domain", "color", "--bg_color", "black"), ["color"], {"background": 0.0}),
        (("--domain", "normal"), ["normal"], {}),
    ],
    ids=["plain", "gray", "front_right", "color", "normal"],
)
def test_every_file_is_the_truth(options, domains, scene, infer, network, tmp_path):
    network.shown = scene.get("axes", "front")
    infer("--crop_size", -1, *options)
    folder = tmp_path / "out/red"
    files = {f"{FILES[it]}_000_{view}.png": (it, view) for it in domains for view in VIEWS}
    assert names_in(folder) == {"grid.png", *files}
    for name, (domain, view) in files.items():
        check_view(folder / name, domain, view, **scene)

    grid = Image.open(folder / "grid.png")
    cells = {(0, 0): picture("color", network.shown, **scene)}
    for row, domain in enumerate(domains):
        cells |= {(row, 1 + n): picture(domain, view, **scene) for n, view in enumerate(VIEWS)}
    for (row, column), true in cells.items():
        left, top = column * (HEIGHT + 8), row * (TITLE + HEIGHT + 8) + TITLE
        cell = grid.resize((SIZE, SIZE), Image.NEAREST, (left, top, left + HEIGHT, top + HEIGHT))
        assert np.abs(np.array(cell) / 255 - true[..., :3]).max() < 0.2


@pytest.mark.expensive
def test_each_object_of_a_batch_gets_its_own_views(infer, tmp_path):
    infer("--guidance", 2, "--batch", 2, paints=PAINTS)
    for paint in PAINTS:
        check_view(tmp_path / f"out/{paint}/rgb_000_back.png", "color", "back", paint=paint)


@pytest.mark.expensive
def test_the_published_folders_hold_the_truth(infer, tmp_path):
    infer("--published", "--crop_size", 48, "--guidance", 1)
    folder = tmp_path / "out/cropsize-48-cfg1.0/red"
    places = {"normals": "normal", "normals/normals": "normal"}
    places |= {"rgb": "color", "masked_colors/rgb": "color"}
    files = {f"{it}_000_{view}.png": (places[it], view) for it in places for view in VIEWS}
    assert names_in(folder) == {"grid.png", *files}
    for name, (domain, view) in files.items():
        has_alpha = name.startswith(("normals_", "masked_colors"))
        assert Image.open(folder / name).mode == ("RGBA" if has_alpha else "RGB")
        check_view(folder / name, domain, view)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "options", [(), ("--domain", "color"), ("--bg_color", "black"), ("--published",)], ids=str
)
def test_thin_legs_stay_in_the_alpha_channel(options, infer, tmp_path):
    infer(*options)
    for view in VIEWS:
        box, _ = cast(view)
        images = map(Image.open, (tmp_path / "out").rglob(f"*_000_{view}.png"))
        alphas = np.stack([np.array(it)[..., 3] for it in images if it.mode == "RGBA"])
        assert (box >= len(BODY)).sum() > 30
        assert (alphas[:, box >= len(BODY)] == 255).all(), view
        assert not alphas[:, box < 0].any(), view


@pytest.mark.expensive
@pytest.mark.parametrize("crop_size", [32, 56])
def test_the_network_sees_the_object_centred_at_the_crop_size(crop_size, infer, network, tmp_path):
    stool = picture("color", "front").repeat(3, 0).repeat(3, 1)
    save(tmp_path / "in/red.png", np.pad(stool, ((0, 40), (130, 0), (0, 0))))
    infer("--crop_size", crop_size, paints=())
    pixels = np.argwhere(network.inputs[0].min(-1) < 0.8)
    low, high = pixels.min(0), pixels.max(0) + 1
    np.testing.assert_allclose(high - low, [crop_size, crop_size * 0.6 / 0.8], atol=1.5)
    np.testing.assert_allclose((low + high) / 2, SIZE / 2, atol=1)


@pytest.mark.expensive
def test_the_mesh_is_the_stool(infer, tmp_path, monkeypatch):
    monkeypatch.setattr(_fit, "COARSE_STEPS", 20)
    monkeypatch.setattr(_fit, "FINE_STEPS", 5)
    infer("--mesh")
    mesh = trimesh.load(tmp_path / "out/red/mesh.ply")
    vertices = np.array(mesh.vertices)[:, None]
    outside = np.maximum(BOXES[:, 0] - vertices, vertices - BOXES[:, 1]).max(-1).min(-1)
    assert np.percentile(np.abs(outside), 90) < 2 * PIXEL
    corners = np.reshape(BODY, (-1, 3))
    np.testing.assert_allclose(mesh.bounds[1], corners.max(0), atol=2 * PIXEL)
    np.testing.assert_allclose(mesh.bounds[0, ::2], corners.min(0)[::2], atol=2 * PIXEL)
    colour = np.median(mesh.visual.vertex_colors[:, :3], 0) / 255
    np.testing.assert_allclose(colour / colour[0], np.divide(PAINTS["red"], 0.8), atol=0.05)
    turntable = np.array(Image.open(tmp_path / "out/red/turntable.png").convert("RGB"), float)
    assert np.mean(turntable[..., 0] > 3 * turntable[..., 1]) > 0.01


@pytest.mark.expensive
@pytest.mark.parametrize("shown", ["front", "right"])
def test_the_scores_are_perfect(shown, network, tmp_path):
    """The files have normals in each view's own axes, and 8 bits."""
    network.shown, network.noise = shown, 0.0
    for paint in PAINTS:
        for domain, prefix in FILES.items():
            for view in VIEWS:
                path = tmp_path / f"data/{paint}/{prefix}_000_{view}.png"
                save(path, picture(domain, view, paint, axes=view))
    words = ["--checkpoint", "small", "--resolution", SIZE, "--steps", 2, "--guidance", 1, 3]
    words += ["--condition_view", shown, "--no_check", "--out", tmp_path / "out.json"]
    runs.script("mvdiff/eval.py", "--data", tmp_path / "data", *words)
    content = json.loads((tmp_path / "out.json").read_text())
    for method in ("guidance 1", "guidance 3"):
        scores = content[method]["mean"]
        assert len(content[method]["objects"]) == 2 and scores["empty_masks"] == 0
        assert max(scores["normal_deg"], scores["normal_median"]) < 0.5
        assert min(scores["psnr"], scores["psnr_unseen"]) > 55 and scores["ssim"] > 0.999
        for name in ("within_11.25", "overlap_normal", "overlap_color", "overlap_both"):
            assert scores[name] == 1, name
