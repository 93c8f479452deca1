"""Meshes as their authors see them: polygons, edges, skins, and pictures on them."""

import base64
import io
import json
import re
import sys
from unittest import mock

import cv2
import DracoPy
import numpy as np
import pytest
import trimesh
from PIL import Image
from runs import call

from synth import meshes, mvdiff, raster
from synth.__main__ import main
from synth.polygons import complete_normals, face_normals, unit
from synth.scene import Camera, look_at

SQUARE = np.float32([(-1, -1, 0), (1, -1, 0), (1, 1, 0), (-1, 1, 0)])
CORNERS = np.float32([(0, 1), (1, 1), (1, 0), (0, 0)])  # glTF counts from the top
RED, GREEN, BLUE, WHITE = (255, 0, 0), (0, 255, 0), (0, 0, 255), (255, 255, 255)
PICTURE = Image.fromarray(np.uint8([[RED, GREEN], [BLUE, WHITE]])).resize((64, 64), 0)
MAPPED = {"POSITION": SQUARE, "TEXCOORD_0": CORNERS}


def encode(data: bytes) -> str:
    return "data:application/octet-stream;base64," + base64.b64encode(data).decode()


def write_gltf(path, arrays, faces=((0, 1, 2), (0, 2, 3)), material=None, normalized=False, **more):
    """A file with one mesh and a picture: red and green above blue and white."""
    png = io.BytesIO()
    PICTURE.save(png, "png")
    accessors, views, content = [], [], b""
    for values in [*arrays.values(), np.uint32(faces).reshape(-1, 1)]:
        width = {1: "SCALAR", 2: "VEC2", 3: "VEC3", 4: "VEC4", 16: "MAT4"}[values.shape[1]]
        kind = {"f": 5126, "I": 5125, "L": 5125, "B": 5121, "H": 5123}[values.dtype.char]
        about = {"componentType": kind, "count": len(values), "type": width}
        about["normalized"] = normalized and kind == 5123
        accessors.append({"bufferView": len(views), **about})
        views.append({"buffer": 0, "byteOffset": len(content), "byteLength": values.nbytes})
        content += values.tobytes()
    vertices = {name: i for i, name in enumerate(arrays) if name != "inverse"}
    part = {"attributes": vertices, "indices": len(arrays)}
    about = {
        "asset": {"version": "2.0"},
        "scenes": [{"nodes": [0]}],
        "nodes": [{"mesh": 0}],
        "meshes": [{"primitives": [part | ({"material": 0} if material else {})]}],
        "materials": [material or {}],
        "textures": [{"source": 0}],
        "images": [{"uri": encode(png.getvalue())}],
        "accessors": accessors,
        "bufferViews": views,
        "buffers": [{"uri": encode(content), "byteLength": len(content)}],
    }
    path.write_text(json.dumps(about | more))
    return path


def quarters(mesh) -> list[tuple[int, int, int]]:
    """Colours at the upper left, upper right, lower left and lower right, seen from the front."""
    pose = look_at(np.array([0.0, -9.0, 0.0]), np.zeros(3))
    camera = Camera(40, 40, 20, 20, 20, 20, pose, orthographic=True)
    rgb = raster.render_mesh(mesh, camera, np.array([0, -1.0, 0]), 1 / 0.85, 0.0)["rgb"]
    return [tuple((rgb[row, column] > 127) * 255) for row in (10, 30) for column in (10, 30)]


def textured(extension=None, **more):
    place = {"index": 0, **more}
    if extension:
        place["extensions"] = {"KHR_texture_transform": extension}
    return {"pbrMetallicRoughness": {"baseColorTexture": place}}


SHINING = {"emissiveFactor": [1, 1, 1], "emissiveTexture": {"index": 0}}
SHINING["pbrMetallicRoughness"] = {"baseColorFactor": [0, 0, 0, 1]}


