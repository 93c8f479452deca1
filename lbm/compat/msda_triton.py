import sys

from .nets import msda_triton

sys.modules[__name__] = msda_triton
