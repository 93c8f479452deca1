import sys

from .. import config

sys.modules[__name__] = config
