import sys

from .formats import public

sys.modules[__name__] = public
