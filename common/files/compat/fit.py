import sys

from ..sets import consistency

sys.modules[__name__] = consistency
