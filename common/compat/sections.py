import sys

from .options import presets

sys.modules[__name__] = presets
