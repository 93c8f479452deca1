"""Exported networks against PyTorch, by the commands of docs/onnx.md and demo/onnx_*.py.

`export` compares each file at sizes that were not traced; `infer.py` and the examples use other
ones. Converting a network takes up to a minute, which the slow tests spend on each.
Otherwise MoGe is converted, and what only Pi3 has; for the others the traced program runs in place
of the file.
"""

import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from importlib import import_module as module
from pathlib import Path
from types import SimpleNamespace

import cv2
import numpy as np
import pytest
import torch
from repetitions import one_of, repetition
from runs import ROOT, call, script, section
from tiny_exports import MOGE_V1, MOGE_V2, PI3, STEREO, list_files, picture
from tiny_exports import quick_export as quick_export
from torch import nn
from videos import make_video

from common import config
from common.images import read_image, read_video, write_image
from common.pretrained import ENCODER
from common.tools import onnx as exporting

EXAMPLES_IMPORT = {"argparse", "json", "math", "sys", "av", "cv2", "numpy", "onnxruntime"}
LBM = {
    "input_size": (32, 64),
    "embed_dim": 32,
    "num_layers": 2,
    "num_heads": 2,
    "num_neighbors": 2,
    "top_k_regions": 3,
}


class Session:
    """A traced program as PyTorch runs it, in the place of onnxruntime's session."""

    kept = {}

    def __init__(self, path, providers=None):
        self.program, self.inputs, self.outputs, self.about = self.kept[Path(path).resolve()]

    def get_inputs(self) -> list:
        return self.inputs

    def get_outputs(self) -> list:
        return self.outputs

    def get_modelmeta(self) -> SimpleNamespace:
        return SimpleNamespace(custom_metadata_map=self.about)

    def run(self, names, arrays) -> list[np.ndarray]:
        with torch.no_grad():
            out = self.program(*(torch.from_numpy(arrays[slot.name]) for slot in self.inputs))
        return [out[name].numpy() for name in names or [slot.name for slot in self.outputs]]


def keep(path, graph, inputs, free, checks, limits, about) -> None:
    """What common.tools.onnx.export does, without the conversion to ONNX."""
    dynamic = [dict.fromkeys(free.get(name, {}), torch.export.Dim.DYNAMIC) for name in inputs]
    program = torch.export.export(
        graph, tuple(inputs.values()), dynamic_shapes=tuple(dynamic), strict=False
    )
    slots = []
    for name, value in inputs.items():
        shape = [free.get(name, {}).get(axis, length) for axis, length in enumerate(value.shape)]
        kind = "tensor(bool)" if value.dtype == torch.bool else "tensor(float)"
        slots.append(SimpleNamespace(name=name, shape=shape, type=kind))
    outputs = [SimpleNamespace(name=name) for name in limits if name in checks[0][1]]
    about = {name: json.dumps(value) for name, value in about.items()}
    Session.kept[Path(path).resolve()] = (program.module(), slots, outputs, about)
    Path(path).touch()
    exporting.compare(Path(path), checks, limits)


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    """The manual's commands name their files without a folder."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["program", pytest.param("file", marks=pytest.mark.slow)])
def way(request, monkeypatch):
    """How a network becomes a file: not at all, or as users do it."""
    if request.param == "program":
        monkeypatch.setattr("onnxruntime.InferenceSession", Session)
        for system in ("lbm", "stereo", "moge", "pi3"):
            monkeypatch.setattr(module(f"{system}.export"), "export", keep)


def save(network: nn.Module, arguments: dict, path) -> None:
    torch.save({"model": network.state_dict(), "config": arguments}, path)


def run_commands(system: str, export: str = "", infer: str = "", checkpoint="model.pt") -> None:
    """A system's commands in docs/onnx.md, here and for a checkpoint, with further arguments."""
    block = section("onnx", system).split("```sh\n")[1].split("```")[0]
    lines = [shlex.split(line, comments=True) for line in block.splitlines()]
    assert [line[1] for line in lines] == [f"{system}/export.py", f"{system}/infer.py"]
    words = [*lines[0][2:], "--checkpoint", checkpoint, *export.split()]
    assert call(module(f"{system}.export").main, *words) == 0
    assert call(module(f"{system}.infer").main, *lines[1][2:], *infer.split()) == 0


