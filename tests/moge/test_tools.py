"""tools/data.py: `convert` and `index` on images, depth and cameras as people really have them."""

import errno
import json
import os
import re
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest
from moge_files import HEIGHT, METRES, NORMALISED, PICTURE, SIZE, WIDTH, K, check_room, exact_depth
from moge_files import frames, room
from moge_files import truth as truth
from PIL import Image
from runs import call, script

from common.files.cameras import read_camera
from common.files.depth import is_stretched
from common.files.images import write_png16
from common.images import read_image, write_image
from common.rgbd.folder import check_unit
from moge import agreement, readers
from moge.dataset import MoGeDataset, section_of
from moge.draw import unproject
from moge.tools import _lists, instances
from moge.tools import data as tools


def convert(source: Path, *words, out: str = "out") -> int:
    """Converts into a folder beside the source, and returns the exit code."""
    return call(tools.main, "convert", source, source.with_name(out), *words)


def write_camera(source: Path, encoding: str = "utf-8", **changes) -> None:
    camera = {"fx": 50, "fy": 50, "cx": 31.5, "cy": 23.5} | changes
    (source / "camera.json").write_text(json.dumps(camera), encoding)


def write_jpeg(source: Path, pixels: np.ndarray, orientation: int) -> None:
    """Replaces the image of a `room` by one with this EXIF orientation."""
    (source / "color/a.png").unlink()
    exif = Image.Exif()
    exif[0x112] = orientation
    Image.fromarray(pixels).save(source / "color/a.jpg", exif=exif, quality=97)


