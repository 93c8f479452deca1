import sys

from .inference import results

sys.modules[__name__] = results
