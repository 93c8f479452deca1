import sys

from .resume import weights_digest

sys.modules[__name__] = weights_digest
