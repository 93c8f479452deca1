import sys

from .options import settings

sys.modules[__name__] = settings
