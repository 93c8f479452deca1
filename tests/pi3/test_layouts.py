"""pi3/layouts/: the public data sets as they are downloaded, whole and broken."""

import gzip
import json
import shutil
import tracemalloc
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import pi3_downloads as world
import pytest
from pi3_downloads import put
from pi3_scenes import picture, write, write_co3d, write_scannet
from PIL import Image
from runs import once, script
from tiny_pi3 import NET

from common.files import storage
from common.rgbd.co3d import SET_LIST, co3d_camera
from common.rgbd.tartanair import load_tartanair_poses
from common.tools.results import read_protocols
from pi3.dataset import Mixture, open_data
from pi3.eval import BENCHMARKS
from pi3.layouts import eth3d, seven_scenes, tum
from pi3.layouts.public import CO3D, ScanNet
from pi3.options import parse
from pi3.readers import TartanAir, find_reader, open_reader

CAMERA = ("R", "T", "focal_length", "principal_point")


@pytest.fixture
def download(tmp_path_factory):
    return lambda name: once(tmp_path_factory, f"benchmark {name}", world.WRITERS[name])


def sample_of(reader, item: int = 0, seed: int = 0, **options) -> dict:
    return Mixture([reader], **options).sample(
        reader, item, 3, (56, 42), np.random.default_rng(seed)
    )


def read_list(root) -> dict:
    return json.loads(gzip.decompress((root / "apple_train.jgz").read_bytes()))


def test_scannet(tmp_path: Path):
    root = write_scannet(tmp_path)
    train = ScanNet(root)
    assert train.name(0) == "scene0001_00" and ScanNet(root, "test").name(0) == "scene0700_00"
    assert train.numbers(0) == [0, 1, 3, 4, 6, 7]  # two poses are not finite
    assert np.allclose(sample_of(train)["depth"], 1.5)
    image = train.frame(0, 0).image.astype(int)
    want = cv2.resize(picture(0, 484, 648)[..., ::-1], (320, 240), interpolation=cv2.INTER_AREA)
    assert np.abs(image - want).mean() < 3
    millimetres = np.arange(240 * 320).reshape(240, 320) % 9000
    write(root / "scene0001_00/depth/3.png", np.uint16(millimetres))
    write(root / "scene0001_00/pose/3.txt", world.pose(3))
    write(root / "scene0001_00/intrinsic/intrinsic_color.txt", np.diag([570.0, 570, 1, 1]))
    _, depth, K, found, *_ = train.read(0, 3)
    assert np.allclose(train.depth(depth), millimetres / 1000) and np.allclose(found, world.pose(3))
    assert K.tolist() == [[280, 0, 160], [0, 280, 120], [0, 0, 1]]
    assert train.in_metres(0) and train.with_normals(0)
    (root / "scene0001_00/pose/4.txt").unlink()
    assert ScanNet(root).numbers(0) == [0, 1, 3, 6, 7]  # looked for anew
    output = script("pi3/tools/data.py", "index", root)
    assert "scannet train: 1 sequence\n" in output and "scannet test: 1 sequence\n" in output
    with pytest.raises(FileNotFoundError, match="no ScanNet scene"):
        ScanNet(root / "scene0001_00")


def test_scannet_as_downloaded_and_its_frames_25k(tmp_path):
    """scans/ and scans_test/; six digits in the names and the intrinsics beside the frames."""
    write_scannet(tmp_path / "flat")
    for place, scene in (("scans", "scene0001_00"), ("scans_test", "scene0700_00")):
        (tmp_path / "all" / place).mkdir(parents=True)
        (tmp_path / "flat" / scene).rename(tmp_path / "all" / place / scene)
    reader = ScanNet(tmp_path / "all")
    assert "2 of 8 frames" in reader.left_out
    before = reader.read(0, 3)
    assert ScanNet(tmp_path / "all", "test").name(0) == "scans_test/scene0700_00"
    folder = tmp_path / "all/scans/scene0001_00"
    for path in list(folder.glob("*/*.*")):
        if path.stem.isdigit():
            path.rename(path.with_name(f"{int(path.stem):06d}{path.suffix}"))
    (folder / "intrinsic/intrinsic_depth.txt").rename(folder / "intrinsics_depth.txt")
    after = ScanNet(tmp_path / "all").read(0, 3)
    for one, other in zip(before[:4], after[:4], strict=True):
        assert np.array_equal(one, other)


