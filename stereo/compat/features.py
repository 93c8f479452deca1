import sys

from .nets import features

sys.modules[__name__] = features
