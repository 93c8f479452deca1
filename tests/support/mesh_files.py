"""Small OBJ, OFF, PLY and glTF files, and what a camera sees of a mesh."""

import base64
import io
import json

import numpy as np
import pytest
from PIL import Image

from synth import raster
from synth.scene import Camera, look_at

SQUARE = np.float32([(-1, -1, 0), (1, -1, 0), (1, 1, 0), (-1, 1, 0)])
CORNERS = np.float32([(0, 1), (1, 1), (1, 0), (0, 0)])  # glTF counts from the top
RED, GREEN, BLUE, WHITE = (255, 0, 0), (0, 255, 0), (0, 0, 255), (255, 255, 255)
PICTURE = Image.fromarray(np.uint8([[RED, GREEN], [BLUE, WHITE]])).resize((64, 64), 0)
MAPPED = {"POSITION": SQUARE, "TEXCOORD_0": CORNERS}

QUAD = [((0, 1, 2, 3), ())]
BOX_OBJ = """mtllib box.mtl
v -1 -2 -3
v 1 -2 -3
v 1 2 -3
v -1 2 -3
v -1 -2 3
v 1 -2 3
v 1 2 3
v -1 2 3
vt 0 0
vt 1 0
vt 1 1
vt 0 1
usemtl picture
f 5/1 6/2 7/3 8/4
usemtl plain
f 2/1 1/2 4/3 3/4
f 1/1 5/2 8/3 4/4
f 6/1 2/2 3/3 7/4
f 8 7 3 4
f -8 -7 -3 -4
"""


@pytest.fixture
def box_obj(tmp_path):
    (tmp_path / "box.obj").write_text(BOX_OBJ)
    (tmp_path / "box.mtl").write_text(
        "newmtl plain\nKd 0.2 0.4 0.6\n\nnewmtl picture\nKd 1 1 1\nmap_Kd four colours.png\n"
    )
    PICTURE.save(tmp_path / "four colours.png")
    return tmp_path / "box.obj"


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


def textured(extension=None, **more):
    place = {"index": 0, **more}
    if extension:
        place["extensions"] = {"KHR_texture_transform": extension}
    return {"pbrMetallicRoughness": {"baseColorTexture": place}}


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


def front_view(mesh):
    """A frame of 40 x 40 pixels that shows a mesh of two units, in full light."""
    pose = look_at(np.array([0.0, -9.0, 0.0]), np.zeros(3))
    camera = Camera(40, 40, 20, 20, 20, 20, pose, orthographic=True)
    return raster.render_mesh(mesh, camera, np.array([0, -1.0, 0]), 1 / 0.85, 0.0)


def quarters(mesh) -> list[tuple[int, int, int]]:
    """Colours at the upper left, upper right, lower left and lower right, seen from the front."""
    rgb = front_view(mesh)["rgb"]
    return [tuple((rgb[row, column] > 127) * 255) for row in (10, 30) for column in (10, 30)]
