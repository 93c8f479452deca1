"""PLY files keep their geometry, normals, colours and textures in every layout."""

import json
import sys
from itertools import product

import numpy as np
import pytest
from PIL import Image
from random_ply import IMAGES, LAYOUTS, Sample, random_ply, write_images
from repetitions import one_of
from runs import script

from synth import meshes

PLAIN = {"polygons": "triangles", "colours": None, "uv": None, "textures": 0}
TEXTURED = PLAIN | {"uv": "face", "textures": 1}


@pytest.fixture
def file(tmp_path):
    write_images(tmp_path)
    return tmp_path / "sheet.ply"


def check(file, sample: Sample, content: bytes = b"") -> None:
    """Writes the sample, or `content` in its place, and compares triangles in any order."""
    file.write_bytes(content or sample.content)
    mesh = meshes.read_mesh(file, "z")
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


@pytest.mark.parametrize("number", [-1, 1])
def test_a_face_whose_number_names_no_texture_is_grey(number, file):
    lines = ["ply", "format ascii 1.0", "comment TextureFile wall.png", "element vertex 3"]
    lines += [f"property float {it}" for it in "xyzst"]
    lines += ["element face 2", "property list uchar int vertex_indices", "property int texnumber"]
    lines += ["end_header", "0 0 0 0 0", "1 0 0 1 0", "0 1 0 0 1", "3 0 1 2 0", f"3 0 2 1 {number}"]
    file.write_text("\n".join(lines))
    mesh = meshes.read_mesh(file)
    textured, bare = (mesh.textures[it] for it in mesh.material)
    np.testing.assert_allclose(textured, IMAGES["wall.png"] / 255, atol=1e-6)
    np.testing.assert_allclose(bare, np.full((1, 1, 3), 0.7))


@pytest.mark.parametrize("polygons", ["triangles", "quads"])
def test_neither_trimesh_nor_the_slow_obj_parser_is_needed(polygons, file, monkeypatch):
    monkeypatch.setitem(sys.modules, "trimesh", None)
    monkeypatch.delattr(meshes, "parse_obj")
    check(file, random_ply(3, **PLAIN | {"polygons": polygons}))


COLOURS = {  # type, the first vertex's colour as written, and as read
    "fractions that overshoot": ("float", "1.2 -0.1 0.4", [1, 0, 0.4]),
    "not a number": ("float", "0.8 nan 0.4", [0.8, 0, 0.4]),
    "nearly black": ("uchar", "1 0 1", [1 / 255, 0, 1 / 255]),
    "16 bits": ("ushort", "65535 13107 0", [1, 0.2, 0]),
}


@pytest.mark.parametrize("kind", COLOURS)
def test_the_range_of_colours_is_recognised(kind, file):
    name, written, expected = COLOURS[kind]
    lines = ["ply", "format ascii 1.0", "element vertex 3"]
    lines += [f"property float {it}" for it in "xyz"]
    lines += [f"property {name} {it}" for it in ("red", "green", "blue")]
    lines += ["element face 1", "property list uchar int vertex_indices", "end_header"]
    file.write_text(
        "\n".join([*lines, f"0 0 0 {written}", "1 0 0 0 0 0", "0 1 0 0 0 0", "3 0 1 2"])
    )
    np.testing.assert_allclose(meshes.read_mesh(file).colours[0, 0], expected, atol=1e-6)


def render(file) -> str:
    options = "--scenes", 1, "--size", "16x16", "--fixed_pose"
    return script("-m", "synth", "mvdiff", file.with_name("out"), "--mesh", file, *options)


def front_of(file):
    (view,) = file.with_name("out").rglob("rgb_000_front.png")
    return view


def test_a_mesh_that_never_had_a_texture_has_not_lost_one(file):
    file.write_bytes(random_ply(4, **PLAIN | {"colours": "vertex", "uv": "face"}).content)
    render(file)
    view = front_of(file)
    expected = view.read_bytes()
    # Up to 0.21, such a file was rendered in grey, and noted as having an image
    Image.new("RGBA", (16, 16), "grey").save(view)
    view.with_name(".look.json").write_text(json.dumps({"images": 1, "crc": 1}))
    said = render(file)
    assert "rendering it again" in said and "lost" not in said
    assert view.read_bytes() == expected


@pytest.mark.parametrize("textures", one_of([1, 2], 1))
def test_renderings_are_kept_if_a_texture_is_lost(textures, file):
    sample = random_ply(5, **TEXTURED | {"colours": "vertex", "textures": textures})
    file.write_bytes(sample.content)
    render(file)
    expected = front_of(file).read_bytes()
    file.with_name(next(it for it in IMAGES if it.encode() in sample.content)).unlink()
    assert "sheet.ply has lost a texture, so its renderings are kept" in render(file)
    assert front_of(file).read_bytes() == expected


def test_a_mesh_without_a_finite_face_is_refused(file):
    axes = "".join(f"property float {axis}\n" for axis in "xyz")
    faces = "element face 1\nproperty list uchar int vertex_indices\n"
    header = f"ply\nformat ascii 1.0\nelement vertex 3\n{axes}{faces}end_header\n"
    file.write_text(f"{header}nan 0 0\n1 0 0\n0 1 0\n3 0 1 2\n")
    with pytest.raises(ValueError, match=r"sheet\.ply: no face has finite vertices"):
        meshes.read_mesh(file)
