import sys

from .nets import edgenext

sys.modules[__name__] = edgenext