@pytest.mark.parametrize(
    "material, colours",
    [
        (textured(), [RED, GREEN, BLUE, WHITE]),
        (textured({"offset": [0.5, 0]}), [GREEN, RED, WHITE, BLUE]),
        (textured({"scale": [0.5, 0.5], "offset": [0.5, 0]}), [GREEN] * 4),
        (textured({"rotation": np.pi / 2, "offset": [0, 1]}), [BLUE, RED, WHITE, GREEN]),
        (textured(texCoord=1), [BLUE] * 4),
        (textured({"texCoord": 1, "offset": [0.5, 0]}), [WHITE] * 4),
        (SHINING, [RED, GREEN, BLUE, WHITE]),
    ],
)
def test_pictures_lie_where_the_material_says(tmp_path, material, colours):
    arrays = {"POSITION": SQUARE, "TEXCOORD_0": CORNERS, "TEXCOORD_1": 0 * CORNERS + [0.25, 0.75]}
    arrays["TEXCOORD_1"] = np.float32(arrays["TEXCOORD_1"])
    mesh = meshes.read_mesh(write_gltf(tmp_path / "a.gltf", arrays, material=material))
    assert quarters(mesh) == [tuple(colour) for colour in colours]


def test_a_skin_and_not_its_node_places_the_vertices(tmp_path):
    """One joint stands at 5, moved by 1 since the skin was made; its armature is turned."""
    inverse = np.eye(4, dtype=np.float32)
    inverse[0, 3] = -4
    arrays = {"POSITION": SQUARE, "JOINTS_0": np.zeros((4, 4), np.uint8)}
    arrays |= {"WEIGHTS_0": np.float32([[1, 0, 0, 0]] * 4), "inverse": inverse.T.reshape(1, 16)}
    armature = {"rotation": [0.5**0.5, 0, 0, 0.5**0.5], "scale": [0.01] * 3, "children": [1]}
    nodes = [armature, {"mesh": 0, "skin": 0}, {"translation": [5, 0, 0]}]
    more = {"nodes": nodes, "scenes": [{"nodes": [0, 2]}]}
    more["skins"] = [{"joints": [2], "inverseBindMatrices": 3}]
    mesh = meshes.read_mesh(write_gltf(tmp_path / "a.gltf", arrays, **more))
    assert mesh.corners.reshape(-1, 3).min(0).tolist() == [0, 0, -1]
    assert mesh.corners.reshape(-1, 3).max(0).tolist() == [2, 0, 1]
    assert np.allclose(mesh.normals, [0, -1, 0])


def test_compressed_meshes_are_read(tmp_path):
    ball = trimesh.creation.icosphere(3)
    (tmp_path / "a.glb").write_bytes(ball.export(file_type="glb", extension_draco=True))
    mesh = meshes.read_mesh(tmp_path / "a.glb")
    assert np.abs(np.linalg.norm(mesh.corners, axis=-1) - 1).max() < 1e-3


@pytest.mark.parametrize("kind", ["stl", "ply", "off", "glb", "obj"])
def test_normals_of_known_shapes_without_any(tmp_path, kind):
    options = {"include_normals": False} if kind in ("glb", "obj") else {}
    shapes = {
        "can": trimesh.creation.cylinder(1, 2, sections=24),
        "ball": trimesh.creation.uv_sphere(1, count=(24, 24)),
        "board": trimesh.creation.box((3, 2, 0.1)),
    }
    for name, shape in shapes.items():
        file = tmp_path / f"{name}.{kind}"
        trimesh.Trimesh(shape.vertices, shape.faces).export(file, **options)
        mesh = meshes.read_mesh(file, up="z")
        truth = unit(face_normals(mesh.corners))[:, None].repeat(3, 1)
        if name == "can":
            truth = np.where(np.abs(truth[..., 2:]) > 0.5, truth, mesh.corners * [1, 1, 0])
        elif name == "ball":
            truth = mesh.corners
        assert (mesh.normals * truth).sum(-1).min() > np.cos(np.deg2rad(1)), name


