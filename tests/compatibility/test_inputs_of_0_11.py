"""Files and calls that version 0.11 took give the same result, whatever is checked since."""

import json
import struct
from pathlib import Path

import invariances
import numpy as np
import pytest
import torch
from runs import script

from common import provenance
from common.files.cameras import read_camera
from lbm.weights import file_of
from moge.readers import read_instance, write_instance
from pi3.inference import colmap
from stereo import calibration

SMALL = invariances.Change(size=(128, 96), focal=(110.0, 110.0))
CAMERA = {"fx": 200, "fy": 200, "cx": 320, "cy": 240, "baseline": 0.1}
WIDE = CAMERA | {"fx": 90}
PINHOLES = [
    CAMERA | {"type": "PERSP", "panorama_type": "FISHEYE_EQUISOLID"},  # Blender's defaults
    {"camera": CAMERA | {"cycles": {"panorama_type": "FISHEYE_EQUISOLID", "fisheye_fov": 3.14}}},
    CAMERA | {"trajectory_type": "spherical"},
    CAMERA | {"frame_sampling_type": "equidistant"},
    CAMERA | {"light": {"type": "omni"}},
    CAMERA | {"light": {"type": "omni", "power": 3}},
    CAMERA | {"objects": [{"type": "cylindrical can", "id": 3}]},
    CAMERA | {"camera_model": "PINHOLE", "original_camera_model": "OPENCV_FISHEYE"},
    CAMERA | {"undistorted_from_fisheye": True},
    CAMERA | {"alpha": 0.5},  # OpenCV's zoom, or a skew
    CAMERA | {"xi": [0.1, 0, 0, 0, 0, 0]},  # a pose
    {"left": CAMERA | {"model": "pinhole"}, "tracking": WIDE | {"model": "kb4"}},
    {"left": CAMERA | {"fisheye": False}, "tracking": WIDE | {"fisheye": True}},
    {"left": CAMERA | {"lens": "pinhole"}, "tracking": WIDE | {"lens": "fisheye"}},
    CAMERA | {"environment": {"file": "sky.hdr", "projection": "EQUIRECTANGULAR"}},
    CAMERA | {"model": "Panoramic Dome 5"},  # a product
    CAMERA | {"camera_name": "fisheye", "distortion_model": "plumb_bob"},  # ROS
    CAMERA | {"camera": "omni"},
]


@pytest.mark.parametrize("content", PINHOLES)
def test_other_entries_do_not_make_a_camera_a_fisheye(content, tmp_path):
    (tmp_path / "camera.json").write_text(json.dumps(content))
    assert read_camera(tmp_path / "camera.json").K[0, 0] == 200
    assert calibration.read_camera(tmp_path / "camera.json")["fx"] == 200


@pytest.mark.parametrize("part", ["camera", "lens", "distortion"])
def test_a_fisheye_may_be_named_beside_the_intrinsics(part, tmp_path):
    content = {"intrinsics": CAMERA, part: {"model": "kb4", "k1": 0.1}}
    (tmp_path / "camera.json").write_text(json.dumps(content))
    for read in (read_camera, calibration.read_camera):
        with pytest.raises(ValueError, match=r"camera\.json: the camera model 'kb4' is not"):
            read(tmp_path / "camera.json")


@pytest.mark.parametrize("key", ["lens", "projection", "distortion", "model"])
@pytest.mark.parametrize("model", ["fisheye", "Panoramic", "PANORAMA_360"])
def test_the_lens_of_the_camera_itself_is_refused(key, model, tmp_path):
    camera = CAMERA | {"type": "rgb", key: model}
    beside = {"intrinsics": CAMERA, "camera": {key: model}}
    for content in (camera, beside, {"left": camera, "right": camera}):
        (tmp_path / "camera.json").write_text(json.dumps(content))
        for read in (read_camera, calibration.read_camera):
            with pytest.raises(ValueError, match=f"the camera model '{model}' is not"):
                read(tmp_path / "camera.json")


@pytest.mark.parametrize(
    "content",
    [
        {"name": "rig", "lens": "fisheye", "left": CAMERA, "right": CAMERA},
        {"camera": {"lens": "fisheye"}, "left": CAMERA, "right": CAMERA},
        CAMERA | {"camera_type": "panoramic camera"},
    ],
)
def test_a_lens_of_no_particular_camera_is_that_of_all(content, tmp_path):
    (tmp_path / "camera.json").write_text(json.dumps(content))
    for read in (read_camera, calibration.read_camera):
        with pytest.raises(ValueError, match=r"the camera model '.*' is not supported"):
            read(tmp_path / "camera.json")


@pytest.mark.parametrize("mode, size", [("FHD1200", (1920, 1200)), ("SVGA", (960, 600))])
def test_the_modes_of_zed_cameras_have_their_sizes(mode, size, tmp_path):
    (tmp_path / "SN1.conf").write_text(f"[LEFT_CAM_{mode}]\nfx=700\nfy=700\ncx=480\ncy=300\n")
    assert read_camera(tmp_path / "SN1.conf").size == size


@pytest.mark.parametrize("value", [True, None, 3, "no intrinsics yet"])
def test_a_key_of_the_user_in_meta_json_confirms_nothing(value, tmp_path):
    view = invariances.view(SMALL, 0)
    K = np.array([[0.86, 0, 0.5], [0, 1.15, 0.5], [0, 0, 1]])
    write_instance(tmp_path / "a", view.image, view.depth, K, confirmed=value)
    assert "confirmed" not in read_instance(tmp_path / "a")
    (tmp_path / ".index.txt").write_text("a\n")
    output = script("moge/tools/data.py", "check", tmp_path, "--out", tmp_path / "check.png")
    assert "0 problems" in output


@pytest.mark.parametrize("init", ["runs/lr1e-4--b8", "runs/v1.", "x" * 300, "/colleague/run"])
def test_initial_weights_that_cannot_be_looked_up_are_unknown(init, tmp_path, monkeypatch):
    stat = Path.stat

    def guarded(path, **options):
        if path.is_relative_to("/colleague"):
            raise PermissionError(13, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(Path, "stat", guarded)
    torch.save({"model": {"a": torch.ones(1)}, "recipe": {"init": init}}, tmp_path / "model.pt")
    found = provenance.of_weights(tmp_path / "model.pt", file_of)
    assert [origin["license"] for origin in provenance.origins_in(found)] == ["unknown"]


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


@pytest.mark.expensive
def test_disparities_just_below_the_width_are_converted(tmp_path):
    for path in (invariances.write_pairs(tmp_path / "in", SMALL) / "disparity").iterdir():
        disparity = np.load(path)
        disparity[0, -1] = 127.9999
        np.save(path, disparity)
    assert "0 problems in 2 pairs" in script(
        "stereo/tools/data.py", "convert", tmp_path / "in", tmp_path / "out"
    )


def test_hidden_points_beyond_float32_are_converted(tmp_path):
    invariances.write_video(tmp_path / "in", SMALL, 3)
    content = dict(np.load(tmp_path / "in/tracks.npz"))
    content["tracks"] = content["tracks"].astype(np.float64)
    content["tracks"][2, 0] = np.finfo(np.float64).max
    content["visible"][2, 0] = False
    np.savez(tmp_path / "in/tracks.npz", **content)
    options = [tmp_path / "in", tmp_path / "out", "--frames", 3]
    assert "1 clip in" in script("lbm/tools/data.py", "convert", *options)
