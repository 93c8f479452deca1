"""Users' files in which something has to be chosen, paired or kept: cameras of a rig, columns,
time stamps, layouts, masks, alpha, thermal and float images.
"""

import json

import cv2
import numpy as np
import pytest
from PIL import Image
from runs import ROOT, call, script

from common.files import disk, frames, tables
from common.files.cameras import read_camera
from common.files.frames import pair_with
from common.files.images import read_image, read_visible, write_image, write_png16
from common.rgbd.folder import camera_of, list_pairs, read_rgbd
from lbm.options import parse
from moge.readers import read_instance
from moge.tools import data as moge_data
from mvdiff.inference import masks
from mvdiff.inference.inputs import read_input
from mvdiff.readers import Renderings
from mvdiff.tools import data as mvdiff_data
from pi3 import infer as pi3_infer
from pi3.layouts.folder import RGBDFolder
from pi3.nets.given import known_views
from pi3.tools import data as pi3_data
from stereo import calibration
from stereo import infer as stereo_infer
from stereo.layouts import find_pairs


@pytest.fixture(autouse=True)
def messages_come_again():
    disk.tell_once.cache_clear()


def photo(width=64, height=48, seed=0):
    small = np.random.default_rng(seed).integers(0, 256, (12, 16, 3), dtype=np.uint8)
    return cv2.resize(small, (width, height), interpolation=cv2.INTER_CUBIC)


# ------------------------------------------------------------------------------ cameras

K = "610, 0, 319.5, 0, 610, 239.5, 0, 0, 1"
OTHER = "385, 0, 318, 0, 385, 241, 0, 0, 1"
LENS = [0.1, -0.2, 0.001, 0.002]
COLOUR = {"fx": 610, "fy": 610, "cx": 319.5, "cy": 239.5}
DEPTH = {"fx": 385, "fy": 385, "cx": 318, "cy": 241}
VGA = {"width": 640, "height": 480}
KALIBR = """cam{0}:
  T_cam_imu:
  - [1, 0, 0, 0.1]
  - [0, 1, 0, 0]
  - [0, 0, 1, 0]
  - [0, 0, 0, 1]
  camera_model: pinhole
  distortion_coeffs: [0.1, -0.2, 0.001, 0.002]
  distortion_model: {2}
  intrinsics: [{1}, {1}, 319.5, 239.5]
  resolution: [640, 480]
"""


def kitti(raw="1392 512"):
    text = "calib_time: 09-Jan-2012 13:57:47\n"
    for i in range(4):
        text += f"S_0{i}: {raw}\nK_0{i}: {980 + i} 0 690 0 980 230 0 0 1\nD_0{i}: -.3 .2 0 0 0\n"
        text += f"R_0{i}: 1 0 0 0 1 0 0 0 1\nS_rect_0{i}: 640 480\n"
        text += f"P_rect_0{i}: 610 0 319.5 {-50 * i} 0 610 239.5 0 0 0 1 0\n"
    return text


