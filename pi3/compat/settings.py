import sys

from .inference import settings

sys.modules[__name__] = settings
