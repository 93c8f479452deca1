"""stereo/layouts.py: every public set is found and read as its authors publish it."""

import os
import re
import shutil
from itertools import product

import numpy as np
import pytest
from repetitions import one_of
from runs import call
from stereo_pairs import FORMS, dataset_of, open_set, put_form
from stereo_trees import of_right_view, put, random_pair

from common.files import index
from common.files.images import write_image
from stereo.codec import encode_pfm
from stereo.dataset import AUGMENTATIONS
from stereo.eval import score
from stereo.layouts import TEST, TRAIN, VAL, find_pairs, parts_of_folders
from stereo.readers import list_pairs, read_seen, read_truth, read_views
from stereo.tools import data as tools
from stereo.tools.textures import textured_pair

pytestmark = pytest.mark.usefixtures("run_opencv_once")

WITH_RIGHT_TRUTH = {"folder", "middlebury", "sceneflow", "crestereo", "instereo2k", "fallingthings"}
WITH_RIGHT_TRUTH |= {"unrealstereo4k", "spring", "booster"}
WITH_MASK = {"middlebury", "middlebury eth3d", "kitti", "kitti 2012", "wmgstereo", "booster"}


# {other form: (the one whose files it has, {pattern in their paths: its replacement})}
RENAMED = {
    "middlebury v3": ("middlebury", {r"disp\d": r"\g<0>GT"}),
    "middlebury own": ("spring", {r".*/(.*)_0001": r"\1", "frame_": "", "disp1": "disp"}),
    "sceneflow clean": ("sceneflow", {"cleanpass": "other", "final": "clean"}),
    "sceneflow webp": ("sceneflow", {"pass": "pass_webp"}),
    "sceneflow_clean": ("sceneflow", {"cleanpass": "other", "final": "clean"}),
    "sceneflow_clean webp": ("sceneflow", {"cleanpass": "other", "finalpass": "cleanpass_webp"}),
    "sintel clean": ("sintel", {"final": "clean"}),
    "vkitti2 archives": ("vkitti2", {"S/clone/frames/(rgb|depth)": r"vkitti_2.0.3_\1/\g<0>"}),
    "tartanground back": ("tartanground", {"lcam_top": "rcam_back", "rcam_top": "lcam_back"}),
    "drivingstereo training": ("drivingstereo", {"[^/]*half-size/": ""}),
    "drivingstereo weather": ("drivingstereo", {"train-[^/]*/|2018-07-09/": ""}),
    "plain": ("irs", {"l_": "left/", "r_": "right/", "d_": "disparities/"}),
    "plain disp": ("irs", {"l_": "left/", "r_": "right/", "d_": "disp/"}),
    "plain disparity": ("irs", {"l_": "left/", "r_": "right/", "d_": "disparity/"}),
}


@pytest.mark.parametrize(
    "form, packed", [*product(FORMS, [False, True]), *one_of([(it, False) for it in RENAMED])]
)
def test_every_form_is_found_and_read(form, packed, tmp_path, monkeypatch):
    monkeypatch.setattr("common.files.packed.PACKED", {})
    monkeypatch.setattr(index, "home", lambda: tmp_path / "home")
    left, right, d = random_pair(0)
    source, renamed = RENAMED.get(form, (form, {}))
    step, files = FORMS[source]
    root = tmp_path / "set"
    for path, content in files.items():
        for pattern, replacement in renamed.items():
            path = re.sub(pattern, replacement, path)
        put(root / path, content)
    if packed:
        assert call(tools.main, "pack", root, tmp_path / "packed") == 0
        shutil.rmtree(root)
        root = tmp_path / "packed"
    for format in ("auto", form.split()[0]):
        (pair,) = list_pairs(root, format)
        truth = read_truth(pair)
        assert truth.dtype == np.float32 and np.array_equal(truth > 0, d > 0)
        assert np.abs(truth - d).max() <= 0.51 * step + 1e-5
    views = read_views(pair)
    assert np.array_equal(views[0], left) and np.array_equal(views[1], right)
    assert bool(pair.mask) == (source in WITH_MASK)
    if pair.mask:
        assert np.array_equal(read_seen(pair), d > 12)
    if source in WITH_RIGHT_TRUTH:
        assert np.abs(read_truth(pair, "right") - of_right_view(d)).max() <= step

    mask = "noc" if pair.mask else "all"
    exact = score(lambda left, right, truth: truth, [pair], mask)
    shifted = score(lambda left, right, truth: truth + 1.5, [pair], mask)
    assert exact["pixels"] == ((d > 12) if pair.mask else (d > 0)).sum()
    assert exact["per_image"]["epe"] == 0 and shifted["per_pixel"]["epe"] == pytest.approx(1.5)
    assert shifted["per_image"]["bp1"] == 100 and shifted["per_image"]["bp2"] == 0
    sample = dataset_of(open_set(root, image_augmentation=AUGMENTATIONS)).read(0)
    assert sample["disparity_mask"].any()
    assert pair.sparse == (form.split()[0] in ("kitti", "drivingstereo", "argoverse"))