@pytest.mark.parametrize("kind", ["obj", "off", "ply", "binary"])
def test_notches_stay_open(tmp_path, kind):
    """A letter U, 3 wide and 3 high, with a notch of 1 x 2; and a quarter with a bent corner."""
    u = [(0, 0), (3, 0), (3, 3), (2, 3), (2, 1), (1, 1), (1, 3), (0, 3)]
    arrow = [(5, 0), (7, 0), (5.5, 0.5), (5, 2)]
    points = [(x, y, 0) for x, y in u + arrow]
    faces = [range(8), range(8, 12)]
    path = tmp_path / f"u.{kind}"
    if kind == "obj":
        lines = [f"v {x} {y} {z}" for x, y, z in points]
        lines += ["f " + " ".join(str(i + 1) for i in face) for face in faces]
    else:
        lines = [f"{x} {y} {z}" for x, y, z in points]
        lines += [f"{len(face)} " + " ".join(map(str, face)) for face in faces]
        lines = ["# a letter", "OFF", "12 2 0", *lines]
    if kind in ("ply", "binary"):
        head = "ply\nformat {} 1.0\nelement vertex 12\nproperty float x\nproperty float y\n"
        head += "property float z\nelement face 2\nproperty list uchar int vertex_indices\n"
        head += "end_header\n"
        lines = [head.format("ascii").rstrip(), *lines[3:]]
    path.write_text("\n".join(lines) + "\n")
    if kind == "binary":
        path = tmp_path / "binary.ply"
        sizes = [np.uint8(len(face)).tobytes() + np.int32(face).tobytes() for face in faces]
        data = np.float32(points).tobytes() + b"".join(sizes)
        path.write_bytes(head.format("binary_little_endian").encode() + data)
    mesh = meshes.read_mesh(path, up="z")
    areas = np.linalg.norm(face_normals(mesh.corners), axis=-1) / 2
    assert areas.sum() == pytest.approx(7 + 1)
    assert np.allclose(mesh.normals, [0, 0, 1])


@pytest.mark.parametrize("normalized, unit", [(True, 1), (False, 65535)])
def test_integers_are_fractions_only_if_normalized(tmp_path, normalized, unit):
    arrays = {"POSITION": np.uint16(65535 * (SQUARE > 0))}
    arrays["TEXCOORD_0"] = np.uint16(65535 * CORNERS)
    file = write_gltf(tmp_path / "a.gltf", arrays, material=textured(), normalized=normalized)
    mesh = meshes.read_mesh(file)
    assert np.ptp(mesh.corners) == np.ptp(mesh.uv[..., 0]) == unit


