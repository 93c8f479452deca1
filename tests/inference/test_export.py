"""Exported networks against PyTorch, by the commands and the Python of docs/onnx.md.

`export` compares each file at sizes that were not traced; `infer.py` and the page's code use other
ones. Converting a network takes up to a minute, which the slow tests spend on each.
Otherwise MoGe is converted, and what only Pi3 has; for the others the traced program runs in place
of the file.
"""

import gc
import importlib
import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from functools import partialmethod
from pathlib import Path
from types import SimpleNamespace

import cv2
import numpy as np
import pytest
import torch
from repetitions import one_of, repetition
from runs import ROOT, call, section
from tiny_exports import MOGE_V1, MOGE_V2, PI3, STEREO, list_files, picture
from torch import nn
from videos import make_video

from common import config
from common.images import read_image, read_video, write_image
from common.pretrained import ENCODER
from common.tools import onnx as exporting

EXAMPLES_IMPORT = {"json", "math", "av", "cv2", "numpy", "onnxruntime"}
LBM = {
    "input_size": (32, 64),
    "embed_dim": 32,
    "num_layers": 2,
    "num_heads": 2,
    "num_neighbors": 2,
    "top_k_regions": 3,
}


def module(name: str):
    return importlib.import_module(name)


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


@pytest.fixture(params=["program", pytest.param("file", marks=pytest.mark.slow)])
def way(request, monkeypatch):
    """How a network becomes a file: not at all, or as users do it."""
    if request.param == "program":
        monkeypatch.setattr("onnxruntime.InferenceSession", Session)
        for system in ("lbm", "stereo", "moge", "pi3"):
            monkeypatch.setattr(module(f"{system}.export"), "export", keep)


@pytest.fixture(autouse=True)
def no_extras(monkeypatch):
    """Looking for garbage takes a third of a conversion's time; noting which line made each
    operator, and caching shapes that never come again, a twelfth each.
    """
    monkeypatch.setattr(torch.fx.config, "do_not_emit_stack_traces", True)
    gc.disable()
    with module("torch._dynamo").config.patch(fake_tensor_cache_enabled=False):
        yield
    gc.enable()


def save(network: nn.Module, arguments: dict, path) -> None:
    torch.save({"model": network.state_dict(), "config": arguments}, path)


def printed(system: str, language: str) -> str:
    """A system's code block in docs/onnx.md."""
    return section("onnx", system).split(f"```{language}\n")[1].split("```")[0]


def run_commands(system: str, export: str = "", infer: str = "", checkpoint="model.pt") -> None:
    """A system's commands in docs/onnx.md, here and for a checkpoint, with further arguments."""
    lines = [shlex.split(line, comments=True) for line in printed(system, "sh").splitlines()]
    assert [line[1] for line in lines] == [f"{system}/export.py", f"{system}/infer.py"]
    words = [*lines[0][2:], "--checkpoint", checkpoint, *export.split()]
    assert call(module(f"{system}.export").main, *words) == 0
    assert call(module(f"{system}.infer").main, *lines[1][2:], *infer.split()) == 0


WITHOUT_TORCH = """
import sys
import numpy as np

sys.modules["torch"] = None  # so that importing it fails
values = {}
exec(sys.argv[1], values)
np.savez("values.npz", **{name: it for name, it in values.items() if isinstance(it, np.ndarray)})
"""


def run_python(system: str) -> dict:
    """The arrays of a system's Python in docs/onnx.md, run as printed; for a real file, in a
    process that cannot import torch.
    """
    code = printed(system, "python")
    if module("onnxruntime").InferenceSession is not Session:
        subprocess.run([sys.executable, "-c", WITHOUT_TORCH, code], check=True)
        return dict(np.load("values.npz"))
    assert set(re.findall(r"(?m)^(?:import|from) (\w+)", code)) <= EXAMPLES_IMPORT
    values = {}
    exec(code, values)
    return values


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


