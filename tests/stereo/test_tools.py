"""stereo/tools/data.py: convert, check, recode and textures."""

import re
from pathlib import Path
from unittest import mock

import cv2
import invariances
import numpy as np
import pytest
from runs import call, script
from stereo_pairs import open_set, put_form, put_middlebury, rendered, write_pairs, write_parts
from stereo_pairs import three as three
from stereo_trees import of_right_view, put, random_pair

from common.files import storage
from common.files.images import write_image
from stereo.codec import read_disparity
from stereo.readers import list_pairs, original_names, read_truth, read_views
from stereo.tools import data as tools
from stereo.tools.textures import textured_pair

pytestmark = pytest.mark.usefixtures("run_opencv_once")


def test_images_without_a_partner_are_faults(three, capsys):
    (three / "right/rgb/0001.png").unlink()
    (three / "left/disparity/0002.png").unlink()
    for words in (("check", "--out", three / "sheet.png"), ("convert", three.parent / "out")):
        assert call(tools.main, words[0], three, *words[1:]) == 1
        output = capsys.readouterr().out
        assert "left/rgb/0001.png: no right image" in output
        assert "left/rgb/0002.png: no disparities" in output
        assert re.search(r"problems? in 3 pairs", output)
    (source,) = open_set(three)
    assert ": 1 pair" in str(source) and "WARNING: skipped 2 (first: " in str(source)
    (source,) = open_set(three, exclude=["0001", "0002"])
    assert "WARNING" not in str(source)


@pytest.mark.expensive
def test_convert_recode_and_check(tmp_path, capsys):
    left, right, d = textured_pair(np.random.default_rng(0))
    for scene in ("broken", "whole"):
        put_middlebury(tmp_path / "in" / scene, left, right, d)
    put(tmp_path / "in" / "broken" / "im1.png", b"")
    assert call(tools.main, "convert", tmp_path / "in", tmp_path / "out") == 1
    output = capsys.readouterr().out
    assert "broken/im1.png" in output and "1 problem in 2 pairs" in output
    assert (tmp_path / "out" / "names.txt").read_text() == "000001 whole\n"
    (pair,) = list_pairs(tmp_path / "out", "folder")
    assert np.abs(read_truth(pair) - d).max() < 0.0006 and np.array_equal(read_views(pair)[0], left)

    assert call(tools.main, "recode", pair.disparity, tmp_path / "plain.npy") == 0
    assert call(tools.main, "recode", tmp_path / "plain.npy", tmp_path / "again.png") == 0
    assert np.array_equal(np.load(tmp_path / "plain.npy"), read_truth(pair))
    assert np.array_equal(read_disparity(tmp_path / "again.png", "fsd"), read_truth(pair))

    put(tmp_path / "grey.png", np.uint8([[0, 2, 0], [4, 0, 0]])[..., None].repeat(3, -1))
    call(tools.main, "recode", tmp_path / "grey.png", tmp_path / "a.pfm", "--codec", "div:2")
    stored = cv2.imread(str(tmp_path / "a.pfm"), cv2.IMREAD_UNCHANGED)
    assert stored.tolist() == [[np.inf, 1, np.inf], [2, np.inf, np.inf]]

    sheet = tmp_path / "sheet.png"
    assert call(tools.main, "check", tmp_path / "out", "--out", sheet) == 0
    assert cv2.imread(str(sheet)) is not None
    wrong = ("check", tmp_path / "in/whole", "--codec", "div:2", "--out", sheet)
    assert call(tools.main, *wrong) == 1
    assert "codec: value" in capsys.readouterr().out


@pytest.mark.expensive
@pytest.mark.parametrize("codec, factor, offset", [("pfm", 1, 3), ("pfm*0.01", 0.01, 0)])
def test_convert_keeps_the_truth_of_each_view(codec, factor, offset, tmp_path):
    """Also where it is too small for the steps of a PNG."""
    _, right, d = random_pair(0)
    put_form(tmp_path / "in", "sceneflow")
    words = "--format", "sceneflow", "--codec", codec, "--x_offset", offset
    call(tools.main, "convert", tmp_path / "in", tmp_path / "out", *words)
    (pair,) = list_pairs(tmp_path / "out")
    assert np.array_equal(read_views(pair)[1][:, : 40 - offset], right[:, offset:])
    moved = np.pad(of_right_view(d)[:, offset:], ((0, 0), (0, offset)))
    for side, truth in {"left": d, "right": moved}.items():
        wanted = np.where(truth > 0, factor * truth + offset, 0)
        assert np.abs(read_truth(pair, side) - wanted).max() < 0.0006 * factor


