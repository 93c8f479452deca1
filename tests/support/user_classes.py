"""Files with a user's data set class, and reading such a set."""

from pathlib import Path
from textwrap import dedent

from common import data
from common.user_data import UserSet

HEAD = """
import random
from pathlib import Path
import cv2, numpy as np, torch

LEFT = np.tile(np.arange(80) < 40, (60, 1))

def note(text):
    with open(Path(__file__).with_name("notes"), "a") as file:
        print(text, file=file)

def frame(i=0, **more):
    image = np.random.default_rng(i).integers(0, 256, (60, 80, 3), np.uint8)
    K = [[75, 0, 39.5], [0, 75, 29.5], [0, 0, 1]]
    return {"image": image, "depth": 2.0 + LEFT, "intrinsics": K, "pose": np.eye(4)} | more

def pair(**more):
    wall = np.random.default_rng(0).integers(0, 256, (40, 70, 3), np.uint8)
    wall = cv2.resize(wall, (280, 160), interpolation=cv2.INTER_CUBIC)
    views = {"left_image": wall[:, :240], "right_image": wall[:, 10:250]}
    return views | {"disparity": np.full((160, 240), 10.0)} | more

def clip(**more):
    video = np.arange(5)[:, None, None, None] * np.ones((64, 64, 3), int)
    return {"video": video, "tracks": np.full((5, 2, 2), 32), "visible": np.ones((5, 2))} | more

class Items:
    def __init__(self, read, count=4):
        self.read, self.count = read, count
    def __len__(self):
        return self.count
    def __getitem__(self, i):
        return self.read(i)
"""


def opened(folder: Path, text: str, name: str = "Set") -> UserSet:
    """The set in a file that has this text from its fourth line on."""
    folder.mkdir(exist_ok=True)
    imports = "import os, random\nimport numpy as np\nimport torch\n"
    (folder / "mine.py").write_text(imports + dedent(text))
    return UserSet(f"{folder / 'mine.py'}:{name}")


def with_item(body: str, count: int = 4) -> str:
    methods = f"    def __len__(self): return {count}\n    def __getitem__(self, i): {body}\n"
    return f"class Set:\n{methods}"


class Values:
    """What a loader reads of a set."""

    def __init__(self, source):
        self.source = source

    def __getitem__(self, index):
        return self.source.item(index).further()[1]


def loaded(source, workers):
    batches = list(data.loader(Values(source), [[i] for i in range(len(source))], workers))
    return {key: [batch[key][0].tolist() for batch in batches] for key in batches[0]}
