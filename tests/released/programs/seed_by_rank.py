"""Gives each rank its own seed: torchrun ... seed_by_rank.py OPTIONS"""

import os
import sys

sys.path.insert(0, "")
from common import dist
from moge import train

parse = train.parse


def with_own_seed(words):
    cfg = parse(words)
    cfg.seed += int(os.environ["RANK"])
    return cfg


train.parse = with_own_seed
dist.run(train.main)
