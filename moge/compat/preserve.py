import sys

from .training import preserve

sys.modules[__name__] = preserve
