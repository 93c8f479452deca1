"""One step on a descendant of `base` whose encoder trains: second_stage_rate.py OPTIONS"""

import sys

sys.path.insert(0, "")
from common.weights import read_weights
from moge import train

cfg = train.parse(sys.argv[1:])
train.main()
before, after = read_weights(cfg.init)[0], read_weights(cfg.workspace)[0]
moved = [(after[key] - before[key]).abs().max().item() for key in before if "backbone" in key]
assert 0 < max(moved) < 2e-6, max(moved)  # Adam's first step is at most the learning rate
