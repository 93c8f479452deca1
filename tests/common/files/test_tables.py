"""common/files/tables.py: tables, poses and lists of names, as people and their programs write
them. A header names the columns, and no column is guessed.
"""

import csv
import json
import time
import timeit
from itertools import permutations, product
from pathlib import Path

import numpy as np
import pytest

from common.files.tables import kept_rows, read_names, read_pose, read_table
from common.tools.check import write_names
from common.tools.results import write_results
from pi3.tools.captures import TRAJECTORY

POINTS = [[0, 60.5, 40], [2, 30, 70]]
CLEAR = {
    "plain": "0,60.5,40\n2,30,70\n",
    "tabs": "0\t60.5\t40\n2\t30\t70",
    "quoted, with names": 'frame,x,y,name\n"0","60.5","40","paw 1"\n"2","30","70","ear"\n',
    "german": "\ufeffBild;x;y\r\n0;60,5;40\r\n\r\n2;30;70\r\n;;\r\n",
    "decimal commas and tabs": "frame\tx\ty\n0\t60,5\t40,0\n2\t30\t70\n",
    "a title": "Points of clip 3\n\nframe,x,y\n0,60.5,40\n2,30,70\n",
    "a title with numbers first": "3 points\n;;\nframe;x;y\n0;60.5;40\n2;30;70\n",
    "decimal commas in every number": "frame;x;y\n0;60,500;40,000\n2;30,000;70,000\n",
    "a title alone": "Points of clip 3,,\n0,60.5,40\n2,30,70\n",
    "a spreadsheet": "Points of clip 3,,\n,,\nframe , x , y\n 0 , 60.5 , 40 \n 2 , 30 , 70\n,,",
    "rows and columns": "id,row,column,frame_index\n7,40,60.5,0\n8,70,30,2\n",
    "a frame and a time": "time,frame,x,y\n0.0,0,60.5,40\n0.12,2,30,70\n",
    "pandas": ",frame,x,y\n0,0,60.5,40\n1,2,30,70\n",
    "pandas, printed": "   frame     x   y\n0      0  60.5  40\n1      2  30.0  70\n",
    "beside a date": "frame;x;y;date\n0;60,5;40;22.12.2026\n2;30;70;22.12.2026\n",
    "names first": "left paw,0,60.5,40\nnose,2,30,70\n",
    "units": "score,frame,x (px),y [px]\n,0,60.5,40\n1,2,30,70\n",
    "lines in one cell": '"frame,x,y"\n"0,60.5,40"\n"2,30,70"\n',
    "units in a row": "x;y;frame\n[px];[px];-\n60,5;40;0\n30;70;2\n",
    "commas in names": 'what,frame,x,y\n"paw, left",0,60.5,40\n"nose",2,30,70\n',
    "separators at the ends": "frame;x;y\n0;60,5;40;\n2;30;70;\n",
    "units in a comment": "# frame, y (px), x (px)\n0, 40, 60.5\n2, 70, 30",
    "a comment of three words": "# my own points\n0 60.5 40\n2 30 70\n",
    "names in prose": "# per frame: x and y\n0 60.5 40\n2 30 70",
    "a note in one row": "0,60.5,40,tip of the nose\n2,30,70\n",
    "empty last column": "point,frame,x,y,comment\n7,0,60.5,40,\n8,2,30,70,\n",
    "two empty columns": "y;x;frame;note;by\n40;60,5;0;;\n70;30;2;;\n",
    "last cells left out": "point,frame,x,y,comment\n7,0,60.5,40\n8,2,30,70\n",
    "in a comment": "# point,frame,x,y,comment\n7,0,60.5,40,\n8,2,30,70,\n",
    "units between spaces": "x (px) y (px) frame\n60.5 40 0\n30 70 2\n",
    "index of R": '"frame","x","y"\n"1",0,60.5,40\n"2",2,30,70\n',
    "row names of R": '"frame","x","y"\n"a",0,60.5,40\n"b",2,30,70\n',
    "a title above tabs": "Points of clip 3\npoint\tframe\tx\ty\n0\t0\t60.5\t40\n1\t2\t30\t70\n",
    "a note in the header": "# frame, y, x (pixels, from top left)\n0,40,60.5\n2,70,30\n",
    "a comment in the same order": "# points (frame, x, y)\n0,60.5,40\n2,30,70\n",
    "synonyms": "y_px,x_px,query_frame\n40,60.5,0\n70,30,2\n",
    "a heading": "Points of clip 3,,,\n0,60.5,40,\n2,30,70,\n",
    "a remark after a row": "0,60.5,40  # nose\n2,30,70\n",
    "units of other columns": "frame,x (px),y (px),pos_x (m)\n0,60.5,40,1.1\n2,30,70,0.3\n",
}


