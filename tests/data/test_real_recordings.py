"""What real recordings have: traffic, clocks in names, mirrored cameras, holes, close objects."""

from datetime import datetime, timedelta
from pathlib import Path

import cv2
import numpy as np
import pytest
from open_scenes import exr_bytes
from stereo_trees import put
from test_encoder_options import like_base

from common.files import cameras
from common.files.cameras import pinhole
from common.files.depth import in_metres, read_exr, read_stored
from common.files.frames import pair_with
from common.images import write_image
from common.rgbd.frames import Frame
from moge import train as moge_train
from moge.tools.sequences import find_frames
from moge.training.loss_table import losses_for
from pi3 import agreement
from pi3.readers import open_reader
from pi3.tools.data import _fitted, write_frame
from stereo.calibration import read_camera


def write_drive(root: Path, step: float, gain: float, lane: float, unit: float = 1) -> Path:
    """Writes exact poses and lidar depth of a drive behind a van, on a plain road.

    step, gain: metres per frame of the camera, and of the van relative to it. unit: of the poses.
    """
    rng = np.random.default_rng(0)
    noise = [rng.uniform(0, 255, (side, side)).astype("f4") for side in (40, 22)]
    clouds, van = (cv2.resize(it, (512, 512), interpolation=cv2.INTER_CUBIC) for it in noise)

    def look(texture, *places):
        maps = np.float32(places) * 512
        return cv2.remap(texture, *maps, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT)

    v, u = np.mgrid[:320, :480]
    rays = np.stack([(u - 239.5) / 500, (v - 159.5) / 500, np.ones(u.shape)], -1)
    put(root / "intrinsics.txt", b"500 500 239.5 159.5")
    (root / "pose").mkdir()
    for i in range(6):
        pose = np.eye(4)
        pose[:3, :3], pose[2, 3] = cv2.Rodrigues(np.array([0, 0.012 * i, 0]))[0], unit * step * i
        world = rays @ pose[:3, :3].T
        x, y = world[..., 0] / world[..., 2], world[..., 1] / world[..., 2]
        far = 11 + gain * i
        a, b = (x * far - lane) / 2.4 + 0.5, (y * far + 0.9) / 2.6
        on_van = (a > 0) & (a < 1) & (b > 0) & (b < 1)
        colours = [look(van, a, b), look(clouds, 0.8 * x + 0.45, y + 0.5)]
        image = np.select([on_van, y < 0], colours, 90).clip(0, 255).astype("u1")
        depth = np.select([on_van, y > 0.025], [far, 1.7 / y.clip(0.01)]) / world[..., 2]
        write_image(root / f"color/{i}.png", np.dstack([image] * 3))
        put(root / f"depth/{i}.npy", np.float32(depth * (v % 5 == 0) * (u % 3 == 0)))
        np.savetxt(root / f"pose/{i}.txt", pose)
    return root


DRIVES = {
    "closing in": (15, -0.4, -1.5),
    "falling behind": (1, 0.4, 3),
    "closing in slowly": (18, -0.2, -1.5),
    "at the same speed": (1, 0, 0),
    "oncoming": (0.4, -0.8, -3),
}


@pytest.mark.expensive
@pytest.mark.parametrize("drive", DRIVES)
def test_a_correct_drive_is_not_stopped_and_gets_no_setting(drive, tmp_path):
    found = agreement.examine(open_reader("folder", write_drive(tmp_path, *DRIVES[drive])), 0)
    assert (found.proven, found.setting) == (False, "")


@pytest.mark.expensive
def test_poses_in_millimetres_are_still_proven_by_a_parked_van(tmp_path):
    root = write_drive(tmp_path, 0.4, -0.4, -1.5, unit=1000)
    found = agreement.examine(open_reader("folder", root), 0)
    assert found.proven and "pose_scale=1000" in found.setting


@pytest.mark.parametrize("digits", [3, 6])
@pytest.mark.parametrize("rate, depth_rate, fewest", [(30, 29.9, 280), (5, 4.9, 50), (30, 10, 90)])
def test_clock_names_are_paired_within_20_ms(rate, depth_rate, fewest, digits):
    def files(folder: str, times: np.ndarray) -> dict[Path, float]:
        clock = lambda it: f"{datetime(2024, 3, 1) + timedelta(seconds=it):%Y%m%d_%H%M%S_%f}"
        return {Path(folder, f"{clock(it)[: 16 + digits]}.png"): it for it in times}

    images = files("color", 0.01 + np.arange(300) / rate)
    depths = files("depth", 0.002 + np.arange(300) / depth_rate)
    found = zip(images.values(), pair_with(list(images), list(depths)), strict=True)
    gaps = [abs(depths[path] - time) for time, path in found if path]
    assert len(gaps) >= fewest and max(gaps) <= max(0.02, 0.25 / rate) + 0.001


