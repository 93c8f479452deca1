"""One's own data for Pi3: what is wrong with poses and depth is found out, what is right passes,
and captures of all kinds become sequences that fit.
"""

import json
import re

import cv2
import numpy as np
import pytest
import torch
from open_scenes import exr_bytes
from pi3_downloads import put
from pi3_walks import CENTRED, in_axes, walk, write_colmap, write_sequence
from repetitions import one_of
from runs import ROOT, call
from scipy.spatial.transform import Rotation
from test_pi3_train import call as run_script
from tiny_pi3 import NET, WIDTHS

from common.files.images import write_png16
from common.images import write_image
from pi3 import agreement, train
from pi3.dataset import open_split
from pi3.infer import usable
from pi3.model import Pi3
from pi3.nets.geometry import unproject
from pi3.readers import RGBDFolder
from pi3.tools import data as tools

pytestmark = pytest.mark.usefixtures("run_opencv_once")


@pytest.fixture(scope="module")
def frames():
    return walk(8)


# {what is wrong: (how the files are written, the keys that the error names)}
MISTAKES = {
    "inverted": ({"direction": "world_to_camera"}, {"poses": "world_to_camera"}),
    "opengl": ({"axes": "opengl"}, {"axes": "opengl"}),
    "ros": ({"axes": "ros"}, {"axes": "ros"}),
    "ned": ({"axes": "ned"}, {"axes": "ned"}),
    "both": (
        {"direction": "world_to_camera", "axes": "opengl"},
        {"poses": "world_to_camera", "axes": "opengl"},
    ),
    "depth in 1/5000 m": ({"depth_scale": 5000.0}, {"depth_scale": 5000}),
    "depth in cm": ({"depth_scale": 100.0}, {"depth_scale": 100}),
    "poses in mm": ({"pose_scale": 1000.0}, {"pose_scale": 1000}),
    "half a pixel": ({"half_pixel": True}, {"half_pixel": True}),
}


@pytest.mark.expensive
def test_what_is_right_passes(frames, tmp_path):
    finding = agreement.examine(RGBDFolder(write_sequence(tmp_path, frames)), 0)
    assert not finding.fault and finding.fit > 0.7


@pytest.mark.expensive
@pytest.mark.parametrize("kind", one_of(MISTAKES, "both", "depth in cm", "half a pixel"))
def test_every_mistake_is_named_with_its_remedy(frames, tmp_path, kind):
    written, keys = MISTAKES[kind]
    folder = write_sequence(tmp_path, frames, **written)
    words = " ".join(f"data.folder.{name}={value}" for name, value in keys.items())
    if kind == "half a pixel":  # the labels fit well either way
        assert agreement.check([RGBDFolder(folder)])[0].endswith(
            f"the labels agree better with {words}"
        )
    else:
        with pytest.raises(ValueError, match=f"set {words} "):
            agreement.check([RGBDFolder(folder)])
    right = agreement.examine(RGBDFolder(folder, **keys), 0)
    assert not right.fault and right.fit > 0.7


@pytest.mark.expensive
def test_depth_that_was_stretched_in_every_map_gets_a_warning(frames, tmp_path):
    """No factor helps, and without one some points seem to fit."""
    folder = write_sequence(tmp_path, frames)
    for number, (_, depth, _) in enumerate(frames):
        share = (depth - depth.min()) / np.ptp(depth)
        write_png16(folder / "depth" / f"{number:03d}.png", np.uint16(share * 65535))
    (line,) = agreement.check([RGBDFolder(folder)])
    assert line.startswith("WARNING") and "every depth map spans the full range" in line


@pytest.mark.expensive
def test_check_finds_the_inverted_sequence_among_others(frames, tmp_path, capsys):
    write_sequence(tmp_path / "set/a", frames)
    write_sequence(tmp_path / "set/b", frames, direction="world_to_camera")
    assert call(tools.main, "check", tmp_path / "set", "--out", tmp_path / "check.png") == 1
    output = capsys.readouterr().out
    assert (
        "sequence b: the poses are world-to-camera; the labels agree better with data.folder"
        in output
    )
    assert "the sequences mix conventions" in output and "2 problems" in output
    mixed = [(*shot[:2], other[2]) for shot, other in zip(frames, frames[::-1], strict=True)]
    write_sequence(tmp_path / "mixed/c", mixed)  # with the poses of other frames
    assert call(tools.main, "check", tmp_path / "mixed", "--out", tmp_path / "check.png") == 1
    assert "c: the poses are in reverse order" in capsys.readouterr().out


@pytest.mark.expensive
def test_the_end_of_a_single_capture_is_held_out(frames, tmp_path):
    source = write_sequence(tmp_path / "walk", frames)
    call(tools.main, "convert", source, tmp_path / "out", "--val", 1)
    reader = open_split("folder", {"root": tmp_path / "out"}, "train")
    held_out = open_split("folder", {"root": tmp_path / "out"}, "test")
    assert [len(reader.numbers(0)), len(held_out.numbers(0))] == [6, 2]
    last = held_out.read(0, 1)
    assert np.allclose(last.pose, frames[-1][2], atol=1e-4)


TRAIN = [
    *("--config", ROOT / "pi3/configs/own.yaml", *NET, "load_vggt=false", "workers=0"),
    *("max_steps=1", "batch_size=2", "data.image_num_range=[2,2]", "data.resolution=[56,42]"),
    *("val.samples.folder=0", "vis_every=0"),
]


