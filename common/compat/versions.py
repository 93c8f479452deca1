import sys

from .runtime import versions

sys.modules[__name__] = versions
