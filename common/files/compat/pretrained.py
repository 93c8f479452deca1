import sys

from ..zoo import pretrained

sys.modules[__name__] = pretrained
