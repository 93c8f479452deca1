"""--encoder_lr sets a second group that has more than the encoder: wider_encoder_group.py"""

import json
import sys

sys.path.insert(0, "")
from moge import train

slow = ["*backbone.*", "head.projects.*"]
groups = [{"params": {"exclude": slow}, "lr": 1e-4}, {"params": {"include": slow}, "lr": 1e-5}]
cfg = train.parse([f"optimizer.params={json.dumps(groups)}", "--encoder_lr", "1e-3"])
assert cfg.optimizer.params == [groups[0], groups[1] | {"lr": 1e-3}], cfg.optimizer.params