def write_rgbd(folder, form, v):
    """A frame of a scene in either form, its depth in millimetres, or in two."""
    depth = np.where(np.isfinite(v["depth"]), np.minimum(v["depth"] * 1000, 65534), 0)
    depth = np.rint(depth).astype(np.uint16)
    K = np.diag([SIZE[1], SIZE[0], 1]) @ v["intrinsics"] - [[0, 0, 0.5], [0, 0, 0.5], [0, 0, 0]]
    if form == "folders":
        write_image(folder / "color" / "a.png", v["rgb"])
        write_png16(folder / "depth" / "a.png", depth)
        np.savetxt(folder / "intrinsics.txt", K)
    else:
        write_image(folder / "a.rgb.jpg", v["rgb"])
        write_png16(folder / "a.depth.png", depth // 2)
        camera = {"fx": K[0, 0], "fy": K[1, 1], "cx": K[0, 2], "cy": K[1, 2], "depth_scale": 500}
        (folder / "camera.json").write_text(json.dumps(camera))


@pytest.mark.parametrize("form", ["folders", "flat"])
def test_converted_frames_lie_on_the_true_surfaces(tmp_path, truth, form, capsys):
    for number, v in enumerate(truth[:2]):
        write_rgbd(tmp_path / "in" / f"s{number}", form, v)
    out = tmp_path / "out"
    call(tools.main, "convert", tmp_path / "in", out, "--border", "4", "--val", "1")
    assert "2 instances" in capsys.readouterr().out
    assert readers.read_index(out) == ["s0/a", "s1/a"]
    assert readers.read_index(out, ".train.txt") == ["s0/a"]
    assert readers.read_index(out, ".val.txt") == ["s1/a"]
    for name, v in zip(readers.read_index(out), truth[:2], strict=True):
        got = readers.read_instance(out / name)
        np.testing.assert_allclose(got["intrinsics"], v["intrinsics"], atol=1e-6)
        known = np.isfinite(got["depth"])
        inner = np.zeros(SIZE, bool)
        inner[4:-4, 4:-4] = True
        assert not known[~inner].any() and known[inner & (v["depth"] < 65)].all()
        points = unproject(got["depth"], got["intrinsics"])[known].astype(np.float64)
        error = np.abs(points[:, 2] - exact_depth(v, points))
        assert (error < 0.003 + 3e-4 * points[:, 2]).mean() > 0.99
    if form == "flat":  # not coded again
        source = tmp_path / "in" / "s0" / "a.rgb.jpg"
        assert (out / "s0/a/image.jpg").read_bytes() == source.read_bytes()


# ------------------------------------------------------------------------------ depth


@pytest.mark.parametrize(
    "name, values",
    [
        ("a.PNG", None),
        ("a.npy", METRES),
        ("a.npy", np.where(METRES, METRES, np.inf)),  # holes, not sky
        ("a.tiff", np.where(METRES, METRES, np.nan)),
        ("a.png", np.where(METRES, METRES * 1000, 65535).astype(np.uint16)),
    ],
)
def test_depth_in_any_format_is_converted(tmp_path, name, values, capsys):
    convert(room(tmp_path / "room", name, values))
    assert "depth from 2.00 to 4.00 m" in capsys.readouterr().out
    check_room(readers.read_instance(tmp_path / "out/room/a"))


def test_distances_along_the_rays_become_depth(tmp_path, truth):
    write_rgbd(tmp_path / "in" / "s", "folders", truth[0])
    for name, options in {"z": [], "rays": ["--distance"]}.items():
        call(tools.main, "convert", tmp_path / "in", tmp_path / name, *options)
    stored, got = (readers.read_instance(tmp_path / name / "s/a") for name in ("z", "rays"))
    (fx, _, cx), (_, fy, cy), _ = got["intrinsics"]
    height, width = got["depth"].shape
    v, u = np.mgrid[:height, :width] + 0.5
    lengths = np.sqrt(1 + ((u / width - cx) / fx) ** 2 + ((v / height - cy) / fy) ** 2)
    np.testing.assert_allclose(got["depth"] * lengths, stored["depth"], rtol=1e-3)


@pytest.mark.parametrize("top", [65535, 1])
def test_depth_that_was_stretched_in_every_map_is_refused(tmp_path, top):
    """Its smallest value is 0 and its largest that of the type, in metres it would be plausible."""
    share = (METRES - 2) / 2 * top
    name, values = ("a.npy", share) if top == 1 else ("a.png", share.astype(np.uint16))
    values[:5, :5] = 0
    source = room(tmp_path / "room", name, values)
    with pytest.raises(ValueError, match=r"full range .*--depth_scale"):
        convert(source)
    found = [{"depth": np.where(values, values, np.nan) / top, "intrinsics": NORMALISED}] * 2
    assert "maximum" in agreement.check(found, None).fault
    camera = np.where(METRES, METRES * 1000, 65535).astype(np.uint16)  # 0 and 65535 are marks
    camera[:, 5] = 0
    assert not is_stretched(camera)


@pytest.mark.parametrize(
    "background, rows, words",
    [
        (40, 12, []),
        (1000, 12, []),
        (1e10, 32, ["--max_depth", 100]),
        (900, 32, ["--max_depth", 100]),
    ],
)
def test_a_far_background_is_no_surface_but_a_wall_is(tmp_path, background, rows, words):
    """1e10 is Blender's own mark."""
    values = METRES.copy()
    values[:rows] = background
    convert(room(tmp_path / "room", "a.npy", values), *words)
    depth = readers.read_instance(tmp_path / "out/room/a")["depth"]
    assert (np.isfinite(depth[:rows]) == (background == 40)).all()
    np.testing.assert_allclose(depth[rows:], METRES[rows:], rtol=1e-3)


def test_depth_of_an_endoscope_and_of_a_drone(tmp_path, capsys):
    for name, values, scale in (
        ("endoscope", np.uint16(METRES * 13107), 655350),  # 65535 is 100 mm
        ("drone", METRES * 250, 1),
    ):
        source = room(tmp_path / name, "a.npy", values)
        convert(source, "--depth_scale", scale)
    with pytest.raises(ValueError, match=r"the median depth is 7.* --depth_scale"):
        convert(source, out="out2")
    output = capsys.readouterr().out
    assert "depth from 0.04 to 0.08 m, values read as 1/655350 m" in output
    assert "depth from 500.00 to 1000.00 m, values read as metres" in output


def test_depth_of_nearly_the_same_aspect_ratio_is_converted(tmp_path):
    """ScanNet's sizes, 0.4 % apart."""
    depth = cv2.resize(METRES, (640, 480), interpolation=cv2.INTER_NEAREST)
    source = room(tmp_path / "room", "a.npy", depth)
    write_image(source / "color/a.png", cv2.resize(PICTURE, (1296, 968)))
    (source / "intrinsics.txt").write_text("1000 1000 647.5 483.5")
    assert tools.convert(source, tmp_path / "out") == (["room/a"], [])


@pytest.mark.parametrize("steps, unit", [(346, 5000), (920 * 0.055 * 32, 1000)])
def test_the_unit_of_a_kinect_is_offered_and_that_of_another_camera_taken(steps, unit, tmp_path):
    """steps: focal length x baseline x subpixel steps, of a Kinect and of a RealSense D415."""
    metres = np.geomspace(0.6, 4, 120 * 160).reshape(120, 160)
    stored = np.round(unit * steps / np.round(steps / metres)).astype(np.uint16)
    command = (
        "moge/tools/data.py",
        "convert",
        room(tmp_path / "room", values=stored),
        tmp_path / "out",
    )
    assert re.findall(r"--depth_scale (\d+)", script(*command, code=2)) == ["5000", "1000"]
    median = re.search(r"median depth ([\d.]+)", script(*command, "--depth_scale", unit))
    assert float(median[1]) == pytest.approx(np.median(metres), rel=0.05)


def test_a_road_is_not_taken_for_a_kinect(tmp_path):
    """From row to row its depth steps like that of a Kinect, in millimetres of a simulator."""
    rows = np.arange(1, 121)
    depth = np.zeros((240, 320), np.uint16)
    depth[120:] = np.minimum(1.4 * 250 / rows * 1000, 64000)[:, None]
    source = room(tmp_path / "room", "a.npy", depth)
    assert tools.convert(source, tmp_path / "out") == (["room/a"], [])


def test_a_few_gaps_in_rendered_depth_are_not_those_of_a_kinect(tmp_path):
    """A wall that a camera sees at a slant: only its far end has gaps, which grow as a Kinect's."""
    steps = [1600.0]  # a Kinect's, with 4000 units a metre
    while steps[-1] < 16000:
        steps.append(steps[-1] + 0.00289 * steps[-1] ** 2 / 4000)
    steps = np.array(steps).astype(np.uint16)
    source = room(tmp_path / "room", "a.npy", np.tile(steps, (2, 1)))
    arguments = source, [source / "depth/a.npy"], read_camera(source / "intrinsics.txt"), None
    with pytest.raises(ValueError, match="--depth_scale 4000"):
        check_unit(*arguments)
    slanted = np.concatenate([np.arange(500, 12000, dtype=np.uint16), steps[steps > 12000]])
    np.save(source / "depth/a.npy", np.tile(slanted, (2, 1)))
    check_unit(*arguments)


def test_scenes_without_a_scale_are_not_called_metric(tmp_path, capsys):
    source = room(tmp_path / "room")
    (source / "scene.json").write_text('{"metric": false}')
    convert(source)
    assert "(unknown scale)" in capsys.readouterr().out
    convert(room(tmp_path / "scaled"))
    for name, is_metric, unit in (("room", False, None), ("scaled", True, 1.0)):
        instance = readers.read_instance(tmp_path / "out" / name / "a")
        assert instance["metric"] is is_metric
        assert readers.unit_of(instance, None) == unit


def test_the_masks_of_diode_are_applied(tmp_path):
    source = tmp_path / "scan"
    write_image(source / "00019_indoors.png", PICTURE)
    np.savetxt(source / "intrinsics.txt", K)
    np.save(source / "00019_indoors_depth.npy", np.where(METRES, METRES, 9)[..., None])
    np.save(source / "00019_indoors_depth_mask.npy", np.float32(METRES > 0))
    tools.convert(source, tmp_path / "out")
    check_room(readers.read_instance(tmp_path / "out/scan/00019_indoors"))


@pytest.mark.expensive
def test_the_examples_depth_gets_no_hint_about_its_unit(tmp_path):
    assert "--depth_scale" not in script("moge/tools/data.py", "convert", "demo/shelf", tmp_path)


# ------------------------------------------------------------------------------ cameras and images


def test_a_frames_own_camera_undistorts_its_image_and_depth(tmp_path):
    """It goes before --intrinsics, and that before the folder's. Both maps tell a pixel's place."""
    source = tmp_path / "in"
    y, x = np.indices(SIZE)
    for name in "ab":
        write_image(source / f"color/{name}.jpg", np.uint8(np.dstack([2 * x, 2 * y, 0 * x])))
        write_png16(source / f"depth/{name}.png", np.uint16(1000 + 10 * x + y))
    (source / "intrinsics").mkdir()
    (source / "intrinsics/a.txt").write_text("100 110 60.5 50.5 -0.4 0 0 0 0")
    (source / "intrinsics.txt").write_text("70 70 64 48")
    (tmp_path / "given.txt").write_text("128 144 68 45")
    words = "--half_pixel", "--intrinsics", tmp_path / "given.txt"
    call(tools.main, "convert", source, tmp_path / "out", *words)
    a, b = (readers.read_instance(tmp_path / "out/in" / name) for name in "ab")
    assert np.allclose(a["intrinsics"][:2] * [[128], [96]], [[100, 0, 60.5], [0, 110, 50.5]])
    assert np.allclose(b["intrinsics"][:2] * [[128], [96]], [[128, 0, 68], [0, 144, 45]])
    # The ray (0.5, -0.2) of the pixel (110, 28) is bent by 1 - 0.4 * 0.29, to (104.2, 30.6)
    assert a["depth"][28, 110] == pytest.approx(1 + 1.04 + 0.031, abs=3e-4)
    assert np.allclose(a["image"][28, 110], [208, 61, 0], atol=3)


def test_cameras_as_programs_write_them(tmp_path):
    write_camera(room(tmp_path / "room"), "utf-16", fx="50", cy="23.5", width=None, height=None)
    convert(tmp_path / "room")
    check_room(readers.read_instance(tmp_path / "out/room/a"))


def test_a_camera_for_another_size_is_named_and_scaled(tmp_path):
    source = room(tmp_path / "room")
    half = K / [[2], [2], [1]] - [[0, 0, 0.25], [0, 0, 0.25], [0, 0, 0]]
    np.savetxt(source / "intrinsics.txt", half)
    with pytest.raises(ValueError, match=r"room: .*--camera_size 32 24"):
        convert(source)
    convert(source, "--camera_size", 32, 24)
    check_room(readers.read_instance(tmp_path / "out/room/a"))
    (fx, _, cx), (_, fy, cy), _ = half
    write_camera(source, fx=fx, fy=-fy, cx=cx, cy=cy, width=32, height=24)  # of axes with y up
    convert(source)
    check_room(readers.read_instance(tmp_path / "out/room/a"))


@pytest.mark.parametrize("factor", [0.8, 0.9, 1.25])
def test_intrinsics_of_a_similar_size_are_refused_unless_the_size_is_stated(tmp_path, factor):
    source = room(tmp_path / "room")
    np.savetxt(source / "intrinsics.txt", K * [[factor], [factor], [1]])
    with pytest.raises(ValueError, match="--camera_size"):
        tools.convert(source, tmp_path / "out")
    assert tools.convert(source, tmp_path / "out", camera_size=(WIDTH, HEIGHT))[0] == ["room/a"]


def test_images_that_are_stored_sideways_are_turned_to_fit_their_camera(tmp_path):
    """As phones store them. A camera that fits neither way is refused."""
    source = room(tmp_path / "room")
    write_jpeg(source, np.ascontiguousarray(PICTURE.swapaxes(0, 1)[::-1]), 6)
    write_camera(source, width=WIDTH, height=HEIGHT)
    convert(source)
    instance = readers.read_instance(tmp_path / "out/room/a")
    check_room(instance)
    assert np.abs(instance["image"].astype(int) - PICTURE).mean() < 4
    write_camera(source, width=WIDTH, height=64, cy=31.5)
    with pytest.raises(ValueError, match=r"a\.jpg: 48x64.* 64x64"):
        convert(source, out="out2")


@pytest.mark.parametrize("orientation", [3, 6])
def test_images_beside_depth_are_not_turned(tmp_path, orientation):
    source = room(tmp_path / "room")
    write_jpeg(source, PICTURE, orientation)
    convert(source)
    for path in (source / "color/a.jpg", tmp_path / "out/room/a/image.jpg"):
        target = tmp_path / "out/room/a/image.jpg"
        target.write_bytes(path.read_bytes())  # also where a set has such images
        image = readers.read_instance(tmp_path / "out/room/a")["image"]
        assert np.abs(image.astype(int) - PICTURE).mean() < 4


@pytest.mark.parametrize(
    "image, depth",
    [
        ("frame000001.jpg", "depth000001.png"),  # Replica
        ("rgb_00001.png", "sync_depth_00001.png"),  # NYU
        ("frame-000001.color.png", "frame-000001.depth.png"),  # 7-Scenes
        ("00019_indoors.png", "00019_indoors_depth.npy"),  # DIODE
        ("color/image 1.png", "depth/map 1.png"),
    ],
)
def test_names_of_other_data_sets(tmp_path, image, depth):
    source = room(tmp_path / "room", Path(depth).name, METRES if "npy" in depth else None)
    write_image(source / "a.png", read_image(source / "color" / "a.png"))
    (source / "color/a.png").unlink()
    (source / "a.png").rename(source / image)
    if "/" not in depth:
        (source / "color").rmdir()
        (source / "depth" / depth).rename(source / depth)
        write_image(source / "00019_indoors_depth_mask.png", PICTURE)
    convert(source)
    check_room(readers.read_instance(tmp_path / "out/room" / Path(image).stem))


def test_frames_come_in_order_and_without_what_a_mac_leaves(tmp_path, capsys):
    source = room(tmp_path / "room")
    for name in ("2", "10", "1", "._1"):
        write_image(source / "color" / f"{name}.png", PICTURE)
        write_png16(source / "depth" / f"{name}.png", np.full((HEIGHT, WIDTH), 1500, np.uint16))
    (source / "depth/10.png").unlink()
    convert(source)
    assert readers.read_index(tmp_path / "out") == ["room/1", "room/2", "room/a"]
    assert "skipped 1 image without depth, e.g. 10" in capsys.readouterr().out


# ------------------------------------------------------------------------------ faults


def put_depth(values: np.ndarray):
    return lambda source: cv2.imwrite(str(source / "depth/a.png"), values)


# {fault: (what causes it in a `room`, the error)}
FAULTS = {
    "no images": (lambda f: shutil.rmtree(f / "color"), r"color/NAME\.jpg"),
    "no depth": (lambda f: (f / "depth/a.png").unlink(), r"no depth map for a\.png"),
    "8 bits": (put_depth(np.uint8(METRES)), "16 bits"),
    "whole metres": (put_depth(np.uint16(METRES)), "median depth .*--depth_scale"),
    "3 % narrower": (put_depth(np.uint16(1000 * METRES[:, :62])), r"a\.png: .*aspect ratio"),
    "no matrix": (lambda f: (f / "intrinsics.txt").write_text("fx\n"), r"intrinsics\.txt: .*fy"),
    "normalised": (lambda f: np.savetxt(f / "intrinsics.txt", NORMALISED), r"\.txt: .*pixels"),
    "NaN": (lambda f: write_camera(f, fx=np.nan), r"camera\.json: .*fx"),
    "fx alone": (lambda f: (f / "camera.json").write_text('{"fx": 50}'), r"camera\.json: .*cx"),
    "a list": (lambda f: (f / "camera.json").write_text("[50, 50]"), r"camera\.json: .*fx"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_convert_names_what_is_wrong_and_writes_nothing(fault, tmp_path):
    damage, message = FAULTS[fault]
    damage(room(tmp_path / "room"))
    with pytest.raises((ValueError, OSError), match=message):
        convert(tmp_path / "room")
    assert not list(tmp_path.rglob("meta.json"))


@pytest.mark.parametrize("option", ["--depth_scale=0", "--depth_scale=nan", "--max_depth=-1"])
def test_absurd_options_are_refused(tmp_path, option, capsys):
    assert convert(room(tmp_path / "room"), option) == 2
    assert option.partition("=")[0] in capsys.readouterr().err


def test_one_bad_frame_does_not_stop_the_others(tmp_path, capsys):
    for name in ("one", "two", "three"):
        frames(tmp_path / "in" / name, "ab")
    (tmp_path / "in/one/color/b.png").write_bytes(b"cut")
    (tmp_path / "in/two/intrinsics.txt").write_text("500 0 0 0 500 0 0 0 1")
    assert convert(tmp_path / "in") == 1
    assert readers.read_index(tmp_path / "out") == ["one/a", "three/a", "three/b"]
    output = capsys.readouterr().out
    assert output.count("skipped: ") == 2 and "one/color/b.png: not a readable" in output
    assert "two/intrinsics.txt: cx and cy are 0" in output


def split_of(out: Path) -> list[list[str]]:
    return [(out / name).read_text().split() for name in (".train.txt", ".val.txt")]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.EIO, os.strerror(errno.EIO))])
