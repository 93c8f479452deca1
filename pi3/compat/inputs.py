import sys

from .inference import inputs

sys.modules[__name__] = inputs
