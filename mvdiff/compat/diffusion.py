import sys

from .nets import diffusion

sys.modules[__name__] = diffusion