def test_a_stopped_conversion_shows_nothing_and_resumes(tmp_path, monkeypatch, error):
    source, out = frames(tmp_path / "room", "abc"), tmp_path / "out"
    written = []

    def write_instance(folder, *arguments, **meta):
        written.append(folder.name)
        if written == ["a", "b"]:
            raise error
        readers.write_instance(folder, *arguments, **meta)

    monkeypatch.setattr(instances, "write_instance", write_instance)
    with pytest.raises(ValueError if isinstance(error, OSError) else KeyboardInterrupt):
        tools.convert(source, out, val=1)
    assert [path.name for path in out.iterdir()] == [".written"]
    assert tools.convert(source, out, val=1) == (["room/a", "room/b", "room/c"], [])
    assert written == ["a", "b", "b", "c"]
    assert split_of(out) == [["room/a", "room/b"], ["room/c"]]
    check_room(readers.read_instance(out / "room/a"))


def test_the_data_check_is_repeated_only_after_a_change(tmp_path, monkeypatch, capsys):
    words = [tools.main, "convert", frames(tmp_path / "room"), tmp_path / "out"]
    findings = lambda: capsys.readouterr().out.partition("median depth")[2]
    code, first = call(*words), findings()
    with monkeypatch.context() as patch:
        patch.delattr(agreement, "examine")
        assert (call(*words), findings()) == (code, first)
    call(*words, "--depth_scale", 500)
    assert first.startswith(" 2.9") and findings().startswith(" 5.9")


