"""PLY files keep their geometry, normals, colours and textures in every layout."""

import re
import sys
from itertools import product

import numpy as np
import pytest
from mesh_files import QUAD, SQUARE, polygons
from random_ply import IMAGES, LAYOUTS, Sample, random_ply, write_images

from synth import meshes
from synth.meshes import read_mesh

PLAIN = {"polygons": "triangles", "colours": None, "uv": None, "textures": 0}
TEXTURED = PLAIN | {"uv": "face", "textures": 1}


@pytest.fixture
def file(tmp_path):
    write_images(tmp_path)
    return tmp_path / "sheet.ply"


def check(file, sample: Sample, content: bytes = b"") -> None:
    """Writes the sample, or `content` in its place, and compares triangles in any order."""
    file.write_bytes(content or sample.content)
    mesh = read_mesh(file, "z")
    assert mesh.corners.shape == sample.corners.shape
    order = np.abs(sample.corners[:, None] - mesh.corners).sum((2, 3)).argmin(1)
    np.testing.assert_array_equal(mesh.corners[order], sample.corners)
    for name in ("normals", "colours", "uv"):
        found, expected = getattr(mesh, name)[order], getattr(sample, name)
        np.testing.assert_allclose(found, expected, atol=1e-6, err_msg=name)
    for number, expected in zip(mesh.material[order], sample.textures, strict=True):
        assert mesh.textures[number].shape == expected.shape
        np.testing.assert_allclose(mesh.textures[number], expected, atol=1e-6)


@pytest.mark.parametrize("polygons", LAYOUTS["polygons"])
@pytest.mark.parametrize("form", LAYOUTS["form"])
def test_a_random_mesh_is_read_back(form, polygons, file, capsys):
    start = 100 * (3 * LAYOUTS["form"].index(form) + LAYOUTS["polygons"].index(polygons))
    looks = product(LAYOUTS["colours"], LAYOUTS["uv"], LAYOUTS["textures"])
    for seed, (colours, uv, textures) in enumerate(looks, start):
        look = {"colours": colours, "uv": uv, "textures": textures}
        check(file.with_stem(str(seed)), random_ply(seed, form=form, polygons=polygons, **look))
        said = capsys.readouterr().out
        assert "has no UV coordinates" in said if textures and not uv else not said, look


EDITS = {
    "final newline": ("binary_little_endian", lambda it: it + b"\n"),
    "blank line": ("ascii", lambda it: it.replace(b"end_header\n", b"end_header\n\n")),
    "blank lines in all elements": ("ascii", lambda it: it.replace(b"0\n", b"0\n\n")),
    "indented header": ("ascii", lambda it: it.replace(b"\nproperty", b"\n  property")),
    "line ends converted twice": ("ascii", lambda it: it.replace(b"\n", b"\r\r\n")),
    "end_header in a comment": ("ascii", lambda it: it.replace(b"a test", b"see end_header")),
    "Windows-1252": ("binary_big_endian", lambda it: it.replace(b"a test", b"J\xfcrgen")),
}


@pytest.mark.parametrize("kind", EDITS)
def test_the_habits_of_exporters_change_nothing(kind, file):
    form, edit = EDITS[kind]
    sample = random_ply(0, form=form, **TEXTURED)
    assert edit(sample.content) != sample.content
    check(file, sample, edit(sample.content))


@pytest.mark.parametrize("encoding", ["cp1252", "utf-8"])
def test_a_texture_is_found_by_a_name_that_is_not_ascii(encoding, file):
    sample = random_ply(1, **TEXTURED | {"textures": 2})
    file.with_name("wall.png").rename(file.with_name("Tür–2.png"))  # Latin-1 has no such dash
    check(file, sample, sample.content.replace(b"wall", "Tür–2".encode(encoding)))


def test_only_the_faces_of_a_missing_texture_are_grey(file, capsys):
    sample = random_ply(2, **TEXTURED | {"textures": 2})
    file.with_name("wall.png").unlink()
    grey = np.full((1, 1, 3), 0.7)
    textures = [grey if it.shape == IMAGES["wall.png"].shape else it for it in sample.textures]
    check(file, sample._replace(textures=textures))
    said = capsys.readouterr().out
    assert "skipped the texture wall.png" in said and "roof" not in said


@pytest.mark.parametrize("polygons", ["triangles", "quads"])
def test_neither_trimesh_nor_the_slow_obj_parser_is_needed(polygons, file, monkeypatch):
    monkeypatch.setitem(sys.modules, "trimesh", None)
    monkeypatch.delattr(meshes, "parse_obj")
    check(file, random_ply(3, **PLAIN | {"polygons": polygons}))


