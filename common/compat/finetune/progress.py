import sys

from ..scoring import history

sys.modules[__name__] = history