WITHOUT_TORCH = """
import runpy, sys

sys.modules["torch"] = None  # so that importing it fails
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def run_example(system: str) -> dict:
    """The arrays that demo/onnx_SYSTEM.py writes, by the command in its docstring; for a real file,
    in a process that cannot import torch.
    """
    path = ROOT / "demo" / f"onnx_{system}.py"
    code = path.read_text()
    assert set(re.findall(r"(?m)^(?:import|from(?= \S+ import)) (\w+)", code)) <= EXAMPLES_IMPORT
    words = re.search(rf"(?m)^python demo/{path.name} (.*)", code)[1].split()
    if module("onnxruntime").InferenceSession is Session:
        script(path, *words, cwd=Path.cwd())
    else:
        subprocess.run([sys.executable, "-c", WITHOUT_TORCH, path, *words], check=True)
    return dict(np.load(words[-1]))


def as_batch(path: str) -> torch.Tensor:
    """An image file as (1, 3, H, W) in 0..255."""
    return torch.tensor(read_image(path)).permute(2, 0, 1)[None].float()


def assert_portable(path) -> None:
    """Nothing that onnxruntime 1.16 or TensorRT 10.1 is known to refuse, and none of our paths."""
    onnx = module("onnx")
    model = onnx.load(path)
    onnx.checker.check_model(model)
    assert model.ir_version == 8
    assert "ScatterND" not in {node.op_type for node in model.graph.node}
    content = Path(path).read_bytes()
    for text in ("pkg.torch", ROOT, Path(path).resolve().parent):
        assert content.count(str(text).encode()) == 0, text


def assert_infers_as_pytorch(system: str, found: Path, words: str) -> None:
    """infer.py with these words and model.pt writes the files, numbers and pictures of `found`."""
    expected = Path("expected")
    words += f" --checkpoint model.pt --out {expected}"
    assert call(module(f"{system}.infer").main, *words.split()) == 0
    names = list_files(expected)
    assert names and list_files(found) == names
    for name in names:
        arrays = []
        if name.suffix == ".npy":
            arrays = [(np.load(found / name), np.load(expected / name))]
        elif name.suffix == ".npz":
            theirs = np.load(expected / name)
            arrays = [(value, theirs[key]) for key, value in np.load(found / name).items()]
        elif name.suffix in (".png", ".jpg"):
            a, b = (cv2.imread(str(folder / name)).astype(float) for folder in (found, expected))
            assert np.abs(a - b).mean() < 0.1, name
        for a, b in arrays:
            if a.dtype.kind == "f":
                np.testing.assert_allclose(a, b, rtol=1e-3, atol=1e-3, err_msg=str(name))
            else:
                assert (a == b).all(), name


def tracked(network: nn.Module) -> dict[str, torch.Tensor]:
    """What PyTorch finds in clip.mp4 for the points of lbm's example."""
    video = torch.from_numpy(np.stack(list(read_video(Path("clip.mp4"))))).permute(0, 3, 1, 2)
    return network.inference(video[None], torch.tensor([[[0, 100.0, 80.0], [0, 200.0, 150.0]]]))


# ------------------------------------------------------------------------------ the systems


@pytest.mark.expensive
def test_moge_v1(tmp_path):
    """Batch, image and canvas of any size."""
    torch.manual_seed(0)
    network = module("moge.weights").build(MOGE_V1).eval()
    nn.init.constant_(network.head.output_block[0][-1].bias, 1.0)  # in front of the camera
    nn.init.constant_(network.head.output_block[1][-1].bias, 1.0)  # within the mask
    save(network, MOGE_V1, "model.pt")
    write_image("photo.jpg", picture(45, 60))
    write_image("photos/a.png", picture(70, 51, 1))
    run_commands("moge", export="--num_tokens 20", checkpoint=tmp_path / "model.pt")
    assert_infers_as_pytorch("moge", tmp_path / "geometry", "photos --num_tokens 20")
    values = run_example("moge")
    with torch.no_grad():
        expected = network(as_batch("photo.jpg") / 255, 20)
    np.testing.assert_allclose(values["points"], expected["points"][0], atol=1e-4)
    assert values["depth"].shape == (45, 60)
    assert_portable("model.onnx")
    quantize = module("onnxruntime.quantization").quantize_dynamic
    quantize("model.onnx", "int8.onnx", op_types_to_quantize=["MatMul"])
    found = module("moge.export").OnnxMoGe("int8.onnx")(as_batch("photo.jpg") / 255, 20)
    assert 0 < (found["points"] - expected["points"]).abs().mean() < 0.01