def test_scannet_before_its_export(tmp_path):
    (tmp_path / "scans/scene0000_00").mkdir(parents=True)
    (tmp_path / "scans/scene0000_00/scene0000_00.sens").write_bytes(b"")
    assert ".sens" in ScanNet(tmp_path).left_out


def test_co3d(tmp_path: Path):
    root = write_co3d(tmp_path)
    reader = CO3D(root)
    assert len(reader) == 2
    shares = set()
    for seed in range(8):
        sample = sample_of(reader, 1, seed=seed, augment=False)
        shares.add(round(float((sample["depth"] > 0).mean()), 1))
        assert set(np.unique(sample["depth"])) <= {0, 1.5}
    assert shares == {0.5, 1.0}  # with and without the background
    assert sample["sequence"] == "apple/4_5_6" and not sample["has_normals"]
    frame = CO3D(root, mask_bg="off").frame(0, 3)
    assert frame.depth[0, 0] == 0 and frame.foreground is None
    assert np.allclose(frame.intrinsics, [[96, 0, 47.5], [0, 96, 63.5], [0, 0, 1]])
    world_to_camera = np.linalg.inv(frame.pose)
    assert np.allclose(world_to_camera[:3], [[-1, 0, 0, -0.3], [0, -1, 0, 0], [0, 0, 1, 2]])
    mask = np.full((128, 96), 25, np.uint8)  # a probability: the object is above a tenth
    mask[:9, 5:] = 26
    write(root / "apple/1_2_3/masks/frame000003.png", mask)
    write(root / "apple/1_2_3/depths/frame000003.jpg.geometric.png", np.float16(mask).view("u2"))
    frame = CO3D(root, mask_bg="on").frame(0, 3)
    assert np.array_equal(frame.foreground, mask == 26) and np.array_equal(frame.depth, mask)
    assert not reader.in_metres(0) and CO3D(root, mask_bg="on").mask_prob == 1
    with pytest.raises(ValueError, match="mask_bg is 'random'"):
        CO3D(root, mask_bg="random")
    cameras = read_list(root)
    cameras["1_2_3"][4]["T"] = [1e5, 0, 2.0]  # lost
    put(root / "apple_test.jgz", cameras)
    assert CO3D(root, "test").name(0) == "apple/4_5_6"
    (root / "pear_train.jgz").write_bytes(b"\x1f\x8b broken")
    with pytest.raises(ValueError, match=r"pear_train\.jgz"):
        CO3D(root)


def test_co3d_as_downloaded_and_with_opencv_cameras(tmp_path):
    """frame_annotations.jgz of each category; and the lists of others, with extri and intri."""
    root = write_co3d(tmp_path)
    before = CO3D(root).read(1, 2)
    sequences = read_list(root)
    annotations, cameras = [], {}
    for name, sequence in sequences.items():
        cameras[name] = []
        for number, frame in enumerate(sequence):
            pose, K = co3d_camera(*(frame[key] for key in CAMERA), (96, 128))
            assert K[:2, 2].tolist() == [47.5, 63.5]  # the middle
            K[:2, 2] += 0.5  # as PyTorch3D counts
            camera = {"extri": np.linalg.inv(pose)[:3].tolist(), "intri": K.tolist()}
            cameras[name].append(camera | {"filepath": frame["filepath"]})
            view = {key: frame[key] for key in CAMERA} | {"intrinsics_format": "ndc_isotropic"}
            image = {"path": frame["filepath"], "size": [128, 96]}
            about = {"sequence_name": name, "frame_number": number}
            annotations.append(about | {"image": image, "viewpoint": view})
    put(root / "apple_train.jgz", cameras)
    readers = [CO3D(root)]
    (root / "apple_train.jgz").unlink()
    put(root / "apple/frame_annotations.jgz", annotations)
    readers.append(CO3D(root))
    for reader in readers:
        after = reader.read(1, 2)
        assert np.allclose(after.pose, before.pose) and np.array_equal(after.depth, before.depth)
        assert np.allclose(after.intrinsics, before.intrinsics)
    with pytest.raises(FileNotFoundError, match="CO3Dv2 annotations not found"):
        CO3D(root, "test")
    split = {"train": [["1_2_3", 0, ""]], "test": [["4_5_6", 0, ""], ["4_5_6", 1, ""]]}
    put(root / "apple" / SET_LIST, json.dumps(split))
    names = [[reader.name(0), len(reader)] for reader in (CO3D(root), CO3D(root, "test"))]
    assert names == [["apple/1_2_3", 1], ["apple/4_5_6", 1]]