def test_random_textures_match_everywhere():
    for seed in range(4):
        left, right, d = textured_pair(np.random.default_rng(seed))
        assert left.shape == right.shape == (96, 128, 3) and d.min() >= 1 and d.max() <= 24
        rows, columns = np.mgrid[:96, :128].astype(np.float32)
        for wrong in (0, 2):
            match = columns - d + wrong
            moved = cv2.remap(right.astype(np.float32), match, rows, cv2.INTER_LINEAR)
            difference = np.abs(moved - left)[(match >= 0) & (match < 127)].mean()
            assert difference > 20 if wrong else difference < 1


def test_the_pairs_that_textures_writes_pass_the_check(tmp_path):
    assert call(tools.main, "textures", tmp_path / "set", "--pairs", 2) == 0
    assert len(list_pairs(tmp_path / "set")) == 2
    words = "check", tmp_path / "set", "--format", "folder", "--out", tmp_path / "sheet.png"
    assert call(tools.main, *words) == 0


def test_data_sets_are_not_written_over(three):
    before = {path: path.read_bytes() for path in three.rglob("*.png")}
    for words in (("convert", three, three), ("textures", three, "--pairs", 1)):
        with pytest.raises(FileExistsError, match=three.name):
            call(tools.main, *words)
    truth = three / "left/disparity/0000.png"
    with pytest.raises(FileExistsError, match=truth.name):
        call(tools.main, "recode", truth, truth)
    assert before == {path: path.read_bytes() for path in three.rglob("*.png")}


# ------------------------------------------------------------------------------ converting again


@pytest.mark.parametrize("val, held", [(0, "val/a val/b"), (1, "val/a val/b"), (3, None)])
def test_convert_keeps_the_split_of_its_source(val: int, held: str | None, tmp_path: Path):
    source = write_parts(tmp_path / "in", "train", "val", "test")
    for _ in range(2):
        assert tools.convert(list_pairs(source), str(tmp_path / "out"), val) == []
        names = [list(original_names(tmp_path / "out" / it).values()) for it in ("train", "val")]
        assert names[1] == (held or "train/b val/a val/b").split()
        assert sorted(names[0] + names[1]) == ["train/a", "train/b", "val/a", "val/b"]


def names_in(folder):
    return (folder / "names.txt").read_text().split()[1::2]


def test_a_source_inside_an_unfinished_set_is_converted(tmp_path):
    write_pairs(tmp_path / "raw", "01234")
    put(tmp_path / storage.UNFINISHED, b'"0"\n')  # as a kill leaves it
    with pytest.raises(ValueError, match="unfinished"):
        list_pairs(tmp_path / "raw")
    assert call(tools.main, "convert", tmp_path / "raw", tmp_path) == 0
    assert len(names_in(tmp_path)) == 5 and not (tmp_path / storage.UNFINISHED).exists()


def test_a_convert_with_nothing_to_do_decodes_nothing_but_repeats_a_fault(tmp_path):
    left, right, truth, _ = rendered((160, 240))
    tools.write_pair(tmp_path / "in", "0", [left, right], [truth / 4])
    convert = lambda: tools.convert(list_pairs(tmp_path / "in"), tmp_path / "out")
    (fault,) = convert()
    with mock.patch("cv2.imdecode", wraps=cv2.imdecode) as decode:
        assert convert() == [fault] and not decode.called
        tools.write_pair(tmp_path / "in", "0", [left, right], [truth])
        assert convert() == [] and decode.called