def write_constants(path, inputs: dict, outputs: dict, about: dict, dtype=np.float32) -> None:
    """An ONNX file that takes {name: shape} and always returns {name: array}."""
    onnx = module("onnx")
    make = onnx.helper
    kind = make.np_dtype_to_tensor_dtype(np.dtype(dtype))
    taken = [make.make_tensor_value_info(name, kind, shape) for name, shape in inputs.items()]
    given = [make.make_tensor_value_info(name, kind, None) for name in outputs]
    values = [onnx.numpy_helper.from_array(dtype(it), name) for name, it in outputs.items()]
    graph = make.make_graph([], "constants", taken, given, values)
    model = make.make_model(graph, ir_version=8, opset_imports=[make.make_opsetid("", 18)])
    make.set_model_props(model, {name: json.dumps(value) for name, value in about.items()})
    onnx.save(model, path)


def seen_points(depth: np.ndarray, focal: float) -> np.ndarray:
    """The points (H, W, 3) of a depth map in a camera with a central principal point."""
    height, width = depth.shape
    v, u = np.mgrid[:height, :width] + 0.5
    return np.stack([(u - width / 2) * depth / focal, (v - height / 2) * depth / focal, depth], -1)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "inner", one_of([{"grid": (6, 8)}, {"canvas": (84, 112)}, {}], {"grid": (6, 8)})
)
def test_the_moge_example_recovers_a_known_depth_and_camera(inner):
    write_image("photo.jpg", picture(42, 56) if inner else picture(90, 120))
    depth = 2 + picture(42, 56)[..., 0] / 50
    mask = depth < 6
    points = np.where(mask[..., None], seen_points(depth, 70) / 4 - (0, 0, 0.8), 99)
    outputs = {"points": [points], "mask": [mask], "metric_scale": [4]}
    about = {"num_tokens_range": [12, 48], "mask_threshold": 0.5}
    write_constants("model.onnx", {"image": (1, 3, 42, 56)} | inner, outputs, about)
    values = run_example("moge")
    np.testing.assert_allclose(values["depth"], np.where(mask, depth, np.inf), rtol=1e-5)
    np.testing.assert_allclose(values["intrinsics"][:2], [[70, 0, 28], [0, 70, 21]], rtol=1e-5)


@pytest.mark.parametrize("size", [(60, 76), pytest.param(None, marks=pytest.mark.slow)])
@repetition  # of test_moge_v1, with the other network
def test_moge_v2(size, way, tmp_path):
    export = module("moge.export")
    torch.manual_seed(0)
    network = module("moge.weights").build(MOGE_V2).eval()
    images = torch.rand(3, 3, *(size or (41, 66)))
    expected = network.infer(images, num_tokens=25, apply_mask=False)
    export.export_model(network, tmp_path / "model.onnx", size, num_tokens=25)
    found = export.OnnxMoGe(tmp_path / "model.onnx").infer(images, num_tokens=25, apply_mask=False)
    for name, value in expected.items():
        torch.testing.assert_close(found[name], value, rtol=1e-3, atol=1e-3)