NO_HEADERS = {  # comments that do not name the columns
    "prose": "Points\n# clicked in the first frame\n0,60.5,40\n2,30,70\n",
    "prose with a word for each column": "Points\n# clicked by Anna\n0,60.5,40\n2,30,70\n",
    "a sentence": "# x grows to the right, y down\n#\n0,60.5,40\n2,30,70\n",
    "below the data": "0,60.5,40\n2,30,70\n# x,y,frame\n",
    "inside the data": "0,60.5,40\n# x,y,frame\n2,30,70\n",
    "above a header": "# x and y of each frame\ny,frame,x\n40,0,60.5\n70,2,30\n",
    "below a header": "y,frame,x\n# x and y of each frame\n40,0,60.5\n70,2,30\n",
}
UNCLEAR = {
    "micrometres": "frame,x (µm),y (µm)\n0,60.5,40\n2,30,70\n",
    "millimetres": "frame,POSITION_X [mm],POSITION_Y [mm]\n0,60.5,40\n2,30,70\n",
    "a row of units": "frame,x,y\n,mm,mm\n0,60.5,40\n2,30,70\n",
    "per cent": "# frame, x (%), y (%)\n0,60.5,40\n2,30,70\n",
    "a unit below a title": "Points\n# x (mm), y (mm), frame\n60.5,40,0\n30,70,2\n",
    "four columns": "0,0,60,40\n1,0,30,70\n",
    "an unnamed first column": "frame,x,y\n9,0,60.5,40\n5,2,30,70\n",
    "an unnamed last column": "frame,x,y\n0,60.5,40,1\n2,30,70,1\n",
    "two unnamed columns": "point,frame,x,y\n7,0,60.5,40,1,1\n8,2,30,70,1,1\n",
    "a name too many": "x y frame comment\n(px) (px) (n) (text)\n0 60.5 40\n2 30 70\n",
    "unknown names": "nose_x,nose_y,frame,comment\n0,60.5,40,\n2,30,70,\n",
    "a name of two words": "frame number x y score\n0 60.5 40 0.9\n2 30 70 0.8\n",
    "unknown names in a comment": "Points\n# nose_x,nose_y,frame\n0,60.5,40\n2,30,70\n",
    "another order in prose": "Points\n# columns: x y frame\n0,60.5,40\n2,30,70\n",
    "a comment against the header": "# x,y,frame\ny,frame,x\n40,0,60.5\n70,2,30\n",
    "a name of two words in a comment": "# frame number y x\n0 2 1\n",
    "two comments": "# x,y,frame\n# y,frame,x\n40,0,60.5\n70,2,30\n",
    "two decimal marks": "frame;x;y\n0;60,5;40\n2;30.5;70\n",
    "thousands": 'frame,x,y\n0,"1,320",40\n2,30,70\n',
    "a dot for thousands": "frame;x;y\n0;100,5;80\n3;1.200;40\n",
    "thousands and decimals": "frame;x;y\n0;1.320,5;40\n2;30;70\n",
}


def read(tmp_path, text):
    path = tmp_path / "points.csv"
    path.write_text(text, encoding="utf-8")
    return read_table(path, 3, ("frame", "x", "y")).tolist()


@pytest.mark.parametrize("kind", CLEAR | NO_HEADERS)
def test_a_clear_table_is_read_without_a_warning(kind, tmp_path, capsys):
    assert read(tmp_path, (CLEAR | NO_HEADERS)[kind]) == POINTS
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("kind", UNCLEAR)
def test_a_table_that_needs_a_guess_is_refused(kind, tmp_path):
    with pytest.raises(ValueError, match=r"points\.csv"):
        read(tmp_path, UNCLEAR[kind])


@pytest.mark.parametrize(
    "text, message",
    [
        ("index,axis-0,axis-1,axis-2\n0,0,80.5,300.5\n1,0,150,200\n", "index,axis-0"),
        ("id,x,y,score\n0,0,80.5,300.5\n1,0,150,200\n", "id,x,y,score"),
        ("frame,x,y,x\n0,0,80.5,300.5\n1,0,150,200\n", "frame,x,y,x"),
        (  # TrackMate
            "LABEL,POSITION_X,POSITION_Y,FRAME\nLabel,X,Y,Frame\nLabel,X,Y,Frame\n"
            ",(micron),(micron),\nID1,60.5,40,0\nID2,30,70,2\n",
            "one header row",
        ),
    ],
)
def test_an_unusable_header_is_named(text, message, tmp_path):
    with pytest.raises(ValueError, match=rf"points\.csv.*{message}"):
        read(tmp_path, text)