def test_the_first_version_of_co3d(tmp_path):
    """Width and height go from -1 to 1 each, and depth has a factor; neither is said."""
    root = write_co3d(tmp_path)
    sequence = read_list(root)["1_2_3"]
    (root / "apple_train.jgz").unlink()
    annotations = []
    for frame in sequence:
        view = {"R": frame["R"], "T": frame["T"]}
        view |= {"focal_length": [2.0, 1.25], "principal_point": [0.1, -0.2]}
        image = {"path": frame["filepath"], "size": [128, 96]}
        about = {"sequence_name": "1_2_3", "image": image, "viewpoint": view}
        annotations.append(about | {"depth": {"scale_adjustment": 3.0}})
    put(root / "apple/frame_annotations.jgz", annotations)
    frame = CO3D(root).read(0, 2)
    assert np.allclose(frame.intrinsics, [[96, 0, 42.7], [0, 80, 76.3], [0, 0, 1]])
    assert frame.depth[1, 1] == 4.5


@pytest.mark.expensive
def test_the_list_of_one_category_does_not_hide_the_others(tmp_path):
    root = write_co3d(tmp_path / "co3d")
    (root / "bench").mkdir()
    assert find_reader(root).unlisted() == []
    (root / "bench/frame_annotations.jgz").touch()
    words = ["data.weights.tartanair=0", "data.weights.scannet=0", "load_vggt=false", *NET]
    words += ["--data", root, "--val", "null", "--workspace", tmp_path / "run"]
    assert "bench" in script("pi3/train.py", *words, code=2).splitlines()[-1]


def test_tartanair_that_is_broken(tmp_path: Path):
    with pytest.raises(FileNotFoundError, match="no TartanAir sequence"):
        TartanAir(tmp_path)
    folder = tmp_path / "env/env/Hard/P001"
    for i in range(3):
        write(folder / f"image_left/{i:06d}_left.png", picture(i, 480, 640))
        depth = np.full((480, 640), 100.0 if i == 1 else 5.0, np.float32)
        write(folder / f"depth_left/{i:06d}_left_depth.npy", depth)
    write(folder / "pose_left.txt", np.tile([0, 0, 0, 0, 0, 0, 1.0], (2, 1)))
    reader = TartanAir(tmp_path)
    with pytest.raises(ValueError, match=r"pose_left\.txt .* frame 2"):
        reader.frame(0, 2)
    with pytest.raises(ValueError, match="frame 1: no depth"):  # all sky
        Mixture([reader], [1.0]).view(reader, 0, 1, (56, 42), False, np.random.default_rng(0))
    path = tmp_path / "poses.txt"
    path.write_text("0 0 0 1\n")
    with pytest.raises(ValueError, match=r"poses\.txt.* 7 "):
        load_tartanair_poses(path)
    load_tartanair_poses.cache_clear()
    write(folder / "pose_left.txt", np.tile([0, np.nan, 0, 0, 0, 0, 1.0], (3, 1)))
    with pytest.raises(ValueError, match=r"frame 0: .*pose"):
        reader.read(0, 0)
    (folder / "depth_left/000000_left_depth.npy").write_bytes(b"\x93NUMPY cut")
    with pytest.raises(ValueError, match=r"000000_left_depth\.npy"):
        reader.frame(0, 0)


