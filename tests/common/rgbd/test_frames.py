"""common/rgbd/frames.py, through the readers: depth with another aspect ratio than its image, and
WAI's EXIF orientations and masks.
"""

import json
from pathlib import Path

import cv2
import numpy as np
import pytest
from open_scenes import write_exr
from PIL import Image

from common.files import storage
from common.files.cameras import pinhole, scale_camera
from common.files.images import read_image
from common.rgbd.frames import Frame
from common.rgbd.scannet import ScanNet
from common.rgbd.scenes import WAI
from pi3.layouts.dtu import DTU

SIZE = (320, 180)  # sizes are (width, height)
K = pinhole(300, 300, 150, 95)
PLANE = np.array([0.2, -0.3, 0.5])  # the points p of the scene have PLANE @ p = 1


def disc() -> np.ndarray:
    return cv2.circle(np.zeros((*SIZE[::-1], 3), np.uint8), (200, 80), 50, (255, 255, 255), -1)


def rays(camera: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    v, u = np.mgrid[: size[1], : size[0]]
    return np.stack([u, v, np.ones_like(u)], -1) @ np.linalg.inv(camera).T


def plane(size: tuple[int, int]) -> np.ndarray:
    """The depth of PLANE over the whole image, in whole millimetres."""
    return (1 / (rays(scale_camera(K, SIZE, size), size) @ PLANE)).round(3).astype(np.float32)


def put(path: Path, pixels: np.ndarray, **options) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path, **options)


def wai(root, depth, image=None, size=SIZE, orientation=1, maps=None, name="own", **options):
    """size: the camera's, or None. maps: {modality: mask}. options: of the reader."""
    exif = Image.Exif()
    exif[274] = orientation
    put(root / "a/image.jpg", disc() if image is None else image, exif=exif, quality=95)
    write_exr(root / "a/depth.exr", depth)
    frame = {"image": "image.jpg", "depth": "depth.exr", "transform_matrix": np.eye(4).tolist()}
    kinds = {"depth": {"frame_key": "depth"}}
    for modality, mask in (maps or {}).items():
        group, _, member = modality.partition("/")
        kinds[group] = {member: {"frame_key": group}} if member else {"frame_key": group}
        if mask is not None:
            frame[group] = f"{group}.png"
            put(root / "a" / frame[group], mask)
    meta = {"dataset_name": name, "camera_convention": "opencv", "frame_modalities": kinds}
    meta |= {"fl_x": K[0, 0], "fl_y": K[1, 1], "cx": K[0, 2], "cy": K[1, 2], "frames": [frame] * 2}
    meta |= {"w": size[0], "h": size[1]} if size else {}
    (root / "a/scene_meta.json").write_text(json.dumps(meta))
    return WAI(root, **options).read(0, 0)


def scannet(root: Path, depth: np.ndarray, image: np.ndarray | None = None) -> Frame:
    scene = root / "scene0000_00"
    for part in ("pose", "intrinsic"):
        (scene / part).mkdir(parents=True)
    camera = np.eye(4)
    camera[:3, :3] = scale_camera(K, SIZE, depth.shape[::-1])
    np.savetxt(scene / "intrinsic/intrinsic_depth.txt", camera)
    for number in range(2):
        put(scene / f"color/{number}.jpg", disc() if image is None else image)
        put(scene / f"depth/{number}.png", (1000 * depth).round().astype(np.uint16))
        np.savetxt(scene / f"pose/{number}.txt", np.eye(4))
    frame = ScanNet(root).read(0, 0)
    return frame._replace(depth=frame.depth / 1000)


def dtu(root: Path, depth: np.ndarray, mask=None, image=None) -> Frame:
    image = disc() if image is None else image
    scan = root / "scan1"
    for part in ("depths", "cams"):
        (scan / part).mkdir(parents=True)
    words = lambda matrix: " ".join(map(str, matrix.ravel()))
    camera = words(scale_camera(K, SIZE, depth.shape[::-1]))
    for name in ("00000000", "00000001"):
        put(scan / f"images/{name}.jpg", image)
        put(scan / f"binary_masks/{name}.png", image | 255 if mask is None else mask)
        np.save(scan / f"depths/{name}.npy", depth)
        (scan / f"cams/{name}_cam.txt").write_text(f"extrinsic {words(np.eye(4))} K {camera}")
    return DTU(root).read(0, 0)


every_reader = pytest.mark.parametrize("read", [wai, scannet, dtu])


def direction_of(region: np.ndarray, frame: Frame) -> np.ndarray:
    return rays(frame.intrinsics, region.shape[::-1])[region].mean(0)


@every_reader
@pytest.mark.parametrize("size", [(160, 120), (240, 90)])
def test_a_disc_stays_round_and_the_points_in_place(read, size, tmp_path):
    frame = read(tmp_path, plane(size))
    assert frame.image.shape == (90, 160, 3) and frame.depth.shape == (90, 160)
    white = frame.image[..., 0] > 127
    rows, columns = np.nonzero(white)
    assert columns.std() == pytest.approx(rows.std(), rel=0.01)
    assert frame.intrinsics == pytest.approx(scale_camera(K, SIZE, (160, 90)))
    assert direction_of(white, frame) == pytest.approx(np.linalg.inv(K) @ [200, 80, 1], abs=1e-3)
    error = (rays(frame.intrinsics, (160, 90)) * frame.depth[..., None]) @ PLANE - 1
    assert abs(error).max() < 3e-3  # half a pixel, and half a millimetre


