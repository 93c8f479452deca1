"""A header that names the columns of a point table is used; a guess comes with a warning."""

from itertools import permutations, product

import pytest

from common.files.cameras import read_camera
from common.files.tables import read_table
from pi3.tools.captures import TRAJECTORY

POINTS = [[0, 60.5, 40], [2, 30, 70]]
SILENT = {
    "empty last column": "point,frame,x,y,comment\n7,0,60.5,40,\n8,2,30,70,\n",
    "two empty columns": "y;x;frame;note;by\n40;60,5;0;;\n70;30;2;;\n",
    "last cells left out": "point,frame,x,y,comment\n7,0,60.5,40\n8,2,30,70\n",
    "in a comment": "# point,frame,x,y,comment\n7,0,60.5,40,\n8,2,30,70,\n",
    "units between spaces": "x (px) y (px) frame\n60.5 40 0\n30 70 2\n",
    "index of R": '"frame","x","y"\n"1",0,60.5,40\n"2",2,30,70\n',
    "a heading": "Points of clip 3,,,\n0,60.5,40,\n2,30,70,\n",
    "unknown names": "frame,nose_x,nose_y,comment\n0,60.5,40,\n2,30,70,\n",
    "units of other columns": "frame,x (px),y (px),pos_x (m)\n0,60.5,40,1.1\n2,30,70,0.3\n",
}
GUESSED = {
    "x (µm)": "frame,x (µm),y (µm)\n0,60.5,40\n2,30,70\n",
    "POSITION_X [mm]": "frame,POSITION_X [mm],POSITION_Y [mm]\n0,60.5,40\n2,30,70\n",
    "x (mm)": "frame,x,y\n,mm,mm\n0,60.5,40\n2,30,70\n",
    "x (%)": "# frame, x (%), y (%)\n0,60.5,40\n2,30,70\n",
    "first 3 of 4 columns": "0,60.5,40,1\n2,30,70,1\n",
    "(unnamed), frame, x, y": "frame,x,y\n9,0,60.5,40\n5,2,30,70\n",
    "(unnamed), frame, x": "frame,x,y\n0,0,60.5,40\n2,2,30,70\n",
    "are read as frame": "x y frame comment\n(px) (px) (n) (text)\n0 60.5 40\n2 30 70\n",
    "point, frame, x, y, (unnamed)": "point,frame,x,y\n7,0,60.5,40,1,1\n8,2,30,70,1,1\n",
    "first columns": "nose_x,nose_y,frame,comment\n0,60.5,40,\n2,30,70,\n",
    "read as frame, x, y": "frame number x y score\n0 60.5 40 0.9\n2 30 70 0.8\n",
}


def read(tmp_path, text):
    path = tmp_path / "points.csv"
    path.write_text(text, encoding="utf-8")
    return read_table(path, 3, ("frame", "x", "y")).tolist()


@pytest.mark.parametrize("kind", SILENT)
def test_a_clear_table_is_read_without_a_warning(kind, tmp_path, capsys):
    assert read(tmp_path, SILENT[kind]) == POINTS
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("named", GUESSED)
def test_a_guess_is_named(named, tmp_path, capsys):
    assert read(tmp_path, GUESSED[named]) == POINTS
    said = capsys.readouterr().out
    assert "WARNING" in said and named in said.replace(str(tmp_path), "")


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


def test_the_unit_in_a_commented_header_below_a_title_is_checked(tmp_path, capsys):
    assert read(tmp_path, "Points\n# x (mm), y (mm), frame\n60.5,40,0\n30,70,2\n") == POINTS
    assert "the column x (mm) is read as pixels" in capsys.readouterr().out


NO_HEADERS = {
    "prose": "Points\n# x and y of each frame\n0,60.5,40\n2,30,70\n",
    "prose with a word for each column": "Points\n# y per frame\n0,60.5,40\n2,30,70\n",
    "a sentence": "# x grows to the right, y down, frame 0 is first\n#\n0,60.5,40\n2,30,70\n",
    "below the data": "0,60.5,40\n2,30,70\n# x,y,frame\n",
    "inside the data": "0,60.5,40\n# x,y,frame\n2,30,70\n",
    "above a header": "Points\n# x,y,frame\ny,frame,x\n40,0,60.5\n70,2,30\n",
    "below a header": "y,frame,x\n# x,y,frame\n40,0,60.5\n70,2,30\n",
    "below a longer header": "Clip 3\nframe,x,y,note\n# x y frame\n0,60.5,40\n2,30,70\n",
    "prose in capitals": "Points\n# X Y Position Per Frame\n0,60.5,40\n2,30,70\n",
    "above a later comment": "Points\n# x,y,frame\n# y,frame,x\n40,0,60.5\n70,2,30\n",
}


@pytest.mark.parametrize("kind", NO_HEADERS)
def test_other_comments_do_not_name_the_columns(kind, tmp_path, capsys):
    assert read(tmp_path, NO_HEADERS[kind]) == POINTS
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("comment", ["# nose_x,nose_y,frame", "# columns: x y frame"])
def test_a_comment_that_suggests_another_order_is_named(comment, tmp_path, capsys):
    assert read(tmp_path, f"Points\n{comment}\n0,60.5,40\n2,30,70\n") == POINTS
    said = capsys.readouterr().out
    assert f"'{comment}' is not taken as a header, so the columns are read as frame, x, y" in said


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
