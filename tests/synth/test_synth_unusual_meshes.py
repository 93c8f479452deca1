"""Meshes of any size, and without thickness."""

import numpy as np
import pytest
from runs import script

from synth.polygons import complete_normals

SHEET = "v 1 -0.6 0\nv -1 -0.7 0\nv -0.5 0.8 0\nv 0.9 0.4 0\nf 1 2 3 4\n"  # faces the front


@pytest.mark.parametrize("size", [1e-7, 1e-15, 1e9])
def test_normals_do_not_depend_on_the_unit(size):
    corners = np.array([[[0, 0, 0], [1, 0, 0], [0, 1, 0]], [[1, 0, 0], [1, 1, 0.3], [0, 1, 0.0]]])
    expected = complete_normals(corners, 0 * corners)
    assert expected[0, 0].tolist() == [0, 0, 1]
    np.testing.assert_allclose(complete_normals(corners * size, 0 * corners), expected, atol=1e-9)


@pytest.mark.expensive
def test_sheets_pass_the_check_though_two_views_are_empty(tmp_path):
    files = [tmp_path / f"sheet{number}.obj" for number in range(4)]
    for file in files:
        file.write_text(SHEET)
    out = tmp_path / "views"
    options = "--fixed_pose", "--size", "128x128", "--scenes", 1
    script("-m", "synth", "mvdiff", out, "--mesh", *files, *options)
    output = script("mvdiff/tools/data.py", "check", out, "--out", tmp_path / "check.png")
    assert "0 of 4 objects cannot be used" in output