@pytest.mark.parametrize(
    "text, message",
    [
        ("x y z\n0 1O0 2\n0 1 2\n", "line 2: .*'1O0'"),  # a typing error is no header
        ("0 1 2\n0 x 2\n", "line 2: .*'x'"),
        ("frame;x;y\n0;60\n1;1;2\n2;1;2", "line 2"),  # a short row is no title
        ("\n0;60\n1;1;2\n2;1;2", "line 2"),
        *(
            (f"frame;x;y\n0;1;2\n{row}\n1;1;2\n", "line 3")
            for row in ("#DIV/0!;1;2", "3;1", ";1;2", "3;1;2;4")
        ),
    ],
)
def test_a_faulty_row_is_named(text, message, tmp_path):
    (tmp_path / "a.txt").write_text(text)
    with pytest.raises(ValueError, match=rf"a\.txt: {message}"):
        read_table(tmp_path / "a.txt", 3)


AROUND = {  # the lines above and below a commented header
    "a title": ("Tracked points\n", ""),
    "a title with numbers": ("Clip 3 of 12\n\n", ""),
    "a comment below": ("", "# clicked on Monday\n"),
    "all of them": ("# version 2\nTake 7\n# left camera\n", "#\n\n# 2 rows follow\n"),
}


@pytest.mark.parametrize("separator", [",", ";", "\t", " "])
@pytest.mark.parametrize("kind", AROUND)
def test_a_commented_header_counts_anywhere_above_the_data(kind, separator, tmp_path, capsys):
    above, below = AROUND[kind]
    headers = [("frame", "x", "y"), ("Frame", "x [px]", "y [px]"), ("t", "u (px)", "v (px)")]
    for names, order in product(headers, permutations(range(3))):
        header, *rows = (separator.join(str(row[i]) for i in order) for row in [names, *POINTS])
        text = f"{above}# {header}\n{below}" + "\n".join(rows)
        assert read(tmp_path, text) == POINTS, text
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(
    "header, row",
    [
        ("timestamp qw qx qy qz tx ty tz", "0 7 4 5 6 1 2 3"),
        ("time (s) x y z qw qx qy qz", "0 1 2 3 7 4 5 6"),
        ("ts (s) x y z qx qy qz qw", "0 1 2 3 4 5 6 7"),
        ("time (s) x y z rx ry rz rw", "0 1 2 3 4 5 6 7"),
    ],
)
def test_a_trajectory_is_read_by_its_commented_header(header, row, tmp_path, capsys):
    for number, (above, below) in enumerate([("", ""), *AROUND.values()]):
        path = tmp_path / f"{number}.txt"
        path.write_text(f"{above}# {header}\n{below}{row}\n")
        assert read_table(path, 8, TRAJECTORY).tolist() == [list(range(8))]
    assert capsys.readouterr().out == ""


@pytest.mark.expensive
@pytest.mark.parametrize("header", ["frame,x,y", "# frame, x, y"])
def test_a_long_table_costs_little_more_than_numpy_takes(header, tmp_path):
    points = np.random.default_rng(0).uniform(0, 900, (100_000, 3)).round(2)
    path = tmp_path / "points.csv"
    np.savetxt(path, points, "%.2f", ",", header=header, comments="")
    seconds = lambda read: min(timeit.repeat(read, timer=time.process_time, number=1, repeat=3))
    ours = lambda: read_table(path, 3, ("frame", "x", "y"))
    assert np.array_equal(ours(), points)
    assert seconds(ours) < 8 * seconds(lambda: np.loadtxt(path, delimiter=",", skiprows=1))


@pytest.mark.parametrize(
    ("text", "frame"),
    [
        (" ,Area,Mean,Min,Max,X,Y,Slice\n1,0,9,9,9,5,6,3\n", 2),
        ("X\tY\tSlice\n5\t6\t3\n", 2),
        (" ,X,Y,Ch,Slice,Frame\n1,5,6,1,7,3\n", 2),
        ("Area,Mean,Min,Max,X,Y,Frame\n0,9,9,9,5,6,3\n", 2),
        (",area,x,y,frame\n0,9,5,6,3\n", 3),  # pandas
        ("frame,slice,x,y\n3,7,5,6\n", 3),
        ("frame,time (s),x,y\n3,0.1,5,6\n", 3),
        ("slice,x,y\n0,5,6\n", "slice 0"),
        ("Time [s],x,y\n3,5,6\n", r"Time ?\[s\]"),
    ],
)
def test_frames_of_a_table_count_from_zero(text, frame, tmp_path):
    path = tmp_path / "Results.csv"
    path.write_text(text)
    if isinstance(frame, str):
        with pytest.raises(ValueError, match=frame):
            read_table(path, 3, ("frame", "x", "y"))
    else:
        assert read_table(path, 3, ("frame", "x", "y")).tolist() == [[frame, 5, 6]]


