import sys

from ..sets import collage

sys.modules[__name__] = collage
