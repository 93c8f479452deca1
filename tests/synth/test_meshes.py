"""OBJ and OFF files, what holds for all formats, normals, and the rasteriser."""

import sys
from unittest import mock

import cv2
import numpy as np
import pytest
import trimesh
from mesh_files import BLUE, GREEN, MAPPED, PICTURE, QUAD, RED, SQUARE, WHITE, front_view, polygons
from mesh_files import quarters, textured, write_gltf
from mesh_files import box_obj as box_obj

from synth import output, raster, shapes
from synth.meshes import fit, read_mesh
from synth.polygons import complete_normals, face_normals, unit
from synth.scene import Camera, Posed, cast, look_at, pixel_centres

OBJ = "mtllib a.mtl\n" + "".join(f"v {x} {y} {z}\n" for x, y, z in SQUARE)


@pytest.mark.parametrize("orthographic", [False, True])
def test_rasteriser_agrees_with_the_ray_caster(box_obj, orthographic):
    mesh = read_mesh(box_obj)  # half sides (1, 3, 2) once z is up
    assert mesh.corners.shape == (12, 3, 3) and len(mesh.textures) == 2
    pose = look_at(np.array([7.0, -6.0, 5.0]), np.zeros(3), 0.2)
    focal = (11.0, 10.0) if orthographic else (100.0, 90.0)
    camera = Camera(90, 70, *focal, 45.3, 34.6, pose, orthographic)
    triangle, depth, bary = raster.first_hits(mesh.corners, camera, pixel_centres(camera))
    part = shapes.box([1, 3, 2])
    posed = Posed(part, np.eye(3), np.zeros(3), 0)
    t, which, face = cast([posed], *camera.rays(pixel_centres(camera)))
    hit = which >= 0
    assert ((triangle >= 0) == hit).all() and 0.1 < hit.mean() < 0.6
    np.testing.assert_allclose(depth[hit], t[hit], rtol=1e-9)
    np.testing.assert_allclose(bary[hit].sum(-1), 1, atol=1e-9)
    t, hit = t.reshape(70, 90), hit.reshape(70, 90)
    frame = raster.render_mesh(mesh, camera, np.array([0, 0, 1.0]))
    origin, direction = camera.rays(pixel_centres(camera))
    points = (origin + direction * np.where(which >= 0, t.ravel(), 0)[:, None]).reshape(70, 90, 3)
    np.testing.assert_allclose(frame["points"][hit], points[hit], atol=1e-9)
    normal = shapes.normals(part, points[hit], face.reshape(70, 90)[hit])
    np.testing.assert_allclose(frame["normals"][hit], normal, atol=1e-6)
    np.testing.assert_allclose(frame["normals_cam"][hit], normal @ pose[:3, :3], atol=1e-6)


def test_texture_is_the_right_way_up(box_obj):
    """The textured face looks along +z in the file (y up): there red is at the top left."""
    assert quarters(read_mesh(box_obj)) == [RED, GREEN, BLUE, WHITE]


LEAF = (
    "mtllib m.mtl\nv -1 -1 0 1 0 0\nv 1 -1 0 1 0 0\nv 1 1 0 0 0 1\nv -1 1 0 0 0 1\n"
    "vt 0 0\nvt 1 0\nvt 1 1\nvt 0 1\nusemtl a\nf 1/1 2/2 3/3 4/4\n"
)


