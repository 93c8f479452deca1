import sys

from .formats import extra_inputs

sys.modules[__name__] = extra_inputs