@pytest.mark.parametrize("form", sorted(WITH_MASK))
def test_convert_keeps_the_occlusion_masks(form, tmp_path):
    put_form(tmp_path / "in", form)
    tools.convert(list_pairs(tmp_path / "in"), tmp_path / "once")
    tools.convert(list_pairs(tmp_path / "once"), tmp_path / "twice")
    assert call(tools.main, "pack", tmp_path / "twice", tmp_path / "packed") == 0
    (pair,) = list_pairs(tmp_path / "packed")
    assert pair.mask and np.array_equal(read_seen(pair), random_pair(0)[2] > 12)


def test_a_repeated_convert_follows_the_masks(tmp_path):
    put_form(tmp_path / "in", "middlebury")
    mask = tmp_path / "in/scene/mask0nocc.png"

    def converted():
        call(tools.main, "convert", tmp_path / "in", tmp_path / "out")
        return list_pairs(tmp_path / "out")[0]

    assert not read_seen(converted()).all()
    put(mask, np.full(random_pair(0)[2].shape, 255, np.uint8))
    assert read_seen(converted()).all()
    mask.unlink()
    assert not converted().mask


def names_of(pairs) -> list[str]:
    return [pair.name for pair in pairs]


def test_a_missing_right_image_does_not_shift_the_pairs_behind_it():
    """WMGStereo lacks some: views belong together by their names, not by their order."""
    root = "indoor/7/frames"
    paths = []
    for frame in (1, 2, 3):
        paths.append(f"{root}/Image/camera_0/Image_3_0_{frame:04d}_0.png")
        paths.append(f"{root}/disparity/camera_0/disparity_3_0_{frame:04d}_0.npy")
        if frame != 2:
            paths.append(f"{root}/Image/camera_1/Image_3_0_{frame:04d}_1.png")
    (first, last), (without,) = find_pairs(paths)
    assert (without.name, without.right) == ("indoor/7/3_0_0002", "")
    assert names_of([first, last]) == ["indoor/7/3_0_0001", "indoor/7/3_0_0003"]
    assert last.right == f"{root}/Image/camera_1/Image_3_0_0003_1.png"
    assert last.disparity == f"{root}/disparity/camera_0/disparity_3_0_0003_0.npy"


def test_the_cameras_of_tartanground_pair_up_where_they_can():
    paths = []
    for way in ("front", "back", "left", "right", "top", "bottom"):
        for camera in (f"lcam_{way}", f"rcam_{way}"):
            paths.append(f"E/Data_easy/P000/image_{camera}/000001_{camera}.png")
            paths.append(f"E/Data_easy/P000/depth_{camera}/000001_{camera}_depth.png")
    views = {pair.name.split("/")[3]: pair for pair in find_pairs(paths)[0]}
    assert sorted(views) == ["back", "bottom", "front", "top"]
    for way, (left, right) in {"front": "lr", "top": "lr", "bottom": "lr", "back": "rl"}.items():
        assert f"{left}cam_{way}" in views[way].left and f"{right}cam_{way}" in views[way].right
        assert f"depth_{left}cam_{way}" in views[way].disparity
        assert f"depth_{right}cam_{way}" in views[way].right_disparity


@pytest.mark.parametrize("height, factor", [(1110, 1), (555, 2), (370, 3)])
def test_middlebury_2006_has_a_factor_by_its_size(tmp_path, height, factor):
    left, right, d = random_pair(0, (height, 40))
    whole = np.uint8(np.rint(factor * d))
    for name, image in {"view1": left, "view5": right}.items():
        put(tmp_path / f"flat/Aloe/{name}.png", image)
        put(tmp_path / f"full/Aloe/Illum1/Exp0/{name}.png", image)
        put(tmp_path / f"full/Aloe/Illum3/Exp2/{name}.png", image)
    for tree in ("flat", "full"):
        put(tmp_path / tree / "Aloe/disp1.png", whole)
        put(tmp_path / tree / "Aloe/disp5.png", whole[::-1])
    pairs = list_pairs(tmp_path)
    assert names_of(pairs) == ["flat/Aloe", "full/Aloe/Illum1/Exp0", "full/Aloe/Illum3/Exp2"]
    for pair in pairs:
        assert np.array_equal(read_truth(pair), whole / np.float32(factor))
        assert np.array_equal(read_truth(pair, "right"), whole[::-1] / np.float32(factor))
        assert np.array_equal(read_views(pair), [left, right])


