"""Small rendered scenes in the layouts WAI and VGGT-Omega, and EXR images, as others write them."""

import itertools
import json
import struct
import zlib
from pathlib import Path

import numpy as np

from common.images import write_image
from synth.scene import Camera, render
from synth.world import make_scene, random_path, rng_of

SIZE = (48, 64)
EXR_KINDS = {"uint32": 0, "float16": 1, "float32": 2}
EXR_LINES = {0: 1, 1: 1, 2: 1, 3: 16}  # of a block, by compression: none, run lengths, ZIP, ZIP


def render_scene(frames: int = 4) -> list[dict]:
    """Views of a scene under the open sky, see `synth.scene.render`. The camera's pixels are not
    square and its centre is not the image's.
    """
    rng = rng_of(0, 0, 98)
    path = random_path(rng, sweep=0.8)
    scene = make_scene(rng, path, count=(4, 7), moving=0.0, open_air=1.0)
    views = []
    for i in range(frames):
        pose = path.pose(i / frames)
        views.append(render(scene, Camera(SIZE[1], SIZE[0], 42.0, 40.0, 33.5, 22.0, pose)))
    return views


def stored_depth(view: dict) -> np.ndarray:
    """Depth (H, W) with 0 for the sky."""
    return np.where(np.isfinite(view["depth"]), view["depth"], 0).astype(np.float32)


# ------------------------------------------------------------------------------ EXR


def exr_bytes(channels: dict[str, np.ndarray], compression: int = 3) -> bytes:
    """An EXR image of channels (H, W) of one type: uint32, float16 or float32."""
    names = sorted(channels)
    height, width = channels[names[0]].shape
    listed = b""
    for name in names:
        kind = EXR_KINDS[channels[name].dtype.name]
        listed += name.encode() + b"\0" + struct.pack("<4i", kind, 0, 1, 1)
    window = struct.pack("<4i", 0, 0, width - 1, height - 1)
    head = struct.pack("<II", 20000630, 2)
    for name, kind, value in (
        ("channels", "chlist", listed + b"\0"),
        ("compression", "compression", bytes([compression])),
        ("dataWindow", "box2i", window),
        ("displayWindow", "box2i", window),
        ("lineOrder", "lineOrder", b"\0"),
    ):
        head += name.encode() + b"\0" + kind.encode() + b"\0"
        head += struct.pack("<I", len(value)) + value
    head += b"\0"

    lines = EXR_LINES.get(compression, 32)
    blocks = []
    for first in range(0, height, lines):
        rows = range(first, min(first + lines, height))
        raw = b"".join(channels[name][row].tobytes() for row in rows for name in names)
        packed = pack_block(raw, compression)
        blocks.append(struct.pack("<iI", first, len(packed)) + packed)
    starts = itertools.accumulate(map(len, blocks[:-1]), initial=len(head) + 8 * len(blocks))
    return head + struct.pack(f"<{len(blocks)}Q", *starts) + b"".join(blocks)


def pack_block(raw: bytes, compression: int) -> bytes:
    """Bytes at even places first, differences of neighbours, then ZIP or run lengths; or the block
    as it is, where that is no longer.
    """
    values = np.frombuffer(raw, np.uint8)
    values = np.concatenate([values[0::2], values[1::2]])
    steps = np.diff(values, prepend=np.uint8(0)) + np.uint8(128)
    steps[0] = values[0]
    if compression == 1:
        packed = b""
        for value, run in itertools.groupby(steps.tolist()):
            count = len(list(run))
            for start in range(0, count, 128):
                length = min(128, count - start)
                packed += bytes([255, value]) if length == 1 else bytes([length - 1, value])
    else:
        packed = zlib.compress(steps.tobytes())
    return packed if compression and len(packed) < len(raw) else raw


def write_exr(path: Path, depth: np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(exr_bytes({"Y": depth}))


# ------------------------------------------------------------------------------ layouts


def write_wai(folder: Path, views: list[dict], **meta) -> dict:
    """A scene as map-anything's converters write it: half floats, one camera for all frames, pixel
    centres at whole numbers. Returns its scene_meta.json.
    """
    frames = []
    for i, view in enumerate(views):
        name = f"{2 * i:04d}"
        write_image(folder / "images" / f"{name}.jpg", view["rgb"])
        write_exr(folder / "depth" / f"{name}.exr", stored_depth(view).astype(np.float16))
        write_image(folder / "skymasks" / f"{name}.png", 255 * np.uint8(np.isinf(view["depth"])))
        frames.append(
            {
                "frame_name": name,
                "image": f"images/{name}.jpg",
                "file_path": f"images/{name}.jpg",
                "depth": f"depth/{name}.exr",
                "skymask": f"skymasks/{name}.png",
                "transform_matrix": view["cam_to_world"].tolist(),
            }
        )
    K = views[0]["K"]
    scene = {
        "scene_name": folder.name,
        "dataset_name": "mvs_synth",
        "version": "0.1",
        "camera_model": "PINHOLE",
        "camera_convention": "opencv",
        "scale_type": "metric",
        "fl_x": K[0, 0],
        "fl_y": K[1, 1],
        "cx": K[0, 2] - 0.5,
        "cy": K[1, 2] - 0.5,
        "w": SIZE[1],
        "h": SIZE[0],
        "frame_modalities": {
            "depth": {"frame_key": "depth", "format": "depth"},
            "skymask": {"frame_key": "skymask", "format": "binary"},
        },
        "frames": frames,
    }
    scene |= meta
    (folder / "scene_meta.json").write_text(json.dumps(scene))
    return scene


def write_omega(folder: Path, views: list[dict]) -> None:
    """A scene by the rules of VGGT-Omega: world-to-camera, pixel centres at halves."""
    names = [f"{9 - i}.png" for i in range(len(views))]  # not in the order of the alphabet
    for name, view in zip(names, views, strict=True):
        write_image(folder / "images" / name, view["rgb"])
        write_exr(folder / "depths" / f"{Path(name).stem}.exr", stored_depth(view))
    (folder / "image_names.json").write_text(json.dumps(names))
    motions = np.stack([np.linalg.inv(view["cam_to_world"])[:3] for view in views])
    np.save(folder / "cam_from_worlds.npy", motions.astype(np.float32))
    np.save(folder / "intrinsics.npy", np.stack([view["K"] for view in views]).astype(np.float32))