# ------------------------------------------------------------------------------ lists and splits


def test_a_data_set_grows_and_keeps_its_split(tmp_path):
    for name in ("one", "two", "three"):
        room(tmp_path / name)
    out = tmp_path / "out"
    call(tools.main, "convert", tmp_path / "one", out)
    (out / ".val.txt").write_text("one/a\n")
    (out / ".train.txt").write_text("")
    for name in ("two", "three"):
        call(tools.main, "convert", tmp_path / name, out, "--max_depth", "3")
    assert readers.read_index(out) == ["one/a", "two/a", "three/a"]
    assert readers.read_index(out, ".train.txt") == ["two/a", "three/a"]
    assert readers.read_index(out, ".val.txt") == ["one/a"]
    assert np.nanmax(readers.read_instance(out / "two/a")["depth"]) <= 3
    room(tmp_path / "other" / "one")
    with pytest.raises(ValueError, match=r"/one, .*other/one"):
        call(tools.main, "convert", tmp_path / "other" / "one", out)


@pytest.mark.parametrize("damaged", ["color/b.png", "depth"])
def test_a_damaged_held_out_sequence_keeps_the_split(tmp_path, damaged):
    for name in ("one", "two", "zero"):
        folder = frames(tmp_path / "rooms" / name, "ab")
    words = ("convert", tmp_path / "rooms", tmp_path / "out", "--val", 2)
    lists = [tmp_path / "out" / name for name in (".index.txt", ".train.txt", ".val.txt")]
    assert call(tools.main, *words) == 0
    before = [path.read_text() for path in lists]
    assert before[2].split() == ["zero/a", "zero/b"]
    (folder / damaged).rename(tmp_path / "whole")
    if damaged != "depth":
        (folder / damaged).write_bytes(b"no image")
    assert call(tools.main, *words) == 1
    assert lists[1].read_text() == before[1]
    if damaged == "depth":
        assert [path.read_text() for path in lists] == before
    else:
        assert lists[2].read_text().split() == ["zero/a"]
        check_room(readers.read_instance(tmp_path / "out/.set_aside/1/zero/b"))
    (tmp_path / "whole").replace(folder / damaged)
    assert call(tools.main, *words) == 0
    assert [path.read_text() for path in lists] == before