@pytest.mark.parametrize("corners", [(0, 1, 2), (0, 1, 2, 3)])
def test_edges_stray_lines_and_corners_written_as_floats_do_no_harm(tmp_path, corners):
    edge = "element edge 1\nproperty int vertex1\nproperty int vertex2\n"
    content = polygons("ascii", [(corners, ())], edge).replace(b" 0 1 2", b" 0.0 1.0 2") + b"0 1\n"
    content = content.replace(b"1.0\nelement", b"1.0\nWas in format binary\nelement")
    content = re.sub(rb"(?m)^(\S+ \S+ 0\.0)$", rb"\1 7", content)
    content = content.replace(b"float z\n", b"float z\nproperty float light_(PCV)\n")
    (tmp_path / "a.ply").write_bytes(content.replace(b"vertex_indices", b"vertex_index"))
    expected = SQUARE[np.array([(0, 1, 2), (0, 2, 3)])][: len(corners) - 2]
    assert np.array_equal(read_mesh(tmp_path / "a.ply", "z").corners, expected)


def test_undeclared_values_after_a_face_are_not_taken_for_the_next_one(tmp_path):
    faces = [((0, 1, 2, 3), ()), ((0, 1, 2), (3, 2, 1, 0)), ((0, 2, 3), ())]
    (tmp_path / "a.ply").write_bytes(polygons("ascii", faces))
    assert np.array_equal(read_mesh(tmp_path / "a.ply", "z").corners[1], SQUARE[[0, 2, 3]])


def triangle(rows: list[str], names: str = "", kind: str = "float", texture: str = "") -> str:
    """A text PLY of three vertices and a face. names: the properties that follow x, y and z."""
    lines = ["ply", "format ascii 1.0", *[f"comment TextureFile {texture}"] * bool(texture)]
    lines += ["element vertex 3", *(f"property float {axis}" for axis in "xyz")]
    lines += [f"property {kind} {name}" for name in names.split()]
    lines += ["element face 1", "property list uchar int vertex_indices", "end_header"]
    return "\n".join([*lines, *rows, "3 0 1 2"])


POINTS = ["0 0 0", "1 0 0", "0 1 0"]


@pytest.mark.parametrize("number", [-1, 1])
def test_a_face_whose_number_names_no_texture_is_grey(number, file):
    text = triangle(["0 0 0 0 0", "1 0 0 1 0", "0 1 0 0 1"], "s t", texture="wall.png")
    text = text.replace("face 1", "face 2").replace("end_h", "property int texnumber\nend_h")
    file.write_text(f"{text} 0\n3 0 2 1 {number}")
    mesh = read_mesh(file)
    textured, bare = (mesh.textures[it] for it in mesh.material)
    np.testing.assert_allclose(textured, IMAGES["wall.png"] / 255, atol=1e-6)
    np.testing.assert_allclose(bare, np.full((1, 1, 3), 0.7))


def test_vertex_colours_stay_if_the_texture_is_missing(file):
    rows = [f"{point} 0 0 0 13107 65535" for point in POINTS]
    file.write_text(triangle(rows, "s t red green blue", texture="lost.png"))
    assert np.allclose(read_mesh(file).colours, [0, 0.2, 1])


COLOURS = {  # type, the first vertex's colour as written, and as read
    "fractions that overshoot": ("float", "1.2 -0.1 0.4", [1, 0, 0.4]),
    "not a number": ("float", "0.8 nan 0.4", [0.8, 0, 0.4]),
    "nearly black": ("uchar", "1 0 1", [1 / 255, 0, 1 / 255]),
    "16 bits": ("ushort", "65535 13107 0", [1, 0.2, 0]),
}


@pytest.mark.parametrize("kind, written, expected", COLOURS.values(), ids=COLOURS)
def test_the_range_of_colours_is_recognised(kind, written, expected, file):
    rows = [f"0 0 0 {written}", "1 0 0 0 0 0", "0 1 0 0 0 0"]
    file.write_text(triangle(rows, "red green blue", kind))
    np.testing.assert_allclose(read_mesh(file).colours[0, 0], expected, atol=1e-6)


def with_too_many_vertices(form: str) -> bytes:
    return polygons(form, QUAD).replace(b"vertex 4", b"vertex 4000000000")


REFUSED = {  # a file, and what the error says of it
    "a fraction as a corner": (polygons("ascii", [((0, 1.5, 2), ())]), r"1\.5 .* integer"),
    "a fraction as a colour": (polygons("ascii", [((0, 1, 2), (1.5, 0, 0))]), r"1\.5 .* integer"),
    "no finite face": (triangle(["nan 0 0", *POINTS[1:]]).encode(), "no face has finite"),
    "too short a text": (with_too_many_vertices("ascii"), "4,000,000,000 vertices"),
    "too few bytes": (with_too_many_vertices("binary_little_endian"), "4,000,000,000 vertices"),
}


@pytest.mark.parametrize("content, fault", REFUSED.values(), ids=REFUSED)
def test_a_damaged_file_is_refused(content, fault, file):
    file.write_bytes(content)
    with pytest.raises(ValueError, match=rf"sheet\.ply: .*{fault}"):
        read_mesh(file)