RIGS = {  # with the distortion of the right camera
    "KITTI": (kitti(), []),
    "KITTI's odometry": (f"P0: 610 0 319.5 0 0 610 239.5 0 0 0 1 0\nTr: {'1 ' * 12}\n", []),
    "depth first": (json.dumps({"depth": DEPTH | VGA, "color": COLOUR | VGA}), []),
    "a list": (json.dumps([{"name": "ir"} | DEPTH, {"name": "main"} | COLOUR]), []),
    "in keys": (f'{{"depth_intrinsics": [{OTHER}], "rgb_intrinsics": [{K}]}}', []),
    "by size": (json.dumps({"a": DEPTH | {"width": 848, "height": 480}, "b": COLOUR | VGA}), []),
    "nested": (
        json.dumps(
            {
                "depth": {"intrinsics": DEPTH, "size": {"width": 320, "height": 288}},
                "color": {"intrinsics": COLOUR, "size": VGA, "distortion": LENS},
            }
        ),
        LENS,
    ),
    "NYU": (
        "fx_d = 385;\nfy_d = 385;\ncx_d = 318;\ncy_d = 241;\n"
        "fx_rgb = 610;\nfy_rgb = 610;\ncx_rgb = 319.5;\ncy_rgb = 239.5;\n",
        [],
    ),
    "BundleFusion": (
        "m_depthWidth = 320\nm_depthHeight = 240\nm_colorWidth = 640\nm_colorHeight = 480\n"
        "m_calibrationDepthIntrinsic = 385 0 318 0 0 385 241 0 0 0 1 0 0 0 0 1\n"
        "m_calibrationColorIntrinsic = 610 0 319.5 0 0 610 239.5 0 0 0 1 0 0 0 0 1\n",
        [],
    ),
    "Kalibr": (KALIBR.format(0, 610, "radtan"), LENS),
    "EuRoC": (
        f"%YAML:1.0\nT_BS:\n  cols: 4\n  rows: 4\n  data: [{'1, 0, 0, 0, 0, ' * 3}1]\n"
        "resolution: [640, 480]\nintrinsics: [610, 610, 319.5, 239.5] #fu, fv, cu, cv\n"
        f"distortion_model: radial-tangential\ndistortion_coefficients: {LENS}\n",
        LENS,
    ),
    "ROS, D first": (
        f"height: 480\nwidth: 640\nD: {[*LENS, 0.3, 0.1, 0.1, 0.1]}\nK: [{K}]\n"
        "P: [600, 0, 320, 0, 0, 600, 240, 0, 0, 0, 1, 0]\nroi:\n  height: 0\n  width: 0\n",
        [*LENS, 0.3, 0.1, 0.1, 0.1],
    ),
    "any names": (f'{{"dist": [{LENS}], "mtx": [{K}], "rvec": [1, 2, 3]}}', LENS),
    "quoted": ('fx: "610"\nfy: "610"\ncx: "319.5"\ncy: \'239.5\'\n', []),
}


@pytest.mark.parametrize("kind", RIGS)
def test_the_camera_of_the_images_is_taken(kind, tmp_path):
    text, distortion = RIGS[kind]
    (tmp_path / "camera.txt").write_text(text)
    write_image(tmp_path / "a.jpg", photo(640, 480))
    camera = read_camera(tmp_path / "camera.txt", tmp_path / "a.jpg")
    assert camera.K.tolist() == [[610, 0, 319.5], [0, 610, 239.5], [0, 0, 1]]
    assert camera.size in (None, (640, 480))
    assert np.trim_zeros(camera.distortion, "b").tolist() == distortion


def test_the_choice_of_a_camera_is_printed_or_left_to_the_user(tmp_path, capsys):
    path, image = tmp_path / "camera.txt", tmp_path / "a.jpg"
    write_image(image, photo(640, 480))
    path.write_text(RIGS["depth first"][0])
    read_camera(path, image)
    assert "using 'color', one of 2 cameras" in capsys.readouterr().out
    assert read_camera(path, image, "depth").K[0, 0] == 385

    path.write_text(KALIBR.format(0, 610, "radtan") + KALIBR.format(1, 620, "radtan"))
    with pytest.raises(
        ValueError, match=r"2 cameras match these images: 'cam0.*', 'cam1.*--camera"
    ):
        read_camera(path, image)
    assert read_camera(path, image, "cam1").K[0, 0] == 620
    with pytest.raises(ValueError, match="camera 'cam2' not found; available: 'cam0"):
        read_camera(path, image, "cam2")

    write_image(image, photo(1392, 512))  # KITTI before rectification
    path.write_text(kitti())
    with pytest.raises(ValueError, match="4 cameras match these images: '00', '01', '02', '03'"):
        read_camera(path, image)
    assert read_camera(path, image, "02").K[0, 0] == 982

    path.write_text(RIGS["ROS, D first"][0])
    rectified = read_camera(path, name="rectified")
    assert rectified.K[0, 0] == 600 and not rectified.distortion.any()
    path.write_text(KALIBR.format(0, 610, "equidistant"))
    with pytest.raises(ValueError, match="fisheye lens: undistort the images first"):
        read_camera(path)