@repetition  # of test_moge_v1, with another network
def test_pi3(way, tmp_path):
    """Any number of scenes, views, and pixels."""
    torch.manual_seed(0)
    sizes = PI3 | {"enc_dim": 48, "enc_registers": False, "matches": True}  # as `base`
    network = module("pi3.model").Pi3(**sizes, train_conf=True).eval()
    save(network, sizes, "model.pt")
    for i, name in enumerate(("a.png", "b.png", "photos/a.png", "photos/b.png", "photos/c.png")):
        write_image(name, picture(60, 80, i))
    small = "--pixel_limit 3000 --edge none"
    run_commands("pi3", infer=small)
    assert_infers_as_pytorch("pi3", tmp_path / "scene", f"photos {small}")
    assert_cameras(run_example("pi3"), network)


def assert_cameras(values: dict, network: nn.Module, rtol: float = 1e-7) -> None:
    """The results of pi3's example are the network's."""
    images = torch.from_numpy(values["images"])
    colour = as_batch("a.png")[0].mean((1, 2)) / 255
    np.testing.assert_allclose(images[0, 0].mean((1, 2)), colour, atol=5e-3)
    with torch.no_grad():
        expected = network(images)
    local_points = expected["local_points"][0]
    intrinsics = module("pi3.nets.geometry").intrinsics_from_points(local_points)
    np.testing.assert_allclose(values["points"], expected["points"][0], rtol, atol=1e-4)
    np.testing.assert_allclose(values["depth"], local_points[..., 2], rtol, atol=1e-4)
    np.testing.assert_allclose(values["poses"], expected["camera_poses"][0], atol=1e-4)
    np.testing.assert_allclose(values["intrinsics"], intrinsics, atol=1e-2)


@pytest.mark.expensive
@pytest.mark.parametrize("width", one_of([120, 160], 160))
def test_pi3_crops_images_to_a_file_of_fixed_size(width, capsys):
    """4:3 and 16:9 for a 4:3 file: the middle 120 x 90 pixels are seen, by the same camera."""
    points = [[seen_points(np.full((42, 56), 2.0), 70)] * 2]
    outputs = {"points": points, "local_points": points, "camera_poses": [[np.eye(4)] * 2]}
    write_constants("pi3.onnx", {"images": (1, 2, 3, 42, 56)}, outputs, {})
    for name in ("a.png", "b.png"):
        write_image(name, picture(90, width))
    words = "a.png b.png --onnx pi3.onnx --out scene --colmap --refine --pixel_limit 900".split()
    assert call(module("pi3.infer").main, *words) == 0
    output = capsys.readouterr().out
    assert ("2 images cropped" in output) == (width == 160) and "at 56x42" in output
    camera = module("pycolmap").Reconstruction("scene/colmap/sparse/0").cameras[1]
    found = [camera.width, camera.height, camera.focal_length_x, camera.focal_length_y]
    assert found == pytest.approx([width, 90, 150, 150])
    np.testing.assert_allclose(run_example("pi3")["intrinsics"][:, [0, 1], [0, 1]], 70, rtol=1e-5)


class PartsOfPi3(nn.Module):
    """Images (B, 3, H, W) of any size -> tokens that know their places; poses, taken apart and
    put together again.
    """

    def __init__(self, network):
        super().__init__()
        self.network = network

    def forward(self, images: torch.Tensor, poses: torch.Tensor) -> dict[str, torch.Tensor]:
        height, width = images.shape[-2] // 14, images.shape[-1] // 14
        places = self.network.encoder.interpolate_pos_embed(height, width)[:, 1:]
        rope = [table[-height * width :] for table in self.network.rope(height, width, 12)]
        colors = images.mean((1, 2, 3))[:, None, None]
        joined = module("pi3.nets.geometry").make_poses(poses[:, :3, :3], poses[:, :3, 3])
        return {"tokens": self.network.decoder[0](places + colors, rope), "joined": joined}


