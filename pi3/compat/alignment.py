import sys

from . import metrics

sys.modules[__name__] = metrics