def training_sample(kind: str, root) -> dict:
    words = [f"data.weights.{other}=0" for other in ("tartanair", "scannet", "co3d")]
    words += ["val.samples.scannet=0", "val.samples.co3d=0", "load_vggt=false"]
    words += [f"data.weights.{kind}=1", f"data.{kind}.root={root}", "data.augment=false"]
    samples, _ = open_data(parse(words))
    return samples.read((0, 2, 56, 42))


def test_training_takes_the_training_split_of_re10k(download, tmp_path):
    data = shutil.copytree(download("re10k"), tmp_path / "data")
    (data / "train").mkdir()
    for name in "bd":  # b has no images
        (data / f"test/{name}.txt").rename(data / f"train/{name}.txt")
    sample = training_sample("re10k", data)
    assert sample["sequence"] == "d" and not sample["has_depth"] and not sample["in_metres"]
    poses = [world.pose(n, world.LONG_CIRCLE) for n in sample["frames"]]
    assert np.allclose(sample["poses"], poses, atol=1e-5)
    (data / "d/images/0001.png").unlink()
    image, _, camera, pose, *_ = open_reader("re10k", data).read(0, 2)
    assert world.number_of(image) == 2 and np.allclose(pose, world.pose(2, world.LONG_CIRCLE))
    assert camera.tolist() == [[32, 0, 33.5], [0, 36, 20.5], [0, 0, 1]]


@pytest.mark.parametrize("name", ["sintel", "7scenes", "nrgbd", "dtu", "eth3d"])
def test_training_takes_the_same_readers(name, download):
    sample = training_sample(name.replace("7scenes", "seven_scenes"), download(name))
    for n, pose, depth in zip(sample["frames"], sample["poses"], sample["depth"], strict=True):
        assert np.allclose(pose, world.pose(n), atol=1e-5)
        assert np.median(depth[depth > 0]) == pytest.approx(world.distance(n), abs=1e-3)
    assert sample["in_metres"] == (name != "dtu")
    assert sample["has_normals"] == (name not in ("7scenes", "eth3d"))  # noisy, and sparse
    assert name != "7scenes" or sample["sequence"] == "chess/seq-01"


@pytest.mark.parametrize("name", ["sintel", "nrgbd", "dtu", "bonn", "kitti"])
def test_every_pixel_has_its_depth_in_the_unit_of_the_poses(name, download):
    reader = open_reader(name, download(name), "test")
    frame = reader.read(0, 2)
    number = 7 if name == "kitti" else 2
    expected = world.wall(number, shape=frame.depth.shape)
    if name == "sintel":
        expected[0] = [75] * 62 + [79.5, 0]
    elif name == "nrgbd":
        expected[0] = [10] + [0] * 63
    elif name == "dtu":
        expected[:, :11] = 0
    elif name == "kitti":
        expected[0] = 0
    assert world.number_of(frame.image) == number
    assert np.allclose(reader.depth(frame.depth), expected)
    assert name not in world.FOCAL or np.allclose(frame.intrinsics, world.camera(name))


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["tum", "scannet"])
def test_an_image_has_its_own_pose(name, download):
    reader = open_reader(name, download(name), "test")
    image, pose = reader.posed_image(0, 5)
    assert world.number_of(image) == 5 and np.allclose(pose, world.pose(5))
    assert reader.every_frame(0) == list(range(275 if name == "tum" else 9))
    if name == "tum":  # freiburg3's published calibration
        camera = reader.read(0, 5).intrinsics
        assert camera.tolist() == [[535.4, 0, 320.1], [0, 539.2, 247.6], [0, 0, 1]]


def test_registration_of_7_scenes():
    """By hand: pixel (420, 140) at 2 m is the point (0.34359, -0.34017, 2), which the colour camera
    has at (0.30130, -0.35730, 2.00183), in its pixel (399.02, 146.29). Pixel (424, 147) lands at
    (402.6, 152.6), where it hides pixel (421, 148), which is twice as far.
    """
    stored = np.zeros((480, 640), np.uint16)
    stored[[140, 147, 148], [420, 424, 421]] = 2000, 2000, 4000
    registered = seven_scenes.register(stored)
    assert np.argwhere(registered).tolist() == [[146, 399], [153, 403]]
    assert registered[registered > 0].tolist() == [2001, 2002]


