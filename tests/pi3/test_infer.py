"""pi3/infer.py with real networks: options, unusual inputs, memory, and conditions."""

import errno
import json
import os
from argparse import Namespace

import numpy as np
import pytest
import torch
from pi3_captures import photos
from pi3_runs import save_x
from pi3_scenes import write, write_folder
from PIL import Image
from runs import call, script
from street_files import files_in
from tiny_pi3 import NARROW, WIDTHS

from common.images import read_image
from pi3 import infer
from pi3.infer import usable
from pi3.inference import chunks, inputs
from pi3.inference.inputs import find_inputs, read_conditions, read_scene
from pi3.inference.results import world_normals
from pi3.model import Pi3, Pi3X
from pi3.nets.geometry import unproject
from pi3.weights import load_model
from synth.pi3 import views

SMALL = "--checkpoint", "small", "--no-refine"


@pytest.mark.expensive
def test_options_choose_the_images_and_the_points(tmp_path, monkeypatch, capsys):
    network = Pi3(**WIDTHS, train_conf=True).eval()
    monkeypatch.setattr(infer, "load_model", lambda *_: network)
    out, folder = tmp_path / "out", write_folder(tmp_path / "data") / "color"

    def kept(*words) -> int:
        """With the official names of options."""
        call(infer.main, "--ckpt", "none", "--save_path", out, "--pixel_limit", 2000, *words)
        return int(np.load(out / "cameras.npz")["keep"].sum())

    most = kept("--data_path", folder, "--conf", 0, "--edge", "none")
    header, body = (out / "points.ply").read_bytes().split(b"end_header\n")
    assert b"property float nz" in header and len(body) == most * 27
    assert kept(folder, "--conf", 0.9999) < most
    write(folder / "portrait.jpg", np.zeros((128, 96, 3), np.uint8))
    kept(folder, "--interval", 3)
    assert np.load(out / "cameras.npz")["names"].tolist() == ["000", "003", "portrait"]
    assert "1 image cropped" in capsys.readouterr().out
    with pytest.raises(ValueError, match="video"):
        kept((out / "points.ply").rename(tmp_path / "points.ply"))
    (folder / "004.jpg").write_bytes(b"cut")
    with pytest.raises(ValueError, match=r"004\.jpg"):
        kept(folder / "000.jpg", folder / "004.jpg", folder / "003.jpg")
    assert np.load(out / "cameras.npz")["names"].tolist() == ["000", "003"]


def test_point_clouds_of_a_rough_network_are_not_empty():
    """Edges leave out what flies between surfaces; where all is rough they tell nothing."""
    g = torch.Generator().manual_seed(0)
    K = torch.tensor([[50.0, 0, 27.5], [0, 50, 20.5], [0, 0, 1]])

    def kept(depth, is_asked=False) -> float:
        points = unproject(depth, K)[None].numpy()
        keep = usable({"points": points, "local_points": points}, 0.1, "depth_normal", is_asked)
        return keep.mean()

    step = torch.full((42, 56), 2.0)
    step[:, 28:] = 4
    assert 0.9 < kept(step) < 1
    rough = 2 + torch.rand(42, 56, generator=g)
    assert kept(rough) == 1 and kept(rough, is_asked=True) < 0.3


def test_normals_are_those_of_the_surface_in_the_world():
    x, y = np.meshgrid(np.linspace(-1, 1, 8), np.linspace(-1, 1, 6))
    local = np.float32(np.stack([x, y, 3 + x], -1))[None]
    pose = np.float32([[0, -1, 0, 5], [1, 0, 0, 6], [0, 0, 1, 7], [0, 0, 0, 1]])[None]
    keep = np.ones((1, 6, 8), bool)
    keep[0, 0, 1] = keep[0, 1, 0] = False  # the corner has no neighbours
    view = (torch.from_numpy(it[0]) for it in (local, keep, pose))
    normals = world_normals(*view).numpy()[keep[0]]
    np.testing.assert_allclose(normals[1:] * 2**0.5, [[0, 1, -1]] * 45, atol=1e-5)
    np.testing.assert_allclose(normals[0] * 6**0.5, [-1, 1, -2], atol=1e-5)


def test_one_upright_photo_does_not_crop_the_wide_ones(tmp_path):
    files = photos(tmp_path, ["0.png"], (40, 30)) + photos(tmp_path, ["1.png", "2.png"], (30, 40))
    model = load_model("small")
    scene = read_scene(files, None, 3, model.pixel_limit)
    assert scene.size == (112, 84)
    assert np.array_equal(model.infer([*map(read_image, files)])["images"], scene.images)


