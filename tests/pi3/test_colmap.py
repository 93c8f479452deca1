"""pi3/inference/colmap.py: the project that `infer.py --colmap` writes, read by pycolmap."""

import shutil
import struct

import cv2
import invariances
import numpy as np
import pycolmap
import pytest
import torch
from PIL import Image
from runs import ROOT, call, run, script
from videos import make_video

from common.images import read_image, read_video, write_image
from pi3 import infer
from pi3.inference import colmap
from pi3.nets.geometry import inference_size, transform, unproject, window
from synth.pi3 import views

SHELF = sorted((ROOT / "demo/shelf/color").iterdir())


def export(inputs, out, *words, code=0) -> str:
    options = ["--checkpoint", "small", "--colmap", "--max_points", 2000, "--out", out]
    return script("pi3/infer.py", *inputs, *options, *words, code=code)


def model_in(out):
    return pycolmap.Reconstruction(out / "colmap/sparse/0")


def turned(image: np.ndarray, path) -> None:
    """Save an image as a camera held upright does: on its side, with an EXIF orientation."""
    exif = Image.Exif()
    exif[274] = 6
    Image.fromarray(np.rot90(image)).save(path, exif=exif, quality=95)


@pytest.mark.expensive
def test_refined_cameras_of_three_kinds_project_the_true_points(tmp_path, monkeypatch):
    """Landscape, portrait by EXIF, and zoomed; the network's focal length and poses are off."""
    frames = views(4, 0, frames=4, size=(480, 480), fov=(70.0, 70.0))
    focal = frames[0]["K"][0, 0]
    sizes = [(400, 300), (400, 300), (300, 400), (300, 240)]
    grid = inference_size(sizes[0], 5000)
    rng = np.random.default_rng(0)
    local, poses = [], []
    (tmp_path / "in").mkdir()
    for number, (frame, (width, height)) in enumerate(zip(frames, sizes, strict=True)):
        x, y = (480 - width) // 2, (480 - height) // 2
        image = frame["rgb"][y : y + height, x : x + width]
        if width < height:
            turned(image, tmp_path / f"in/{number}.jpg")
        else:
            write_image(tmp_path / f"in/{number}.png", image)
        box = np.add(window(image.shape, (300, 400), grid), (x, y, x, y))
        depth = Image.fromarray(np.float32(frame["depth"].clip(0, 50)))
        depth = np.array(depth.resize(grid, Image.Resampling.NEAREST, tuple(box)))
        fx, fy = (1.2 if number == 3 else 1.01) * focal * np.divide(grid, box[2:] - box[:2])
        K = np.float32([[fx, 0, (grid[0] - 1) / 2], [0, fy, (grid[1] - 1) / 2], [0, 0, 1]])
        local.append(unproject(torch.from_numpy(depth), torch.from_numpy(K)))
        poses.append(np.float32(frame["cam_to_world"]))
        poses[-1][:3, 3] += rng.normal(0, 0.2, 3)
    local, poses = torch.stack(local), torch.from_numpy(np.stack(poses))
    out = {"local_points": local, "camera_poses": poses, "points": transform(poses, local)}
    out = {name: value.numpy() for name, value in out.items()}
    monkeypatch.setattr(infer, "predict_parts", lambda *_, **__: out)
    monkeypatch.setattr("pi3.inference.refine.TRIALS", 1)  # views that are tried as the first
    words = [tmp_path / "in", "--checkpoint", "small", "--pixel_limit", 5000, "--refine"]
    assert call(infer.main, *words, "--colmap", "--out", tmp_path) == 0

    model = model_in(tmp_path)
    images = [model.images[number] for number in (1, 2, 3, 4)]
    assert [image.camera_id for image in images] == [1, 1, 2, 3]
    assert images[2].camera.focal_length_x == images[0].camera.focal_length_x
    for image, (width, height) in zip(images, sizes, strict=True):
        assert (image.camera.width, image.camera.height) == (width, height)
        assert image.camera.params[:2] == pytest.approx([focal, focal], rel=0.04)
        assert image.camera.params[2:].tolist() == [width / 2, height / 2]

    # True correspondences lie on the epipolar lines of the exported cameras
    rows, columns = np.mgrid[130:350:10, 130:350:10].reshape(2, -1)
    first = np.c_[columns + 0.5 - 240, rows + 0.5 - 240, np.full(len(rows), focal)] / focal
    points = np.c_[first * frames[0]["depth"].clip(0, 50)[rows, columns, None], np.ones(len(rows))]
    for image, frame in zip(images[1:], frames[1:], strict=True):
        to_frame = np.linalg.inv(frame["cam_to_world"]) @ frames[0]["cam_to_world"]
        seen = points @ to_frame[:3].T
        a = first * [focal, focal, images[0].camera.focal_length_x]
        b = seen / seen[:, 2:] * [focal, focal, image.camera.focal_length_x]
        motion = (image.cam_from_world() * images[0].cam_from_world().inverse()).matrix()
        lines = np.cross(motion[:, 3], a @ motion[:, :3].T)
        assert np.median(np.abs(np.vecdot(lines, b)) / np.hypot(*lines.T[:2])) < 1

    # cameras.npz has the same cameras, and points.ply lies on their rays
    stored = np.load(tmp_path / "cameras.npz")
    K = stored["intrinsics"]
    assert K[0].diagonal()[:2] * (400, 300) / grid == pytest.approx(images[0].camera.params[:2])
    local = unproject(torch.from_numpy(stored["depth"]), torch.from_numpy(K))
    world = transform(torch.from_numpy(stored["camera_to_world"]), local).numpy()
    body = (tmp_path / "points.ply").read_bytes().partition(b"end_header\n")[2]
    cloud = np.frombuffer(body, "3f4, 3f4, 3u1")["f0"]
    np.testing.assert_allclose(cloud, world[stored["keep"]], atol=1e-4)

    output = script("pi3/tools/data.py", "convert", tmp_path / "colmap", tmp_path / "back")
    assert "4 frames, depth on" in output
    again = np.loadtxt(tmp_path / "back/colmap/intrinsics/2.txt")
    np.testing.assert_allclose(again[:2, 2], [149.5, 199.5])
    pose = np.loadtxt(tmp_path / "back/colmap/pose/2.txt")
    np.testing.assert_allclose(pose[:3, :3], stored["camera_to_world"][2, :3, :3], atol=1e-5)


