"""infer.py and inference/: inputs and options, meshes, and the depth of videos."""

import json
import shutil
import struct
import sys
import tracemalloc
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch
import trimesh
from runs import ROOT, call, run, script
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from videos import make_video

from common import dist
from common.files.outputs import Item, Outputs
from common.images import read_image, read_video, write_image
from common.tensors import read_metadata
from moge import infer
from moge.draw import unproject
from moge.inference import mesh, pseudo_labels, video
from moge.model import MoGeV1
from moge.nets.panorama import panorama_directions
from moge.weights import load_model

SMALL = ("--checkpoint", "small", "--resize", 96)
K = np.float32([[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])
HEIGHT, WIDTH, FOCAL = 1080, 1920, 1400
PUBLISHED = [1200, 3600]
# Where a window of so many rows spans 4 % of the road's depth, in metres
ENDS = {3: 44.8, 5: 22.4, 7: 14.9}


def test_large_photographs_give_results_of_a_sensible_size():
    photo = np.zeros((3000, 4000, 3), np.uint8)
    assert infer.shrink(photo, None).shape == (1247, 1663, 3)
    assert infer.shrink(photo, 400).shape == (300, 400, 3)
    assert infer.shrink(photo, 0) is photo
    film = photo[:1080, :1920]
    assert infer.shrink(film, None) is film


def test_results_of_equal_names_do_not_overwrite_each_other():
    images = [Path(name) for name in ("a/1.jpg", "b/1.jpg", "b/1.png", "b/2.png")]
    assert infer.result_names(images) == ["a_1_jpg", "b_1_jpg", "b_1_png", "2"]


@pytest.mark.expensive
def test_a_broken_image_stops_no_other_and_ranks_share_the_images(tmp_path, monkeypatch):
    photos = tmp_path / "photos"
    photos.mkdir()
    for name in ("cup.jpg", "room.jpg"):
        shutil.copy(ROOT / "demo" / name, photos)
    (photos / "broken.jpg").write_bytes(b"no image")
    official = ("--pretrained", "small", "-i", photos, "--resize", 96, "-o")
    with pytest.raises(ValueError, match=r"broken\.jpg"):
        call(infer.main, *official, tmp_path / "out")
    assert sorted(path.parent.name for path in tmp_path.glob("out/*/depth.npy")) == ["cup", "room"]

    (photos / "broken.jpg").unlink()
    monkeypatch.setattr(dist, "rank", lambda: 1)
    monkeypatch.setattr(dist, "world_size", lambda: 2)
    monkeypatch.setattr(dist, "gather", lambda value: [value] * 2)
    assert call(infer.main, *official, tmp_path / "share") == 0
    assert sorted(path.name for path in (tmp_path / "share").iterdir()) == [".written", "room"]


@pytest.mark.parametrize(
    "words, named",
    [
        ("--panorama", "2:1"),
        ("--fov_x 200", "--fov_x"),
        ("--num_tokens 1", "--num_tokens"),
        ("--resolution_level 100", "--resolution_level"),
        ("--resize -5", "--resize"),
        ("nowhere.jpg", "nowhere.jpg"),
    ],
)
def test_wrong_options_and_inputs_are_refused(words, named, tmp_path):
    command = ["moge/infer.py", "--checkpoint", "small", "--out", tmp_path, "demo/cup.jpg"]
    assert named in script(*command, *words.split(), code=2).splitlines()[-1]
    assert not list(tmp_path.rglob("*.npy"))


@pytest.mark.parametrize("size", [(6000, 16), (2, 3000), (1, 1)])
def test_a_strip_has_results_of_its_size(size, tmp_path):
    write_image(tmp_path / "a.png", cv2.resize(read_image(ROOT / "demo/room.jpg"), size))
    call(infer.main, tmp_path / "a.png", "--checkpoint", "small", "--out", tmp_path / "out")
    assert np.load(tmp_path / "out/a/depth.npy").shape == size[::-1]


def test_labels_are_compared_up_to_scale_and_keep_their_metres(tmp_path):
    depth = np.float32([[1, 2, 3, 4, np.inf]])
    sure = pseudo_labels.consistent(depth, np.float32([[3, 6.1, 9, 14, 1]]))
    assert sure.tolist() == [[True, True, True, False, False]]
    out = {"depth": depth, "intrinsics": np.float32([[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]])}
    image = np.zeros((1, 5, 3), np.uint8)
    pseudo_labels.write_labels(tmp_path, "a", image, out, sure, metric=True)
    assert np.load(tmp_path / "depth" / "a.npy").tolist() == [[1, 2, 3, 0, 0]]
    assert not (tmp_path / "scene.json").exists()
    pseudo_labels.write_labels(tmp_path, "b", image, out, sure, metric=False)
    pseudo_labels.mark_as_relative(tmp_path)
    assert json.loads((tmp_path / "scene.json").read_text()) == {"metric": False}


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


def test_a_lack_of_memory_names_the_option_that_shrinks_the_network(tmp_path, monkeypatch):
    attention = torch.nn.functional.scaled_dot_product_attention

    def on_a_small_gpu(query, *more, **options):
        if query.shape[-2] > 40:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return attention(query, *more, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", on_a_small_gpu)
    small, weights = ROOT / "moge/small.safetensors", tmp_path / "model.safetensors"
    sizes = json.loads(safe_open(small, "pt").metadata()["config"]) | {"num_tokens_range": [20, 60]}
    save_file(load_file(small), weights, {"config": json.dumps(sizes)})
    command = "moge/infer.py", "demo/cup.jpg", "--resize", 64, "--checkpoint", weights
    command += "--out", tmp_path / "out"
    assert "lower --resolution_level from 9" in script(*command, code=2)
    script(*command, "--resolution_level", 0)


# ------------------------------------------------------------------------------ meshes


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
    assert "trimesh" in script(*words, "--glb", code=2)


@pytest.fixture
def end_of_road(tmp_path, monkeypatch):
    """A function that returns how far the mesh of an exact road reaches, seen from 1.6 m above."""
    v, u = np.mgrid[-HEIGHT // 2 : HEIGHT // 2, -WIDTH // 2 : WIDTH // 2] + 0.5
    z = 1.6 * FOCAL / v.clip(5)
    points = torch.tensor(np.stack([u * z / FOCAL, v * z / FOCAL, z], -1)).float()[None]
    mask = torch.tensor((z < 200) & (abs(u) < 50)).float()[None]
    write_image(tmp_path / "road.jpg", np.zeros((HEIGHT, WIDTH, 3), np.uint8))

    def end_of_road(tokens: list[int], *words) -> float:
        model = load_model("small")
        model.num_tokens_range = tokens
        model.forward = lambda *_, **__: {"points": points, "mask": mask}
        monkeypatch.setattr(infer, "open_model", lambda *_: model)
        words += ("--glb", "--no_maps", "--no_ply", "--out", tmp_path / "out")
        assert call(infer.main, tmp_path / "road.jpg", "--checkpoint", "small", *words) == 0
        (mesh,) = trimesh.load(tmp_path / "out/road/mesh.glb", process=False).geometry.values()
        depth = -mesh.vertices[:, 2]
        return z.min() * depth.max() / depth.min()

    return end_of_road


@pytest.mark.expensive
@pytest.mark.parametrize(
    "words, window", [([], 3), (["--resolution_level", 0], 5), (["--num_tokens", 300], 7)]
)
def test_a_sharp_network_keeps_its_road(end_of_road, words, window):
    assert end_of_road(PUBLISHED, *words) == pytest.approx(ENDS[window], rel=0.05)


@pytest.mark.expensive
@pytest.mark.parametrize("words", [[], ["--num_tokens", 3600]])
def test_base_keeps_its_wide_window(end_of_road, words):
    """More tokens than it was trained for give no sharper edges."""
    tokens = json.loads(read_metadata(ROOT / "moge/base.safetensors")["config"])["num_tokens_range"]
    assert end_of_road(tokens, *words) == pytest.approx(ENDS[7], rel=0.05)


# ------------------------------------------------------------------------------ videos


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
    assert "--panorama" in output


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
    assert call(infer.main, halves[0], *SMALL, "--out", tmp_path / "out") == 0
    write_image(tmp_path / "day2/a.jpg", read_image(ROOT / "demo/cup.jpg"))
    with pytest.raises(ValueError, match="was made from"):
        call(infer.main, tmp_path / "day2/a.jpg", *SMALL, "--out", tmp_path / "out")


@pytest.mark.parametrize("names", ["a.jpg day2/a.jpg", "a.jpg a.png", "a.mp4 day2/a.mp4"])
def test_another_input_of_the_same_name_replaces_no_result(names, tmp_path):
    first, second = (tmp_path / name for name in names.split())
    second.parent.mkdir(exist_ok=True)
    for path, photo in ((first, "room"), (second, "cup")):
        image = cv2.resize(read_image(ROOT / f"demo/{photo}.jpg"), (64, 48))
        make_video(path, [image]) if path.suffix == ".mp4" else write_image(path, image)
    words = *SMALL, "--num_tokens", 48, "--out", tmp_path / "out"
    call(infer.main, first, *words)
    earlier = files_in(tmp_path / "out/a")
    with pytest.raises(ValueError, match=r"was made from.*--overwrite"):
        call(infer.main, second, *words)
    assert files_in(tmp_path / "out/a") == earlier
    (tmp_path / "moved").mkdir()
    assert call(infer.main, shutil.move(first, tmp_path / "moved"), *words) == 0
    assert call(infer.main, second, *words, "--overwrite") == 0
    assert files_in(tmp_path / "out/a") != earlier


def test_further_outputs_are_written_for_ordinary_images(tmp_path, monkeypatch, capsys):
    def forward(self, image, num_tokens, original=MoGeV1.forward):
        return original(self, image, num_tokens) | {"my/red": image[:, 0]}

    monkeypatch.setattr(MoGeV1, "forward", forward)
    monkeypatch.setattr(MoGeV1, "output_keys", ("my/red",))
    image = np.random.default_rng(0).integers(0, 256, (32, 64, 3), np.uint8)
    write_image(tmp_path / "a.png", image)
    words = (tmp_path / "a.png", *SMALL, "--num_tokens", 16, "--out", tmp_path / "out")
    file = tmp_path / "out/a/further_my%2Fred.npy"
    for _ in range(2):  # the second time, the file is known as the command's own
        assert call(infer.main, *words) == 0
        np.testing.assert_allclose(np.load(file), image[..., 0] / 255, atol=1e-6)
    np.save(file, [1])
    with pytest.raises(ValueError, match="further_my"):
        call(infer.main, *words)
    file.unlink()
    assert call(infer.main, *words, "--no_maps") == 0 and not file.exists()

    make_video(tmp_path / "b.mp4", [image] * 2)
    capsys.readouterr()
    assert call(infer.main, tmp_path / "b.mp4", *words[1:]) == 0
    assert "my/red" in capsys.readouterr().out
