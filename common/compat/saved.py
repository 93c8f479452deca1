import sys

from .resume import saved

sys.modules[__name__] = saved
