"""common/rgbd/scenes.py: the layouts WAI and VGGT-Omega against rendered truth, and what pi3 and
moge make of them.
"""

import json
import os
import re
from pathlib import Path

import numpy as np
import pytest
from open_scenes import SIZE, render_scene, stored_depth, write_exr, write_omega, write_wai
from public_trees import convert

from common.files.disk import tell_once
from common.files.images import write_image
from common.rgbd.frames import Frame, Reader
from common.rgbd.scenes import WAI, VGGTOmega, read_names
from moge.tools.sequences import in_metres
from pi3 import agreement
from pi3.dataset import Mixture
from pi3.layouts import public
from pi3.readers import open_reader


@pytest.fixture(scope="module")
def views() -> list[dict]:
    return render_scene()


@pytest.fixture
def root(tmp_path, views) -> Path:
    """A scene in both layouts: wai/yard and omega/yard."""
    write_wai(tmp_path / "wai" / "yard", views)
    write_omega(tmp_path / "omega" / "yard", views)
    return tmp_path


def change(folder: Path, edit) -> None:
    """Edit the scene_meta.json of a scene."""
    path = folder / "scene_meta.json"
    meta = json.loads(path.read_text())
    edit(meta)
    path.write_text(json.dumps(meta))


def rays_of(frame: Frame) -> tuple[np.ndarray, np.ndarray]:
    """Directions (H, W, 3) with z = 1 of all pixels, and their lengths."""
    v, u = np.mgrid[: SIZE[0], : SIZE[1]]
    rays = np.stack([u, v, np.ones_like(u)], -1) @ np.linalg.inv(frame.intrinsics).T
    return rays, np.linalg.norm(rays, axis=-1)


def shifted(frame: Frame, pixels: float) -> Frame:
    shift = np.array([[0, 0, pixels], [0, 0, pixels], [0, 0, 0]])
    return frame._replace(intrinsics=frame.intrinsics + shift)


WRONG = {
    "world-to-camera": lambda frame: frame._replace(pose=np.linalg.inv(frame.pose)),
    "OpenGL's axes": lambda frame: frame._replace(pose=frame.pose @ np.diag([1, -1, -1, 1])),
    "distances": lambda frame: frame._replace(depth=frame.depth * rays_of(frame)[1]),
    "centres at halves": lambda frame: shifted(frame, 0.5),
    "centres half a pixel off": lambda frame: shifted(frame, -0.5),
}


def error_of_points(reader: Reader, views: list[dict], change=lambda frame: frame) -> float:
    """The largest distance of a point of any frame from the truth, relative to its depth."""
    worst = 0.0
    for number in reader.numbers(0):
        frame = change(reader.read(0, number))
        depth = reader.depth(frame.depth)
        points = rays_of(frame)[0] * depth[..., None] @ frame.pose[:3, :3].T + frame.pose[:3, 3]
        known = depth > 0
        assert np.array_equal(known, np.isfinite(views[number]["depth"]))
        off = np.linalg.norm(points - views[number]["points"], axis=-1)
        worst = max(worst, (off[known] / depth[known]).max())
    return worst


def test_points_of_both_layouts_are_the_true_ones(root, views):
    wai = WAI(root / "wai")
    omega = VGGTOmega(root / "omega")
    assert error_of_points(wai, views) < 1e-3  # half floats
    assert error_of_points(omega, views) < 1e-5
    for kind, mistake in WRONG.items():  # would be found out
        assert error_of_points(wai, views, mistake) > 5e-3, kind
    assert error_of_points(WAI(root / "wai", half_pixel=True), views) > 5e-3
    assert np.array_equal(wai.read(0, 1).sky, np.isinf(views[1]["depth"]))
    assert wai.is_metric(0) and wai.name(0) == "yard" and wai.left_out == ""


