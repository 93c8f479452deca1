import sys

from .. import weights

sys.modules[__name__] = weights
