"""tools/data.py: `convert` of turntable photographs, `prepare`, `pack` and `index`."""

import shutil
from unittest import mock

import numpy as np
import pytest
from mvdiff_spheres import AZIMUTH, RES, SIZE, make, sphere
from mvdiff_spheres import home as home
from mvdiff_spheres import spheres as spheres
from PIL import Image
from runs import call

from mvdiff import train
from mvdiff.readers import Renderings, list_objects
from mvdiff.tools import data as tools
from mvdiff.training.split import split_objects

# ------------------------------------------------------------------------------ convert


@pytest.mark.parametrize("alpha", [True, False])
def test_photographs_of_a_turntable_become_views(tmp_path, alpha, capfd):
    """16 of them and masks, cut out by alpha or by the plain ground; 2 stands before 10."""
    (tmp_path / "photos" / "ball").mkdir(parents=True)
    for number in range(16):
        view = sphere(22.5 * number)
        mask = view["mask"][..., None]
        picture = np.where(mask > 0, view["rgb"], 255).astype(np.uint8)
        if alpha:
            picture = np.dstack([picture, mask])
        Image.fromarray(picture).save(tmp_path / "photos" / "ball" / f"{number}.png")
        mask = Image.fromarray(view["mask"])
        if alpha:  # told by its name, else by its single channel
            mask.convert("RGB").save(tmp_path / "photos" / "ball" / f"{number}_mask.png")
        else:
            mask.save(tmp_path / "photos" / "ball" / f"{number}b.png")
    (tmp_path / "photos" / "ball" / "16.dng").write_bytes(b"")
    words = ("convert", tmp_path / "photos", tmp_path / "out", "--resolution", SIZE, "--clockwise")
    assert call(tools.main, *words) == 0
    output = capfd.readouterr().out
    count = "16 masks or depth maps" if alpha else "masks or depth maps: 16"
    assert f"ball: skipped {count}, such as 0" in output
    assert "ball: skipped 1 image (first: 16.dng" in output
    for view in ("front", "right", "back", "left"):
        got = np.asarray(Image.open(tmp_path / "out/bal/ball" / f"rgb_000_{view}.png")).astype(int)
        assert got[SIZE // 2, SIZE // 2, 3] == 255 and got[0, 0, 3] == 0
        truth = sphere(AZIMUTH[view])
        error = np.abs(got - np.dstack([truth["rgb"], truth["mask"]]))
        assert error[20:28, 20:28].max() < 12
    words = ("check", tmp_path / "out", "--out", tmp_path / "sheet.png", "--resolution", RES)
    assert call(tools.main, *words, "--pred_type", "color") == 0
    for number in range(9):
        (tmp_path / "photos" / "ball" / f"{number}.png").unlink()
    masks = tmp_path / "photos" / "stencil"
    masks.mkdir()
    for number in range(8):
        Image.fromarray(sphere(0)["mask"]).save(masks / f"{number}.png")
    bad = tools.convert(tmp_path / "photos", tmp_path / "few", 32, clockwise=True)
    assert "ball: found 7" in bad[0]
    assert "stencil/0.png" in bad[1] and "mask" in bad[1]


@pytest.mark.parametrize("clockwise", [True, False])
def test_views_of_a_turntable_are_chosen_by_its_direction_and_framed_alike(tmp_path, clockwise):
    """Seen from above, a clockwise table turns the object's right side to the camera first."""
    (tmp_path / "in").mkdir()
    for number in range(8):
        pixels = np.zeros((50, 70, 4), np.uint8)
        pixels[10 + 4 * (number > 0) : 28, 40:64] = (30 * number, 90, 200, 255)
        Image.fromarray(pixels).save(tmp_path / f"in/{number}.png")
    tools.convert_object(tmp_path / "in", tmp_path / "out", 32, clockwise)
    for view, degrees in AZIMUTH.items():
        number = (degrees if clockwise else -degrees) // 45 % 8
        wanted = np.zeros((32, 32, 4), np.uint8)  # all views together fill three quarters of it
        wanted[7 + 4 * (number > 0) : 25, 4:28] = (30 * number, 90, 200, 255)
        assert np.array_equal(Image.open(tmp_path / f"out/rgb_000_{view}.png"), wanted)


def write_turntable(folder) -> None:
    """Eight photographs of a sphere, with alpha."""
    folder.mkdir(parents=True)
    for number in range(8):
        view = sphere(45 * number)
        Image.fromarray(np.dstack([view["rgb"], view["mask"]])).save(folder / f"{number}.png")


def test_the_current_folder_is_converted_under_its_name(tmp_path, monkeypatch):
    write_turntable(tmp_path / "ball")
    monkeypatch.chdir(tmp_path / "ball")
    assert call(tools.main, "convert", ".", tmp_path / "out", "--resolution", RES) == 0
    assert list(list_objects(tmp_path / "out")) == ["ball"]


def test_a_rerun_with_a_damaged_object_holds_out_the_same_ones(tmp_path):
    photos, out = tmp_path / "photos", tmp_path / "out"
    for name in ("ant", "bee", "cat"):
        write_turntable(photos / name)
    tools.convert(photos, out, 16, False)
    (photos / "cat/0.png").write_bytes(b"")
    assert len(tools.convert(photos, out, 16, False)) == 1
    cfg = train.parse([f"data.root={out}", "val.objects=1"])
    assert [list(names) for names in split_objects(cfg)] == [["ant", "bee"], ["cat"]]


@pytest.mark.parametrize("count", [7, 8, 9, 16, 30, 35, 36, 37])
def test_a_view_is_at_most_5_degrees_off(count, tmp_path):
    (tmp_path / "cup").mkdir()
    for number in range(count):
        pixels = np.zeros((16, 16, 4), np.uint8)
        pixels[4:12, 4:12] = (number, 90, 200, 255)
        Image.fromarray(pixels).save(tmp_path / f"cup/{number}.png")
    bad = tools.convert(tmp_path / "cup", tmp_path / "out", 16, clockwise=True)
    if count in (7, 9, 30, 35):
        assert str(tmp_path / "cup") in bad[0] and not list(tmp_path.glob("out/cup/cup/*"))
    else:
        number = np.array(Image.open(tmp_path / "out/cup/cup/rgb_000_front_right.png"))[8, 8, 0]
        assert not bad and abs(360 * int(number) / count - 45) <= 5


# ------------------------------------------------------------------------- prepare, pack and index


@pytest.mark.expensive
def test_prepared_and_packed_objects_give_the_same_samples(spheres, tmp_path):
    options = {"background": "random", "augment": True}
    prepared = tmp_path / "prepared"
    assert tools.prepare(make(spheres), prepared) == []
    for source in (spheres, prepared):
        packed = tmp_path / f"{source.name}_packed"
        assert call(tools.main, "pack", source, packed) == 0
        for place in (source, packed):
            dataset = make(place, **options)
            assert list(dataset.names) == list(list_objects(spheres))
            for position in range(5):
                a, b = make(spheres, **options).read(position), dataset.read(position)
                assert all(np.array_equal(a[name], b[name]) for name in a)
    with pytest.raises(ValueError, match="was prepared with"):
        make(prepared, resolution=2 * RES)
    file = prepared / "bbb1.npy"
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(ValueError, match=r"bbb1\.npy: .* readable"):
        make(prepared).load("bbb1", np.random.default_rng(0))
    np.save(file, np.load(prepared / "aaa0.npy").astype(np.float32))
    with pytest.raises(ValueError, match=r"bbb1.npy: float32"):
        make(prepared).load("bbb1", np.random.default_rng(0))


def test_index_lists_the_objects_anew(home, capsys):
    for count in (5, 4):
        assert call(tools.main, "index", home) == 0
        assert f"{count} objects" in capsys.readouterr().out
        shutil.rmtree(home / "eee" / "eee4", ignore_errors=True)


def test_a_prepared_set_appears_whole_or_not_at_all(spheres, tmp_path):
    out, as_prepared = tmp_path / "out", Renderings.as_prepared

    def until_the_third(renderings, name):
        if name == "ccc2":
            raise KeyboardInterrupt
        return as_prepared(renderings, name)

    interrupted = mock.patch.object(Renderings, "as_prepared", until_the_third)
    with interrupted, pytest.raises(KeyboardInterrupt):
        tools.prepare(make(spheres), out)
    assert not out.exists()
    assert tools.prepare(make(spheres), out) == []
    assert list(list_objects(out)) == list(list_objects(spheres))
    with interrupted, pytest.raises(KeyboardInterrupt):  # a finished set stays as it is
        tools.prepare(make(spheres, resolution=16), out)
    assert make(out).read(0)["rgba"].shape == make(spheres).read(0)["rgba"].shape
