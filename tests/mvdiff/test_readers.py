"""readers.py: layouts and formats of renderings, lists of objects, and bad files."""

import json
import shutil

import cv2
import numpy as np
import pytest
from mvdiff_spheres import AZIMUTH, SIZE, make, sphere, write_object
from mvdiff_spheres import home as home
from mvdiff_spheres import spheres as spheres
from PIL import Image

from mvdiff.nets.camera import VIEWS
from mvdiff.readers import Renderings, fit_square, list_objects, open_picture
from mvdiff.tools import data as tools


@pytest.mark.parametrize(
    "letters, suffix, masks", [(2, "webp", False), (0, "png", True), (3, "webp", True)]
)
def test_folder_layouts_are_detected(spheres, tmp_path, letters, suffix, masks):
    for name in ("aaa0", "bbb1"):
        write_object(tmp_path, name, letters, suffix, masks)
    dataset = make(tmp_path)
    assert list(dataset.names) == ["aaa0", "bbb1"]
    ours = dataset.load("aaa0", np.random.default_rng(0))["rgba"]
    if masks:
        assert np.array_equal(ours, make(spheres).load("aaa0", np.random.default_rng(0))["rgba"])
    assert ours[..., 3].max() == 255 and ours[..., 3].min() == 0


@pytest.mark.parametrize("masks", [True, False])
def test_each_file_is_read_for_its_own_view_and_domain(tmp_path, masks):
    """As the official loader: bicubic, and all that a resized mask touches is the object."""
    rng, wanted = np.random.default_rng(0), np.empty((2, 6, 8, 8, 4), np.uint8)
    folder = tmp_path / "in/box"
    folder.mkdir(parents=True)
    for at, view in enumerate(AZIMUTH):
        for domain, kind in enumerate(("normals", "rgb")):
            image = Image.fromarray(rng.integers(0, 256, (16, 16, 4), np.uint8))
            image.save(folder / f"{kind}_000_{view}.png")
            wanted[domain, at] = image.resize((8, 8), Image.Resampling.BICUBIC)
        if masks:
            mask = Image.fromarray(np.uint8(255 * np.tri(16, k=2 * at - 4)))
            mask.save(folder / f"mask_000_{view}.png")
            wanted[:, at, ..., 3] = 255 * (np.array(mask.resize((8, 8))) > 0)
    assert tools.prepare(make(tmp_path / "in", resolution=8), tmp_path / "prepared") == []
    for place in ("in", "prepared"):
        assert np.array_equal(make(tmp_path / place, resolution=8).read(0)["rgba"], wanted)


@pytest.mark.parametrize("ending", ["jpg", "webp"])
def test_the_ringing_of_a_lossy_mask_is_no_object(tmp_path, ending):
    folder, mask = write_object(tmp_path, "aaa0"), sphere(0)["mask"]
    (folder / "mask_000_front.png").unlink()
    Image.fromarray(mask).save(folder / f"mask_000_front.{ending}", quality=80)
    found = Renderings(tmp_path, ["aaa0"], VIEWS, SIZE).read("aaa0", {"front": ("color",)})
    assert np.array_equal(found["front"]["color"][..., 3], mask)


@pytest.mark.parametrize("at, left, top", [(None, 3, 3), ((0.99, 0.3), 6, 2)])
def test_a_square_is_cut_at_its_place(at, left, top):
    wide = np.arange(40, dtype=np.uint8).reshape(4, 10)
    assert np.array_equal(fit_square(Image.fromarray(wide), 4, at), wide[:, left : left + 4])
    assert np.array_equal(fit_square(Image.fromarray(wide.T), 4, at), wide.T[top : top + 4])


def test_the_orientation_of_a_photograph_is_applied(tmp_path):
    """Phones store the pixels sideways, with a tag that says how they were held."""
    orientation = Image.Exif()
    orientation[274] = 6
    Image.new("RGB", (40, 20)).save(tmp_path / "photo.jpg", exif=orientation)
    assert open_picture(tmp_path / "photo.jpg").size == (20, 40)


def test_grey_pictures_of_16_bits_are_those_of_8(tmp_path):
    levels = np.arange(0, 250, 10, np.uint8).reshape(5, 5)
    Image.fromarray(levels.astype(np.uint16) * 257).save(tmp_path / "photo.png")
    picture = open_picture(tmp_path / "photo.png").convert("L")
    assert np.array_equal(np.asarray(picture), levels)


def test_dark_renderings_of_16_bits_keep_their_colours_and_alpha(tmp_path):
    levels = np.arange(64, dtype=np.uint8).reshape(4, 4, 4)
    cv2.imwrite(str(tmp_path / "rgb.png"), levels[..., [2, 1, 0, 3]].astype(np.uint16) * 257)
    assert np.array_equal(open_picture(tmp_path / "rgb.png"), levels)


