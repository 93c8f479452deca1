"""lbm's `base` is fine-tuned with its encoder: unfrozen_resnet.py OPTIONS"""

import sys

import torch

sys.path.insert(0, "")
from common.weights import read_weights
from lbm import train

sys.argv += ["--init", "base", "--no-freeze_encoder", "--encoder_lr", "1e-4"]
workspace = train.parse(sys.argv[1:]).workspace
train.main()
before, after = read_weights("lbm/base.safetensors")[0], read_weights(workspace)[0]
names = [name for name in before if name.startswith("backbone.layer") and name.endswith("weight")]
unchanged = [name for name in names if torch.equal(before[name].float(), after[name].float())]
assert names and not unchanged, unchanged
