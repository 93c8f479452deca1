import sys

from .nets import camera

sys.modules[__name__] = camera
