import sys

from ..sets import co3d

sys.modules[__name__] = co3d
