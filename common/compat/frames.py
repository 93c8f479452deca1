import sys

from .files import frames

sys.modules[__name__] = frames
