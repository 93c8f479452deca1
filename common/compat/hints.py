import sys

from .options import hints

sys.modules[__name__] = hints
