"""A header that names the columns of a point table is used; a guess comes with a warning."""

import pytest

from common.files.tables import read_table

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
