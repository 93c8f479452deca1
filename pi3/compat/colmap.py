import sys

from .inference import colmap

sys.modules[__name__] = colmap