def assert_same_files(found, expected) -> None:
    """Two folders hold the same files, with the same numbers and pictures."""
    names = list_files(expected)
    assert names and list_files(found) == names
    for name in names:
        if name.suffix == ".npy":
            arrays = [(np.load(found / name), np.load(expected / name))]
        elif name.suffix == ".npz":
            theirs = np.load(expected / name)
            arrays = [(value, theirs[key]) for key, value in np.load(found / name).items()]
        elif name.suffix in (".png", ".jpg"):
            a, b = (cv2.imread(str(folder / name)).astype(float) for folder in (found, expected))
            assert np.abs(a - b).mean() < 0.1, name
            continue
        else:
            continue
        for a, b in arrays:
            if a.dtype.kind == "f":
                np.testing.assert_allclose(a, b, rtol=1e-3, atol=1e-3, err_msg=str(name))
            else:
                assert (a == b).all(), name


# ------------------------------------------------------------------------------ the systems


@pytest.mark.expensive
def test_moge_v1(tmp_path, monkeypatch):
    """Batch, image and canvas of any size."""
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    network = module("moge.weights").build(MOGE_V1).eval()
    nn.init.constant_(network.head.output_block[0][-1].bias, 1.0)  # in front of the camera
    nn.init.constant_(network.head.output_block[1][-1].bias, 1.0)  # within the mask
    save(network, MOGE_V1, "model.pt")
    write_image("photo.jpg", picture(45, 60))
    write_image("photos/a.png", picture(70, 51, 1))
    run_commands("moge", export="--num_tokens 20", checkpoint=tmp_path / "model.pt")
    words = "--checkpoint model.pt photos --out expected --num_tokens 20".split()
    assert call(module("moge.infer").main, *words) == 0
    assert_same_files(tmp_path / "geometry", tmp_path / "expected")
    values = run_python("moge")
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
def test_the_moge_example_recovers_a_known_depth_and_camera(inner, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_image("photo.jpg", picture(42, 56) if inner else picture(90, 120))
    depth = 2 + picture(42, 56)[..., 0] / 50
    mask = depth < 6
    points = np.where(mask[..., None], seen_points(depth, 70) / 4 - (0, 0, 0.8), 99)
    outputs = {"points": [points], "mask": [mask], "metric_scale": [4]}
    about = {"num_tokens_range": [12, 48], "mask_threshold": 0.5}
    write_constants("model.onnx", {"image": (1, 3, 42, 56)} | inner, outputs, about)
    values = run_python("moge")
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
def test_pi3(way, tmp_path, monkeypatch):
    """Any number of scenes, views, and pixels."""
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    sizes = PI3 | {"enc_dim": 48, "enc_registers": False, "matches": True}  # as `base`
    network = module("pi3.model").Pi3(**sizes, train_conf=True).eval()
    save(network, sizes, "model.pt")
    for i, name in enumerate(("a.png", "b.png", "photos/a.png", "photos/b.png", "photos/c.png")):
        write_image(name, picture(60, 80, i))
    small = "--pixel_limit 3000 --edge none"
    run_commands("pi3", infer=small)
    words = f"--checkpoint model.pt photos --out expected {small}".split()
    assert call(module("pi3.infer").main, *words) == 0
    assert_same_files(tmp_path / "scene", tmp_path / "expected")
    assert_cameras(run_python("pi3"), network)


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
def test_pi3_crops_images_to_a_file_of_fixed_size(width, tmp_path, monkeypatch, capsys):
    """4:3 and 16:9 for a 4:3 file: the middle 120 x 90 pixels are seen, by the same camera."""
    monkeypatch.chdir(tmp_path)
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
    np.testing.assert_allclose(run_python("pi3")["focal"], 70, rtol=1e-5)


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
def test_stereo(way, tmp_path, monkeypatch):
    """Any batch; images of another size are padded."""
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    network = module("stereo.model").FoundationStereo(**STEREO).eval()
    save(network, STEREO, "model.pt")
    write_image("left.png", picture(30, 61))
    write_image("right.png", np.roll(picture(30, 61), -4, 1))
    run_commands("stereo", export="--size 30 61 --iters 1", infer="--format npz")
    words = "left.png right.png --checkpoint model.pt --out expected --iters 1 --format npz".split()
    assert call(module("stereo.infer").main, *words) == 0
    assert_same_files(tmp_path / "disparity", tmp_path / "expected")
    write_image("left.png", picture(32, 64).repeat(2, 1))  # twice as wide as the file's
    write_image("right.png", np.roll(picture(32, 64), -4, 1).repeat(2, 1))
    values = run_python("stereo")
    left, right = as_batch("left.png")[..., ::2], as_batch("right.png")[..., ::2]
    with torch.no_grad():
        expected = network(left, right, 1)["preds"][-1][0, 0]
    np.testing.assert_allclose(values["resized"], expected, atol=1e-3)
    assert values["disparity"].shape == (32, 128)
    assert values["disparity"].mean() == pytest.approx(2 * expected.mean().item(), abs=2e-3)
    file = exporting.OnnxFile("stereo.onnx")
    assert file(left.repeat(3, 1, 1, 1), right.repeat(3, 1, 1, 1))["disparity"].shape[0] == 3
    with pytest.raises(ValueError, match=r"left must be .* export for this size"):
        file(left[..., :32], right[..., :32])


@repetition  # of test_moge_v1, with another network
def test_lbm(way, tmp_path, monkeypatch):
    """A whole video, frame by frame, in which the memory is read."""
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    shape = LBM | {"spatial_penalty": 20.0}
    network = module("lbm.model").LBM(**shape).eval()
    save(network, shape, "model.pt")
    make_video("clip.mp4", [np.roll(picture(160, 208), 2 * t, 1) for t in range(9)])
    (tmp_path / "points.csv").write_text("0, 10, 20\n3, 50.5, 30\n3, 70, 8\n")
    small = "--points points.csv"
    run_commands("lbm", export="--vis_threshold 0.4 --memory_size 4", infer=small)
    words = f"clip.mp4 --checkpoint model.pt --out expected {small}".split()
    words += ["--vis_threshold", "0.4", "--memory_size", "4"]
    assert call(module("lbm.infer").main, *words) == 0
    assert_same_files(tmp_path / "tracks", tmp_path / "expected")
    assert np.load("expected/tracks.npz")["visible"].any()
    values = run_python("lbm")
    queries = torch.tensor([[[0, 100.0, 80.0], [0, 200.0, 150.0]]])
    network = network.with_memory_size(4)
    network.transformer.visibility_threshold = 0.4
    frames = np.stack(list(read_video(tmp_path / "clip.mp4")))
    video = torch.from_numpy(frames).permute(0, 3, 1, 2)[None]
    expected = network.inference(video, queries)["points"][0]
    np.testing.assert_allclose(values["tracks"], expected, atol=1e-3)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", ["small", "base"])
@pytest.mark.parametrize("system", ["lbm", "stereo", "moge", "pi3"])
def test_the_page_with_the_included_models(system, name, tmp_path, monkeypatch, fetch):
    fetch(ENCODER)
    monkeypatch.chdir(tmp_path)
    demo = ROOT / "demo"
    shutil.copy(demo / "room.jpg", "photo.jpg")
    for i, file in enumerate(("a.png", "b.png")):
        write_image(file, read_image(demo / "walk" / f"{i}.jpg"))
        write_image(f"photos/{file}", read_image(file))
    for side in ("left", "right"):
        write_image(f"{side}.png", cv2.resize(read_image(demo / f"{side}.jpg"), (192, 128)))
    make_video("clip.mp4", [read_image(file) for file in sorted((demo / "clip").iterdir())[:6]])
    run_commands(system, "--size 128 192 --iters 2" if system == "stereo" else "", checkpoint=name)
    values = run_python(system)
    network = module(f"{system}.weights").load_model(name).requires_grad_(False)
    if system == "lbm":
        frames = np.stack(list(read_video(tmp_path / "clip.mp4")))
        video = torch.from_numpy(frames).permute(0, 3, 1, 2)[None]
        queries = torch.tensor([[[0, 100.0, 80.0], [0, 200.0, 150.0]]])
        expected = network.with_memory_size(20).inference(video, queries)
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


class Traced(nn.Module):
    """Another function in the file than outside of it."""

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"y": x + 1 if torch.compiler.is_compiling() else x}