def test_colours_of_vertices_and_holes(tmp_path):
    """As scanners and programs write them."""
    (tmp_path / "leaf.obj").write_text(LEAF)
    frame = front_view(read_mesh(tmp_path / "leaf.obj"))  # there is no m.mtl
    red, _, blue = frame["rgb"].astype(int).transpose(2, 0, 1)
    assert (red[35] > 180).all() and (blue[35] < 60).all() and (blue[5] > 180).all()
    picture = np.zeros((16, 16, 4), np.uint8)
    picture[:, :8] = 0, 200, 0, 255
    output.write_image(tmp_path / "Leaf Picture.png", picture)
    output.write_image(tmp_path / "alpha.png", picture[..., 3])
    output.write_image(tmp_path / "green.png", picture[..., :3] + np.uint8([0, 1, 0]))
    for lines in (
        "map_Kd -s 1 1 1 leaf picture.PNG",
        "map_d C:\\me\\alpha.png\nmap_Kd -blendu on -o 0 0 .\\green.png",
    ):
        (tmp_path / "m.mtl").write_text(f"newmtl a\nKd 1 1 1\n{lines}\n")
        frame = front_view(read_mesh(tmp_path / "leaf.obj"))
        assert (frame["ids"][:, :19] == 1).all() and (frame["ids"][:, 21:] == 0).all()
        assert (np.abs(frame["rgb"][:, :19].astype(int) - [0, 200, 0]) < 3).all()
    (tmp_path / "m.mtl").write_text("newmtl a\nmap_Kd -s 2 1 1 Leaf Picture.png\n")  # twice across
    frame = front_view(read_mesh(tmp_path / "leaf.obj"))
    assert frame["ids"][20, [5, 15, 25, 35]].tolist() == [1, 0, 1, 0]


def test_meshes_of_other_formats_look_like_obj(box_obj, tmp_path):
    """Written by trimesh: glTF with its picture, and PLY with colours of the vertices."""
    mesh = trimesh.load_scene(box_obj)
    wanted = front_view(fit(read_mesh(box_obj)))
    for name in ("box.glb", "box.gltf"):
        found = mesh.export(file_type=name[4:])
        for file, data in found.items() if isinstance(found, dict) else [(name, found)]:
            (tmp_path / file.replace("model.gltf", name)).write_bytes(data)
        frame = front_view(fit(read_mesh(tmp_path / name)))
        assert np.abs(frame["rgb"].astype(int) - wanted["rgb"]).mean() < 2, name
        np.testing.assert_allclose(frame["normals"], wanted["normals"], atol=1e-5)
    box = trimesh.creation.box((1, 2, 3))
    box.visual.vertex_colors = [200, 100, 0, 255]
    box.export(tmp_path / "box.ply")
    mesh = fit(read_mesh(tmp_path / "box.ply", up="z"))
    assert np.ptp(mesh.corners.reshape(-1, 3), 0) == pytest.approx(np.array([1, 2, 3]) / 14**0.5)
    frame = front_view(mesh)
    hit = frame["ids"] > 0
    assert (np.abs(frame["rgb"][hit].astype(int) - [200, 100, 0]) < 2).all()
    np.testing.assert_allclose(frame["normals"][hit], [[0, -1, 0]] * hit.sum(), atol=1e-6)


@pytest.mark.parametrize("kind", ["gltf", "obj"])
def test_parts_share_one_texture_and_one_smaller_copy(tmp_path, kind):
    nodes = [{"mesh": 0, "translation": [x, 0, 0], "scale": [0.5, 1, 1]} for x in (-0.5, 0.5)]
    scenes = [{"nodes": [0, 1]}]
    write_gltf(tmp_path / "a.gltf", MAPPED, material=textured(), nodes=nodes, scenes=scenes)
    PICTURE.save(tmp_path / "a.png")
    (tmp_path / "a.mtl").write_text("newmtl a\nmap_Kd\ta.png\nnewmtl b\nKd 1 0 0\nmap_Kd a.png")
    faces = "usemtl a\nf 1/1 2/2 3/3\nusemtl b\nf 1/1 3/3 4/4"
    (tmp_path / "a.obj").write_text(f"{OBJ}vt 0 0\nvt 1 0\nvt 1 1\nvt 0 1\n{faces}")
    mesh = read_mesh(tmp_path / f"a.{kind}")
    assert mesh.textures[0] is mesh.textures[1]
    with mock.patch.object(cv2, "resize", wraps=cv2.resize) as resize:
        quarters(mesh)
    assert [it.args[0].shape for it in resize.call_args_list].count((64, 64, 3)) == 1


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
    mesh = read_mesh(path, up="z")
    areas = np.linalg.norm(face_normals(mesh.corners), axis=-1) / 2
    assert areas.sum() == pytest.approx(7 + 1)
    assert np.allclose(mesh.normals, [0, 0, 1])