@pytest.mark.expensive
def test_compressed_colours_of_16_bits_keep_their_level(tmp_path):
    colours = np.full((4, 4), 65535 // 5, np.uint16)
    file = write_gltf(tmp_path / "a.gltf", {"POSITION": SQUARE, "COLOR_0": colours})
    packed = DracoPy.encode(SQUARE, np.uint32([[0, 1, 2]]), generic_attributes={7: colours})
    about = json.loads(file.read_text())
    about["buffers"].append({"uri": encode(packed), "byteLength": len(packed)})
    about["bufferViews"].append({"buffer": 1, "byteLength": len(packed)})
    ids = {"POSITION": DracoPy.decode(packed).attributes[-1]["unique_id"], "COLOR_0": 7}
    draco = {"KHR_draco_mesh_compression": {"bufferView": 3, "attributes": ids}}
    about["meshes"][0]["primitives"][0]["extensions"] = draco
    file.write_text(json.dumps(about))
    mesh = meshes.read_mesh(file)
    assert np.ptp(mesh.corners) == 2 and mesh.colours == pytest.approx(0.2 ** (1 / 2.2))


@pytest.mark.parametrize("kind", ["palette", "moved", "metal", "emissive"])
def test_specular_glossiness_keeps_its_colours(tmp_path, kind):
    (PICTURE.quantize(4) if kind == "palette" else PICTURE.convert("RGBA")).save(tmp_path / "a.png")
    place = textured({"offset": [0.5 * (kind == "moved"), 0]})["pbrMetallicRoughness"]
    glossy = {"diffuseTexture": place["baseColorTexture"], "specularFactor": [0.0] * 3}
    if kind == "metal":
        glossy = {"diffuseFactor": [0.0, 0, 0, 1], "specularGlossinessTexture": {"index": 0}}
    material = {"extensions": {"KHR_materials_pbrSpecularGlossiness": glossy}}
    if kind == "emissive":  # with a black fallback for programs that lack the extension
        material["pbrMetallicRoughness"] = {"baseColorFactor": [0, 0, 0, 1]}
        material["emissiveFactor"] = [1, 1, 1]
    file = write_gltf(tmp_path / "a.gltf", MAPPED, material=material, images=[{"uri": "a.png"}])
    expected = [GREEN, RED, WHITE, BLUE] if kind == "moved" else [RED, GREEN, BLUE, WHITE]
    assert quarters(meshes.read_mesh(file)) == expected


@pytest.mark.parametrize("name", ["a b.png", "a%20b.png"])
def test_a_texture_is_found_with_or_without_escapes(tmp_path, name, capsys):
    PICTURE.save(tmp_path / name)
    images = [{"uri": "a%20b.png"}]
    file = write_gltf(tmp_path / "a.gltf", MAPPED, material=textured(), images=images)
    assert quarters(meshes.read_mesh(file)) == [RED, GREEN, BLUE, WHITE]
    assert not capsys.readouterr().out


@pytest.mark.parametrize("mirror", [1, -1])
@pytest.mark.parametrize("sides", [[0, 1], [1, 0], [1]])
def test_a_face_shows_the_side_that_faces_the_camera(tmp_path, sides, mirror):
    """Its front is red and its back blue. A back alone is not culled."""
    arrays = {"POSITION": np.tile(SQUARE, (2, 1))}
    arrays["COLOR_0"] = np.float32([RED, BLUE]).repeat(4, 0) / 255
    faces = np.array([[0, 1, 2, 0, 2, 3], [6, 5, 4, 7, 6, 4]])[sides]
    nodes = [{"mesh": 0, "scale": [mirror, 1, 1]}]
    mesh = meshes.read_mesh(write_gltf(tmp_path / "a.gltf", arrays, faces, nodes=nodes))
    assert quarters(mesh) == [RED if 0 in sides else BLUE] * 4


@pytest.mark.parametrize("kind", ["gltf", "obj"])
def test_parts_share_one_texture_and_one_smaller_copy(tmp_path, kind):
    nodes = [{"mesh": 0, "translation": [x, 0, 0], "scale": [0.5, 1, 1]} for x in (-0.5, 0.5)]
    scenes = [{"nodes": [0, 1]}]
    write_gltf(tmp_path / "a.gltf", MAPPED, material=textured(), nodes=nodes, scenes=scenes)
    PICTURE.save(tmp_path / "a.png")
    (tmp_path / "a.mtl").write_text("newmtl a\nmap_Kd\ta.png\nnewmtl b\nKd 1 0 0\nmap_Kd a.png")
    faces = "usemtl a\nf 1/1 2/2 3/3\nusemtl b\nf 1/1 3/3 4/4"
    (tmp_path / "a.obj").write_text(f"{OBJ}vt 0 0\nvt 1 0\nvt 1 1\nvt 0 1\n{faces}")
    mesh = meshes.read_mesh(tmp_path / f"a.{kind}")
    assert mesh.textures[0] is mesh.textures[1]
    with mock.patch.object(cv2, "resize", wraps=cv2.resize) as resize:
        quarters(mesh)
    assert [it.args[0].shape for it in resize.call_args_list].count((64, 64, 3)) == 1


def polygons(form: str, faces, header: str = "") -> bytes:
    """SQUARE as OFF or PLY, with faces of (corners, colour). header: further lines of a PLY."""
    rows = [*SQUARE, *([len(corners), *corners, *colour] for corners, colour in faces)]
    body = "".join(" ".join(map(str, row)) + "\n" for row in rows).encode()
    if "OFF" in form:
        return f"{form}4 {len(faces)} 0\n".encode() + body
    if form != "ascii":
        order = ">" if "big" in form else "<"
        body = SQUARE.astype(f"{order}f4").tobytes()
        for corners, colour in faces:
            body += bytes([len(corners), *np.array(corners, f"{order}i4").tobytes(), *colour])
    lines = ["ply", f"format {form} 1.0", "element vertex 4"]
    lines += [f"property float {axis}" for axis in "xyz"]
    lines += [f"element face {len(faces)}", "property list uchar int vertex_indices"]
    lines += [f"property uchar {name}" for name in ("red", "green", "blue") if faces[0][1]]
    return "\n".join([*lines, f"{header}end_header\n"]).encode() + body


@pytest.mark.parametrize("form", ["OFF", "ascii", "binary_little_endian", "binary_big_endian"])
@pytest.mark.parametrize("last", [(0, 2, 3), (0, 1, 2, 3)])
def test_every_face_is_read_with_its_colour(tmp_path, form, last, capsys):
    file = tmp_path / ("a.off" if "OFF" in form else "a.ply")
    file.write_bytes(polygons(form, [((0, 1, 2), RED)] * 5 + [(last, BLUE)]))
    mesh = meshes.read_mesh(file, up="z")
    assert np.array_equal(mesh.corners[0], SQUARE[:3]) and not capsys.readouterr().out
    assert (255 * mesh.colours == np.array([RED] * 5 + [BLUE] * (len(last) - 2))[:, None]).all()


@pytest.mark.parametrize("corners", [(0, 1, 2), (0, 1, 2, 3)])
def test_edges_stray_lines_and_another_name_for_the_corners_do_no_harm(tmp_path, corners):
    edge = "element edge 1\nproperty int vertex1\nproperty int vertex2\n"
    content = polygons("ascii", [(corners, ())], edge) + b"0 1\n"
    content = content.replace(b"1.0\nelement", b"1.0\nWas in format binary\nelement")
    content = re.sub(rb"(?m)^(\S+ \S+ 0\.0)$", rb"\1 7", content)
    content = content.replace(b"float z\n", b"float z\nproperty float light_(PCV)\n")
    (tmp_path / "a.ply").write_bytes(content.replace(b"vertex_indices", b"vertex_index"))
    assert len(meshes.read_mesh(tmp_path / "a.ply").corners) == len(corners) - 2


def test_undeclared_values_after_a_face_are_not_taken_for_the_next_one(tmp_path):
    faces = [((0, 1, 2, 3), ()), ((0, 1, 2), (3, 2, 1, 0)), ((0, 2, 3), ())]
    (tmp_path / "a.ply").write_bytes(polygons("ascii", faces))
    assert np.array_equal(meshes.read_mesh(tmp_path / "a.ply", "z").corners[1], SQUARE[[0, 2, 3]])


@pytest.mark.parametrize(
    "change",
    [
        (b"\nproperty", b"\n  property"),
        (b"\n", b"\r\r\n"),
        (b"4 0 1", b"4 0.0 1.0"),
        (b"element vertex", b"comment see end_header\nelement vertex"),
    ],
)
def test_the_formatting_of_a_text_ply_changes_nothing(tmp_path, change):
    content = polygons("ascii", [((0, 1, 2, 3), ())])
    assert change[0] in content
    (tmp_path / "a.ply").write_bytes(content)
    (tmp_path / "b.ply").write_bytes(content.replace(*change))
    assert np.array_equal(*(meshes.read_mesh(tmp_path / f"{it}.ply").corners for it in "ab"))


@pytest.mark.parametrize("face", [((0, 1.5, 2), ()), ((0, 1, 2), (1.5, 0, 0))])
def test_a_fraction_is_not_truncated_to_a_faces_index_or_colour(tmp_path, face):
    (tmp_path / "a.ply").write_bytes(polygons("ascii", [face]))
    with pytest.raises(ValueError, match=r"a\.ply: .* 1\.5 .* integer"):
        meshes.read_mesh(tmp_path / "a.ply")


def test_vertex_colours_stay_if_the_texture_is_missing(tmp_path):
    names = ["x", "y", "z", "s", "t", "red", "green", "blue"]
    header = "ply\nformat ascii 1.0\ncomment TextureFile lost.png\nelement vertex 3\n"
    header += "".join(f"property float {name}\n" for name in names)
    header += "element face 1\nproperty list uchar int vertex_indices\nend_header\n"
    rows = "".join(f"{x} {y} {z} 0 0 0 13107 65535\n" for x, y, z in SQUARE[:3])
    (tmp_path / "a.ply").write_text(f"{header}{rows}3 0 1 2\n")
    assert np.allclose(meshes.read_mesh(tmp_path / "a.ply").colours, [0, 0.2, 1])


def test_normals_do_not_depend_on_the_size_of_a_chunk(monkeypatch):
    corners = trimesh.creation.cone(1, 0.2, sections=40).triangles
    whole = complete_normals(corners, 0 * corners)
    monkeypatch.setattr("synth.polygons._PAIRS", 100)
    assert np.array_equal(complete_normals(corners, 0 * corners), whole)


OBJ = "mtllib a.mtl\n" + "".join(f"v {x} {y} {z}\n" for x, y, z in SQUARE)
QUAD = [((0, 1, 2, 3), ())]
# {part of the message: (a file, what is replaced in it, by what)}
LEFT_OUT = {
    "a texture that is missing": ("a.gltf", b"a.png", b"lost.png"),
    "has no UV coordinates": ("a.gltf", b"TEXCOORD_0", b"TEXCOORD_1"),
    "the material wood is in none": ("a.obj", b"None", b"wood"),
    "the face colours": ("a.off", b"4 0 1 2 3", b"4 0 1 2 3 7"),
    "the texture a.png": ("a.ply", b"end_header", b"comment TextureFile a.png\nend_header"),
}


@pytest.mark.parametrize("words", LEFT_OUT)
def test_what_is_left_out_is_named(tmp_path, words, capsys):
    PICTURE.save(tmp_path / "a.png")
    write_gltf(tmp_path / "a.gltf", MAPPED, material=textured(), images=[{"uri": "a.png"}])
    (tmp_path / "a.mtl").write_text("newmtl a")
    (tmp_path / "a.obj").write_text(f"{OBJ}usemtl None\nf 1 2 3 4")
    (tmp_path / "a.off").write_bytes(polygons("OFF\n", QUAD))
    (tmp_path / "a.ply").write_bytes(polygons("ascii", QUAD))
    name, old, new = LEFT_OUT[words]
    file = tmp_path / name
    corners = meshes.read_mesh(file).corners
    assert not capsys.readouterr().out
    file.write_bytes(file.read_bytes().replace(old, new))
    assert np.array_equal(meshes.read_mesh(file).corners, corners)
    assert words in capsys.readouterr().out.partition(f"{file}: ")[2]


@pytest.mark.parametrize(
    "name, old, new",
    [
        ("a.gltf", b'ives": [', b'ives": [{"mode": 6, "attributes": {}}, '),
        ("a.gltf", b'"VEC3"', b'"VEC3", "sparse": {}'),
        ("a.off", b"4 1 0", b"4 2 0"),
    ],
    ids=["triangle fan", "sparse positions", "cut short"],
)
def test_a_mesh_whose_shape_would_be_wrong_is_refused(tmp_path, name, old, new):
    write_gltf(tmp_path / "a.gltf", MAPPED)
    (tmp_path / "a.off").write_bytes(polygons("OFF\n", QUAD))
    file = tmp_path / name
    assert len(meshes.read_mesh(file).corners) == 2
    file.write_bytes(file.read_bytes().replace(old, new))
    with pytest.raises(ValueError, match=name):
        meshes.read_mesh(file)


def test_sparse_values_that_are_not_rendered_do_no_harm(tmp_path):
    file = write_gltf(tmp_path / "a.gltf", MAPPED | {"TANGENT": np.ones((4, 4), np.float32)})
    file.write_bytes(file.read_bytes().replace(b'"VEC4"', b'"VEC4", "sparse": {}'))
    assert len(meshes.read_mesh(file).corners) == 2


def test_without_earcut_only_concave_faces_are_refused(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "mapbox_earcut", None)
    (tmp_path / "a.obj").write_text("v 0 0 0\nv 2 0 0\nv 2 2 0\nv 0 2 0\nf 1 2 3 4")
    assert len(meshes.read_mesh(tmp_path / "a.obj").corners) == 2
    (tmp_path / "b.obj").write_text("v 2 0 0\nv 0.5 0.5 0\nv 0 2 0\nv 0 0 0\nf 1 2 3 4")
    with pytest.raises(ValueError, match=r"b\.obj: .*mapbox_earcut"):
        meshes.read_mesh(tmp_path / "b.obj")


@pytest.mark.expensive
def test_bad_models_are_named_and_the_good_one_is_rendered(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    whole = polygons("binary_little_endian", QUAD)
    files = {"cut.ply": whole[:-3], "page.ply": b"<html>", "odd.ply": whole, "good.ply": whole}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    write_gltf(tmp_path / "a.gltf", MAPPED, extensionsRequired=["EXT_meshopt_compression"])
    monkeypatch.setattr(mvdiff, "fit", mock.Mock(wraps=meshes.fit))
    mvdiff.fit.side_effect = [IndexError("unforeseen"), mock.DEFAULT]
    said = call(main, "mvdiff", "out", "--mesh", "a.gltf", *files, "--scenes=1", "--size=16x16")
    assert "a.gltf: cannot read EXT_meshopt_compression: export" in said
    assert "cut.ply: the file is cut short" in said and "page.ply: it has no PLY header" in said
    assert "odd.ply: unforeseen" in said and "skipped 4 of 5" in said
    assert json.loads((tmp_path / "out/objects.json").read_text()) == ["good_pose000"]