def test_wai_frames_without_pose_or_depth_are_left_out_and_counted(root, views):
    write_wai(root / "wai" / "empty", views[:1], frames=[], skipped_reason="too dark")
    (root / "wai" / "not converted yet").mkdir()

    def edit(meta):
        del meta["frames"][1]["depth"]
        del meta["frames"][2]["transform_matrix"]

    change(root / "wai" / "yard", edit)
    reader = WAI(root / "wai")
    assert [reader.name(item) for item in range(len(reader))] == ["yard"]
    assert reader.numbers(0) == [0, 3]
    assert "2 of 4 frames" in reader.left_out and "1 whole sequence" in reader.left_out
    assert error_of_points(reader, views) < 1e-3  # the others keep their numbers
    with pytest.raises(ValueError, match=r"1 whole sequence.*no frames"):
        WAI(root / "wai" / "empty")


def test_wai_cameras_are_looked_up_key_by_key(root, views):
    folder = root / "wai" / "yard"

    def edit(meta):
        right = meta["fl_x"]
        meta["fl_x"] = 1.0
        for frame in meta["frames"]:
            frame["fl_x"] = right

    change(folder, edit)
    assert error_of_points(WAI(folder), views) < 1e-3
    for key, value, message in (
        ("camera_convention", "opengl", "camera_convention.*opengl"),
        ("camera_model", "OPENCV_FISHEYE", "undistort"),
        ("k1", 0.1, "undistort"),
        ("fl_y", None, "scene_meta.json: "),
        ("frames", 3, "invalid file format"),
    ):
        write_wai(folder, views, **{key: value})
        with pytest.raises(ValueError, match=message):
            WAI(folder)
    write_wai(folder, views, w=640)
    with pytest.raises(ValueError, match=r"0000\.jpg: .*\(64, 48\).*640"):
        WAI(folder).read(0, 0)


def test_wai_images_shrink_to_smaller_depth(root, views):
    """Depth of another aspect ratio takes that of the image: the points stay where they are."""
    folder = root / "wai" / "yard"
    rows, columns = np.arange(1, SIZE[0], 3), np.arange(0, SIZE[1], 2)
    for i, view in enumerate(views):
        small = stored_depth(view)[rows[:, None], columns]
        write_exr(folder / f"depth/{2 * i:04d}.exr", small)
    reader = WAI(folder)
    frame = reader.read(0, 0)
    assert frame.image.shape == (16, 21, 3) and frame.depth.shape == (16, 21) and not frame.file
    # The centre of a pixel, in the large image: 64 / 21 (u + 0.5) - 0.5 and 3 v + 1.
    v, u = np.mgrid[:16, :21]
    rays = np.linalg.inv(frame.intrinsics) @ np.stack([u, v, 0 * u + 1]).reshape(3, -1)
    K = views[0]["K"]
    assert np.allclose(rays[0], (64 / 21 * (u.ravel() + 0.5) - K[0, 2]) / K[0, 0])
    assert np.allclose(rays[1], (3 * v.ravel() + 1.5 - K[1, 2]) / K[1, 1])
    write_exr(folder / "depth/0000.exr", np.ones((96, 128), np.float32))
    with pytest.raises(ValueError, match=r"image \(48, 64\) and depth \(96, 128\) differ"):
        reader.read(0, 0)


def test_wai_masks_take_depth_away(root, views):
    """By default those that the published training of the data set uses."""
    folder = root / "wai" / "yard"
    half = np.zeros((24, 32), np.uint8)  # smaller than the depth
    half[:, :16] = 255
    write_image(folder / "masks/a.png", half)
    write_exr(folder / "sure.exr", np.float32(half / 255 * 0.3))

    def edit(meta):
        group = {"old": {"frame_key": "old"}, "moge2": {"frame_key": "surface"}}
        meta["frame_modalities"]["pred_mask"] = group
        meta["frame_modalities"]["depth_confidence"] = {"mvsanywhere": {"frame_key": "sure"}}
        meta["frames"][0] |= {"surface": "masks/a.png", "sure": "sure.exr"}

    change(folder, edit)
    whole = WAI(folder).read(0, 0).depth
    assert whole[-1, 40] > 0
    for masks in (["pred_mask/moge2"], ["pred_mask"], ["depth_confidence/mvsanywhere"]):
        depth = WAI(folder, masks=masks).read(0, 0).depth
        assert np.array_equal(depth[:, :32], whole[:, :32]) and not depth[:, 32:].any()
    change(folder, lambda meta: meta.update(dataset_name="tav2_wb"))
    assert not WAI(folder).read(0, 0).depth[:, 32:].any()
    assert np.array_equal(WAI(folder, masks=[]).read(0, 0).depth, whole)


