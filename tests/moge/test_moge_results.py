"""moge's results for other programs: meshes, and the depth of videos."""

import json
import struct
import sys
import tracemalloc

import cv2
import numpy as np
import pytest
import torch
import trimesh
from runs import ROOT, call, run, script
from videos import make_video

from common.files.outputs import Item, Outputs
from common.images import read_image, read_video, write_image
from moge import infer
from moge.draw import unproject
from moge.inference import mesh, video
from moge.nets.panorama import infer_panorama, panorama_directions
from moge.training.validation import predictor
from moge.weights import load_model

SMALL = ("--checkpoint", "small", "--resize", 96)
K = np.float32([[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])


def geometry_of(depth: np.ndarray) -> dict:
    return {"depth": depth, "points": unproject(depth, K), "mask": np.isfinite(depth)}


def test_a_mesh_is_torn_at_edges_and_textured_in_the_axes_of_gltf(tmp_path):
    depth = np.full((12, 16), 4, np.float32)
    depth[:, 8:] = 2
    depth[0, 0] = np.inf
    image = np.random.default_rng(0).integers(0, 255, (12, 16, 3), np.uint8)
    count = mesh.write_image_mesh(tmp_path / "a.glb", image, geometry_of(depth), 0.04)
    found = trimesh.load(tmp_path / "a.glb", force="mesh", process=False)
    assert count == len(found.faces) == 2 * 2 * 6 * 11 - 1
    assert not np.ptp(found.triangles[..., 2], axis=1).any()
    np.testing.assert_allclose(found.face_normals, [[0, 0, 1]] * count, atol=1e-6)
    assert np.array_equal(found.visual.material.baseColorTexture, image)

    # By the format itself, not by the library that wrote it: v counts from the top of the texture
    data = (tmp_path / "a.glb").read_bytes()
    (length,) = struct.unpack_from("<I", data, 12)
    about = json.loads(data[20 : 20 + length])
    accessor = about["accessors"][about["meshes"][0]["primitives"][0]["attributes"]["TEXCOORD_0"]]
    start = 28 + length + about["bufferViews"][accessor["bufferView"]]["byteOffset"]
    uv = np.frombuffer(data, "2f4", accessor["count"], start)
    x, y, z = found.vertices.T
    np.testing.assert_allclose(uv, np.c_[x / -z + 0.5, y / z + 0.5], atol=1e-6)
    assert about["materials"][0]["pbrMetallicRoughness"]["metallicFactor"] == 0

    nothing = geometry_of(np.full((12, 16), np.inf, np.float32))
    assert mesh.write_image_mesh(tmp_path / "a.glb", image, nothing, 0.04) == 0
    assert not (tmp_path / "a.glb").exists()


def test_an_edge_that_is_enlarged_with_the_image_still_tears(tmp_path, monkeypatch):
    monkeypatch.setattr(mesh, "_PIXELS", 10 * 10)
    row = np.interp(np.arange(30), [10, 20], [2, 2.3])  # 1.5 % from pixel to pixel
    out = geometry_of(np.float32(np.tile(row, (30, 1))))
    mesh.write_image_mesh(tmp_path / "a.glb", np.zeros((30, 30, 3), np.uint8), out, 0.04)
    assert trimesh.load(tmp_path / "a.glb", force="mesh").body_count == 2


def test_the_mesh_of_a_panorama_closes_and_faces_inwards(tmp_path):
    out = {"distance": np.ones((8, 16), np.float32), "mask": np.ones((8, 16), bool)}
    out["points"] = panorama_directions(16, 8)
    mesh.write_panorama_mesh(tmp_path / "a.glb", np.zeros((8, 16, 3), np.uint8), out, 0.04)
    found = trimesh.load(tmp_path / "a.glb", force="mesh", process=False)
    assert len(found.faces) == 2 * 7 * 16
    assert (np.vecdot(found.face_normals, found.triangles_center) < 0).all()
    grid = found.vertices.reshape(8, 17, 3)
    assert (grid[0, :, 1] > 0.9).all() and grid[4, 8, 2] < -0.9 and grid[4, 12, 0] > 0.9
    assert np.array_equal(grid[:, 0], grid[:, -1])


@pytest.mark.expensive
def test_glb_and_the_options_of_the_official_command(tmp_path, monkeypatch):
    words = ["moge/infer.py", "demo/cup.jpg", *SMALL, "--out", tmp_path]
    script(*words, "--maps", "--ply")
    assert not list(tmp_path.rglob("*.glb"))
    output = script(*words, "--glb", "--show", "--fp16", "--num_tokens=48", "--resolution_level=3")
    found = trimesh.load(tmp_path / "cup/mesh.glb", force="mesh", process=False)
    assert f"mesh.glb with {len(found.faces)} triangles" in output
    depth = -found.triangles[..., 2]
    assert depth.min() > 0 and (depth.max(1) / depth.min(1)).max() < 1.0401
    monkeypatch.setitem(sys.modules, "trimesh", None)
    assert "--glb needs trimesh: pip install" in script(*words, "--glb", code=2)


@pytest.mark.expensive
def test_depth_of_a_portrait_video_beside_an_image_of_its_name(tmp_path):
    frames = [np.rot90(read_image(path)[:250, :320]) for path in sorted(ROOT.glob("demo/walk/*"))]
    clip = tmp_path / "a.mp4"
    make_video(clip, [cv2.resize(frame, (100, 128)) for frame in frames[:4]], 12.5)
    write_image(tmp_path / "a.png", frames[0])
    out = tmp_path / "out"
    script("moge/infer.py", clip, tmp_path / "a.png", *SMALL, "--glb", "--out", out)
    assert (out / "a_png/mesh.glb").exists()
    fov = json.loads((out / "a_mp4/fov.json").read_text())
    assert fov["fov_x"] < fov["fov_y"]
    last = cv2.resize(list(read_video(clip))[3], (75, 96), interpolation=cv2.INTER_AREA)
    expected = load_model("small").infer(last, fov_x=fov["fov_x"])["depth"]
    np.testing.assert_allclose(np.load(out / "a_mp4/depth/000003.npy"), expected, rtol=2e-3)
    drawn = out / "a_mp4/depth_vis.mp4"
    assert [frame.shape for frame in read_video(drawn)] == [(96, 76, 3)] * 4
    assert cv2.VideoCapture(str(drawn)).get(cv2.CAP_PROP_FPS) == 12.5

    # A shorter video into the same folder, on a GPU
    script("moge/infer.py", clip, *SMALL, "--out", out)
    make_video(clip, frames[:2])
    run("moge/infer.py", clip, *SMALL, "--fov_x", 50, "--out", out, gpu="t4")
    assert sorted(path.stem for path in (out / "a/depth").iterdir()) == ["000000", "000001"]
    assert json.loads((out / "a/fov.json").read_text())["fov_x"] == 50
    output = script("moge/infer.py", clip, *SMALL, "--panorama", "--out", out, code=2)
    assert "--panorama takes images" in output


@pytest.mark.expensive
def test_a_video_has_one_colour_range_and_constant_memory(tmp_path):
    def predict(image, fov_x=None):
        """The left half stays at 2 m, while the right half moves away."""
        depth = np.full(image.shape[:2], 2, np.float32)
        depth[:, 128:] = 1 + image.mean() / 50
        return {"depth": depth, "intrinsics": K}

    shape = (192, 256, 3)  # large enough to outweigh the noise of small Python objects
    peaks = []
    for count in (10, 200):
        levels = np.linspace(0, 250, count)
        make_video(tmp_path / "a.mp4", [np.full(shape, x, np.uint8) for x in levels])
        tracemalloc.start()
        video.write_video(tmp_path, tmp_path / "a.mp4", predict, lambda x: x, None, False)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.5 * peaks[0] and not (tmp_path / "depth").exists()
    assert json.loads((tmp_path / "fov.json").read_text())["fov_x"] == 53.13
    drawn = np.stack(list(read_video(tmp_path / "depth_vis.mp4")))
    left, right = drawn[:, 96, 32], drawn[:, 96, 224]
    assert np.ptp(left, axis=0).max() < 12 < 100 < np.ptp(right, axis=0).max()


def files_in(folder) -> dict[str, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in files}


@pytest.fixture
def clip(tmp_path):
    image = cv2.resize(read_image(ROOT / "demo/room.jpg"), (96, 64))
    make_video(tmp_path / "a.mp4", [np.roll(image, shift, 1) for shift in range(6)])
    return tmp_path / "a.mp4"


def test_a_failed_video_keeps_the_earlier_result_and_resumes(clip, tmp_path, monkeypatch):
    words = [infer.main, clip, *SMALL, "--out", tmp_path / "out"]
    call(*words, "--fov_x", 40)
    earlier = files_in(tmp_path / "out/a")
    save, saved = np.save, []

    def fail_once(file, values):
        saved.append(file.stem)
        if file.stem == "000004" and saved.count("000004") == 1:
            raise OSError(5, "Input/output error")
        save(file, values)

    monkeypatch.setattr(np, "save", fail_once)
    with pytest.raises(ValueError, match="Input/output error"):
        call(*words, "--fov_x", 70)
    assert files_in(tmp_path / "out/a") == earlier
    call(*words, "--fov_x", 70)
    assert saved.count("000000") == saved.count("000003") == 1
    call(*words[:-1], tmp_path / "fresh", "--fov_x", 70)
    assert files_in(tmp_path / "out/a") == files_in(tmp_path / "fresh/a") != earlier
    assert not (tmp_path / "out/.set_aside").exists()


def test_frames_with_a_record_of_their_own_are_set_aside(clip, tmp_path):
    """As 0.22 recorded them. A file of the user among them is refused."""
    out = tmp_path / "out"
    with Outputs(out, "moge/infer.py").staging(Item("a/depth")) as stage:
        (stage / "a/depth").mkdir(parents=True)
        (stage / "a/depth/000009.npy").write_bytes(b"earlier")
    (out / "a/depth/000008.npy").write_bytes(b"mine")
    with pytest.raises(ValueError, match=r"000008\.npy.*--overwrite"):
        call(infer.main, clip, *SMALL, "--out", out)
    (out / "a/depth/000008.npy").unlink()
    call(infer.main, clip, *SMALL, "--out", out)
    assert sorted(files_in(out / "a/depth")) == [f"{number:06d}.npy" for number in range(6)]
    assert files_in(out / ".set_aside") == {"1/a/depth/000009.npy": b"earlier"}


@pytest.mark.parametrize("first", ["image", "video"])
def test_both_halves_of_a_live_photo_stay(clip, tmp_path, first):
    write_image(tmp_path / "a.jpg", read_image(ROOT / "demo/room.jpg"))
    halves = [tmp_path / "a.jpg", clip][:: 1 if first == "image" else -1]
    call(infer.main, halves[0], *SMALL, "--fov_x", 40, "--out", tmp_path / "out")
    earlier = files_in(tmp_path / "out/a")
    earlier[f"fov_{first}.json"] = earlier.pop("fov.json")
    for _ in range(2):
        call(infer.main, halves[1], *SMALL, "--fov_x", 70, "--out", tmp_path / "out")
    assert files_in(tmp_path / "out/a").items() > earlier.items()


def test_relative_labels_are_marked_and_never_join_metric_ones(tmp_path):
    scene = tmp_path / "labels/scene.json"
    words = [*SMALL, "--out", tmp_path / "out", "--labels", scene.parent]
    for image in ("room", "cup", "room"):
        call(infer.main, ROOT / f"demo/{image}.jpg", *words)
        assert json.loads(scene.read_text()) == {"metric": False}
    scene.write_text('{"metric": true}')
    with pytest.raises(ValueError, match=r"scene\.json .*--labels"):
        call(infer.main, ROOT / "demo/left.jpg", *words)
    assert not list(scene.parent.rglob("left.*"))


@pytest.mark.parametrize("name", ["small", "official"])
def test_convert_says_what_the_official_code_lacks(name, tmp_path):
    source = name
    if name == "official":
        source = tmp_path / "in.pt"
        config = {"encoder": "dinov2_vitl14"}
        torch.save({"model": {"a": torch.zeros(1)}, "model_config": config}, source)
    output = script("moge/tools/convert.py", "-i", source, "-o", tmp_path / "out.pt")
    assert ("cannot load these weights: they use encoder_options" in output) == (name == "small")


def test_vis_data_accepts_the_official_options(tmp_path):
    script("moge/infer.py", "demo/cup.jpg", *SMALL, "--out", tmp_path)
    words = ["moge/vis_data.py", tmp_path, "-o", tmp_path / "look"]
    script(*words, "--show", "--fov", "--version", "--inf")
    assert (tmp_path / "look/cup/depth_vis.png").exists()


@pytest.mark.parametrize("size", [(6000, 16), (2, 3000), (1, 1)])
def test_a_strip_has_results_of_its_size(size, tmp_path):
    write_image(tmp_path / "a.png", cv2.resize(read_image(ROOT / "demo/room.jpg"), size))
    call(infer.main, tmp_path / "a.png", "--checkpoint", "small", "--out", tmp_path / "out")
    assert np.load(tmp_path / "out/a/depth.npy").shape == size[::-1]


@pytest.mark.parametrize("fov_x", [1.05, 525, [60, -60], float("nan")])
def test_a_field_of_view_that_is_not_in_degrees_is_refused(fov_x):
    with pytest.raises(ValueError, match="fov_x"):
        load_model("small").infer(torch.rand(2, 3, 28, 42), fov_x)


def test_the_true_camera_may_be_narrow():
    narrow = torch.tensor([[30, 0, 0.5], [0, 45, 0.5], [0, 0, 1]])  # 1.9 degrees
    out = predictor(load_model("small"))(np.zeros((28, 42, 3), np.uint8), narrow)
    torch.testing.assert_close(out["intrinsics"], narrow)


def test_a_part_of_a_panorama_is_refused():
    with pytest.raises(ValueError, match="2:1"):
        infer_panorama(load_model("small"), np.zeros((16, 24, 3), np.uint8))