@pytest.mark.expensive
def test_rotary_positions_and_poses_as_a_file(tmp_path):
    """The parts of Pi3 that the file of a MoGe does not show. Poses need no scatter."""
    torch.manual_seed(0)
    network = PartsOfPi3(module("pi3.model").Pi3(**PI3).eval().requires_grad_(False))
    poses = torch.rand(5, 4, 4)
    poses[:, 3] = torch.tensor([0, 0, 0, 1])
    traced = {"images": torch.rand(2, 3, 56, 42), "poses": poses}
    others = {"images": torch.rand(3, 3, 28, 70), "poses": poses[:2]}
    free = {"images": {0: "batch", 2: "height", 3: "width"}, "poses": {0: "views"}}
    checks = [(others, network(**others) | {"joined": poses[:2]})]
    limits = {"tokens": (1e-4, 1e-4), "joined": (0, 0)}
    exporting.export(tmp_path / "x.onnx", network, traced, free, checks, limits, {})
    assert_portable(tmp_path / "x.onnx")


@repetition  # of test_moge_v1, with another network
def test_stereo(way, tmp_path):
    """Any batch; images of another size are padded."""
    torch.manual_seed(0)
    network = module("stereo.model").FoundationStereo(**STEREO).eval()
    save(network, STEREO, "model.pt")
    write_image("left.png", picture(30, 61))
    write_image("right.png", np.roll(picture(30, 61), -4, 1))
    run_commands("stereo", export="--size 30 61 --iters 1", infer="--format npz")
    assert_infers_as_pytorch(
        "stereo", tmp_path / "disparity", "left.png right.png --iters 1 --format npz"
    )
    write_image("left.png", picture(32, 64).repeat(2, 1))  # twice as wide as the file's
    write_image("right.png", np.roll(picture(32, 64), -4, 1).repeat(2, 1))
    values = run_example("stereo")
    left, right = as_batch("left.png")[..., ::2], as_batch("right.png")[..., ::2]
    with torch.no_grad():
        expected = network(left, right, 1)["preds"][-1][0, 0]
    np.testing.assert_allclose(values["disparity"][:, ::2] / 2, expected, atol=1e-3)
    assert values["disparity"].shape == (32, 128)
    assert values["disparity"].mean() == pytest.approx(2 * expected.mean().item(), abs=2e-3)
    file = exporting.OnnxFile("stereo.onnx")
    assert file(left.repeat(3, 1, 1, 1), right.repeat(3, 1, 1, 1))["disparity"].shape[0] == 3
    with pytest.raises(ValueError, match="left must be"):
        file(left[..., :32], right[..., :32])


@repetition  # of test_moge_v1, with another network
def test_lbm(way, tmp_path):
    """A whole video, frame by frame, in which the memory is read."""
    torch.manual_seed(0)
    shape = LBM | {"spatial_penalty": 20.0}
    network = module("lbm.model").LBM(**shape).eval()
    save(network, shape, "model.pt")
    make_video("clip.mp4", [np.roll(picture(160, 208), 2 * t, 1) for t in range(9)])
    (tmp_path / "points.csv").write_text("0, 10, 20\n3, 50.5, 30\n3, 70, 8\n")
    settings = "--vis_threshold 0.4 --memory_size 4"
    run_commands("lbm", export=settings, infer="--points points.csv")
    assert_infers_as_pytorch("lbm", tmp_path / "tracks", f"clip.mp4 {settings} --points points.csv")
    assert np.load("expected/tracks.npz")["visible"].any()
    network = network.with_memory_size(4)
    network.transformer.visibility_threshold = 0.4
    expected = tracked(network)["points"][0]
    np.testing.assert_allclose(run_example("lbm")["tracks"], expected, atol=1e-3)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", ["small", "base"])
