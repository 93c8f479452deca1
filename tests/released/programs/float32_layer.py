"""Scores an lbm whose fusion runs outside autocast: python float32_layer.py OPTIONS"""

import sys

import torch

sys.path.insert(0, "")
from lbm import eval as evaluation, weights


class InFloat32(torch.nn.Sequential):
    def forward(self, x):
        with torch.autocast("cpu", enabled=False):
            return super().forward(x.float())


model = weights.load_model("small")
fusion = model.backbone.fusion = InFloat32(model.backbone.fusion)
exact = [weight.clone() for weight in fusion.parameters()]
used = []
fusion.register_forward_hook(lambda module, *_: used.append(list(module.parameters())))
evaluation.load_model = lambda *arguments, **options: model
evaluation.main()
torch.testing.assert_close(used[0], exact, rtol=0, atol=0)
