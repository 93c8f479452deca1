import sys

from .nets import depth_anything

sys.modules[__name__] = depth_anything