@pytest.mark.expensive
def test_a_photo_whose_name_is_not_utf8(tmp_path):
    files = photos(tmp_path / "in", ["Flur.jpg", os.fsdecode(b"K\xfcche.jpg")])
    out = tmp_path / "out"
    assert "che.jpg" in script("pi3/infer.py", tmp_path / "in", *SMALL, "--out", out, code=2)
    assert not out.exists()
    script("pi3/infer.py", *files, *SMALL, "--pixel_limit", 1000, "--colmap", "--out", out)
    assert np.load(out / "cameras.npz")["names"].tolist() == [it.stem for it in files]


@pytest.mark.expensive
@pytest.mark.parametrize("shape", [(16, 6000), (6000, 16)], ids=str)
def test_strips_get_their_results_and_previews(shape, tmp_path):
    photos(tmp_path / "in", ["0.png", "1.png"], shape)
    script("pi3/infer.py", tmp_path / "in", *SMALL, "--pixel_limit", 40_000, "--out", tmp_path)
    depth = np.load(tmp_path / "cameras.npz")["depth"]
    assert read_image(tmp_path / "depth/1.png").shape[:2] == depth.shape[1:]
    assert read_image(tmp_path / "overview.jpg").std() > 0


@pytest.mark.expensive
def test_a_failing_disk_leaves_no_image_out_of_a_scene(tmp_path, monkeypatch):
    files = photos(tmp_path / "in", ["0.png", "1.png", "2.png"])
    read_visible = inputs.read_visible

    def failing(path):
        if path == files[1]:
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return read_visible(path)

    monkeypatch.setattr(inputs, "read_visible", failing)
    with pytest.raises(OSError, match=r"1\.png"):
        call(infer.main, *files, *SMALL, "--pixel_limit", 1000, "--out", tmp_path / "out")
    assert not files_in(tmp_path / "out")


@pytest.mark.expensive
def test_results_beside_the_photographs(tmp_path):
    photographs = photos(tmp_path, ["1.jpg", "2.jpg", "10.jpg"])
    picture, depth = photos(tmp_path, ["cameras.png", "depth/1.png"])
    words = "--out", tmp_path, *SMALL, "--pixel_limit", 1000
    for given, taken in ((tmp_path, picture), (depth, depth)):
        with pytest.raises(ValueError, match=f"{taken.name} .* an input"):
            call(infer.main, given, *words)
        taken.unlink()
    assert find_inputs([tmp_path]) == photographs
    assert call(infer.main, tmp_path, *words) == 0
    assert (tmp_path / "overview.jpg").exists() and find_inputs([tmp_path]) == photographs


def test_a_card_of_8_gb_takes_90_views_in_one_pass(monkeypatch):
    with torch.device("meta"):
        model = Pi3(enc_depth=1, dec_depth=2, head_depth=1)  # only the widths count
    free = 5.5 * 2**30  # beside the weights and CUDA's own memory
    monkeypatch.setattr(Pi3, "device", torch.device("cuda"))
    monkeypatch.setattr(infer, "free_memory", lambda _: free)
    args = Namespace(chunk=infer._CHUNK, overlap=6)
    chunk = infer._choose_chunk(args, model, 1000, 504 * 504, torch.bfloat16)
    needed = 41 * 2**20  # for each view, as bench/imagined_gpu.py counts it
    assert 90 <= chunk <= free / (1.15 * needed)


@pytest.mark.parametrize("chunk", [4, 2])
def test_infer_keeps_no_rays(chunk, tmp_path, monkeypatch):
    model, kept = Pi3X(16, 1, (16, 16, 16), conditions=False, **NARROW).eval(), []
    files = photos(tmp_path / "in", ["0.png", "1.png", "2.png"], (28, 28))
    pixels = np.stack([*map(read_image, files)])

    def stop_after_predicting(*inputs, **options):
        kept.append(chunks.predict_parts(*inputs, **options))
        raise SystemExit

    monkeypatch.setattr(infer, "load_model", lambda *_: model)
    monkeypatch.setattr(infer, "predict_parts", stop_after_predicting)
    options = f"--checkpoint x --pixel_limit 784 --chunk {chunk} --overlap 1".split()
    call(infer.main, tmp_path / "in", "--out", tmp_path / "out", *options)
    everything = chunks.predict_parts(model, pixels, chunk, 1, None)
    assert everything["rays"].shape == (3, 28, 28, 3)
    assert set(kept[0]) == {"local_points", "camera_poses", "conf"}
    for name, value in kept[0].items():
        np.testing.assert_allclose(value, everything[name], rtol=1e-4, atol=1e-5)


