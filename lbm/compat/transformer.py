import sys

from .nets import transformer

sys.modules[__name__] = transformer
