"""MoGe-2 gets a second pass on the mirrored image: edited_forward.py OPTIONS"""

import sys

sys.path.insert(0, "")
from moge import train
from moge.model import MoGeV2

forward = MoGeV2.forward
differences = []


def with_mirror_image(self, image, num_tokens):
    out = forward(self, image, num_tokens)
    mirrored = forward(self, image.flip(-1), num_tokens)
    if self.training:
        differences.append((mirrored["points"] - out["points"]).abs().max().item())
    return out


MoGeV2.forward = with_mirror_image
train.main()
assert differences and min(differences) > 0, differences