@pytest.mark.expensive
def test_images_are_upright_and_whole_and_points_have_their_colours(tmp_path):
    for folder in "ab":
        (tmp_path / folder).mkdir()
    files = [tmp_path / name for name in ("a/0.jpg", "b/0.jpg", "a/my é.JPG", "a/g.jpg", "a/z.jpg")]
    for file, source in zip(files[:2], SHELF, strict=False):
        shutil.copy(source, file)
    turned(np.rot90(read_image(SHELF[2])), files[2])
    Image.open(SHELF[3]).convert("L").save(files[3])
    zoomed = Image.Exif()
    zoomed.get_ifd(0x8769)[0x920A] = 50.0  # the focal length
    Image.open(SHELF[4]).save(files[4], exif=zoomed)
    (tmp_path / "a/cut.jpg").write_bytes(b"cut")
    output = export([tmp_path / "a/cut.jpg", *files], tmp_path / "out", "--conf", 0.5, code=2)
    assert "cut.jpg" in output and "2000 of" in output

    model = model_in(tmp_path / "out")
    images = [model.images[number] for number in range(1, 6)]
    names = ["a_0_jpg.jpg", "b_0_jpg.jpg", "my e.JPG", "g.jpg", "z.jpg"]
    assert [image.name for image in images] == names
    assert [image.camera_id for image in images] == [1, 1, 2, 1, 3]
    folder = tmp_path / "out/colmap/images"
    assert (folder / names[0]).read_bytes() == SHELF[0].read_bytes()
    for image, file in zip(images, files, strict=True):
        stored = Image.open(folder / image.name)
        assert stored.size == (image.camera.width, image.camera.height) and stored.mode == "RGB"
        assert stored.getexif().get(274, 1) == 1
        assert np.abs(np.float32(stored) - read_image(file)).mean() < 2
        errors = []
        for seen in image.points2D:
            point = model.points3D[seen.point3D_id]
            assert image.project_point(point.xyz) == pytest.approx(seen.xy, abs=0.01)
            if point.track.length() == 1:
                errors.append(np.subtract(stored.getpixel(seen.xy.astype(int)), point.color))
        assert len(errors) > 50 and np.median(np.abs(errors)) < 5
    assert model.num_points3D() == 2000