@pytest.mark.expensive
def test_the_third_stage_trains_without_a_sky_network(frames, tmp_path, monkeypatch, capsys):
    folder = write_sequence(tmp_path / "data", frames)
    torch.save(Pi3(**WIDTHS).state_dict(), tmp_path / "model.pt")
    words = [f"data.folder.root={folder}", f"workspace={tmp_path / 'run'}", "sky.ckpt=null"]
    words += [f"init={tmp_path / 'model.pt'}", "model.train_conf=true"]
    run_script(monkeypatch, train, *TRAIN, *words)
    output = capsys.readouterr().out
    assert "reprojection inliers" in output and "the confidence head is newly initialised" in output
    assert (tmp_path / "run" / "checkpoint" / "00000001.pt").exists()


def test_all_that_is_missing_is_named_at_once(tmp_path, monkeypatch):
    words = ["data.weights.scannet=1", "data.weights.co3d=1", "sky.ckpt=ckpts/sky.pth"]
    words += ["init=ckpts/Pi3/model.safetensors"]
    with pytest.raises(ValueError) as caught:
        run_script(monkeypatch, train, *TRAIN, *words, f"workspace={tmp_path}")
    for text in (
        "ckpts/Pi3/model.safetensors: no such file",
        "init=yyfz233/Pi3",
        "download SegFormer from",
        "not set: data.scannet.root, data.co3d.root, data.folder.root",
    ):
        assert text in str(caught.value), text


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


def write_tum(folder, frames, K=CENTRED):
    """As on the benchmark's page of file formats."""
    lines = []
    for number, (image, depth, pose) in enumerate(frames):
        time = 1300000000 + number / 10
        lines.append([time + 0.004, *pose[:3, 3], *Rotation.from_matrix(pose[:3, :3]).as_quat()])
        write_image(folder / "rgb" / f"{time:.6f}.png", image)
        codes = np.uint16(np.where(depth < 13, depth, 0) * 5000)
        write_png16(folder / "depth" / f"{time + 0.01:.6f}.png", codes)
    np.savetxt(folder / "groundtruth.txt", lines, "%.6f", header="timestamp tx ty tz qx qy qz qw")
    np.savetxt(folder / "intrinsics.txt", K)


def write_polycam(folder, frames, K=CENTRED, kind=""):
    """As in the README of Polycam's polyform."""
    root = folder / "keyframes"
    for number, (image, depth, pose) in enumerate(frames):
        camera = {"fx": K[0, 0], "fy": K[1, 1], "cx": K[0, 2], "cy": K[1, 2]}
        camera |= {f"t_{i}{j}": it for (i, j), it in np.ndenumerate(in_axes(pose, "opengl")[:3])}
        put(root / f"{kind}cameras/{number}.json", json.dumps(camera))
        put(root / f"{kind}images/{number}.jpg", image)
        put(root / f"depth/{number}.png", np.uint16(np.minimum(depth, 60) * 1000))


def write_record3d(folder, frames, K=CENTRED):
    poses = []
    for number, (image, depth, pose) in enumerate(frames):
        pose = in_axes(pose, "opengl")
        poses.append([*Rotation.from_matrix(pose[:3, :3]).as_quat(), *pose[:3, 3]])
        put(folder / f"rgb/{number}.jpg", image)
        put(folder / f"depth/{number}.exr", exr_bytes({"R": np.float32(depth)}, compression=0))
    put(folder / "metadata.json", json.dumps({"poses": poses, "K": K.T.ravel().tolist()}))


def write_arkitscenes(folder, frames, K=CENTRED):
    lines = []
    for number, (image, depth, pose) in enumerate(frames):
        inverse = np.linalg.inv(pose)
        vector = cv2.Rodrigues(inverse[:3, :3])[0][:, 0]
        lines.append([number / 10 + 0.001, *vector, *inverse[:3, 3]])
        name = f"4100_{number / 10:.3f}"
        write_image(folder / "lowres_wide" / f"{name}.png", image)
        codes = np.uint16(np.minimum(depth, 60) * 1000)
        write_png16(folder / "lowres_depth" / f"{name}.png", codes)
        camera = f"{image.shape[1]} {image.shape[0]} {K[0, 0]} {K[1, 1]} {K[0, 2]} {K[1, 2]}"
        put(folder / f"lowres_wide_intrinsics/{name}.pincam", camera)
    np.savetxt(folder / "lowres_wide.traj", lines)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "write, form",
    [
        (write_colmap, "txt"),
        (write_colmap, "bin"),
        (write_colmap, "dense"),
        (write_polycam, ""),
        (write_record3d, ""),
        (write_arkitscenes, ""),
        (write_tum, ""),
    ],
)
def test_captures_become_sequences_that_fit(frames, tmp_path, capsys, write, form):
    write(tmp_path / "in", frames, form or CENTRED)
    call(tools.main, "convert", tmp_path / "in", tmp_path / "out")
    output = capsys.readouterr().out
    fit = re.search(r"8 frames, depth on \d+% of the pixels, .*; \w+ inliers: (\d+)%", output)
    assert int(fit[1]) > 60 and "WARNING" not in output
    reader = RGBDFolder(tmp_path / "out")
    for number, (_, depth, pose) in enumerate(frames):
        frame = reader.read(0, number)
        assert np.allclose(frame.intrinsics, CENTRED)
        known = (frame.depth > 0) & (depth > 0)
        ratio = np.median(frame.depth[known] / depth[known])
        assert ratio == pytest.approx(1, rel=0.02 if form else 1e-3)
        assert np.allclose(frame.pose[:3, :3], pose[:3, :3], atol=1e-5)
        assert np.allclose(frame.pose[:3, 3], pose[:3, 3], atol=0.02)
    assert reader.in_metres(0) == (write is not write_colmap)
