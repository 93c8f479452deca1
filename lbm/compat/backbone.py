import sys

from .nets import backbone

sys.modules[__name__] = backbone