@pytest.mark.expensive
def test_cut_outs_keep_their_alpha_and_names_become_ascii(tmp_path):
    alpha = np.zeros(read_image(SHELF[0]).shape[:2], np.uint8)
    alpha[40:200, 60:260] = 255
    alpha[40:50, 60:260] = 100
    files = [tmp_path / f"{stem}.png" for stem in ("Küche", "kuche", "厨房")]
    for file, source in zip(files, SHELF, strict=False):
        Image.fromarray(np.dstack([read_image(source), alpha])).save(file)
    output = export(files, tmp_path / "out")
    assert "Küche to Kuche_2.png" in output
    model = model_in(tmp_path / "out")
    names = [model.images[number].name for number in (1, 2, 3)]
    assert names == ["Kuche_2.png", "kuche.png", "u53a8u623f.png"]
    for name, source in zip(names, SHELF, strict=False):
        stored = np.asarray(Image.open(tmp_path / "out/colmap/images" / name))
        assert np.array_equal(stored[..., 3], alpha) and (stored[alpha == 0, :3] == 255).all()
        assert np.array_equal(stored[alpha > 0, :3], read_image(source)[alpha > 0])


@pytest.mark.expensive
def test_a_video_into_a_used_folder(tmp_path):
    out = tmp_path / "out"
    export(SHELF[:3], out)
    video = tmp_path / "walk.mp4"
    make_video(video, [cv2.resize(read_image(file), (120, 160)) for file in SHELF[:11]])
    assert "every 10th frame" in export([video], out)
    images = out / "colmap/images"
    assert sorted(path.name for path in images.iterdir()) == ["000000.png", "000010.png"]
    assert np.array_equal(read_image(images / "000010.png"), list(read_video(video))[10])
    assert [(it.width, it.height) for it in model_in(out).cameras.values()] == [(120, 160)]

    assert "would be overwritten" in export([images], out, code=2)
    assert "is listed 2 times" in export([SHELF[0], SHELF[0]], out, code=2)
    (images / "mine.jpg").write_bytes(b"mine")
    assert "mine.jpg" in export(SHELF[:2], out, code=2)
    assert len(list(images.iterdir())) == 3
    output = script("pi3/infer.py", SHELF[0], "--checkpoint", "small", "--out", out)
    assert "earlier run" in output


@pytest.mark.expensive
def test_a_refinement_without_matches_says_so_on_a_gpu(tmp_path):
    for name in "ab":
        write_image(tmp_path / f"in/{name}.png", np.full((48, 64, 3), 90, np.uint8))
    words = [tmp_path / "in", "--checkpoint", "small", "--refine", "--colmap", "--amp", "on"]
    output = run("pi3/infer.py", *words, "--out", tmp_path, gpu="h100")
    assert "too few feature matches" in output and "refined with OpenCV" not in output
    assert model_in(tmp_path).num_images() == 2


SMALL = invariances.Change(size=(128, 96), focal=(110.0, 110.0))


@pytest.mark.expensive
def test_a_colmap_project_from_cameras_npz_has_the_cameras_of_infer_py(tmp_path):
    folder = invariances.write_sequence(tmp_path / "in", SMALL, 3) / "color"
    options = ["--checkpoint", "small", "--no-refine", "--colmap", "--out", tmp_path / "out"]
    script("pi3/infer.py", folder, *options)
    expected = (tmp_path / "out/colmap/sparse/0/cameras.bin").read_bytes()
    assert struct.unpack_from("<Q", expected) == (1,)

    scene = dict(np.load(tmp_path / "out/cameras.npz"))
    images = [(view.image, None) for view in invariances.views(SMALL, 3)]
    shapes = dict.fromkeys(scene["names"].tolist(), (96, 128, 3))
    views = colmap.views_of(shapes, {}, tuple(scene["size"].tolist()), (96, 128, 3))
    colours = np.zeros((*scene["depth"].shape, 3), np.uint8)
    earlier = {key: scene[key] for key in scene if key != "misfit"}
    for name, arrays in {"now": scene, "earlier": earlier}.items():
        colmap.write_project(tmp_path / name, views, images, arrays, colours, 100)
        assert (tmp_path / name / "sparse/0/cameras.bin").read_bytes() == expected


def test_small_copies_of_an_earlier_project_do_not_stay_beside_a_new_one(tmp_path):
    """nerfstudio and gsplat would train on images_2/. COLMAP's database does no harm."""
    words = ["pi3/infer.py", "demo/walk", "--checkpoint", "small", "--pixel_limit", 5000]
    words += ["--colmap", "--out", tmp_path]
    (tmp_path / "colmap/images_2").mkdir(parents=True)
    (tmp_path / "colmap/images_2/0.jpg").write_text("of another video")
    (tmp_path / "colmap/database.db").touch()
    assert "images_2" in script(*words, code=2)
    script(*words, "--overwrite")
    assert not (tmp_path / "colmap/images_2").exists()
    assert (tmp_path / "colmap/.set_aside/1/images_2/0.jpg").read_text() == "of another video"
    assert (tmp_path / "colmap/database.db").exists()
