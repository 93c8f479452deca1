import sys

from .files import results

sys.modules[__name__] = results