def test_a_projection_matrix_with_the_other_sign_is_named(tmp_path):
    P = [285.5, 0, 159.5, 28.55, 0, 285.5, 119.5, 0, 0, 0, 1, 0]
    (tmp_path / "right.yaml").write_text(f"P: {P}")
    with pytest.raises(ValueError, match=r"sign of P\[0, 3\] is positive.*--baseline 0\.1$"):
        calibration.read_camera(tmp_path / "right.yaml", size=(320, 240))


# ------------------------------------------------------------------------------ tables, configs

POINTS = {
    "a spreadsheet": "Points of clip 3,,\n,,\nframe , x , y\n 0 , 100.5 , 80 \n 3 , 1200 , 40\n,,",
    "a title alone": "Points of clip 3,,\n0,100.5,80\n3,1200,40\n",
    "decimal commas": "frame;x;y\n0;100,5;80,0\n3;1200,0;40,0\n",
    "synonyms": "id,row,column,frame_index\n7,80,100.5,0\n8,40,1200,3\n",
    "a frame and a time": "time,frame,x,y\n0.0,0,100.5,80\n0.12,3,1200,40\n",
    "a comment of three words": "# my own points\n0 100.5 80\n3 1200 40\n",
}


@pytest.mark.parametrize("kind", POINTS)
def test_points_are_read_by_their_titles(kind, tmp_path):
    (tmp_path / "points.csv").write_text(POINTS[kind])
    found = tables.read_table(tmp_path / "points.csv", 3, ("frame", "x", "y"))
    assert found.tolist() == [[0, 100.5, 80], [3, 1200, 40]]


@pytest.mark.parametrize("header", ["index,axis-0,axis-1,axis-2", "id,x,y,score", "frame,x,y,x"])
def test_no_column_is_read_by_its_position_under_a_header(header, tmp_path):
    (tmp_path / "points.csv").write_text(f"{header}\n0,0,80.5,300.5\n1,0,150,200\n")
    with pytest.raises(ValueError, match=rf"points\.csv.*{header}"):
        tables.read_table(tmp_path / "points.csv", 3, ("frame", "x", "y"))


def test_quoted_numbers_and_empty_config_files(tmp_path):
    (tmp_path / "a.yaml").write_text("lr: '1e-4'\nepochs: \"3\"\nworkspace: '12'\n")
    cfg = parse(["--config", str(tmp_path / "a.yaml")])
    assert (cfg.lr, cfg.epochs, cfg.workspace) == (1e-4, 3, "12")
    (tmp_path / "a.yaml").write_text("# nothing\n")
    assert parse(["--config", str(tmp_path / "a.yaml")]).lr == parse([]).lr


@pytest.mark.parametrize(
    "names",
    [
        [f"scene1.{i}.jpg" for i in range(1, 13)],
        [f"take2.{i}.png" for i in (1, 6, 11, 16)],
        [f"{take}.{i}.png" for take in (1, 2) for i in (8, 9, 10, 11)],
        [f"{time}.jpg" for time in (0.25, 0.5, 0.75, 1.0, 1.25)],
        [f"{time}.jpg" for time in (17.033, 17.066, 17.1, 17.133)],
    ],
)
def test_digits_after_a_dot_are_counters_or_fractions(names):
    assert frames.in_order(names[::-1]) == names


# ------------------------------------------------------------------------------ images with depth


def sequence(folder, size=(64, 48), depth_size=None, images="color", stamps=(0, 0, 0)):
    """Three frames whose depth is 1, 2 and 3 m, and whose cameras stand at x = 0, 1 and 2.
    stamps: of image, depth and pose, as offsets in seconds.
    """
    (folder / "pose").mkdir(parents=True)
    width, height = size
    (folder / "intrinsics.txt").write_text(f"{width} {width} {width / 2 - 0.5} {height / 2 - 0.5}")
    for i in range(3):
        names = [f"{1700000000.25 + i / 10 + offset:.6f}" for offset in stamps]
        write_image(folder / images / f"{names[0]}.jpg", photo(*size, seed=i))
        depth = np.full((depth_size or size)[::-1], 1000 * (i + 1), np.uint16)
        write_png16(folder / "depth" / f"{names[1]}.png", depth)
        pose = np.eye(4)
        pose[0, 3] = i
        np.savetxt(folder / "pose" / f"{names[2]}.txt", pose)
    return folder


