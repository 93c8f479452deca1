"""The glTF features that trimesh ignores: skinning, and UV sets and transforms of textures."""

import io
import json
from pathlib import Path
from typing import Any

import numpy as np


def prepare(path: Path) -> tuple[io.BytesIO, list[dict]]:
    """Rewrites a glTF file for trimesh. Returns the in-memory file and its materials.

    Materials and nodes are renamed to their indices. A black, emissive material gets its emission
    as base colour. The UV set of the base colour texture becomes TEXCOORD_0. Skinning data is
    stored as extra vertex attributes.
    """
    content = path.read_bytes()
    start, end = 0, len(content)
    if content[:4] == b"glTF":
        start, end = 20, 20 + int.from_bytes(content[12:16], "little")
    about = json.loads(content[start:end])
    materials, meshes = about.get("materials", []), about.get("meshes", [])
    for number, material in enumerate(materials):
        material["name"] = str(number)
        plain = material.setdefault("pbrMetallicRoughness", {})
        light = material.get("emissiveFactor", [0])
        if max(plain.get("baseColorFactor", [1])[:3]) < 0.04 < max(light):
            plain |= {"baseColorFactor": [*light, 1], "baseColorTexture": {}}
            plain["baseColorTexture"] |= material.get("emissiveTexture", {})
    for part in (part for mesh in meshes for part in mesh["primitives"]):
        names = part["attributes"]
        names |= {f"_{name}": names[name] for name in names if name[:5] in ("JOINT", "WEIGH")}
        if "material" in part:
            number = place_of(materials[part["material"]])["texCoord"]
            names["TEXCOORD_0"] = names.pop(f"TEXCOORD_{number}", None)
            if names["TEXCOORD_0"] is None:
                del names["TEXCOORD_0"]
    for number, node in enumerate(about.get("nodes", [])):
        node["name"] = str(number)
        if "skin" in node and "mesh" in node:
            skin = about["skins"][node["skin"]]
            meshes[node["mesh"]]["extras"] = {"joints": skin["joints"]}
            for part in meshes[node["mesh"]]["primitives"]:
                if "inverseBindMatrices" in skin:
                    part["attributes"]["_INVERSE"] = skin["inverseBindMatrices"]
    header = json.dumps(about).encode()
    if start:
        header += b" " * (-len(header) % 4)
        sizes = [(len(content) - end + start + len(header)), len(header)]
        sizes = [size.to_bytes(4, "little") for size in sizes]
        header = content[:8] + sizes[0] + sizes[1] + content[16:20] + header + content[end:]
    return io.BytesIO(header), materials


def place_of(material: dict) -> dict:
    """Returns the base colour texture's UV set (texCoord) and any offset, rotation and scale."""
    picture = material["pbrMetallicRoughness"].get("baseColorTexture", {})
    moved = picture.get("extensions", {}).get("KHR_texture_transform", {})
    return {"texCoord": picture.get("texCoord", 0)} | moved


def move(uv: np.ndarray, place: dict) -> np.ndarray:
    """Applies the texture offset, rotation and scale in `place` to UV coordinates (..., 2).

    Input and output have v = 0 at the bottom.
    """
    cos, sin = np.cos(place.get("rotation", 0)), np.sin(place.get("rotation", 0))
    uv = uv * [1, -1] + [0, 1]  # glTF has v = 0 at the top
    uv = uv * place.get("scale", 1) @ [[cos, -sin], [sin, cos]] + place.get("offset", 0)
    return uv * [1, -1] + [0, 1]


def pose_of(part: Any, graph: Any) -> np.ndarray:
    """Returns each vertex's skinning matrix (V, 4, 4). The node's own transform is ignored."""
    joints = np.stack([graph[str(joint)][0] for joint in part.metadata["joints"]])
    arrays = part.vertex_attributes
    if "_INVERSE" in arrays:
        joints = joints @ arrays["_INVERSE"].swapaxes(1, 2)
    names = [name for name in arrays if name.startswith("_WEIGHTS")]
    shares = np.concatenate([arrays[name] for name in names], 1).astype(np.float64)
    which = [arrays[name.replace("WEIGHTS", "JOINTS")] for name in names]
    matrix = np.einsum("nk,nkij->nij", shares, joints[np.concatenate(which, 1).astype(int)])
    return matrix / shares.sum(1)[:, None, None].clip(1e-9)
