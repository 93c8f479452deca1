import sys

from . import validation

sys.modules[__name__] = validation
