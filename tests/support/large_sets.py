"""Data sets of many empty files in each layout, for tests of listing."""

import json
import os

from common.files.disk import write_bytes
from lbm import readers as lbm_readers
from mvdiff.readers import list_objects
from pi3.readers import open_reader
from stereo.readers import list_pairs

POSE = b"1 0 0 0\n0 1 0 0\n0 0 1 0\n0 0 0 1\n"
FRAME = {"transform_matrix": [], "depth": "0.exr", "fl_x": 9, "fl_y": 9, "cx": 4, "cy": 4}
CAMERA = {"w": 8, "h": 8, "camera_model": "PINHOLE", "camera_convention": "opencv"}
MAPS = {"depth": {"frame_key": "depth"}}
WAI = json.dumps({"frames": [FRAME] * 2, "frame_modalities": MAPS, **CAMERA}).encode()
SIDES = ("left/rgb/0.jpg", "right/rgb/0.jpg", "left/disparity/0.png")
# {layout: the files of scene {0}, in group {1}; the function that lists a set}
LAYOUTS = {
    "lbm": (["{0}/{0}.npy"], lbm_readers.list_sequences),
    "mvdiff": (["{1}/{1}{0}/rgb_000_front.png"], list_objects),
    "stereo": ([f"{{1}}/{{0}}/dataset/data/{side}" for side in SIDES], list_pairs),
    "sceneflow": (
        [f"frames_finalpass/{{1}}/{{0}}/{side}/0.png" for side in ("left", "right")]
        + ["disparity/{1}/{0}/left/0.pfm"],
        list_pairs,
    ),
    "tartanair": (["{1}/{1}/Easy/P{0}/image_left/000000_left.png"], None),
    "scannet": (["scans/scene{0}_00/color/0.jpg", "scans/scene{0}_00/pose/0.txt"], None),
    "folder": (["{0}/color/0.jpg", "{0}/pose/0.txt"], None),
    "wai": (["{1}/{0}/scene_meta.json"], None),
    "re10k": (["train/{0}.txt", "{0}/images/0000.png", "{0}/images/0001.png"], None),
}


def add_scenes(root, layout, numbers, group="000"):
    for number in numbers:
        for name in LAYOUTS[layout][0]:
            content = WAI if layout == "wai" else POSE
            if layout == "re10k":
                content = b"address\n" + 2 * (b"1 " * 18 + b"1\n")
            write_bytes(root / name.format(f"{number:04d}", group), content)


def scenes_of(root, layout):
    return LAYOUTS[layout][1](root) if LAYOUTS[layout][1] else open_reader(layout, root)


def age(root):
    """Move all times an hour back, in their order: a change now shows on any file system."""
    for path in [root, *root.rglob("*")]:
        time = path.lstat().st_mtime_ns - 3600 * 10**9
        os.utime(path, ns=(time, time), follow_symlinks=False)