@pytest.mark.parametrize("read", [scannet, dtu])
def test_resized_colour_images_get_their_shape_back(read, tmp_path):
    frame = read(tmp_path, plane(SIZE), image=cv2.resize(disc(), (256, 256)))
    rows, columns = np.nonzero(frame.image[..., 0] > 127)
    assert columns.std() == pytest.approx(rows.std(), rel=0.01)
    assert frame.intrinsics == pytest.approx(K)


@every_reader
@pytest.mark.parametrize("size", [(160, 90), (160, 91), (163, 90)])
def test_depth_within_two_percent_is_not_resampled(read, size, tmp_path):
    frame = read(tmp_path, plane(size))
    file = min(tmp_path.rglob("*.jpg"))
    expected = cv2.resize(read_image(file), size, interpolation=cv2.INTER_AREA)
    if read is scannet:
        with Image.open(file) as image:
            image.draft("RGB", size)
            expected = np.asarray(image.resize(size, Image.Resampling.LANCZOS))
    assert np.array_equal(frame.image, expected)
    np.testing.assert_allclose(frame.depth, plane(size), rtol=1e-6)
    np.testing.assert_allclose(frame.intrinsics, scale_camera(K, SIZE, size), rtol=1e-6)


@pytest.mark.parametrize("modality", ["mask", "skymask"])
def test_a_mask_of_the_depths_size_removes_exactly_its_own_pixels(modality, tmp_path):
    removed = np.random.default_rng(0).random((120, 160)) < 0.5
    depth = np.where(removed, 50, 2).astype(np.float32)
    mask = removed if modality == "skymask" else ~removed
    frame = wai(tmp_path, depth, maps={modality: mask}, masks=["mask"] * (modality == "mask"))
    assert np.unique(frame.depth).tolist() == [0, 2] and 0.45 < (frame.depth == 2).mean() < 0.55
    if modality == "skymask":
        assert np.array_equal(frame.sky, frame.depth == 0)


def test_masks_of_the_images_size_stay_on_the_image(tmp_path):
    depth, mask = plane((160, 120)), disc()[..., 0]
    sky = wai(tmp_path / "sky", depth, maps={"skymask": mask})
    inside = wai(tmp_path / "mask", depth, maps={"mask": mask}, masks=["mask"])
    eroded = dtu(tmp_path / "dtu", depth, mask)
    assert np.array_equal(sky.sky, sky.depth == 0)
    for frame, region in ((sky, sky.sky), (inside, inside.depth > 0), (eroded, eroded.depth > 0)):
        white = frame.image[..., 0] > 127
        assert direction_of(region, frame) == pytest.approx(direction_of(white, frame), abs=6e-3)
        assert (region & white).sum() > 0.97 * region.sum()


@pytest.mark.parametrize("has_size", [True, False])
@pytest.mark.parametrize(
    ("orientation", "turns"), [(1, 0), (3, 0), (6, 0), (8, 0), (6, -1), (8, 1)]
)
def test_an_image_is_turned_only_if_its_labels_are(orientation, turns, has_size, tmp_path):
    depth = np.ascontiguousarray(np.rot90(plane(SIZE), turns))
    size = depth.shape[::-1] if has_size else None
    frame = wai(tmp_path, depth, size=size, orientation=orientation)
    assert np.array_equal(frame.depth, depth)
    assert abs(frame.image - np.rot90(disc(), turns).astype(float)).mean() < 2


def test_a_camera_that_fits_neither_way_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"image\.jpg.*\(300, 180\)"):
        wai(tmp_path, plane(SIZE), size=(300, 180), orientation=6)


def warnings_of(root: Path, capsys, **options) -> list[str]:
    storage.tell_once.cache_clear()
    for _ in range(2):
        wai(root, plane((32, 18)), **options)
    return [line for line in capsys.readouterr().out.splitlines() if "WARNING" in line]


SURFACE = {"pred_mask/moge2": np.ones((18, 32), bool)}


@pytest.mark.parametrize(
    ("name", "maps"),
    [
        ("moge2", SURFACE),
        ("pred_mask/other", SURFACE),
        ("pred_mask/moge2", {"pred_mask/moge2": None}),  # the scene lists it, the frame does not
    ],
)
def test_a_named_mask_that_is_missing_is_refused(name, maps, tmp_path):
    with pytest.raises(ValueError, match=f"scene_meta.json: .* {name}"):
        wai(tmp_path, plane((32, 18)), maps=maps, masks=[name])


def test_a_set_without_the_mask_of_its_sky_gets_one_warning(tmp_path, capsys):
    (line,) = warnings_of(tmp_path, capsys, maps={}, masks=["pred_mask/moge2"])
    assert " pred_mask/moge2," in line


@pytest.mark.parametrize("masks", [None, [], ["pred_mask"], ["pred_mask/moge2"]])
@pytest.mark.parametrize("name", ["dl3dv", "asev2"])
def test_default_masks_and_present_ones_get_none(name, masks, tmp_path, capsys):
    assert warnings_of(tmp_path, capsys, maps=SURFACE, masks=masks, name=name) == []
