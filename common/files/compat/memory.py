import sys

from .. import memory

sys.modules[__name__] = memory