def test_unknown_depth_of_7_scenes_overflows_in_the_benchmark_only(tmp_path):
    for n in range(2):
        world.put(tmp_path / f"a/seq-01/frame-{n:06d}.color.png", world.image(n))
        world.put(tmp_path / f"a/seq-01/frame-{n:06d}.depth.png", np.full((48, 64), 65535, "u2"))
        world.put(tmp_path / f"a/seq-01/frame-{n:06d}.pose.txt", world.words(np.eye(4)))
    world.put(tmp_path / "a/TestSplit.txt", "sequence1")
    reader = open_reader("seven_scenes", tmp_path, "test")
    assert not reader.read(0, 0).depth.any()
    assert reader.depth(np.uint16([[10_000, 10_001]])).tolist() == [[10, 0]]
    options = read_protocols(BENCHMARKS)["7scenes"].reader
    reader = open_reader("seven_scenes", tmp_path, "test", **options)
    assert 0.3 < reader.depth(reader.read(0, 0).depth).max() < 0.6  # the tilt adds up to 0.5 m
    assert np.array_equal(reader.read(0, 0).pose, np.eye(4))  # still the depth camera's


def test_undistortion_of_eth3d(tmp_path):
    """A ray at the angle a from the axis belongs at f tan(a), and is stored at f a (1 + k1 a^2 +
    k2 a^4 + k3 a^6 + k4 a^8). COLMAP lists k1 k2 p1 p2 k3 k4 sx1 sy1. EXIF turns nothing.
    """
    world.eth3d(tmp_path)
    lens = "0 THIN_PRISM_FISHEYE 240 160 100 110 90 70 0.1 0.5 -0.01 0.01 -0.2 0.6 0.01 -0.01"
    world.put(tmp_path / "pipes/dslr_calibration_jpg/cameras.txt", lens)
    ray = np.array([80 / 100, -55 / 110])  # of the pixel (170, 15)
    angle = np.arctan(np.linalg.norm(ray))
    radius = angle * np.polyval([0.6, -0.2, 0.5, 0.1, 1], angle**2)
    x, y = np.rint(ray / np.tan(angle) * radius * (100, 110) + (90, 70)).astype(int)
    image = np.zeros((160, 240, 3), np.uint8)
    depth = np.full((160, 240), np.inf, np.float32)
    image[y, x] = 255
    depth[y, x] = 3
    name = "dslr_images/DSC_0000.JPG"
    exif = Image.Exif()
    exif[0x112] = 3
    Image.fromarray(image).save(tmp_path / "pipes/images" / name, exif=exif, quality=100)
    world.put(tmp_path / "pipes/ground_truth_depth" / name, depth.tobytes())
    image, depth, K, *_ = open_reader("eth3d", tmp_path).read(0, 0)
    assert K.tolist() == [[100, 0, 90], [0, 110, 70], [0, 0, 1]]
    assert np.argwhere(depth).tolist() == [[15, 170]] and depth.max() == 3
    assert image[15, 170, 0] == image[..., 0].max()


def test_tum_gives_each_pose_to_the_closest_image_alone():
    images = np.array([0.000, 0.012, 0.100, 0.200])
    assert tum.associate(images, np.array([0.010, 0.119, 0.221])) == {1: 0, 2: 1}


def test_time_stamps_are_matched_without_a_table_of_all_pairs():
    times = np.arange(2000) / 10
    tracemalloc.start()
    pairs = tum.associate(times, times[::-1] + 0.01)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert pairs == {n: 1999 - n for n in range(2000)}
    assert peak < 2e6  # the table alone has 32 MB


@pytest.mark.parametrize("kind", ["nrgbd", "re10k", "eth3d"])
def test_the_cameras_of_a_sequence_are_read_once(kind, tmp_path):
    world.WRITERS[kind](tmp_path)
    reader = open_reader(kind, tmp_path, "test")
    owner, name = (eth3d, "read_images") if kind == "eth3d" else (storage, "read_text")
    with mock.patch.object(owner, name, wraps=getattr(owner, name)) as reads:
        for number in 3 * reader.numbers(0)[:2]:
            reader.read(0, number)
    assert reads.call_count <= 2