def test_wai_paths_stay_in_the_scene(root, views):
    folder = root / "wai" / "yard"

    def image(path: str):
        change(folder, lambda meta: meta["frames"][0].update(image=path))
        return WAI(folder).read(0, 0).image

    right = image("images/0000.jpg")
    assert np.array_equal(image("/data/of/converter/yard/images/0000.jpg"), right)
    assert np.array_equal(image("of/converter/yard/images/0000.jpg"), right)
    for path in ("../yard/images/0000.jpg", "images/../images/0000.jpg", str(root / "0000.jpg")):
        with pytest.raises(ValueError, match=r"scene_meta\.json: .*0000\.jpg.* outside"):
            image(path)
    os.symlink(root / "gone.jpg", folder / "images/link.jpg")
    with pytest.raises(FileNotFoundError, match=r"link\.jpg.*gone\.jpg"):
        image("images/link.jpg")


OMEGA_FAULTS = {
    "no image": (lambda f: (f / "images/9.png").unlink(), "9.png"),
    "no depth": (lambda f: (f / "depths/9.exr").unlink(), "9.exr"),
    "another size": (
        lambda f: write_exr(f / "depths/9.exr", np.ones((24, 32), np.float32)),
        "differ in size",
    ),
    "a path": (
        lambda f: (f / "image_names.json").write_text('["images/9.png"]'),
        "is not the name of an image",
    ),
    "too few cameras": (
        lambda f: np.save(f / "intrinsics.npy", np.ones((3, 3, 3), np.float32)),
        "for 4 frames",
    ),
    "mirrored": (
        lambda f: np.save(f / "cam_from_worlds.npy", -np.load(f / "cam_from_worlds.npy")),
        "only rotations and translations",
    ),
}


@pytest.mark.parametrize("kind", OMEGA_FAULTS)
def test_faults_of_omega_scenes_are_named(root, kind):
    damage, message = OMEGA_FAULTS[kind]
    folder = root / "omega" / "yard"
    damage(folder)
    with pytest.raises((ValueError, OSError), match=message):
        VGGTOmega(folder).read(0, 0)


def test_omega_scenes_have_masks_and_cameras_of_each_frame(root, views):
    folder = root / "omega" / "yard"
    for kind in ("intrinsics", "cam_from_worlds"):
        (folder / kind).mkdir()
        for i, matrix in enumerate(np.load(folder / f"{kind}.npy")):
            np.save(folder / kind / f"{9 - i}.npy", matrix)
        (folder / f"{kind}.npy").unlink()
    assert error_of_points(VGGTOmega(folder), views) < 1e-5
    reader = VGGTOmega(folder, masks="valid")
    with pytest.raises(FileNotFoundError, match=r"valid/9\.png"):
        reader.read(0, 0)
    left = np.zeros(SIZE, np.uint8)
    left[:, :20] = 1
    write_image(folder / "valid/9.png", left)
    assert np.array_equal(reader.read(0, 0).depth, stored_depth(views[0]) * left)


