import sys

from . import augment

sys.modules[__name__] = augment
