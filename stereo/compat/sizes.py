import sys

from . import eval

sys.modules[__name__] = eval