def test_lists_of_scenes(root, views, tmp_path):
    write_omega(root / "omega" / "barn", views)
    np.save(tmp_path / "list.npy", np.array(["barn", "attic"], object), allow_pickle=True)
    (tmp_path / "list.txt").write_text("barn\nattic\n")
    for name in ("list.npy", "list.txt"):
        reader = VGGTOmega(root / "omega", tmp_path / name)
        assert [reader.name(item) for item in range(len(reader))] == ["barn"]
    evil = tmp_path / "evil.npy"
    evil.write_bytes((tmp_path / "list.npy").read_bytes().split(b"\n")[0] + b"\n\x80\x04cos\n")
    with pytest.raises(ValueError, match=r"evil\.npy: not a readable list"):
        read_names(evil)
    (tmp_path / "list.txt").write_text("attic\n")
    with pytest.raises(ValueError, match=r"list\.txt: .* 2 scenes"):
        VGGTOmega(root / "omega", tmp_path / "list.txt")
    assert len(VGGTOmega(root)) == 2  # data sets side by side
    write_omega(root / "omega" / "attic", views)
    assert len(VGGTOmega(root)) == 3  # one more is seen


def test_a_scene_without_depth_names_its_file(tmp_path):
    frame = {"frame_name": "0", "image": "0.png", "transform_matrix": np.eye(4).tolist()}
    file = tmp_path / "scene_meta.json"
    file.write_text(json.dumps({"camera_convention": "opencv", "frames": [frame]}))
    with pytest.raises((ValueError, FileNotFoundError), match=re.escape(str(file))):
        WAI(tmp_path)


def test_each_frame_of_vggt_omega_has_its_own_camera_and_no_unit(views, tmp_path):
    write_omega(tmp_path, [views[0], views[1] | {"K": [[50, 0, 30], [0, 54, 20], [0, 0, 1]]}])
    reader = open_reader("vggt_omega", tmp_path)
    frame = reader.read(0, 1)
    assert frame.intrinsics.tolist() == [[50, 0, 29.5], [0, 54, 19.5], [0, 0, 1]]
    assert np.allclose(frame.pose, views[1]["cam_to_world"], atol=1e-5) and not reader.in_metres(0)


# {set: (its modality of depth, why it loses depth, whether it trains normals, its scale_type)}
WAI_SETS = {
    "aerialmegadepth": ("depth", "moge2", False, "colmap"),
    "asev2": ("depth", "mask", False, "metric"),
    "blendedmvs": ("depth", "moge2", True, "colmap"),
    "dl3dv": ("mvsanywhere", "moge2 unsure", False, "colmap"),
    "dynamicreplica": ("depth", "", True, "metric"),
    "eth3d": ("depth", "", True, "metric"),
    "megadepth": ("depth", "moge2", False, "colmap"),
    "mpsd": ("depth", "moge2", False, "metric"),
    "mvs_synth": ("depth", "far", False, "metric"),
    "paralleldomain4d": ("depth", "far", False, "metric"),
    "sailvos3d": ("depth", "far", False, "metric"),
    "scannetppv2": ("rendered_depth", "", True, "metric"),
    "spring": ("depth", "moge2 far", True, "metric"),
    "tav2_wb": ("depth", "moge2 far", True, "metric"),
    "unrealstereo4k": ("depth", "far", True, "metric"),
}