@pytest.mark.parametrize("images", ["color", "rgb", "Images"])
def test_folders_of_other_names_with_time_stamps_of_their_own(images, tmp_path):
    source = sequence(tmp_path / "in", images=images, stamps=(0, -7e-6, 0.004))
    reader = RGBDFolder(source)
    found = [reader.read(0, number) for number in reader.numbers(0)]
    assert [(frame.depth[0, 0], frame.pose[0, 3]) for frame in found] == [(1, 0), (2, 1), (3, 2)]
    assert pi3_data.reader_of(source) is pi3_data.captures.plain_folder
    names, problems = moge_data.convert(source, tmp_path / "out")
    depths = [read_instance(tmp_path / "out" / name)["depth"][0, 0] for name in names]
    assert depths == pytest.approx([1, 2, 3], rel=1e-3) and not problems


def test_nothing_is_paired_by_guessing(tmp_path):
    paths = lambda *names: [tmp_path / f"{name}.png" for name in names]
    assert pair_with(paths(0, 2, 4), paths(1, 3, 5)) == [None] * 3  # counters
    images = paths("1700000000.00", "1700000000.10", "1700000000.20")
    depths = paths("1700000000.00", "1700000000.15", "1700000000.21")
    assert pair_with(images, depths) == [depths[0], None, depths[2]]
    nanoseconds = [paths(*(14 * 10**17 + i * 10**8 + late for i in (1, 2))) for late in (0, 9000)]
    assert pair_with(*nanoseconds) == nanoseconds[1]
    source = sequence(tmp_path / "in", images="rgb")
    (source / "images").mkdir()
    with pytest.raises(ValueError, match="both images/ and rgb/: rename the one to use to color/"):
        list_pairs(source)


def test_depth_must_have_nearly_the_shape_of_its_image(tmp_path):
    scannet = RGBDFolder(sequence(tmp_path / "a", (1296, 968), (640, 480)))
    assert scannet.read(0, 0).depth.shape == (968, 1296)
    source = sequence(tmp_path / "b", (64, 36), (64, 48))
    with pytest.raises(ValueError, match=r"b/depth/.*64 x 48.*64 x 36"):
        call(pi3_data.main, "convert", source, tmp_path / "out")


@pytest.mark.parametrize("form", ["intrinsics.txt", "camera.json", "no images"])
def test_conditions_have_the_camera_that_training_reads(form, tmp_path):
    """Of a phone, whose depth is smaller than its images."""
    source = sequence(tmp_path / "in", (280, 210), (56, 42))
    shapes = {path.stem: (210, 280, 3) for path in frames.list_frames(source / "color")}
    expected = RGBDFolder(source).read(0, 0).intrinsics
    scale = 1.0
    if form == "camera.json":
        (source / "intrinsics.txt").unlink()
        camera = {"fx": 280, "fy": 280, "cx": 139.5, "cy": 104.5, "depth_scale": 500}
        (source / form).write_text(json.dumps(camera))
        scale = 2.0
    if form == "no images":
        (source / "color").rename(source / "elsewhere")
    given = pi3_infer.read_conditions(source, shapes, (280, 210))
    wanted = known_views(list(shapes.values()), (280, 210), intrinsics=[expected] * 3)
    np.testing.assert_allclose(given.values["rays"], wanted.values["rays"], atol=1e-6)
    np.testing.assert_allclose(given.values["depths"][0, :, 0, 0], scale * np.array([1, 2, 3]))


# ------------------------------------------------------------------------------ stereo


def pair(folder, left, right, truth):
    return [f"{folder}{name}" for name in (left, right, truth)]


