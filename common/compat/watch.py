import sys

from .runtime import watch

sys.modules[__name__] = watch
