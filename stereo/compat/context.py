import sys

from .nets import context

sys.modules[__name__] = context
