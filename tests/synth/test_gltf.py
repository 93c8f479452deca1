"""glTF files as their authors see them: materials, skins, sides and compression."""

import json

import DracoPy
import numpy as np
import pytest
import trimesh
from mesh_files import BLUE, CORNERS, GREEN, MAPPED, PICTURE, RED, SQUARE, WHITE, encode, quarters
from mesh_files import textured, write_gltf

from synth.meshes import read_mesh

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
    mesh = read_mesh(write_gltf(tmp_path / "a.gltf", arrays, material=material))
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
    mesh = read_mesh(write_gltf(tmp_path / "a.gltf", arrays, **more))
    assert mesh.corners.reshape(-1, 3).min(0).tolist() == [0, 0, -1]
    assert mesh.corners.reshape(-1, 3).max(0).tolist() == [2, 0, 1]
    assert np.allclose(mesh.normals, [0, -1, 0])


def test_compressed_meshes_are_read(tmp_path):
    ball = trimesh.creation.icosphere(3)
    (tmp_path / "a.glb").write_bytes(ball.export(file_type="glb", extension_draco=True))
    mesh = read_mesh(tmp_path / "a.glb")
    assert np.abs(np.linalg.norm(mesh.corners, axis=-1) - 1).max() < 1e-3


@pytest.mark.parametrize("normalized, unit", [(True, 1), (False, 65535)])
def test_integers_are_fractions_only_if_normalized(tmp_path, normalized, unit):
    arrays = {"POSITION": np.uint16(65535 * (SQUARE > 0))}
    arrays["TEXCOORD_0"] = np.uint16(65535 * CORNERS)
    file = write_gltf(tmp_path / "a.gltf", arrays, material=textured(), normalized=normalized)
    mesh = read_mesh(file)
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
    mesh = read_mesh(file)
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
    assert quarters(read_mesh(file)) == expected


@pytest.mark.parametrize("name", ["a b.png", "a%20b.png"])
def test_a_texture_is_found_with_or_without_escapes(tmp_path, name, capsys):
    PICTURE.save(tmp_path / name)
    images = [{"uri": "a%20b.png"}]
    file = write_gltf(tmp_path / "a.gltf", MAPPED, material=textured(), images=images)
    assert quarters(read_mesh(file)) == [RED, GREEN, BLUE, WHITE]
    assert not capsys.readouterr().out


@pytest.mark.parametrize("mirror", [1, -1])
@pytest.mark.parametrize("sides", [[0, 1], [1, 0], [1]])
def test_a_face_shows_the_side_that_faces_the_camera(tmp_path, sides, mirror):
    """Its front is red and its back blue. A back alone is not culled."""
    arrays = {"POSITION": np.tile(SQUARE, (2, 1))}
    arrays["COLOR_0"] = np.float32([RED, BLUE]).repeat(4, 0) / 255
    faces = np.array([[0, 1, 2, 0, 2, 3], [6, 5, 4, 7, 6, 4]])[sides]
    nodes = [{"mesh": 0, "scale": [mirror, 1, 1]}]
    mesh = read_mesh(write_gltf(tmp_path / "a.gltf", arrays, faces, nodes=nodes))
    assert quarters(mesh) == [RED if 0 in sides else BLUE] * 4


def test_sparse_values_that_are_not_rendered_do_no_harm(tmp_path):
    file = write_gltf(tmp_path / "a.gltf", MAPPED | {"TANGENT": np.ones((4, 4), np.float32)})
    file.write_bytes(file.read_bytes().replace(b'"VEC4"', b'"VEC4", "sparse": {}'))
    assert len(read_mesh(file).corners) == 2