@pytest.mark.parametrize("name", WAI_SETS)
def test_each_wai_set_keeps_the_depth_of_its_published_training(name, views, tmp_path):
    """Each of the first five columns has another reason to lose its depth. Networks have predicted
    another depth, which counts only for a set without its own.
    """
    modality, losses, has_normals, scale = WAI_SETS[name]
    reasons = ["sky", "moge2", "mask", "unsure", "far"]
    at = lambda reason: np.indices(SIZE)[1] == reasons.index(reason)
    meta = write_wai(tmp_path, views[:2], dataset_name=name, scale_type=scale)
    write_exr(tmp_path / "true.exr", np.where(at("far"), 80, 79).astype("f4"))
    write_exr(tmp_path / "guess.exr", np.ones(SIZE, "f4"))
    write_exr(tmp_path / "sure.exr", np.where(at("unsure"), 0.25, 0.26).astype("f4"))
    for file, mask in {"sky": at("sky"), "moge2": ~at("moge2"), "mask": ~at("mask")}.items():
        write_image(tmp_path / f"{file}.png", np.uint8(mask))
    files = {"mvsanywhere": "guess.exr", "moge2": "moge2.png", "sure": "sure.exr"}
    files |= {"skymask": "sky.png", "mask": "mask.png", modality: "true.exr"}
    keys = {key: {"frame_key": key} for key in files}
    keys["pred_depth"] = {"mvsanywhere": keys.pop("mvsanywhere")}
    keys["pred_mask"] = {"moge2": keys.pop("moge2")}
    keys["depth_confidence"] = {"mvsanywhere": keys.pop("sure")}
    meta |= {"frame_modalities": keys, "frames": [frame | files for frame in meta["frames"]]}
    (tmp_path / "scene_meta.json").write_text(json.dumps(meta))
    reader = open_reader("wai", tmp_path)
    row = reader.depth(reader.read(0, 0).depth)[0]
    assert [reasons[column] for column in np.flatnonzero(row == 0)] == ["sky", *losses.split()]
    assert row[-1] == 79 and reader.with_normals(0) == has_normals
    assert reader.in_metres(0) == in_metres(WAI(tmp_path), 0) == (scale == "metric")


def test_wai_warns_once_if_a_set_lacks_the_masks_of_its_sky(views, tmp_path, capsys):
    def warnings(**options) -> int:
        for number in range(2):
            WAI(tmp_path, **options).read(0, number)
        return capsys.readouterr().out.count("moge stage")

    tell_once.cache_clear()
    write_wai(tmp_path, views[:2], dataset_name="scannetppv2")
    assert warnings() == 0
    change(tmp_path, lambda meta: meta.update(dataset_name="tav2_wb"))
    assert (warnings(masks=[]), warnings()) == (0, 1)
    tell_once.cache_clear()
    masks = {"moge2": {"frame_key": "surface"}}
    change(tmp_path, lambda meta: meta["frame_modalities"].update(pred_mask=masks))
    assert warnings() == 0


# ------------------------------------------------------------------------------ pi3 and moge


def test_pi3_learns_the_same_from_both_layouts(root):
    samples = []
    for kind, folder in (("wai", "wai"), ("vggt_omega", "omega")):
        reader = open_reader(kind, root / folder)
        rng = np.random.default_rng(0)
        mixture = Mixture([reader], [1.0], augment=False)
        samples.append([mixture.view(reader, 0, i, (56, 42), False, rng) for i in range(4)])
        drawn = mixture.read((0, 3, 56, 42))
        assert len(set(drawn["frames"])) == 3 and not drawn["has_normals"]
    for wai, omega in zip(*samples, strict=True):
        assert np.allclose(wai["depth"], omega["depth"], rtol=6e-4)
        assert np.allclose(wai["intrinsics"], omega["intrinsics"], atol=1e-4)
        assert np.allclose(wai["poses"], omega["poses"], atol=1e-5)


def test_pi3_treats_data_sets_as_published(root):
    folder = root / "wai" / "yard"
    far = np.full(SIZE, 200.0, np.float32)
    far[:, :9] = 5
    write_exr(folder / "depth/0000.exr", far)
    change(folder, lambda meta: [frame.pop("skymask") for frame in meta["frames"]])
    near = lambda **options: public.WAI(folder, **options).read(0, 0).depth
    assert near().max() == 5  # mvs_synth is rendered, with far planes
    reader = public.WAI(folder, z_far=0)
    assert reader.depth(reader.read(0, 0).depth).max() == 200
    change(folder, lambda meta: meta.update(scale_type="colmap"))  # the unit is not known
    assert near().max() == 200 and not public.WAI(folder).with_normals(0)
    change(folder, lambda meta: meta.update(dataset_name="blendedmvs"))
    assert public.WAI(folder).with_normals(0)
    assert not public.WAI(folder, has_normals=False).with_normals(0)
    halves = agreement.Reading("centres lie at halves", options={"half_pixel": True})
    assert agreement.setting_of(reader, [halves]) == "data.wai.half_pixel=True"


