import sys

from . import images

sys.modules[__name__] = images