@pytest.mark.parametrize("fy", [480, -480])
def test_a_negative_focal_length_gets_a_warning(fy, tmp_path, capsys):
    np.savetxt(tmp_path / "K.txt", [[481.2, 0, 319.5], [0, fy, 239.5], [0, 0, 1]])
    assert cameras.read_camera(tmp_path / "K.txt").K[1, 1] == 480
    assert capsys.readouterr().out.count("mirror that axis") == (fy < 0)


def test_three_equal_channels_may_have_holes(tmp_path):
    depth = np.float32([[1, np.nan], [2, 3]])
    put(tmp_path / "grey.exr", exr_bytes(dict.fromkeys("RGB", depth)))
    put(tmp_path / "colour.exr", exr_bytes({"R": depth, "G": depth, "B": depth + 1}))
    np.testing.assert_array_equal(read_exr(tmp_path / "grey.exr"), depth)
    with pytest.raises(ValueError, match="only one"):
        read_exr(tmp_path / "colour.exr")


def test_depth_in_an_unknown_format_is_told_the_known_ones(tmp_path):
    write_image(tmp_path / "color/1.png", np.zeros((8, 8, 3), np.uint8))
    put(tmp_path / "depth/1.pgm", b"P5 8 8 65535 " + bytes(128))
    with pytest.raises(ValueError, match="16-bit PNG"):
        find_frames(tmp_path)


@pytest.mark.parametrize(
    "side, decimals, suffix", [(52, 3, ".png"), (52, 6, ".npy"), (128, 3, ".npy")]
)
def test_close_depth_is_rounded_only_if_whole_millimetres_shrink(side, decimals, suffix, tmp_path):
    def plane(width: int) -> np.ndarray:
        v, u = (np.mgrid[: width * 3 // 4, :width] + 0.5) / width
        return 0.3 / (1 + 0.4 * u + 0.3 * v)

    image, depth = np.zeros((96, 128, 3), np.uint8), np.float32(plane(64).round(decimals))
    frame = Frame(image, depth, pinhole(99, 99, 63.5, 47.5), np.eye(4))
    write_frame(tmp_path, "0", _fitted("0", frame, side))
    stored = in_metres(read_stored(tmp_path / f"depth/0{suffix}"))
    assert np.abs(stored - plane(side)).mean() < 4e-4


@pytest.mark.parametrize(
    "section, size, fx",
    [
        ("network: {width: 832, height: 480}", (848, 480), 422.8),
        ("image: {width: 848, height: 480}", (832, 480), 422.8 * 832 / 848),
    ],
)
def test_a_centred_camera_takes_no_unrelated_size(section, size, fx, tmp_path):
    camera = "camera: {fx: 422.8, fy: 422.8, cx: 424.2, cy: 238.6, baseline: 0.05}"
    (tmp_path / "rig.yaml").write_text(f"{camera}\n{section}\n")
    assert read_camera(tmp_path / "rig.yaml", size=size, say=print)["fx"] == pytest.approx(fx)


def test_a_size_in_an_unknown_section_is_not_guessed_to_be_the_cameras(tmp_path):
    camera = "camera: {fx: 422.8, fy: 422.8, cx: 424.2, cy: 238.6, baseline: 0.05}"
    (tmp_path / "rig.yaml").write_text(f"{camera}\ngrabber: {{width: 848, height: 480}}\n")
    with pytest.raises(ValueError, match=r"rig\.yaml.*--intrinsics"):
        read_camera(tmp_path / "rig.yaml", size=(424, 240), say=print)


@pytest.mark.expensive
def test_a_program_may_replace_a_loss_term_by_a_plain_dict():
    cfg, model = moge_train.parse([]), like_base()
    before = losses_for(model, moge_train.parse([]))
    cfg.loss.synthetic["global"] = cfg.loss.synthetic["global"] | {"weight": 3}
    after = losses_for(model, cfg)
    assert after.synthetic["global"].weight == 3 and after.sfm == before.sfm