KITTI = pair("a/", "image_2/000000_10.png", "image_3/000000_10.png", "disp_occ_0/000000_10.png")
LAYOUTS = {
    "SceneFlow as WebP": pair(
        "",
        "frames_cleanpass_webp/A/left/6.webp",
        "frames_cleanpass_webp/A/right/6.webp",
        "disparity/A/left/6.pfm",
    ),
    "a folder for each archive": pair(
        "monkaa__",
        "frames_finalpass/frames_finalpass/A/left/6.png",
        "frames_finalpass/frames_finalpass/A/right/6.png",
        "disparity/disparity/A/left/6.pfm",
    ),
    "plain folders": pair("mine/", "left/1.jpg", "right/1.jpg", "disparity/1.npy"),
}


@pytest.mark.parametrize("kind", LAYOUTS)
def test_layouts_alone_and_side_by_side(kind, capsys):
    files = LAYOUTS[kind]
    pairs, lacking = find_pairs(files)
    assert [list(found[1:4]) for found in pairs] == [files] and not lacking
    assert capsys.readouterr().out == ""
    pairs, lacking = find_pairs(files + KITTI)
    assert sorted(list(found[1:4]) for found in pairs) == sorted([files, KITTI]) and not lacking
    assert "several layouts, kitti: 1, " in capsys.readouterr().out
    with pytest.raises(ValueError, match=r"several layouts.*choose one with `format`"):
        find_pairs(files + KITTI, codec="div:256")


def test_one_image_is_no_pair_and_a_video_no_image(tmp_path):
    image = ROOT / "demo" / "left.jpg"
    with pytest.raises(ValueError, match=r"left\.jpg was passed twice"):
        stereo_infer.find_pairs(image, image)
    with pytest.raises(ValueError, match=r"a\.mp4: expected images, got a video: .*ffmpeg -i"):
        read_image(tmp_path / "a.mp4")


# ------------------------------------------------------------------------------ ranges

RAMP = np.linspace(0, 1, 200)[None].repeat(20, 0)  # whose percentiles are its first and last column


@pytest.mark.parametrize(
    ("kind", "low", "high"),
    [(np.uint16, 6740, 7140), (np.float32, 15, 28), (np.float32, -20, 5), (np.int16, -300, 900)],
)
def test_a_sequence_is_stretched_by_one_range(kind, low, high, tmp_path, capsys):
    """The first frame has the lower half of the values, the second the upper one."""
    for i in (0, 1):
        values = low + (high - low) * (RAMP + i) / 2
        cv2.imwrite(str(tmp_path / f"{i}.tif"), values.astype(kind))
    for i in (0, 1):
        expected = 255 * (RAMP[..., None] + i) / 2
        assert np.abs(read_image(tmp_path / f"{i}.tif") - expected).max() < 2.5
    output = capsys.readouterr()
    assert output.out.count("are rescaled to 0..255") == 1 and "#.tif" in output.out


def test_a_thermal_pair_has_one_range(tmp_path):
    write_png16(tmp_path / "left" / "0.png", np.uint16(7000 + 200 * RAMP))
    write_png16(tmp_path / "right" / "0.png", np.uint16(7100 + 200 * RAMP))
    left = read_image(tmp_path / "left/0.png", beside=tmp_path / "right/0.png")
    right = read_image(tmp_path / "right/0.png", beside=tmp_path / "left/0.png")
    assert left[0, 0, 0] == 0 and right[0, -1, 0] == 255
    assert abs(int(left[0, -1, 0]) - 170) <= 1 and abs(int(right[0, 0, 0]) - 85) <= 1


@pytest.mark.parametrize("white", [1, 255])
@pytest.mark.parametrize("colour", [False, True])
def test_floats_that_fill_a_usual_range_keep_their_brightness(white, colour, tmp_path, capfd):
    image = photo() if colour else photo()[..., :1].repeat(3, 2)
    values = np.float32(image[..., ::-1] if colour else image[..., 0]) * (white / 255)
    options = [cv2.IMWRITE_TIFF_COMPRESSION, 1]  # OpenCV's default for these is lossy
    cv2.imwrite(str(tmp_path / "a.tif"), values, options)
    assert (read_image(tmp_path / "a.tif") == image).all()
    output = capfd.readouterr()
    assert f"values from 0 to {white} " in output.out and output.err == ""


