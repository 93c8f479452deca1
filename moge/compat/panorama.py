import sys

from .nets import panorama

sys.modules[__name__] = panorama