class Fixed(nn.Module):
    """A function that is traced for one number of rows."""

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"y": x * len(x.tolist()) if x.shape[0] == 3 else x}


def write(graph: nn.Module, path) -> None:
    x = torch.rand(3, 2)
    checks = [({"x": x[:2]}, {"y": x[:2]})]
    exporting.export(path, graph, {"x": x}, {"x": {0: "rows"}}, checks, {"y": (1e-4, 0)}, {})


@pytest.mark.expensive
def test_a_file_that_differs_is_removed_and_replaces_no_earlier_one(tmp_path):
    earlier = {"x.onnx": b"with weights in x.onnx.data", "x.onnx.data": b"weights"}
    for name, content in earlier.items():
        (tmp_path / name).write_bytes(content)
    with pytest.raises(SystemExit, match=r"x\.onnx was not written") as end:
        write(Traced(), tmp_path / "x.onnx")
    assert re.search(r"y differs from PyTorch by up to 1.0e", end.value.code)  # so it is printed
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == earlier


def test_a_free_axis_that_the_code_fixes_is_an_error(tmp_path):
    with pytest.raises(Exception, match="specialized it to be a constant"):
        write(Fixed(), tmp_path / "x.onnx")


class Weighted(nn.Module):
    """The identity, through weights that are large enough for a second file."""

    def __init__(self):
        super().__init__()
        self.register_buffer("up", torch.eye(2, 65536))

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"y": (x @ self.up)[:, :2]}


