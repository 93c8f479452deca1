import sys

from .files import rgbd

sys.modules[__name__] = rgbd
