import sys

from .. import draw

sys.modules[__name__] = draw