@pytest.mark.parametrize("form", ["OFF", "ascii", "binary_little_endian", "binary_big_endian"])
@pytest.mark.parametrize("last", [(0, 2, 3), (0, 1, 2, 3)])
def test_every_face_is_read_with_its_colour(tmp_path, form, last, capsys):
    file = tmp_path / ("a.off" if "OFF" in form else "a.ply")
    file.write_bytes(polygons(form, [((0, 1, 2), RED)] * 5 + [(last, BLUE)]))
    mesh = read_mesh(file, up="z")
    assert np.array_equal(mesh.corners[0], SQUARE[:3]) and not capsys.readouterr().out
    assert (255 * mesh.colours == np.array([RED] * 5 + [BLUE] * (len(last) - 2))[:, None]).all()


# ------------------------------------------------------------------------------ normals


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
        mesh = read_mesh(file, up="z")
        truth = unit(face_normals(mesh.corners))[:, None].repeat(3, 1)
        if name == "can":
            truth = np.where(np.abs(truth[..., 2:]) > 0.5, truth, mesh.corners * [1, 1, 0])
        elif name == "ball":
            truth = mesh.corners
        assert (mesh.normals * truth).sum(-1).min() > np.cos(np.deg2rad(1)), name


def test_normals_do_not_depend_on_the_size_of_a_chunk(monkeypatch):
    corners = trimesh.creation.cone(1, 0.2, sections=40).triangles
    whole = complete_normals(corners, 0 * corners)
    monkeypatch.setattr("synth.polygons._PAIRS", 100)
    assert np.array_equal(complete_normals(corners, 0 * corners), whole)


@pytest.mark.parametrize("size", [1e-7, 1e-15, 1e9])
def test_normals_do_not_depend_on_the_unit(size):
    corners = np.array([[[0, 0, 0], [1, 0, 0], [0, 1, 0]], [[1, 0, 0], [1, 1, 0.3], [0, 1, 0.0]]])
    expected = complete_normals(corners, 0 * corners)
    assert expected[0, 0].tolist() == [0, 0, 1]
    np.testing.assert_allclose(complete_normals(corners * size, 0 * corners), expected, atol=1e-9)


# ------------------------------------------------------------------------------ faults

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
    corners = read_mesh(file).corners
    assert not capsys.readouterr().out
    file.write_bytes(file.read_bytes().replace(old, new))
    assert np.array_equal(read_mesh(file).corners, corners)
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
    assert len(read_mesh(file).corners) == 2
    file.write_bytes(file.read_bytes().replace(old, new))
    with pytest.raises(ValueError, match=name):
        read_mesh(file)


def test_without_earcut_only_concave_faces_are_refused(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "mapbox_earcut", None)
    (tmp_path / "a.obj").write_text("v 0 0 0\nv 2 0 0\nv 2 2 0\nv 0 2 0\nf 1 2 3 4")
    assert len(read_mesh(tmp_path / "a.obj").corners) == 2
    (tmp_path / "b.obj").write_text("v 2 0 0\nv 0.5 0.5 0\nv 0 2 0\nv 0 0 0\nf 1 2 3 4")
    with pytest.raises(ValueError, match=r"b\.obj: .*mapbox_earcut"):
        read_mesh(tmp_path / "b.obj")


def test_bad_meshes(tmp_path, box_obj, capsys):
    (tmp_path / "empty.obj").write_text("v 0 0 0\n")
    with pytest.raises(ValueError, match=r"empty\.obj: no faces"):
        read_mesh(tmp_path / "empty.obj")
    (tmp_path / "wild.obj").write_text("v 0 0 0\nf 1 2 3\n")
    with pytest.raises(ValueError, match=r"wild\.obj: a face refers"):
        read_mesh(tmp_path / "wild.obj")
    (tmp_path / "four colours.png").unlink()
    assert read_mesh(box_obj).textures[0].tolist() == [[[1, 1, 1]]]
    assert "four colours.png" in capsys.readouterr().out