@pytest.mark.expensive
def test_a_second_file_of_weights_is_named_and_needed(tmp_path, monkeypatch, capsys):
    path, weights = tmp_path / "out/x.onnx", tmp_path / "out/x.onnx.data"
    with monkeypatch.context() as patch:  # as PyTorch does above 1.5 GiB
        save = partialmethod(torch.onnx.ONNXProgram.save, external_data=True)
        patch.setattr(torch.onnx.ONNXProgram, "save", save)
        write(Weighted().eval(), path)
    assert f"{weights}: 0.5 MiB of weights" in capsys.readouterr().out
    alone = tmp_path / "copy" / "x.onnx"
    alone.parent.mkdir()
    alone.write_bytes(path.read_bytes())
    with pytest.raises(ValueError, match=r"x\.onnx cannot be loaded: .* copy x\.onnx\.data too"):
        exporting.OnnxFile(alone)
    write(Weighted().eval(), path)  # a small network in its place
    assert not weights.exists() and ".data" not in capsys.readouterr().out


@pytest.mark.parametrize("content", [b"", b"not a network"])
def test_a_damaged_file_is_refused_in_one_line(content, tmp_path):
    (tmp_path / "x.onnx").write_bytes(content)
    with pytest.raises(ValueError, match=r"x\.onnx cannot be loaded: export it again") as caught:
        exporting.OnnxFile(tmp_path / "x.onnx")
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("kind", ["OnnxLBM", "OnnxStereo", "OnnxMoGe", "OnnxPi3"])
@pytest.mark.parametrize("has_outputs", [False, True])
def test_a_foreign_file_is_refused_in_one_line(kind, has_outputs, tmp_path):
    system = kind.removeprefix("Onnx").lower()
    export = module(f"{system}.export")
    outputs = {name: [0] for name in (export.LIMITS if has_outputs else ["disp"])}
    write_constants(tmp_path / "x.onnx", {"image": (1, 3, 8, 8)}, outputs, {})
    message = rf"x\.onnx was not exported by {system}/export\.py \(.*\): export the checkpoint.*$"
    with pytest.raises(ValueError, match=message):
        getattr(export, kind)(tmp_path / "x.onnx")


def test_inputs_may_be_renamed_but_stay_float32(tmp_path):
    path = tmp_path / "x.onnx"
    inputs = dict.fromkeys(("left_image", "right_image"), (1, 3, 8, 8))
    write_constants(path, inputs, {"disparity": [7]}, {})
    assert module("stereo.export").OnnxStereo(path)(*torch.ones(2, 1, 3, 8, 8))["preds"] == [7]
    write_constants(path, inputs, {"disparity": [7]}, {}, np.float16)
    with pytest.raises(ValueError, match=r"left_image as tensor\(float16\): keep the inputs"):
        module("stereo.export").OnnxStereo(path)


@pytest.mark.rule
def test_the_page_names_the_packages():
    requirements = re.search(r"(requirements[\w-]*\.txt)", (ROOT / "docs" / "onnx.md").read_text())
    assert (ROOT / requirements[1]).exists()


def test_missing_packages_are_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    with pytest.raises(ValueError, match="pip install onnx onnxscript onnxruntime"):
        write(Traced(), tmp_path / "x.onnx")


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