def test_a_held_out_frame_that_was_missing_returns_to_validation(tmp_path):
    source, out = frames(tmp_path / "room"), tmp_path / "out"
    tools.convert(source, out, val=2)
    for name in "bc":
        (source / f"color/{name}.png").rename(tmp_path / f"{name}.png")
    for _ in range(2):
        tools.convert(source, out, val=2)
    assert split_of(out) == [["room/a"], ["room/d"]]
    for name in "bc":
        (tmp_path / f"{name}.png").rename(source / f"color/{name}.png")
    tools.convert(source, out, val=2)
    assert split_of(out) == [["room/a", "room/b"], ["room/c", "room/d"]]


@pytest.mark.parametrize("before, after", [(1, 3), (3, 1), (2, 0), (0, 2)])
@pytest.mark.parametrize("failing", [1, 2])
def test_a_failure_between_the_lists_loses_no_line(tmp_path, monkeypatch, before, after, failing):
    source, out = frames(tmp_path / "room"), tmp_path / "out"
    names, _ = tools.convert(source, out, val=before)
    write_lines, calls = _lists.write_lines, []

    def fail_once(path, lines):
        write_lines(path, lines)
        calls.append(path)
        if len(calls) == failing:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(_lists, "write_lines", fail_once)
    with pytest.raises(OSError):
        tools.convert(source, out, val=after)
    with pytest.raises(ValueError, match="unfinished"):
        readers.read_index(out, ".train.txt")
    tools.convert(source, out, val=after)
    assert split_of(out) == [names[: 4 - after], names[4 - after :]]