@pytest.mark.parametrize("system", ["lbm", "stereo", "moge", "pi3"])
def test_the_page_with_the_included_models(system, name, tmp_path, fetch):
    fetch(ENCODER)
    demo = ROOT / "demo"
    shutil.copy(demo / "room.jpg", "photo.jpg")
    for i, file in enumerate(("a.png", "b.png")):
        write_image(file, read_image(demo / "walk" / f"{i}.jpg"))
        write_image(f"photos/{file}", read_image(file))
    for side in ("left", "right"):
        write_image(f"{side}.png", cv2.resize(read_image(demo / f"{side}.jpg"), (192, 128)))
    make_video("clip.mp4", [read_image(file) for file in sorted((demo / "clip").iterdir())[:6]])
    run_commands(system, "--size 128 192 --iters 2" if system == "stereo" else "", checkpoint=name)
    values = run_example(system)
    network = module(f"{system}.weights").load_model(name).requires_grad_(False)
    if system == "lbm":
        expected = tracked(network.with_memory_size(20))
        np.testing.assert_allclose(values["tracks"], expected["points"][0], atol=1e-3)
        np.testing.assert_array_equal(values["visibility"], expected["visible"][0])
    elif system == "stereo":
        expected = network(as_batch("left.png"), as_batch("right.png"), 2)["preds"][-1]
        np.testing.assert_allclose(values["disparity"], expected[0, 0], atol=1e-3)
    elif system == "moge":
        expected = network.infer(read_image("photo.jpg"))
        np.testing.assert_allclose(values["depth"], expected["depth"], rtol=0.01)
    else:
        assert_cameras(values, network, rtol=1e-4)  # far points have coordinates above 20
    assert_portable(next(tmp_path.glob("*.onnx")))


# ------------------------------------------------------------------------------ what is refused


@pytest.mark.parametrize("kind", ["OnnxLBM", "OnnxStereo", "OnnxMoGe", "OnnxPi3"])
@pytest.mark.parametrize("has_outputs", [False, True])
def test_a_foreign_file_is_refused_in_one_line(kind, has_outputs, tmp_path):
    system = kind.removeprefix("Onnx").lower()
    export = module(f"{system}.export")
    outputs = {name: [0] for name in (export.LIMITS if has_outputs else ["disp"])}
    write_constants(tmp_path / "x.onnx", {"image": (1, 3, 8, 8)}, outputs, {})
    message = rf"x\.onnx .* {system}/export\.py.*$"
    with pytest.raises(ValueError, match=message):
        getattr(export, kind)(tmp_path / "x.onnx")


def test_inputs_may_be_renamed_but_stay_float32(tmp_path):
    path = tmp_path / "x.onnx"
    inputs = dict.fromkeys(("left_image", "right_image"), (1, 3, 8, 8))
    write_constants(path, inputs, {"disparity": [7]}, {})
    assert module("stereo.export").OnnxStereo(path)(*torch.ones(2, 1, 3, 8, 8))["preds"] == [7]
    write_constants(path, inputs, {"disparity": [7]}, {}, np.float16)
    with pytest.raises(ValueError, match=r"left_image .*float16"):
        module("stereo.export").OnnxStereo(path)


@pytest.mark.rule
def test_the_page_names_the_packages():
    requirements = re.search(r"(requirements[\w-]*\.txt)", (ROOT / "docs" / "onnx.md").read_text())
    assert (ROOT / requirements[1]).exists()


# ------------------------------------------------------------------------------ published sizes


@pytest.mark.slow
def test_pi3x(tmp_path):
    torch.manual_seed(0)
    sizes = PI3 | {"enc_dim": 32, "dec_dim": 32}  # Pi3X needs a multiple of 8 per head
    network = module("pi3.model").Pi3X(**sizes, metric_dim=16, metric_heads=2)
    module("pi3.export").export_model(network, tmp_path / "model.onnx")  # compares


@pytest.mark.slow
@pytest.mark.very_slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("system", ["lbm", "stereo", "moge", "pi3"])
def test_published_size(system, tmp_path):
    """Prints the size of the file and the time. pi3's weights take 3.8 GB, several times over."""
    torch.manual_seed(0)
    options = {}
    if system == "lbm":
        network = module("lbm.model").LBM()
    elif system == "stereo":
        network = module("stereo.model").FoundationStereo()
        options = {"size": (480, 640), "iters": 16}
    elif system == "moge":
        arguments = config.read(ROOT / "moge/configs/default.yaml").model
        network = module("moge.weights").build(arguments)
    else:
        network = module("pi3.model").Pi3(train_conf=True)
    start = time.perf_counter()
    module(f"{system}.export").export_model(network, tmp_path / "model.onnx", **options)
    size = sum(path.stat().st_size for path in tmp_path.iterdir())
    print(f"{system}: {size / 2**20:.0f} MiB, {time.perf_counter() - start:.0f} s")