def test_a_pair_that_is_damaged_later_keeps_its_conversion(tmp_path):
    pairs = list_pairs(write_pairs(tmp_path / "in", "01234"))
    tools.convert(pairs, tmp_path / "out")
    files = lambda: {it: it.read_bytes() for it in tmp_path.glob("out/[lrn]*/**/*.*")}
    before = files()
    (tmp_path / "in/left/disparity/1.png").write_bytes(b"damaged")
    for _ in range(2):
        (fault,) = tools.convert(pairs, tmp_path / "out")
        assert "disparity/1.png" in fault and "--overwrite" in fault
        assert files() == before and len(before) == 15 and len(names_in(tmp_path / "out")) == 5


def test_a_set_can_be_replaced_and_then_made_from_its_first_source_again(tmp_path):
    first = list_pairs(write_pairs(tmp_path / "first", "01234"))
    left, right, truth = random_pair(9)
    tools.write_pair(tmp_path / "second", "other", [left, right], [truth])
    tools.convert(first, tmp_path / "out")
    tools.convert(list_pairs(tmp_path / "second"), tmp_path / "out", overwrite=True)
    assert names_in(tmp_path / "out") == ["other"]
    tools.convert(first, tmp_path / "out", overwrite=True)
    numbered = (tmp_path / "out/names.txt").read_text()
    assert tools.convert(first, tmp_path / "out") == []
    assert (tmp_path / "out/names.txt").read_text() == numbered and numbered.count("\n") == 5


@pytest.mark.expensive
def test_a_damaged_held_out_pair_moves_no_other_into_its_place(tmp_path):
    pairs = list_pairs(write_pairs(tmp_path / "in", "01234"))
    tools.convert(pairs, tmp_path / "out", val=2)
    (tmp_path / "in/left/rgb/4.png").write_bytes(b"damaged")
    assert len(tools.convert(pairs, tmp_path / "out", val=2, overwrite=True)) == 1
    names = lambda part: names_in(tmp_path / "out" / part)
    assert (names("train"), names("val")) == (["0", "1", "2"], ["3"])


# ------------------------------------------------------------------------ --val, and extreme values


@pytest.mark.expensive
def test_pairs_are_held_out(tmp_path):
    for scene in ("a", "b"):
        for number in range(2):
            pair = textured_pair(np.random.default_rng(number), (32, 64), 8)
            tools.write_pair(tmp_path / "in" / scene, f"{number}", pair[:2], pair[2:])
    words = ("convert", tmp_path / "in", tmp_path / "out", "--val", 1)
    assert call(tools.main, *words) == 0
    for part, scene in (("train", "a"), ("val", "b")):
        names = (tmp_path / "out" / part / "names.txt").read_text().split()[1::2]
        assert len(names) == 2 and all(name.startswith(scene) for name in names)
        assert len(list_pairs(tmp_path / "out" / part)) == 2


@pytest.mark.expensive
def test_pairs_in_folders_of_their_own_are_scenes(tmp_path, capsys):
    """As in Middlebury's and ETH3D's data: one is held out, and no warning is due."""
    for seed, scene in enumerate("abc"):
        left, right, disparity = textured_pair(np.random.default_rng(seed), (32, 64), 8)
        write_image(tmp_path / "in" / scene / "im0.png", left)
        write_image(tmp_path / "in" / scene / "im1.png", right)
        np.save(tmp_path / "in" / scene / "disp0.npy", disparity)
    words = ("convert", tmp_path / "in", tmp_path / "out", "--val", 1)
    assert call(tools.main, *words) == 0
    assert "WARNING" not in capsys.readouterr().out
    assert (tmp_path / "out" / "val" / "names.txt").read_text() == "000000 c\n"


SMALL_ROOM = invariances.Change(size=(128, 96), focal=(110.0, 110.0))


@pytest.mark.expensive
def test_disparities_just_below_the_width_are_converted(tmp_path):
    for path in (invariances.write_pairs(tmp_path / "in", SMALL_ROOM) / "disparity").iterdir():
        disparity = np.load(path)
        disparity[0, -1] = 127.9999
        np.save(path, disparity)
    assert "0 problems in 2 pairs" in script(
        "stereo/tools/data.py", "convert", tmp_path / "in", tmp_path / "out"
    )
