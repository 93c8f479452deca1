import sys

from .nets import deform_attn

sys.modules[__name__] = deform_attn