def test_a_pose_is_twelve_numbers_below_any_title(tmp_path):
    path = tmp_path / "a.txt"
    path.write_text("0 1 2\n0 x 2\n")
    with pytest.raises(ValueError, match=r"a\.txt.*got 5"):
        read_pose(path)
    path.write_text("Frame 12\n1 0 0 5 0 1 0 6 0 0 1 7")
    assert read_pose(path)[:, 3].tolist() == [5, 6, 7, 1]


# ------------------------------------------------------------------------------ lists of names


NAMES = ["=SUM(1)", "+1", "-a", "@a", "'=a", "a=1"]
CELLS = ["'=SUM(1)", "'+1", "'-a", "'@a", "''=a", "a=1"]


def test_text_in_a_score_table_is_no_formula(tmp_path):
    path = tmp_path / "scores.csv"
    write_results(path, {}, [{"pair": name, "=b": -1.5, "set": Path("=c")} for name in NAMES])
    header, *rows = csv.reader(path.read_text().splitlines())
    assert header == ["pair", "'=b", "set"]
    assert rows == [[cell, "-1.5", "'=c"] for cell in CELLS]
    assert read_names(path) == NAMES
    write_results(tmp_path / "scores.json", {"pair": NAMES[0]}, [])
    assert json.loads((tmp_path / "scores.json").read_text()) == {"pair": NAMES[0]}


@pytest.mark.parametrize("file, cells", [("bad.csv", CELLS), ("bad.txt", NAMES)])
def test_a_list_of_names_reads_back(file, cells, tmp_path):
    write_names(tmp_path / file, NAMES, as_json=False)
    assert list(csv.reader((tmp_path / file).read_text().splitlines())) == [[it] for it in cells]
    assert read_names(tmp_path / file) == NAMES


ODD = ["take #2", "take # 2", "#2", "hall, night", "hall;night", 'hall "b"', '"hall"', "scene"]
ODD += ["ends in a space "]


@pytest.mark.parametrize("file", ["bad.txt", "bad.csv"])
@pytest.mark.parametrize("name", ODD)
def test_a_written_list_excludes_its_scene_and_no_other(name, file, tmp_path):
    write_names(tmp_path / file, [name], as_json=False)
    assert kept_rows(["take", "hall", name, "night"], tmp_path / file) == [0, 1, 3]


LISTS = {
    "comments.txt": "# too dark\nKüche  # and blurred\n\nday/1\n".encode(),
    "ls.txt": "Küche/\n./day/1/\n".encode(),
    "windows.txt": ".\\Küche\r\nday\\1\r\n".encode("utf-16"),
    "excel.csv": "reason;scene\r\ndark;Küche\r\nblurred;day/1\r\n".encode("cp1252"),
    "scores.csv": "pair,epe\nKüche,3.5\nday/1,9\n".encode("utf-8-sig"),
    "tabs.txt": "Küche\tdark\nday/1\tblurred\n".encode(),
}


@pytest.mark.parametrize("file", LISTS)
def test_lists_as_people_and_their_programs_write_them(file, tmp_path):
    (tmp_path / file).write_bytes(LISTS[file])
    assert kept_rows(["day/1", "day/2", "Küche"], tmp_path / file) == [1]


@pytest.mark.parametrize("text", ["a.png\nb.png\n", "a\nb\n"], ids=["none", "all"])
def test_a_list_that_excludes_none_or_all_is_refused(text, tmp_path):
    (tmp_path / "bad.txt").write_text(text)
    with pytest.raises(ValueError, match=r"bad\.txt"):
        kept_rows(["a", "b"], tmp_path / "bad.txt")


def test_a_list_may_be_empty_or_name_the_scenes_of_other_sets_too(tmp_path):
    path = tmp_path / "bad.txt"
    path.write_text("")
    assert kept_rows(["a", "b"], path) == [0, 1]
    path.write_text("a\nother\n")
    assert kept_rows(["a", "b"], path) == [1]
    assert kept_rows(["b", "c"], path, is_shared=True) == [0, 1]