def test_bad_files_are_named(home):
    folder = home / "aaa" / "aaa0"
    dataset, file = make(home), folder / "normals_000_back.png"
    good = file.read_bytes()
    damages = (
        (file.unlink, "normals_000_back.png: no such file"),
        (lambda: file.write_bytes(good[: len(good) // 2]), "normals_000_back.png"),
        (lambda: file.write_bytes(b"nothing"), "normals_000_back.png"),
        (lambda: Image.new("RGB", (30, 40)).save(file), "back.png: 30 x 40 is not square"),
    )
    for damage, message in damages:
        damage()
        with pytest.raises((ValueError, OSError), match=message):
            dataset.load("aaa0", np.random.default_rng(0))
    file.write_bytes(good)
    Image.new("L", (SIZE, SIZE)).save(folder / "mask_000_front.png")
    with pytest.raises(ValueError, match="'aaa0' is empty"):
        dataset.load("aaa0", np.random.default_rng(0))
    for mask in home.glob("*/*/mask_*"):
        mask.unlink()
    with pytest.raises(ValueError, match=r"_000_front\.png: .* alpha"):
        make(home).load("aaa0", np.random.default_rng(0))
    with pytest.raises(ValueError, match="condition_view 'left'"):
        make(home, num_views=2, condition_view="left")
    (folder / "rgb_000_front.png").unlink()  # the first object: the layout is found from the next
    make(home)
    shutil.rmtree(home / "bbb")
    for picture in home.glob("*/*/rgb_000_front.png"):
        picture.unlink()
    with pytest.raises(FileNotFoundError, match=r"rgb_000_front.png.* 'aaa0' .*\(3 more"):
        make(home)


def test_sets_prepared_by_version_8b84466_have_colours_first(spheres, tmp_path):
    """Their record is like that of 4edcd63, where normals come first."""
    assert tools.prepare(make(spheres), tmp_path) == []
    record = json.loads((tmp_path / "pack.json").read_text())
    assert record.pop("domains") == ["normal", "color"]
    (tmp_path / "pack.json").write_text(json.dumps(record))
    for name in list_objects(tmp_path):
        stored = np.load(tmp_path / f"{name}.npy")
        stored[1, ..., :3] //= 2  # the colours of these spheres look like normals
        np.save(tmp_path / f"{name}.npy", stored)
    normals, colors = make(tmp_path).read(0)["rgba"]
    assert np.array_equal(normals, make(spheres).read(0)["rgba"][0])
    for name in list_objects(tmp_path):
        file = tmp_path / f"{name}.npy"
        np.save(file, np.load(file)[::-1])
    assert np.array_equal(make(tmp_path).read(0)["rgba"], [normals, colors])


# ------------------------------------------------------------------------------ lists of objects


def test_object_lists(spheres, tmp_path):
    names, invalid = tmp_path / "names.json", tmp_path / "invalid.json"
    names.write_text(json.dumps(["x/ddd3.glb", "aaa0", "bbb1", "aaa0", "ccc2"]))
    invalid.write_text('["bbb1"]')
    assert list(list_objects(spheres, names, invalid)) == ["ddd3", "aaa0", "ccc2"]
    assert list(list_objects(spheres, None, invalid)) == ["aaa0", "ccc2", "ddd3", "eee4"]
    assert list(list_objects(spheres)) == ["aaa0", "bbb1", "ccc2", "ddd3", "eee4"]
    # Poses of a mesh stay together
    names.write_text('["owl_pose1", "cow_pose0", "owl_pose0", "cow_pose0"]')
    assert list(list_objects(spheres, names)) == ["owl_pose1", "owl_pose0", "cow_pose0"]
    names.write_text('{"a": 1}')
    with pytest.raises(ValueError, match=r"names.json: expected a JSON list"):
        list_objects(spheres, names)
    names.write_text(r'["a.glb", "\ud800"]')
    with pytest.raises(ValueError, match=r"names\.json"):
        list_objects(spheres, str(names))
    with pytest.raises(FileNotFoundError, match="nowhere"):
        list_objects(tmp_path / "nowhere")
    with pytest.raises(ValueError, match="no objects found"):
        list_objects(tmp_path)
    (tmp_path / "one" / "aaa0").mkdir(parents=True)
    (tmp_path / ".hidden" / "thing").mkdir(parents=True)
    assert list(list_objects(tmp_path)) == ["aaa0"]


def test_what_an_invalid_list_excludes(home, tmp_path):
    """It may be about more objects than there are, but not consist of misspelt names."""

    def without(*invalid: str, chosen: list[str] | None = None) -> list[str]:
        (tmp_path / "invalid.json").write_text(json.dumps(invalid))
        (tmp_path / "chosen.json").write_text(json.dumps(chosen))
        lists = chosen and tmp_path / "chosen.json", tmp_path / "invalid.json"
        return list(list_objects(home, *lists))

    names = list(list_objects(home))
    assert without() == without("000-023/6fd5e8a1c0b94d6b8c1f2a3b4c5d6e7f.glb") == names
    assert without("aaa0", chosen=names[1:]) == names[1:]
    assert without("zzz9", "aaa/aaa0/", "bbb\\bbb1", "meshes/ccc2.glb") == names[3:]
    with pytest.raises(ValueError, match=r"invalid\.json"):
        without("aaa0.png", "AAA0")
    write_object(home, "aaa0.glb")
    assert without("aaa0.glb") == names


def test_a_root_with_parts_is_refused_but_not_an_object_named_train(tmp_path):
    write_object(tmp_path / "parts/train", "owl", letters=0)
    write_object(tmp_path / "parts/val", "valve", letters=0)
    with pytest.raises(ValueError, match="parts/train"):
        list_objects(tmp_path / "parts")
    assert list(list_objects(tmp_path / "parts/train")) == ["owl"]
    for name in ("test", "train"):
        (write_object(tmp_path / "toys", name, letters=0) / "raw").mkdir()
    assert list(list_objects(tmp_path / "toys")) == ["test", "train"]


def test_hidden_folders_are_no_data(home, tmp_path):
    for folder in (home, tmp_path / "out"):
        write_object(folder / ".written" / "0.new", "fff5")
        write_object(folder / ".trash", "ggg6", letters=0)
    write_object(home / "aaa", ".aaa5", letters=0)
    assert list(list_objects(home)) == ["aaa0", "bbb1", "ccc2", "ddd3", "eee4"]
    assert tools.prepare(make(home), tmp_path / "out") == []