def test_links_to_folders_of_one_name_keep_their_names(tmp_path):
    links, out = tmp_path / "links", tmp_path / "out"
    links.mkdir()
    for day in ("monday", "friday"):
        source = frames(tmp_path / day / "rgbd", "abc")
        (source / "color/a.png").unlink()  # that of `room`, the same in both
        (links / day).symlink_to(source)
        tools.convert(links, out)
    tools.convert(links, out)
    (links / "monday").unlink()
    assert tools.convert(links, out) == (["friday/b", "friday/c"], [])
    assert sorted(readers.read_index(out)) == ["friday/b", "friday/c", "rgbd/b", "rgbd/c"]


def trained_on(root: Path, **entry) -> set[str]:
    section = section_of(root) | {"datasets": [{"path": str(root), "label_type": "sfm"} | entry]}
    return {name.decode() for name in MoGeDataset(section).sources[0].names}


@pytest.mark.parametrize(
    "folders, val, trained, held",
    [
        ("train test", 0, "train/a train/b", "test/a test/b"),
        ("train test", 1, "train/a", "train/b"),
        ("Training VALID testing", 1, "Training/a Training/b", "VALID/a VALID/b"),
        ("desk test", 0, "desk/a desk/b test/a test/b", ""),
    ],
)
def test_convert_follows_the_split_of_the_folders(tmp_path, folders, val, trained, held):
    for name in folders.split():
        frames(tmp_path / "raw" / name, "ab")
    for _ in range(2):
        tools.convert(tmp_path / "raw", tmp_path / "out", val)
        assert split_of(tmp_path / "out") == [trained.split(), held.split()]
    assert trained_on(tmp_path / "out") == set(trained.split())


def test_convert_takes_scenes_in_held_out_folders(tmp_path):
    for name in ("train/hall", "val/hall", "test/yard"):
        frames(tmp_path / "raw" / name, "b")
        (tmp_path / "raw" / name / "color/a.png").unlink()  # equal in folders of equal names
    for _ in range(2):
        assert convert(tmp_path / "raw") == 0
        assert split_of(tmp_path / "out") == [["train/hall/b"], ["val/hall/b"]]
    assert trained_on(tmp_path / "out") == {"train/hall/b"}


def test_index_is_advised_only_where_it_helps(tmp_path):
    out = tmp_path / "out"
    convert(frames(tmp_path / "room", "ab"))
    for file in out.glob(".*.txt"):
        file.unlink()
    with pytest.raises(FileNotFoundError, match=r"data\.py index"):
        readers.read_index(out)
    call(tools.main, "index", out)
    assert readers.read_index(out) == ["room/a", "room/b"]
    with pytest.raises(FileNotFoundError, match=r"\.index\.txt") as error:
        readers.read_index(out, ".val.txt")
    assert "data.py" not in str(error.value)
    with pytest.raises(FileNotFoundError, match="correct the path"):
        readers.read_index(tmp_path / "misspelt")