@pytest.mark.parametrize("height, factor", [(1500, 1), (750, 2), (375, 4)])
def test_middlebury_2003_has_a_factor_by_its_size(tmp_path, height, factor):
    left, right, d = random_pair(0, (height, 40))
    whole = np.uint8(np.rint(factor * d))
    files = {"im2.ppm": left, "im6.ppm": right, "disp2.pgm": whole, "disp6.pgm": whole[::-1]}
    for name, image in files.items():
        write_image(tmp_path / "cones" / name, image)
    (pair,) = list_pairs(tmp_path)
    assert np.array_equal(read_truth(pair), whole / np.float32(factor))
    assert np.array_equal(read_truth(pair, "right"), whole[::-1] / np.float32(factor))
    assert np.array_equal(read_views(pair), [left, right])


@pytest.mark.parametrize("names", [("im2", "im6", "disp2"), ("view1", "view5", "disp1")])
def test_middlebury_of_another_size_needs_a_codec(tmp_path, names):
    for name, content in zip(names, random_pair(0), strict=True):
        put(tmp_path / f"{name}.png", np.uint8(content))
    with pytest.raises(ValueError, match=rf"{names[2]}.png: 24 rows.*`codec`"):
        read_truth(list_pairs(tmp_path)[0])
    assert read_truth(list_pairs(tmp_path, codec="div:3")[0]).any()


def test_middlebury_in_other_light_is_a_format_of_its_own(tmp_path):
    """Evaluation is about the main pairs; training may want the others, too."""
    left, right, d = random_pair(0)
    for year, pictures in {
        "2014": ["im0", "im1", "im1E", "im1L"],
        "2021": ["im0", "im1", "ambient/L0/im0e1", "ambient/L0/im1e1"],
    }.items():
        for picture in pictures:
            image = left if "im0" in picture else right
            write_image(tmp_path / year / f"{picture}.png", image)
        put(tmp_path / year / "disp0.pfm", encode_pfm(np.where(d > 0, d, np.inf)))
        put(tmp_path / year / "disp1.pfm", encode_pfm(d[::-1]))
    assert names_of(list_pairs(tmp_path)) == ["2014", "2021"]
    pairs = list_pairs(tmp_path, "middlebury_light")
    assert names_of(pairs) == ["2014/E", "2014/L", "2021/L0/e1"]
    assert [pair.right[-9:] for pair in pairs] == ["/im1E.png", "/im1L.png", "im1e1.png"]
    assert np.array_equal(read_truth(pairs[2], "right"), d[::-1])
    for pair in pairs:
        assert np.array_equal(read_truth(pair), d)
        assert np.array_equal(read_views(pair)[0], left)


def test_argoverse_pairs_what_was_taken_at_one_time():
    """Left and right differ by microseconds; without its right picture a left one is left out."""
    root = "rectified_stereo_images_v1.1/train/a/stereo_front"
    paths = []
    for left, right in ((100_000_000, 100_004_000), (300_000_000, 299_996_000), (500_000_000, 0)):
        paths.append(f"{root}_left_rect/stereo_front_left_rect_{left}.jpg")
        paths.append(
            f"disparity_maps_v1.1/train/a/stereo_front_left_rect_disparity/disparity_{left}.png"
        )
        if right:
            paths.append(f"{root}_right_rect/stereo_front_right_rect_{right}.jpg")
    pairs, _ = find_pairs(paths)
    assert [pair.right[-13:] for pair in pairs] == ["100004000.jpg", "299996000.jpg"]


@pytest.mark.expensive
def test_the_unit_of_driving_stereo_at_full_size_is_found_by_matching(tmp_path):
    """Programs disagree about its factor."""
    left, right, d = textured_pair(np.random.default_rng(0))
    for part, content in {
        "left-image/left-image": left,
        "right-image/right-image": right,
        "disparity-map/disparity-map": np.uint16(np.rint(128 * d)),
    }.items():
        put(tmp_path / f"train-{part}-full-size/2018-07-09/1.png", content)
    (pair,) = list_pairs(tmp_path)
    assert pair.codec == "div:128" and pair.name == "train/2018-07-09/1" and pair.sparse