# ------------------------------------------------------------------------------ alpha and masks

DISC = cv2.circle(np.zeros((96, 128), np.uint8), (64, 48), 30, 255, -1)


def cut_out(path, seed):
    """The same disc in front of a hidden background."""
    image = np.where(DISC[..., None], photo(128, 96), photo(128, 96, seed))
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.dstack([image, DISC])).save(path)
    return path


@pytest.mark.expensive
def test_what_is_transparent_does_not_come_back(tmp_path):
    first, visible = read_visible(cut_out(tmp_path / "a" / "0.png", 1))
    second, _ = read_visible(cut_out(tmp_path / "a" / "1.png", 2))
    assert (first == second).all() and (first[0, 0] == 255).all() and (visible == (DISC > 0)).all()

    options = ["--checkpoint", "small", "--out", tmp_path / "out"]
    script("moge/infer.py", tmp_path / "a" / "0.png", "--num_tokens", 50, *options)
    known = np.isfinite(np.load(tmp_path / "out" / "0" / "depth.npy"))
    assert known.any() and not known[DISC == 0].any()
    script("pi3/infer.py", tmp_path / "a", "--pixel_limit", 5000, "--conf", 0, *options)
    keep = np.load(tmp_path / "out" / "cameras.npz")["keep"]
    assert 0.05 < keep.mean() < 1.05 * (DISC > 0).mean()

    write_png16(tmp_path / "depth.png", np.full((48, 64), 1000, np.uint16))
    (tmp_path / "intrinsics.txt").write_text("100 100 63.5 47.5")
    camera = camera_of(tmp_path, "0")
    depth = read_rgbd(tmp_path / "a" / "0.png", tmp_path / "depth.png", camera)[1]
    assert (depth == np.where(DISC[1::2, 1::2], 1, 0)).all()


@pytest.mark.parametrize(
    ("name", "mask"),
    [
        ("00_mask.png", DISC),
        ("00.jpg.png", DISC),
        ("00_mask.png", DISC // 255),
        ("masks/00.png", DISC),
        ("00_mask.jpg", DISC),
        ("00_mask.png", 255 - DISC),
    ],
)
def test_a_mask_beside_a_photograph_is_its_alpha(name, mask, tmp_path):
    write_image(tmp_path / "00.jpg", photo(128, 96))
    write_image(tmp_path / "01.jpg", photo(128, 96, 1))
    write_image(tmp_path / name, mask)
    assert (masks.read_cut_out(tmp_path / "00.jpg")[..., 3] == DISC).all()
    assert masks.read_cut_out(tmp_path / "01.jpg")[..., 3].min() == 255
    condition = read_input(tmp_path / "00.jpg", 32, 32, assume_foreground=False)["condition"]
    assert (condition[:, 16, 2] == 1).all()  # the white background


def test_turntable_photographs_are_cut_out_by_their_masks(tmp_path, capsys):
    for i in range(8):
        write_image(tmp_path / "box" / f"{i}.jpg", photo(128, 96, i))
        write_image(tmp_path / "box" / "masks" / f"{i}.png", DISC)
    assert mvdiff_data.convert(tmp_path / "box", tmp_path / "out", 64, False) == []
    alpha = np.array(Image.open(tmp_path / "out/box/box/rgb_000_front.png"))[..., 3]
    assert (alpha > 127).mean() == pytest.approx(np.pi * 0.375**2, rel=0.05)
    assert "WARNING" not in capsys.readouterr().out


@pytest.mark.parametrize(("images", "mask"), [("jpg", "jpg"), ("jpg", "png"), ("png", "webp")])
def test_masks_of_renderings_in_any_format(images, mask, tmp_path):
    disc = DISC[:, 16:-16]
    write_image(tmp_path / "box" / f"rgb_000_front.{images}", photo(96, 96))
    Image.fromarray(disc).save(tmp_path / "box" / f"mask_000_front.{mask}", quality=90)
    renderings = Renderings(tmp_path, ["box"], ("front",), 96)
    assert (renderings.read("box", {"front": ("color",)})["front"]["color"][..., 3] == disc).all()
