"""Replaces the functions through which moge reads its files: python own_reader.py ROOT"""

import sys

sys.path.insert(0, "")
from lbm.train import named  # noqa: F401
from moge import dataset, eval as evaluation, readers


def darkened(folder, depth, segmentation):
    instance = readers.read_instance(folder, depth, segmentation)
    return instance | {"image": 0 * instance["image"]}


dataset.read_instance = lambda folder, depth: darkened(folder, depth, False)
evaluation.read_instance = darkened
dataset.read_index = evaluation.read_index = lambda root, index: ["train/0001"]

samples = dataset.MoGeDataset(sys.argv[1], image_sizes=[[56, 42]], image_augmentation=[])
assert len(samples) == 1 and not samples[0]["image"].any()
entry = evaluation.open_set({"path": sys.argv[1]})
assert entry["images"] == [(0, "train/0001")]
assert not evaluation.read_sample(entry, "train/0001")["image"].any()
