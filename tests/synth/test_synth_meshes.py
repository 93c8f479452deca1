"""Meshes as their authors see them: polygons, edges, skins, and pictures on them."""

import base64
import io
import json

import numpy as np
import pytest
import trimesh
from PIL import Image

from synth import meshes, raster
from synth.polygons import face_normals, unit
from synth.scene import Camera, look_at

SQUARE = np.float32([(-1, -1, 0), (1, -1, 0), (1, 1, 0), (-1, 1, 0)])
CORNERS = np.float32([(0, 1), (1, 1), (1, 0), (0, 0)])  # glTF counts from the top
RED, GREEN, BLUE, WHITE = (255, 0, 0), (0, 255, 0), (0, 0, 255), (255, 255, 255)


def write_gltf(path, arrays, faces=((0, 1, 2), (0, 2, 3)), material=None, **more):
    """A file with one mesh and a picture: red and green above blue and white."""
    picture = Image.fromarray(np.uint8([[RED, GREEN], [BLUE, WHITE]])).resize((64, 64), 0)
    png = io.BytesIO()
    picture.save(png, "png")
    encode = lambda data: "data:application/octet-stream;base64," + base64.b64encode(data).decode()
    accessors, views, content = [], [], b""
    for values in [*arrays.values(), np.uint32(faces).reshape(-1, 1)]:
        width = {1: "SCALAR", 2: "VEC2", 3: "VEC3", 4: "VEC4", 16: "MAT4"}[values.shape[1]]
        kind = {"f": 5126, "I": 5125, "L": 5125, "B": 5121}[values.dtype.char]
        about = {"componentType": kind, "count": len(values), "type": width}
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
