"""A header that names the columns of a point table is used; no column is guessed."""

from itertools import permutations, product

import pytest

from common.files.cameras import read_camera
from common.files.tables import read_table
from pi3.tools.captures import TRAJECTORY

POINTS = [[0, 60.5, 40], [2, 30, 70]]
SILENT = {
    "a note in one row": "0,60.5,40,tip of the nose\n2,30,70\n",
    "empty last column": "point,frame,x,y,comment\n7,0,60.5,40,\n8,2,30,70,\n",
    "two empty columns": "y;x;frame;note;by\n40;60,5;0;;\n70;30;2;;\n",
    "last cells left out": "point,frame,x,y,comment\n7,0,60.5,40\n8,2,30,70\n",
    "in a comment": "# point,frame,x,y,comment\n7,0,60.5,40,\n8,2,30,70,\n",
    "units between spaces": "x (px) y (px) frame\n60.5 40 0\n30 70 2\n",
    "index of R": '"frame","x","y"\n"1",0,60.5,40\n"2",2,30,70\n',
    "row names of R": '"frame","x","y"\n"a",0,60.5,40\n"b",2,30,70\n',
    "a comma and a space": "frame, x, y\n0, 60.5, 40\n2, 30, 70\n",
    "a title above tabs": "Points of clip 3\npoint\tframe\tx\ty\n0\t0\t60.5\t40\n1\t2\t30\t70\n",
    "a note in the header": "# frame, y, x (pixels, from top left)\n0,40,60.5\n2,70,30\n",
    "a comment in the same order": "# points (frame, x, y)\n0,60.5,40\n2,30,70\n",
    "synonyms": "y_px,x_px,query_frame\n40,60.5,0\n70,30,2\n",
    "a heading": "Points of clip 3,,,\n0,60.5,40,\n2,30,70,\n",
    "a remark after a row": "0,60.5,40  # nose\n2,30,70\n",
    "units of other columns": "frame,x (px),y (px),pos_x (m)\n0,60.5,40,1.1\n2,30,70,0.3\n",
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


@pytest.mark.parametrize("kind", SILENT)
def test_a_clear_table_is_read_without_a_warning(kind, tmp_path, capsys):
    assert read(tmp_path, SILENT[kind]) == POINTS
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("kind", UNCLEAR)
def test_a_table_that_needs_a_guess_is_refused(kind, tmp_path):
    with pytest.raises(ValueError, match=r"points\.csv"):
        read(tmp_path, UNCLEAR[kind])


def test_the_header_rows_of_trackmate_get_a_remedy(tmp_path):
    text = "LABEL,POSITION_X,POSITION_Y,FRAME\nLabel,X,Y,Frame\nLabel,X,Y,Frame\n"
    with pytest.raises(ValueError, match="one header row"):
        read(tmp_path, text + ",(micron),(micron),\nID1,60.5,40,0\nID2,30,70,2\n")


# ------------------------------------------------------------------------------ headers in comments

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


NO_HEADERS = {
    "prose": "Points\n# clicked in the first frame\n0,60.5,40\n2,30,70\n",
    "prose with a word for each column": "Points\n# clicked by Anna\n0,60.5,40\n2,30,70\n",
    "a sentence": "# x grows to the right, y down\n#\n0,60.5,40\n2,30,70\n",
    "below the data": "0,60.5,40\n2,30,70\n# x,y,frame\n",
    "inside the data": "0,60.5,40\n# x,y,frame\n2,30,70\n",
    "above a header": "# x and y of each frame\ny,frame,x\n40,0,60.5\n70,2,30\n",
    "below a header": "y,frame,x\n# x and y of each frame\n40,0,60.5\n70,2,30\n",
}


@pytest.mark.parametrize("kind", NO_HEADERS)
def test_other_comments_do_not_name_the_columns(kind, tmp_path, capsys):
    assert read(tmp_path, NO_HEADERS[kind]) == POINTS
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("kind", AROUND)
def test_a_trajectory_is_read_by_its_commented_header(kind, tmp_path, capsys):
    above, below = AROUND[kind]
    rows = "10.5 0.8 0.2 0.4 -0.4 1 2 3\n11.5 0.4 0.8 -0.2 0.4 4 5 6\n"
    path = tmp_path / "groundtruth.txt"
    path.write_text(f"{above}# timestamp qw qx qy qz tx ty tz\n{below}{rows}")
    expected = [[10.5, 1, 2, 3, 0.2, 0.4, -0.4, 0.8], [11.5, 4, 5, 6, 0.8, -0.2, 0.4, 0.4]]
    assert read_table(path, 8, TRAJECTORY).tolist() == expected
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("kind", AROUND)
def test_a_camera_is_read_by_its_commented_header(kind, tmp_path):
    above, below = AROUND[kind]
    path = tmp_path / "intrinsics.txt"
    for separator in " ,;\t":
        header, row = (it.replace(" ", separator) for it in ("cx cy fx fy", "320 240.5 500 501"))
        path.write_text(f"{above}# {header}\n{below}{row}\n")
        assert read_camera(path).K.tolist() == [[500, 0, 320], [0, 501, 240.5], [0, 0, 1]]


@pytest.mark.parametrize(
    "header", ["Camera\ncx cy fx fy", "## CX CY FX FY", "# columns: cx cy fx fy (px)"]
)
def test_other_spellings_of_a_cameras_header(header, tmp_path):
    path = tmp_path / "intrinsics.txt"
    path.write_text(f"{header}\n320 240.5 500 501\n")
    assert read_camera(path).K.tolist() == [[500, 0, 320], [0, 501, 240.5], [0, 0, 1]]


def test_the_header_of_a_camera_wins_over_a_comment(tmp_path):
    path = tmp_path / "intrinsics.txt"
    path.write_text("# cx cy fx fy\nfy fx cy cx\n501 500 240.5 320\n")
    assert read_camera(path).K.tolist() == [[500, 0, 320], [0, 501, 240.5], [0, 0, 1]]
