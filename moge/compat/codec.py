import sys

from . import readers

sys.modules[__name__] = readers
