import sys

from ..sets import scenes

sys.modules[__name__] = scenes