# ------------------------------------------------------------------------------ conditions


@pytest.mark.expensive
def test_pi3x_takes_a_camera_for_each_image_and_some_poses(tmp_path):
    known = write_folder(tmp_path / "known")  # at 2 m
    for name in ("000", "001", "002"):
        write(known / f"intrinsics/{name}.txt", np.loadtxt(known / "intrinsics.txt"))
    for file in ("intrinsics.txt", "pose/000.txt"):
        (known / file).unlink()
    words = [*sorted(known.glob("color/*"))[:3], "--checkpoint", save_x(tmp_path), "--edge", "none"]
    words += ["--conditions", known, "--pixel_limit", 2500, "--out", tmp_path / "out"]
    assert "depth of 3, intrinsics of 3, poses of 2" in script("pi3/infer.py", *words)
    assert np.median(np.load(tmp_path / "out/cameras.npz")["depth"][0]) == pytest.approx(2, rel=0.5)


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("change", "has_depth", "fault"),
    [
        (np.linalg.inv, True, "world-to-camera"),
        (np.linalg.inv, False, "world-to-camera"),
        (lambda pose: np.diag([1e3, 1e3, 1e3, 1]) @ pose / [1e3, 1e3, 1e3, 1], True, "1000 times"),
    ],
    ids=["inverted", "inverted without depth", "millimetres"],
)
def test_conditions_that_the_images_disprove_are_refused(change, has_depth, fault, tmp_path):
    known, frames = tmp_path / "known", views(4, 0, frames=4, size=(240, 320), fov=(60.0, 60.0))
    for number, frame in enumerate(frames):
        write(tmp_path / f"photos/{number}.png", frame["rgb"])
        write(known / f"pose/{number}.txt", frame["cam_to_world"])
        write(known / f"intrinsics/{number}.txt", frame["K"])
        if has_depth and number:
            write(known / f"depth/{number}.npy", frame["depth"])
    words = ["pi3/infer.py", tmp_path / "photos", "--checkpoint", save_x(tmp_path), "--conditions"]
    words += [known, "--pixel_limit", 2500, "--out", tmp_path / "out"]
    assert "may be wrong" not in script(*words)
    for number, frame in enumerate(frames):
        write(known / f"pose/{number}.txt", change(frame["cam_to_world"]))
    assert fault in script(*words, code=2).splitlines()[-1]
    script(*words, "--no_check")


def test_a_damaged_file_of_known_cameras_is_named_not_left_out(tmp_path):
    (tmp_path / "pose").mkdir()
    (tmp_path / "pose/a.txt").write_text("1 0 0")
    with pytest.raises(ValueError, match=r"pose/a\.txt"):
        read_conditions(tmp_path, {"a": (56, 84, 3)}, (84, 56))


def wall_conditions(folder, is_rotated=False, **more):
    """The conditions of an upright 120 x 160 photograph of a wall at 1.5 m."""
    for part in ("color", "depth"):
        (folder / part).mkdir(parents=True)
    exif = Image.Exif()
    exif[274] = 6 if is_rotated else 1
    photo = Image.new("RGB", (160, 120) if is_rotated else (120, 160))
    photo.save(folder / "color/00.jpg", exif=exif)
    Image.fromarray(np.full((160, 120), 1500, np.uint16)).save(folder / "depth/00.png")
    camera = {"fx": 130, "fy": 130, "cx": 59.5, "cy": 79.5} | more
    (folder / "camera.json").write_text(json.dumps(camera))
    return read_conditions(folder, {"00": (160, 120, 3)}, (84, 112))[0]


def test_conditions_refuse_metres_per_unit(tmp_path):
    with pytest.raises(ValueError, match="--depth_scale 1000 if"):
        wall_conditions(tmp_path, depth_scale=0.001)


def test_conditions_of_a_rotated_photograph_are_upright(tmp_path):
    rotated = wall_conditions(tmp_path / "rotated", is_rotated=True)
    for key, expected in wall_conditions(tmp_path / "upright").items():
        np.testing.assert_allclose(rotated[key], expected, err_msg=key)