def test_frames_follow_covisibility(root):
    """Frames 0, 1 and 2 see the same in a chain, frame 3 nothing of it."""
    folder = root / "wai" / "yard"
    share = np.eye(4, dtype=np.float32)
    share[0, 1] = share[1, 2] = 0.6  # in one direction only: 0.3 on average
    share[0, 2] = 0.4
    (folder / "covisibility/v0").mkdir(parents=True)
    np.save(folder / "covisibility/v0/pairwise_covisibility--4x4.npy", share)
    reader = public.WAI(folder)
    near = reader.neighbours(0)
    assert [near(i).tolist() for i in range(4)] == [[1], [0, 2], [1], []]
    for seed in range(20):
        rng = np.random.default_rng(seed)
        assert sorted(reader.draw(rng, 0, [0, 1, 2, 3], 3)) == [0, 1, 2]
        assert set(reader.draw(rng, 0, [0, 1, 2, 3], 6)) == {0, 1, 2}  # again, for want of others
    with pytest.raises(ValueError, match="overlap"):
        reader.draw(rng, 0, [0, 2, 3], 2)
    np.save(folder / "covisibility/v0/pairwise_covisibility--4x4.npy", share[:3])
    with pytest.raises(ValueError, match=r"4x4\.npy: .*\(3, 4\).* 4 frames"):
        reader.neighbours(0)


def test_frames_follow_the_ranking(root):
    folder = root / "omega" / "yard"
    reader = public.VGGTOmega(folder, frame_window=1)
    assert [reader.neighbours(0)(i).tolist() for i in (0, 2)] == [[1, 2, 3], [1, 3, 0]]
    np.save(folder / "ranking.npy", [[0, 2], [1, 3], [2, 1], [3, 0]])  # a circle: 0 2 1 3
    for seed in range(9):
        frames = reader.draw(np.random.default_rng(seed), 0, [0, 1, 2, 3], 4)
        assert [{0: 2, 2: 1, 1: 3, 3: 0}[frame] for frame in frames[:3]] == frames[1:]
    np.save(folder / "ranking.npy", [[0, 2], [1, 3], [2, 1], [3, 9]])
    with pytest.raises(ValueError, match=r"ranking\.npy: row 3 "):
        reader.neighbours(0)(3)
    line = lambda frame: np.delete(np.argsort(abs(np.arange(300) - frame), kind="stable"), 0)
    steps = []
    for seed in range(60):
        walk = public.ranked_frames(np.random.default_rng(seed), line, 300, 24, window=20)
        assert len(set(walk)) == 24
        steps += np.abs(np.diff(walk)).tolist()
    assert max(steps) > 10  # now and then half as far again
    assert 0.02 < np.mean(np.array(steps) > 10) < 0.1


@pytest.mark.expensive
def test_moge_gets_the_same_from_both_layouts(root, views):
    K = views[0]["K"] / [[SIZE[1]], [SIZE[0]], [1]]
    for layout, sky, is_metric in (("wai", np.inf, True), ("omega", np.nan, False)):
        instances = convert(root / layout, root / f"out_{layout}", "--val", 1)
        for instance, view in zip(instances, views, strict=True):
            assert instance["metric"] == is_metric
            depth = np.where(np.isinf(view["depth"]), sky, view["depth"])
            np.testing.assert_allclose(instance["depth"], depth, rtol=7e-4)
            np.testing.assert_allclose(instance["intrinsics"], K, atol=1e-6)
    first = root / "out_wai" / "yard" / "000000" / "image.jpg"  # not coded again
    assert first.read_bytes() == (root / "wai/yard/images/0000.jpg").read_bytes()
