"""Ranks start pi3 without parsing each sequence's frames: torchrun ... large_index.py OPTIONS"""

import sys

sys.path.insert(0, "")
from common import dist
from common.sets.rgbd import Reader
from pi3 import train

parsed = set()
usable = Reader.usable
Reader.usable = lambda reader, item: parsed.add(item) or usable(reader, item)
dist.run(train.main)
assert len(parsed) == 1, parsed  # that of this rank's one sample