def test_the_sky_of_spring_has_a_larger_mask_that_may_be_missing(tmp_path):
    put_form(tmp_path, "spring")
    sky = np.zeros((48, 80, 3), np.uint8)
    sky[:20, 10:, 2] = 1
    path = tmp_path / "train/0001/maps/skymap_left/skymap_left_0001.png"
    put(path, sky)
    _, _, d = random_pair(0)
    assert np.array_equal(read_truth(list_pairs(tmp_path)[0]), d * (sky[::2, ::2, 2] == 0))
    path.unlink()
    assert np.array_equal(read_truth(list_pairs(tmp_path, "spring")[0]), d)


NEW = ("tartanground", "unrealstereo4k", "spring", "wmgstereo", "irs", "booster", "drivingstereo")


@pytest.mark.parametrize("form", NEW)
@pytest.mark.parametrize("rest", [0, 30, 0.5])
def test_a_truth_cut_short_is_named(form, rest, tmp_path):
    put_form(tmp_path, form)
    (pair,) = list_pairs(tmp_path)
    with open(pair.disparity, "r+b") as file:
        file.truncate(rest if rest != 0.5 else os.path.getsize(pair.disparity) // 2)
    with pytest.raises((ValueError, OSError)) as caught:
        read_truth(pair)
    message = str(caught.value)
    assert pair.disparity in message and "\n" not in message


@pytest.mark.parametrize(
    "form, name, other",
    [("sceneflow", "TRAIN/A/0006", "TEST"), ("drivingstereo", "train/2018-07-09/1", "test")],
)
def test_the_test_part_is_for_evaluation(form, name, other, tmp_path):
    part = name.partition("/")[0]
    for path, content in FORMS[form][1].items():
        put(tmp_path / path, content)
        put(tmp_path / path.replace(part, other), content)
    assert names_of(list_pairs(tmp_path, split="train")) == [name]
    assert names_of(list_pairs(tmp_path, split="test")) == [name.replace(part, other)]
    assert len(list_pairs(tmp_path)) == 2 and names_of(open_set(tmp_path)[0].pairs) == [name]
    with pytest.raises(ValueError, match="out of 2"):
        open_set(tmp_path, exclude=[part])


@pytest.mark.parametrize(
    "parts",
    [
        {"train/a": TRAIN, "test/a": TEST, "val/a": VAL, "more/a": TRAIN},
        {"x/Training": TRAIN, "x/Testing": TEST, "x/VALIDATION": VAL, "y/test": TRAIN},
        {"train2017": TRAIN, "val2017": VAL, "test": TEST},
        {"my_train_set": TRAIN, "my_test_set": TEST},
        {"train": TRAIN, "test_hard": TEST, "valley": TRAIN, "contest": TRAIN},
        {"train-left-image/a": TRAIN, "more/test-left-image/a": TEST},
        {"desk": TRAIN, "test": TRAIN, "val": TRAIN, "train_station": TRAIN},
        {"train/test": TRAIN, "train/desk": TRAIN},
    ],
    ids=" ".join,
)
def test_a_part_is_held_out_only_beside_a_training_part(parts: dict[str, int]):
    assert parts_of_folders(list(parts)) == list(parts.values())


def files_of(folder, left, right, truth):
    return [f"{folder}{name}" for name in (left, right, truth)]


KITTI = files_of("a/", "image_2/000000_10.png", "image_3/000000_10.png", "disp_occ_0/000000_10.png")


SIDE_BY_SIDE = {
    "SceneFlow as WebP": files_of(
        "",
        "frames_cleanpass_webp/A/left/6.webp",
        "frames_cleanpass_webp/A/right/6.webp",
        "disparity/A/left/6.pfm",
    ),
    "a folder for each archive": files_of(
        "monkaa__",
        "frames_finalpass/frames_finalpass/A/left/6.png",
        "frames_finalpass/frames_finalpass/A/right/6.png",
        "disparity/disparity/A/left/6.pfm",
    ),
    "plain folders": files_of("mine/", "left/1.jpg", "right/1.jpg", "disparity/1.npy"),
}


@pytest.mark.parametrize("kind", SIDE_BY_SIDE)
def test_layouts_alone_and_side_by_side(kind, capsys):
    files = SIDE_BY_SIDE[kind]
    pairs, lacking = find_pairs(files)
    assert [list(found[1:4]) for found in pairs] == [files] and not lacking
    assert capsys.readouterr().out == ""
    pairs, lacking = find_pairs(files + KITTI)
    assert sorted(list(found[1:4]) for found in pairs) == sorted([files, KITTI]) and not lacking
    assert "several layouts, kitti: 1, " in capsys.readouterr().out
    with pytest.raises(ValueError, match=r"several layouts.*choose one with `format`"):
        find_pairs(files + KITTI, codec="div:256")
